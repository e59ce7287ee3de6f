"""Keeps the script worker's cached rows and scripts in sync with the store.

A value is stored as rows: one for its key, and one for each block. The worker caches the rows that
scripts have needed, so a hot queue is not resent with every script batch. A new worker has nothing.

Rule 1: the worker trusts only what the server has sent. It discards its scripts' changes when the
next batch starts, unless that batch resends the changed rows. So it never matters whether their
entry was applied, or had the same effect in the store. Overlapping batches count as one: their
changes are discarded after the last.
Rule 2: each sent row is recorded here, under the store lock. If it changes later, the next batch
starts with its current value. All row changes are reported in one place
(``kvstore/data/engine/dirty_rows.py``), which persistence relies on too.

So when a batch starts, every row in the worker matches the batch's read version (``ReadVersion``).
If anything changes after that, the batch's entry is a no-op. If a script fetches a row after such a
change, the batch aborts immediately and reruns.

The worker may drop rows on its own and fetch them again. The record here is then a harmless
superset. Runs on the thread ``script-turns``. The other end is ``kvstore/scripts/worker_state.py``.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from kvstore.data.engine.blocks import Blocks, is_collection
from kvstore.data.engine.dirty_rows import Copied
from kvstore.data.engine.value_types import unpack
from kvstore.errors import BadRequestError
from kvstore.protocol.replies import Argv
from kvstore.scripts.script_batch import Turn
from kvstore.scripts.script_cache import SCRIPTS_BYTES_MAX, SCRIPTS_MAX, ScriptCache
from kvstore.state.state_machine import StoreMachine
from kvstore.state.store import LIBRARIES, KeyValueStore

# A key's database and name.
Key = tuple[int, bytes]


class Supply:
    """Sends the worker the scripts and rows that a batch needs and it does not have yet."""

    def __init__(self, machine: StoreMachine, cache: ScriptCache) -> None:
        self._machine = machine
        self._cache = cache
        self._codes: dict[bytes, int] = {}  # the scripts that the worker has
        self._flushes_count = 0  # the script flushes that the worker has seen
        self._rows: SentRows | None = None  # None: the worker has no rows

    def begin_anew(self) -> None:
        """Forget everything sent, because a new worker has started."""
        self._codes.clear()
        self._rows = None

    def codes(self, scripts: Mapping[bytes, bytes | None]) -> tuple[bool, Mapping[bytes, bytes]]:
        """Return whether the worker must drop all scripts, and which of these it then lacks.

        Call this once all earlier SCRIPT LOADs and flushes are applied. The worker is told nothing
        if this node does not lead.
        """
        flushes_count = self._cache.flushes_count
        is_full = len(self._codes) > SCRIPTS_MAX or sum(self._codes.values()) > SCRIPTS_BYTES_MAX
        if forgets := is_full or self._flushes_count != flushes_count:
            self._codes, self._flushes_count = {}, flushes_count
        lacking: dict[bytes, bytes] = {}
        for sha, code in scripts.items():
            if sha in self._codes:
                continue
            known = self._cache.get(sha) if code is None else code
            if known is not None:
                lacking[sha] = known
                self._codes[sha] = len(known)
        return forgets, lacking

    def has_all(self, named: Iterable[Key]) -> bool:
        """Whether the worker's cache is still valid and has these keys."""
        with self._machine.lock:
            sent = self._rows
            return (
                sent is not None and sent.is_good_for(self._machine.store) and sent.has_all(named)
            )

    # ---- The caller holds the store lock ----

    def rows(self, named: Iterable[Key]) -> tuple[bytes, Sequence[Argv]]:
        """Return which rows the worker must drop, and the changed and newly declared rows to send."""
        store, sent = self._machine.store, self._rows
        if sent is not None and sent.is_good_for(store):
            return b"CHANGED", [*sent.news(), *sent.lacking(named)]
        if sent is not None:
            sent.close()
        self._rows = sent = SentRows(store)
        return b"ALL", [*sent.news(), *sent.lacking(named)]

    def is_on_basis(self, turn: Turn) -> bool:
        """Whether the store still has the state that the batch is running on."""
        store, sent, before = self._machine.store, self._rows, turn.before
        assert sent is not None
        if store is not sent.store or store.revision != turn.basis.revision:
            return False
        return before is None or (
            before.is_as_left and before.left[1] == sent.last_id() and sent.is_good_for(store)
        )

    def answer(self, question: Argv) -> Sequence[Argv]:
        """Answer a worker's query. Raises LookupError or ValueError if it is malformed."""
        assert self._rows is not None
        return self._rows.answer(question)


