"""Keeps the script worker's cached data and scripts in sync with the store.

Data is sent to the worker in *rows*. A row is a key with its value, or one block (slice) of a large
value. The worker caches rows, so a hot queue is not resent for every batch of scripts.

Rule 1: the worker keeps no change that a script has made. Before the next batch, it drops each
changed row, or gets the server's version. So the cache is correct even if the scripts' writes were
never committed.

Rule 2: this module records each row that it sends, under the store lock. If the row changes in the
store, it is sent again before the next batch. ``kvstore/store/data/engine/dirty_rows.py`` reports the
changes. These records take the node's memory, so they are limited. Beyond that limit nothing is
recorded, and the worker drops its whole cache before the next batch.

So when a batch starts, every row in the worker matches the store. If the store changes after that,
the log entry with the batch's writes is a no-op (see ``ReadVersion``). If a script fetches a row
after such a change, the batch aborts immediately and reruns.

The worker may drop rows without telling the server. That is harmless, because it can fetch them
again.

Only the script scheduler's running task calls it. The worker's side is
``kvstore/node/scripts/worker_store_cache.py``.
"""

import struct
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import filterfalse
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.node.persistence.saves import DIRTY_ROW_BYTES
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.node.scripts.script_cache import SCRIPTS_BYTES_MAX, SCRIPTS_MAX, ScriptCache
from kvstore.protocol.arguments import DATABASES_MAX
from kvstore.protocol.replies import Argv
from kvstore.store.data.engine.blocks import Blocks, is_collection_pointer
from kvstore.store.data.engine.dirty_rows import ScriptWorkerRowTracker
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.rng import DeterministicRng
from kvstore.store.data.engine.value_types import unpack
from kvstore.store.data.table.records import EMBEDDED_BYTES_MAX
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.system_keys import LIBRARIES
from kvstore.store.state.transactions import ReadVersion

KeysByDatabase = Mapping[int, Sequence[bytes]]  # a key may come more than once


class WorkerCacheSync:
    """Works out which scripts and which data the script worker lacks for its next batch."""

    def __init__(self, machine: StoreMachine, cache: ScriptCache) -> None:
        self._machine = machine
        self._cache = cache
        self._shas: set[bytes] = set()  # the SHA-1 of each script that the worker has
        self._scripts_bytes = 0  # the total size of the scripts that the worker has
        self._flushes_count = 0  # how many SCRIPT FLUSHes the worker has been told of
        # Tracks which keys and blocks the worker has cached. None if it has cached nothing.
        self._rows: SentRows | None = None

    def reset(self) -> None:
        """Forget everything sent, because a new worker has started."""
        self._shas, self._scripts_bytes = set(), 0
        self._rows = None

    def scripts_to_send(
        self, scripts: Mapping[bytes, bytes | None]
    ) -> tuple[bool, Mapping[bytes, bytes]]:
        """Return (whether the worker must clear its script cache, the scripts to send to it).

        The caller must send those scripts, because they are now recorded as sent. Call this only
        after all earlier SCRIPT LOAD and SCRIPT FLUSH commands are applied.
        """
        flushes_count = self._cache.flushes_count
        is_full = len(self._shas) > SCRIPTS_MAX or self._scripts_bytes > SCRIPTS_BYTES_MAX
        if forgets := is_full or self._flushes_count != flushes_count:
            self._shas, self._scripts_bytes, self._flushes_count = set(), 0, flushes_count
        missing: dict[bytes, bytes] = {}
        for sha, code in scripts.items():
            if sha in self._shas:
                continue
            known = self._cache.get(sha) if code is None else code
            if known is not None:
                missing[sha] = known
                self._shas.add(sha)
                self._scripts_bytes += len(known)
        return forgets, missing

    def count_changed_rows(self) -> int:
        """Return how many of the worker's rows have changed, and must be sent again."""
        return 0 if self._rows is None else self._rows.count_changed()

    # ---- The caller holds the store lock ----

    def rows_to_send(self, declared_keys: KeysByDatabase) -> tuple[bytes, Sequence[Argv]]:
        """Return (what to drop, data to send), to update the script worker's cache.

        The worker must drop either everything (b"ALL"), or only the data that scripts have modified
        (b"CHANGED").

        The data to send is whatever has changed in the store since it was last sent, plus any of
        ``declared_keys`` that the worker lacks.
        """
        store, sent = self._machine.store, self._rows
        if sent is not None and sent.is_valid_for(store):
            return b"CHANGED", [*sent.changed_rows(), *sent.unsent_rows(declared_keys)]
        if sent is not None:
            sent.close()
        # The names of sent rows have the same memory limit as the names of unsaved rows.
        self._rows = sent = SentRows(store, lambda: self._machine.saves.memory_bytes_max)
        return b"ALL", [*sent.changed_rows(), *sent.unsent_rows(declared_keys)]

    def matches_read_version(self, read_version: ReadVersion) -> bool:
        """Whether the store is unchanged since the running batch of scripts started."""
        store, sent = self._machine.store, self._rows
        assert sent is not None
        return store is sent.store and store.revision == read_version.revision

    def answer_query(self, query: Argv) -> Sequence[Argv]:
        """Answer a worker's query. Raises LookupError or ValueError if it is malformed."""
        assert self._rows is not None
        return self._rows.answer_query(query)


