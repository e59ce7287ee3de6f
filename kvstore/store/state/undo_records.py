"""Undo records: how to put back the elements of a blocking pop, and into which key.

A record holds a database number, and the command from ``undo_pop_command``. From POPPED_KEYS_LEVEL
on, it begins with a line that has an id and an expiry for each key of that command:

    K<id> <expiry> [<id> <expiry>]

The id names a ``PoppedKey`` (``kvstore/store/data/engine/popped_keys.py``), which all records of one key
share. If a later command deletes or renames the key, or changes its expiry, one system key stores
the change under that id. So such a command costs the same for any number of records, and a pop
writes nothing but its record. The system key is deleted with the last record that refers to it.

``kvstore/store/state/unacked_pops.py`` keeps the records. The caller holds the store lock.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Final
from weakref import proxy

from kvstore.protocol.replies import Argv, Reply
from kvstore.store.commands.undo_blocking_pop import keys_of_undo, requeue
from kvstore.store.data.engine.execution_context import ExpiryTime
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.popped_keys import PoppedKey
from kvstore.store.state.entry_payload import decode_argvs, encode_argvs
from kvstore.store.state.system_keys import POPPED_KEY, SystemKeyspace
from kvstore.version import POPPED_KEYS_LEVEL

_HEADER_MARK: Final = b"K"  # no result of ``encode_argvs`` begins with this byte
_DISCARDED: Final = b"discarded"
# The record of a pop that could not be undone. Executing it does nothing.
VOID_RECORD: Final = b"void"


def encode_bare_record(database: int, undo: Argv) -> bytes:
    """Encode a record that knows only the names of its keys, and not what happens to them."""
    return encode_argvs(0, [[b"%d" % database, *undo]])


def _decode_command(record: bytes) -> tuple[int, Argv]:
    """Return a record's database number and its command."""
    if record.startswith(_HEADER_MARK):
        record = record[record.index(b"\n") + 1 :]
    _, [(database, *undo)] = decode_argvs(record)
    return int(database), undo


def _decode_header(record: bytes) -> Sequence[bytes]:
    """Return an id and an expiry (0 for none) for each key of a record, as a flat list."""
    return record[1 : record.index(b"\n")].split() if record[:1] == _HEADER_MARK else ()


def _save_change(system: SystemKeyspace, popped: PoppedKey) -> None:
    text = b"%d %d %s" % (popped.database, popped.expires_at or 0, popped.key)
    system.set_keeping_revision(POPPED_KEY + popped.id, _DISCARDED if popped.is_discarded else text)


class UndoRecords:
    """Creates and executes undo records, and tracks the keys that they refer to."""

    def __init__(self, system: SystemKeyspace) -> None:
        self._system = system
        self._context = system.context
        self._databases = system.databases
        self._popped_keys = system.databases.popped
        # The reference is weak, because ``system`` refers to the popped keys too.
        self._popped_keys.on_change = partial(_save_change, proxy(system))
        self._by_id: dict[bytes, PoppedKey] = {}

    def create(
        self, keys: Keyspace, undo: Argv, expiries: Mapping[bytes, ExpiryTime | None]
    ) -> bytes:
        """Return the record for the pop that has just run. It must later be passed to ``release``.

        ``expiries`` has the expiries of the request's keys from before the pop, which may have
        emptied a key. It may be empty if no key has an expiry.
        """
        record = encode_bare_record(keys.number, undo)
        if self._context.level < POPPED_KEYS_LEVEL:
            return record
        fields = []
        for position, key in enumerate(keys_of_undo(undo)):
            expires_at = None
            if expiries:
                expires_at = keys.expiry_of(key) if key in keys else expiries.get(key)
            popped = self._popped_keys.find(keys.number, key)
            if popped is not None and popped.expires_at != expires_at:
                # Earlier pops have emptied the key, which was then created again. Their elements
                # would now return to the new key, so they take its expiry, unless they have expired.
                self._popped_keys.set_expiry(self._context, keys.number, key, expires_at)
            if popped is None or popped.is_discarded:
                # The id is unique, because each pop has its own revision and at most two keys.
                popped_id = b"%d" % (2 * self._context.revision + position)
                popped = self._add(PoppedKey(popped_id, keys.number, key, expires_at))
            popped.records_count += 1
            fields.append(b"%s %d" % (popped.id, expires_at or 0))
        return b"%s%s\n%s" % (_HEADER_MARK, b" ".join(fields), record)

    def load(self, record: bytes) -> None:
        """Track the keys of a saved record. The system keys must be loaded already."""
        header = _decode_header(record)
        if not header:
            return
        database, undo = _decode_command(record)
        for popped_id, expiry, key in zip(
            header[::2], header[1::2], keys_of_undo(undo), strict=True
        ):
            popped = self._by_id.get(popped_id)
            if popped is None:
                popped = PoppedKey(popped_id, database, key, ExpiryTime(int(expiry)) or None)
                self._load_change(popped)
                self._add(popped)
            popped.records_count += 1

    def _load_change(self, popped: PoppedKey) -> None:
        text = self._system.text_of(POPPED_KEY + popped.id)
        if text == _DISCARDED:
            popped.is_discarded = True
        elif text:
            database, expiry, popped.key = text.split(b" ", 2)
            popped.database = int(database)
            popped.expires_at = ExpiryTime(int(expiry)) or None

    def _add(self, popped: PoppedKey) -> PoppedKey:
        self._by_id[popped.id] = popped
        if not popped.is_discarded:
            self._popped_keys.add(popped)
        return popped

    def release(self, record: bytes) -> None:
        """Forget a record, and stop tracking the keys that no other record refers to."""
        for popped_id in _decode_header(record)[::2]:
            popped = self._by_id[popped_id]
            popped.records_count -= 1
            if popped.records_count:
                continue
            del self._by_id[popped_id]
            if not popped.is_discarded:
                self._popped_keys.remove(popped)
            if self._system.version_of(name := POPPED_KEY + popped_id):
                self._system.set_keeping_revision(name, b"")

    def execute(self, record: bytes) -> Iterator[tuple[int, Argv, Reply]]:
        """Put a record's elements back, and yield (database, command, reply) for each change.

        Does nothing if a key of the record has expired, or was deleted or overwritten.
        """
        if record == VOID_RECORD:
            return
        database, undo = _decode_command(record)
        tracked = [self._by_id[popped_id] for popped_id in _decode_header(record)[::2]]
        if not tracked:
            keys = self._databases[database]
            yield from requeue(undo, keys, keys, None)
            return
        for popped in tracked:
            if not popped.is_discarded:
                # If the stored key has expired, this deletes it and discards its popped elements.
                self._databases[popped.database].get(popped.key)
            if popped.is_discarded or popped.has_expired(self._context):
                return
        undo = [undo[0], *(popped.key for popped in tracked), *undo[1 + len(tracked) :]]
        holder, target = (self._databases[each.database] for each in (tracked[0], tracked[-1]))
        yield from requeue(undo, holder, target, tracked[-1].expires_at)