# The worker's cache limit. Beyond it, the worker drops all rows and refetches those in use. A queue
# of 100,000 jobs takes a quarter of this.
ROWS_BYTES_MAX: Final = 256 * 1024 * 1024
_ROW_OVERHEAD_BYTES: Final = 300
# The limit on prefetched rows per query: they may be large, and may go unused.
AHEAD_BYTES_MAX: Final = 1024 * 1024

_ID_BYTES: Final = 8  # the value id that starts a block key and follows a pointer's first byte


class _CopiedBlocks(Copied):
    """Tracks every block of each value that the worker knows, since it needs their directory."""

    def __init__(self) -> None:
        super().__init__()
        self.ids: set[bytes] = set()

    def touch(self, key: bytes) -> None:
        if key[:_ID_BYTES] in self.ids:
            self.note(key)

    def touch_all(self, keys: Sequence[bytes]) -> None:
        if keys and keys[0][:_ID_BYTES] in self.ids:  # all have the same id
            super().touch_all(keys)

    def end(self) -> None:
        super().end()
        self.ids = set()


class SentRows:
    """The rows of one store that the worker has. The caller holds the store lock."""

    def __init__(self, store: KeyValueStore) -> None:
        self.store = store
        self.level = store.agreement.level  # it determines how values are stored
        self._size_bytes = 0
        self._keys: dict[int, Copied] = {}  # by database
        self._databases: Sequence[int] = ()  # the last DATABASES row sent
        self._blocks = _CopiedBlocks()
        self._store_blocks: Blocks = store.keys.blocks
        self._libraries_version = 0
        self._store_blocks.changes.copied = self._blocks

    def close(self) -> None:
        """Stop tracking changes, because the worker is gone or must drop all rows."""
        for number in self._keys:
            self.store.databases[number].changes.copied = None
        self._store_blocks.changes.copied = None

    def is_good_for(self, store: KeyValueStore) -> bool:
        """Whether the worker may keep its cached rows."""
        copies = (*self._keys.values(), self._blocks)
        return (
            store is self.store
            and store.agreement.level == self.level
            and self._size_bytes <= ROWS_BYTES_MAX
            and not any(copied.is_void for copied in copies)
        )

    def last_id(self) -> bytes:
        """Return the last id given to a value or block: see ``Blocks``."""
        return self._store_blocks.get(b"") or b"0"

    # ---- Rows, in the format of ``kvstore/scripts/worker_protocol.py`` ----

    def news(self) -> Iterator[Argv]:
        """The rows that have changed since they were sent."""
        for number, copied in self._keys.items():
            changed, copied.changed = copied.changed, {}
            for key in changed:
                yield self._key_row(number, key)
        changed, self._blocks.changed = self._blocks.changed, {}
        for key in changed:
            yield self._block_row(key)
        yield self._block_row(b"")  # the id counter
        version = self.store.system_version(LIBRARIES)
        if version != self._libraries_version:
            self._libraries_version = version
            yield (b"LIBRARIES", self.store.system_text(LIBRARIES) or b"")
        databases = self.store.databases.count, *(keys.number for keys in self.store.databases)
        if databases != self._databases:
            self._databases = databases
            yield (b"DATABASES", *(b"%d" % number for number in databases))

    def _copied(self, number: int) -> Copied:
        """Return a database's change tracker, creating it if needed."""
        if number not in self._keys:
            self._keys[number] = self.store.databases[number].changes.copied = Copied()
        return self._keys[number]

    def has_all(self, named: Iterable[tuple[int, bytes]]) -> bool:
        """Whether the rows of those keys were sent."""
        return all(key in self._copied(number).sizes for number, key in named)

    def lacking(self, named: Iterable[tuple[int, bytes]]) -> Iterator[Argv]:
        """The rows of those keys that were not sent yet."""
        for number, key in named:
            if key not in self._copied(number).sizes:
                yield from self._rows(number, (key,))

    def answer(self, question: Argv) -> Sequence[Argv]:
        """Answer a worker's query. Raises LookupError or ValueError if it is malformed."""
        match question:
            case [b"ROWS", number, count, *keys]:
                return [*self._asked_rows(int(number), keys[: int(count)], keys[int(count) :])]
            case [b"DIRECTORY", pointer]:
                return [*self._directory(pointer)]
            case [b"BLOCKS", *keys]:
                return [*self._block_rows(keys)]
            case [b"NAMES", number]:
                names = [b"NAMES"]
                database = self.store.databases[int(number)]
                for key in database:
                    names += (key, b"%d" % (database.deadline(key) or 0))
                return [names]
            case [b"USES", what, number, key, *numbers]:
                return [self._uses(what, int(number), key, *map(int, numbers))]
        raise ValueError

    def _uses(self, what: bytes, number: int, key: bytes, *numbers: int) -> Argv:
        """Return the answer for OBJECT IDLETIME or FREQ: a number, optionally followed by an error."""
        uses = self.store.moment.uses
        try:
            if what == b"FREQ":
                return (b"USES", b"%d" % uses.frequency(number, key))
            version, now_ms = numbers
            return (b"USES", b"%d" % uses.idle_s(number, key, version, now_ms))
        except BadRequestError as error:
            return (b"USES", b"0", str(error).encode())

    def _asked_rows(self, number: int, keys: Argv, ahead: Argv) -> Iterator[Argv]:
        """Yield the requested keys' rows, and prefetched ones up to PREFETCH_BYTES_MAX."""
        held, copied = self.store.databases[number], self._copied(number)
        missing = [key for key in (*keys, *ahead) if key not in held]
        for key in missing:
            self._note(copied, key, 0)
        yield (b"MISSING", *missing)
        yield from self._rows(number, filter(held.__contains__, keys))
        size_bytes_max = self._size_bytes + AHEAD_BYTES_MAX
        for key in filter(held.__contains__, ahead):
            if self._size_bytes < size_bytes_max:
                yield from self._rows(number, (key,))

    def _rows(self, number: int, keys: Iterable[bytes]) -> Iterator[Argv]:
        """Yield the keys' rows, and the directories of their collections."""
        held = self.store.databases[number]
        for key in keys:
            yield self._key_row(number, key)
            if key in held and isinstance(value := held.held(key), str):
                for part in unpack(value):
                    if is_collection(part) and part[1:] not in self._blocks.ids:
                        yield from self._directory(part)

    def _key_row(self, number: int, key: bytes) -> Argv:
        row = self.store.databases[number].row(key)
        copied = self._copied(number)
        if row is None:
            self._note(copied, key, 0)
            return (b"%d" % number, key)
        _, version, deadline, value = row
        self._note(copied, key, len(value))
        words = (b"%d" % number, key, b"%d" % version, b"%d" % deadline)
        return (
            (*words, value) if isinstance(value, bytes) else (*words, value.encode("latin-1"), b"")
        )

    def _block_rows(self, keys: Iterable[bytes]) -> Iterator[Argv]:
        keys = list(keys)
        self._blocks.ids.update(key[:_ID_BYTES] for key in keys)
        return map(self._block_row, keys)

    def _block_row(self, key: bytes) -> Argv:
        block = self._store_blocks.get(key)
        if block is None:
            return (b"BLOCK", key)
        self._note(self._blocks, key, len(block))
        return (b"BLOCK", key, block)

    def _directory(self, pointer: bytes) -> Iterator[Argv]:
        """Yield a collection's directory, and its first and last blocks."""
        directory = self._store_blocks.directory(pointer)
        self._blocks.ids.add(pointer[1:])
        counts = struct.pack(f">{len(directory.counts)}I", *directory.counts)
        yield (b"DIRECTORY", pointer, b"".join(directory.keys), counts, *directory.firsts)
        yield from self._block_rows({directory.keys[0]: None, directory.keys[-1]: None})

    def _note(self, copied: Copied, key: bytes, size_bytes: int) -> None:
        before = copied.sizes.get(key)
        copied.sizes[key] = size_bytes
        if before is None:
            size_bytes += _ROW_OVERHEAD_BYTES + len(key)
        self._size_bytes += size_bytes - (before or 0)