# The most data that the script worker caches. Beyond this size, the worker drops its whole cache,
# and fetches keys again as scripts need them. For scale, a queue of 100,000 jobs takes about 64
# MiB.
ROWS_BYTES_MAX: Final = 256 * 1024 * 1024
_ROW_OVERHEAD_BYTES: Final = 300
# The most bytes of prefetched keys and values in one answer to the worker. They may never be used.
PREFETCH_BYTES_MAX: Final = 1024 * 1024

# The length of the id of a value that is stored in blocks. The key of each block starts with this
# id. The value's pointer, which refers to the blocks, is one byte followed by the id.
_ID_BYTES: Final = 8
_DATABASE_ARGS: Final = [b"%d" % number for number in range(DATABASES_MAX)]


class _BlockChangeTracker(ScriptWorkerRowTracker):
    """Tracks changes to the large values that the script worker has cached.

    A large value is stored in slices called blocks. The worker keeps a list of all the value's
    blocks, so it must also learn of changes to blocks that it has not fetched.
    """

    def __init__(self) -> None:
        super().__init__()
        self.ids: set[bytes] = set()

    def touch(self, key: bytes) -> None:
        if key[:_ID_BYTES] in self.ids:
            self.mark_changed(key)

    def touch_all(self, keys: Sequence[bytes]) -> None:
        # ``keys`` name blocks of one value, so they all start with the same value id. Check only
        # the first.
        if keys and keys[0][:_ID_BYTES] in self.ids:
            super().touch_all(keys)

    def invalidate_all(self) -> None:
        super().invalidate_all()
        self.ids = set()


class SentRows:
    """Records which keys and blocks the script worker has cached, and encodes those it lacks.

    The caller holds the store lock.
    """

    def __init__(
        self, store: KeyValueStore, names_bytes_max: Callable[[], int] = lambda: sys.maxsize
    ) -> None:
        """``names_bytes_max`` returns how much memory the records of sent rows may take."""
        self.store = store
        # The cluster's feature level determines how values are stored, so the worker's copy is
        # valid only as long as the level stays the same.
        self.level = store.cluster_level.level
        self._size_bytes = 0  # the estimated memory of the recorded rows in the worker
        self._names_bytes = 0  # the estimated memory of their records in this process
        self._names_bytes_max = names_bytes_max
        self._has_unrecorded_rows = False
        self._keys: dict[int, ScriptWorkerRowTracker] = {}  # by database
        # What the worker was last told about the databases: their count, then the numbers of the
        # non-empty ones.
        self._databases: Sequence[int] = ()
        self._blocks = _BlockChangeTracker()
        self._store_blocks: Blocks = store.keys.blocks
        self._libraries_version = 0
        self._store_blocks.dirty.cached_rows = self._blocks
        self._popped = store.databases.popped
        self._popped.toggled_names = set(self._popped.names)

    def close(self) -> None:
        """Stop tracking changes, because the worker is gone or must drop its whole cache."""
        for number in self._keys:
            self.store.databases[number].dirty.cached_rows = None
        self._store_blocks.dirty.cached_rows = self._popped.toggled_names = None

    def is_valid_for(self, store: KeyValueStore) -> bool:
        """Whether the script worker's cache can be updated to match ``store`` without a reset."""
        trackers = (*self._keys.values(), self._blocks)
        # ``_blocks.ids`` keeps the ids of deleted values, and so only grows. Count it toward
        # ROWS_BYTES_MAX, so that a cache reset eventually clears it.
        ids_bytes = _ROW_OVERHEAD_BYTES * len(self._blocks.ids)
        return (
            store is self.store
            and store.cluster_level.level == self.level
            and self._size_bytes + ids_bytes <= ROWS_BYTES_MAX
            and not self._has_unrecorded_rows
            and not any(tracker.is_invalidated for tracker in trackers)
        )

    def count_changed(self) -> int:
        """Return how many sent keys and blocks have changed. This needs no lock."""
        return sum([len(tracker.changed) for tracker in (*self._keys.values(), self._blocks)])

    # ---- Rows, in the format of ``kvstore/node/scripts/worker_protocol.py`` ----

    def changed_rows(self) -> Iterator[Argv]:
        """Yield the updates that bring the script worker's cached data up to date."""
        for number, tracker in self._keys.items():
            changed, tracker.changed = tracker.changed, {}
            keyspace = self.store.databases[number]
            for key in changed:
                yield self._key_row(keyspace, tracker, key)
        changed, self._blocks.changed = self._blocks.changed, {}
        for key in changed:
            yield self._block_row(key)
        # To create a large value, the worker needs the counter that gives such values their ids.
        # That counter is stored in the block table, under the empty key.
        yield self._block_row(b"")
        version = self.store.system_version(LIBRARIES)
        if version != self._libraries_version:
            self._libraries_version = version
            yield (b"LIBRARIES", self.store.system_value(LIBRARIES) or b"")
        databases = self.store.databases.count, *(keys.number for keys in self.store.databases)
        if databases != self._databases:
            self._databases = databases
            yield (b"DATABASES", *(b"%d" % number for number in databases))
        if toggled := self._popped.toggled_names:
            self._popped.toggled_names = set()
            yield (b"POPPED", *sorted(toggled))

    def _tracker_for(self, number: int) -> ScriptWorkerRowTracker:
        """Return a database's change tracker, creating it if needed."""
        if number not in self._keys:
            self._keys[number] = self.store.databases[number].dirty.cached_rows = (
                ScriptWorkerRowTracker()
            )
        return self._keys[number]

    def unsent_rows(self, declared_keys: KeysByDatabase) -> Iterator[Argv]:
        """Yield the data of each key in ``declared_keys`` that the worker has not cached yet."""
        for number, keys in declared_keys.items():
            is_sent = self._tracker_for(number).sizes.__contains__
            yield from self._rows_with_directories(number, filterfalse(is_sent, keys))

    def answer_query(self, query: Argv) -> Sequence[Argv]:
        """Answer a worker's query. Raises LookupError or ValueError if it is malformed."""
        match query:
            case [b"ROWS", number, count, *keys]:
                return [*self._fetched_rows(int(number), keys[: int(count)], keys[int(count) :])]
            case [b"EXISTS", now_ms, number, count, *keys]:
                asked, ahead = keys[: int(count)], keys[int(count) :]
                with self.store.viewed_at(int(now_ms)):
                    return [*self._existence_rows(int(number), asked, ahead)]
            case [b"DIRECTORY", pointer]:
                return [*self._directory_rows(pointer)]
            case [b"BLOCKS", *keys]:
                return [*self._block_rows(keys)]
            case [b"SIZE", pointer, *keys]:
                self._blocks.ids.add(pointer[1 : 1 + _ID_BYTES])
                return [(b"SIZE", b"%d" % self._store_blocks.size_bytes_without(pointer, keys))]
            case [b"NAMES", now_ms, number, cost, *question]:
                keyspace = self.store.databases[int(number)]
                if len(keyspace) > int(cost):
                    return [_answer_about_names(keyspace, question)]
                with self.store.viewed_at(int(now_ms)):
                    return [[b"NAMES", *keyspace], (b"DUE", *keyspace.expiry_candidates())]
            case [b"USES", what, number, key, *numbers]:
                return [self._key_access_row(what, int(number), key, *map(int, numbers))]
        raise ValueError

    def _key_access_row(self, what: bytes, number: int, key: bytes, *numbers: int) -> Argv:
        """Answer a script's OBJECT IDLETIME or OBJECT FREQ with a USES message to the worker.

        The message holds the number. If the command fails, it holds 0 and the error text.
        """
        key_access = self.store.context.local.key_access
        try:
            if what == b"FREQ":
                return (b"USES", b"%d" % key_access.frequency(number, key))
            version, now_ms = numbers
            return (b"USES", b"%d" % key_access.idle_s(number, key, version, now_ms))
        except BadRequestError as error:
            return (b"USES", b"0", str(error).encode())

    def _existence_rows(self, number: int, keys: Argv, prefetch_keys: Argv) -> Iterator[Argv]:
        """Answer the script worker's EXISTS query, which asks which of these keys exist.

        First yield an ALIVE row, which names existing, unexpired keys without their values. Then
        yield a normal fetch (``_fetched_rows``) of the keys that ALIVE does not name.

        A key in ``prefetch_keys`` with a short value is left out of ALIVE, so that its value is
        sent. That costs little, and the worker can cache a value for later batches, whereas ALIVE
        is valid for only one batch.
        """
        keyspace, tracker = self.store.databases[number], self._tracker_for(number)
        alive = dict.fromkeys(filter(keyspace.is_alive, keys))
        for key in filter(keyspace.is_alive, prefetch_keys):
            if keyspace.memory_usage(key) > EMBEDDED_BYTES_MAX:
                alive[key] = None
        for key in alive:
            # Track changes to this key, although its value is not sent. If a script deletes the
            # key, the next batch then tells the worker that the key is gone. Otherwise the worker
            # would have to ask about the key again.
            self._record_sent(tracker, key, 0)
        yield (b"ALIVE", *alive)
        rest = ([*filterfalse(alive.__contains__, each)] for each in (keys, prefetch_keys))
        yield from self._fetched_rows(number, *rest)

    def _fetched_rows(self, number: int, keys: Argv, prefetch_keys: Argv) -> Iterator[Argv]:
        """Yield the data of ``keys``, and up to PREFETCH_BYTES_MAX of ``prefetch_keys``."""
        keyspace, tracker = self.store.databases[number], self._tracker_for(number)
        missing = [key for key in (*keys, *prefetch_keys) if key not in keyspace]
        for key in missing:
            self._record_sent(tracker, key, 0)
        yield (b"MISSING", *missing)
        yield from self._rows_with_directories(number, filter(keyspace.__contains__, keys))
        left_bytes = PREFETCH_BYTES_MAX
        for key in filter(keyspace.__contains__, prefetch_keys):
            for row in self._rows_with_directories(number, (key,)):
                left_bytes -= sum(map(len, row))
                yield row
            if left_bytes <= 0:
                return

    def _rows_with_directories(self, number: int, keys: Iterable[bytes]) -> Iterator[Argv]:
        """Yield each key's stored form and, for a large collection, the index of its blocks."""
        keyspace, tracker = self.store.databases[number], self._tracker_for(number)
        for key in keys:
            yield self._key_row(keyspace, tracker, key)
            if key in keyspace and isinstance(value := keyspace.peek(key), str):
                for part in unpack(value):
                    if is_collection_pointer(part) and part[1:] not in self._blocks.ids:
                        yield from self._directory_rows(part)

    def _key_row(self, keyspace: Keyspace, tracker: ScriptWorkerRowTracker, key: bytes) -> Argv:
        stored = keyspace.stored(key)
        self._record_sent(tracker, key, len(stored[-1]) if stored else 0)
        return [_DATABASE_ARGS[keyspace.number], key, *stored]

    def _block_rows(self, keys: Iterable[bytes]) -> Iterator[Argv]:
        keys = list(keys)
        self._blocks.ids.update(key[:_ID_BYTES] for key in keys)
        return map(self._block_row, keys)

    def _block_row(self, key: bytes) -> Argv:
        block = self._store_blocks.get(key)
        if block is None:
            # The block was deleted, so stop counting it toward the size of the worker's cache. A
            # list that is used as a queue creates and deletes blocks all the time, and would
            # otherwise reach the cache limit.
            if (size_bytes := self._blocks.sizes.pop(key, None)) is not None:
                self._size_bytes -= _ROW_OVERHEAD_BYTES + len(key) + size_bytes
                self._names_bytes -= DIRTY_ROW_BYTES + len(key)
            return (b"BLOCK", key)
        self._record_sent(self._blocks, key, len(block))
        return (b"BLOCK", key, block)

    def _directory_rows(self, pointer: bytes) -> Iterator[Argv]:
        """Yield the index of a large collection's blocks, followed by its first and last block."""
        directory = self._store_blocks.directory(pointer)
        self._blocks.ids.add(pointer[1:])
        counts = struct.pack(f">{len(directory.counts)}I", *directory.counts)
        yield (b"DIRECTORY", pointer, b"".join(directory.keys), counts, *directory.boundaries)
        yield from self._block_rows({directory.keys[0]: None, directory.keys[-1]: None})

    def _record_sent(self, tracker: ScriptWorkerRowTracker, key: bytes, size_bytes: int) -> None:
        before = tracker.sizes.get(key)
        if before is None:
            if self._names_bytes > self._names_bytes_max():
                self._has_unrecorded_rows = True
                return
            self._names_bytes += DIRTY_ROW_BYTES + len(key)
            self._size_bytes += _ROW_OVERHEAD_BYTES + len(key)
        tracker.sizes[key] = size_bytes
        self._size_bytes += size_bytes - (before or 0)


def _answer_about_names(keys: Keyspace, question: Argv) -> Argv:
    """Answer the worker's COUNT, PAGE or RANDOM question, for DBSIZE, SCAN or RANDOMKEY."""
    match question:
        case [b"COUNT", *left_out]:
            return b"COUNT", b"%d" % (len(keys) - sum(map(keys.__contains__, left_out)))
        case [b"PAGE", position, keys_min]:
            page, end = keys.scan_page(int(position), int(keys_min))
            return b"PAGE", b"%d" % end, *page
        case [b"RANDOM", seed]:
            found = keys.random_key(DeterministicRng(int(seed)).below)
            return (b"RANDOM",) if found is None else (b"RANDOM", found)
    raise ValueError
