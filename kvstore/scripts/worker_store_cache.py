"""The script worker's partial copy of the store.

Commands run on the copy as they do on the store. Whatever the copy lacks is fetched from the
server, in *rows*: keys with their values, and *blocks*, which are slices of large values.
``kvstore/scripts/worker_cache_sync.py`` is the server's side, which keeps the copy consistent.

KEYS, SCAN and DEL fetch no values. They only learn which keys are *alive*, meaning present and not
expired. That answer holds until the current batch of scripts ends, because the clock stands still
during a batch.

Collections are also cached in decoded form, from one batch to the next
(``kvstore/data/engine/open_keys.py``). A decoded collection notices when its key gets a new value,
but not when one of its blocks is replaced. So all decoded collections are dropped whenever a block
is loaded or discarded.
"""

from __future__ import annotations

import struct
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import filterfalse, islice
from typing import Final
from zlib import crc32

from kvstore.commands.dispatch import COMMAND_FUNCTIONS
from kvstore.data.engine.blocks import (
    BlockDirectory,
    Blocks,
    ValueBlocks,
    block_info,
    block_key_range,
    boundary,
    is_collection_pointer,
    is_pointer,
    memory_bytes_of,
    value_id_of,
)
from kvstore.data.engine.databases import BLOCK_TABLE, Databases
from kvstore.data.engine.dirty_rows import DirtyTracker, Table
from kvstore.data.engine.execution_context import ExecutionContext, ExpiryTime
from kvstore.data.engine.keyspace import Keyspace
from kvstore.data.engine.lru_lfu_tracking import KeyAccessTracker
from kvstore.data.engine.memory_constants import BLOCK_OVERHEAD_BYTES
from kvstore.data.engine.value_types import Value, WrongTypeError
from kvstore.data.table.scan_order import POSITIONS
from kvstore.errors import BadRequestError
from kvstore.protocol.replies import Argv, Reply
from kvstore.scripts.prefetch import AccessPattern, Prefetcher
from kvstore.version import BLOCKS_LEVEL, COMPACT_KEYS_LEVEL

# Sends a query to the server and returns the answer.
QueryServer = Callable[[Sequence[Argv]], Sequence[Argv]]

# The length of a collection's block key. The block keys of a long string have a different length.
_BLOCK_KEY_BYTES: Final = 16

# Do not prefetch if a command itself needs more than this many uncached keys. The request to the
# server is large enough already.
_PREFETCH_MISSES_MAX: Final = 10
_POPS: Final = frozenset(("LPOP", "RPOP", "RPOPLPUSH", "LMOVE", "ZPOPMIN", "ZPOPMAX"))
_SCALARS: Final = frozenset((bytes, int, type(None)))  # the types of most replies
# After a script pops from a queue, read about this many of the next elements, to predict which keys
# the script will need.
_PEEK_MAX: Final = 64
_PREFETCH_BLOCKS_MAX: Final = 64
# When looking for N uncached blocks to prefetch, give up after examining N * _PREFETCH_WINDOW
# blocks.
_PREFETCH_WINDOW: Final = 10
# The cost of one round trip, as the number of key names that can be fetched in the same time.
_QUERY_COST: Final = 100
# The server sends all key names once the worker's queries about them have cost more than that
# would. Reporting this cost makes it do so at once.
_ALL_NAMES: Final = 2**62
# A script that is deleting many keys gets extra time before the server interrupts it. To get that
# time, the worker reports progress after this many deletions (about 5 ms). After a script's first
# deletion, each key that SCAN returns counts like a deletion.
DELETIONS_PER_REPORT: Final = 500


class WorkerState:
    """The worker's cached databases, and the blocks of their values."""

    def __init__(self, context: ExecutionContext, query_server: QueryServer, level: int) -> None:
        """``level`` is the feature version that all members support."""
        self.databases = _WorkerDatabases(self._new_database)
        self.prefetcher = Prefetcher()
        self.libraries = b""  # function libraries: see ``kvstore/state/function_libraries.py``
        self._context = context
        self._query_server = query_server
        self._level = level
        self._blocks = WorkerBlocks(query_server)

    def _new_database(self, number: int) -> WorkerKeyspace:
        keys = WorkerKeyspace(
            self._context, number, self.databases, self._blocks, self._query_server, self.prefetcher
        )
        if self._level >= BLOCKS_LEVEL:
            keys.enable_string_blocks()
        if self._level >= COMPACT_KEYS_LEVEL:
            keys.enable_compact_overheads()
        return keys

    def limit_growth(self, headroom_bytes: int | None) -> None:
        """Limit how many bytes of data the next batch of scripts may add. None means no limit.

        With a limit, the memory counters are reset to 0, so that they measure only what the batch
        adds.
        """
        if headroom_bytes is None:
            self._blocks.memory_guard.bytes_max = 0
            return
        for keys in self.databases:
            keys.memory_bytes = 0
        self._blocks.memory_bytes = 0
        self._blocks.memory_guard.bytes_max = max(headroom_bytes, 1)

    @contextmanager
    def unlimited_growth(self) -> Iterator[None]:
        """Let a script with the flag ``allow-oom`` grow the data without any memory limit."""
        guard = self._blocks.memory_guard
        bytes_max, guard.bytes_max = guard.bytes_max, 0
        try:
            yield
        finally:
            guard.bytes_max = bytes_max

    def observe_reply(self, number: int, name: str, argv: Argv, reply: Reply) -> None:
        """Remember a command's reply, from which the script's next keys may be predicted."""
        if name in _POPS and reply is not None:
            self.prefetcher.observe_pop(reply, self.databases[number].peek_next_pops(name, argv))
        elif type(reply) not in _SCALARS:
            self.prefetcher.observe_reply(reply)

    def discard_changes(self, rows: Sequence[Argv]) -> None:
        """Drop from the worker's cache whatever the previous batch of scripts has changed.

        ``rows`` is the fresh data that the server has just sent. Keys and blocks that occur in it
        are not dropped, because the caller is about to overwrite them.
        """
        resent: defaultdict[bytes, set[bytes]] = defaultdict(set)
        for row in rows:
            resent[row[0]].add(row[1])
        self.databases.discard_changes(resent)
        self._blocks.discard_changes(resent[b"BLOCK"])

    def load_rows(self, rows: Sequence[Argv]) -> None:
        """Load rows received from the server."""
        for row in rows:
            table = row[0]
            if table.isdigit():
                self.databases[int(table)].load_row(row[1], row[2:])
            elif table == b"LIBRARIES":
                self.libraries = row[1]
            elif table == b"DATABASES":
                self.databases.count, *self.databases.numbers = map(int, row[1:])
            else:
                self._blocks.load_row(*row)
        self._blocks.refetch_discarded()


class _WorkerDatabases(Databases["WorkerKeyspace"]):
    """The worker's caches, one for each database.

    Iteration covers the databases that are non-empty on the server, and those that scripts have
    used.
    """

    numbers: Sequence[int] = ()  # the numbers of the server's non-empty databases

    def __iter__(self) -> Iterator[WorkerKeyspace]:
        return (self[number] for number in sorted({*self.numbers, *self._made}))

    def discard_changes(self, resent: defaultdict[bytes, set[bytes]]) -> None:
        """Drop the keys that scripts have changed, in all databases.

        ``resent`` has, by database, the keys to leave alone because the server has just sent their
        current version.
        """
        self._made = {
            number: keys
            for number, keys in self._made.items()
            if keys.discard_changes(resent[b"%d" % number])
        }


class _ChangedRows(DirtyTracker[bytes]):
    """Collects which keys or blocks the scripts of a batch have changed.

    It replaces the store's ``DirtyTracker``, which does more. The worker saves nothing to disk, and
    has no clients to notify.
    """

    def touch(self, key: bytes) -> bool:
        self._keys[key] = None
        # The result says whether the caller must report the change's size, for the next save to
        # disk. The worker never saves.
        return False

    def take(self) -> tuple[set[bytes], bool]:
        """Return the changed keys and whether the whole table was replaced. Then forget both."""
        changes = set(self._keys), self._cleared
        self._keys, self._dropped, self._replacement, self._cleared = {}, [], None, False
        return changes


class WorkerBlocks(Blocks):
    """The worker's cache of value blocks, filled on demand."""

    is_partial = True

    def __init__(self, query_server: QueryServer) -> None:
        super().__init__(BLOCK_TABLE)
        self.dirty = self._changed = _ChangedRows(Table.KEY, BLOCK_TABLE)
        self._query_server = query_server
        # The positions, within their collection, of the blocks that were fetched last. If the next
        # missing block is adjacent to them, the command is scanning, and the next fetch is twice as
        # long. The range starts with length 1, because doubling an empty range would fetch nothing.
        self._last_fetched = range(-1, 0)
        # For each collection, by id: how many cache misses were random accesses, not part of a
        # scan. The higher the count, the more blocks the next such miss prefetches.
        self._fetch_counts: Counter[int] = Counter()
        self._created_ids: set[int] = set()  # collections that scripts have created
        # Blocks that scripts have changed, and that must be fetched again right away. Each
        # collection has an index of its blocks, which the scripts have changed too. Loading the
        # server's version of a block repairs the index, whereas just dropping the block would not.
        self._to_refetch: list[bytes] = []
        # The worker has only parts of a large value, so its ``memory_bytes`` counter is not the
        # value's true size. This maps the value's id to the difference. It is filled when a script
        # asks for a value's size.
        self._size_offsets: dict[int, int] = {}
        # For each block, the lowest member name that belongs in it, as last received. A
        # collection's index of blocks is sorted by these names. The notice that a block was deleted
        # does not include the name, so it is looked up here.
        self._boundaries: dict[bytes, bytes] = {}

    # ---- Between batches ----

    def discard_changes(self, resent: set[bytes]) -> None:
        """Discard the changes that scripts have made to cached blocks (slices of large values).

        A changed block of a collection that existed before is marked to be fetched again. Other
        changed blocks are dropped. The blocks in ``resent`` are left alone, because the server has
        just sent their current version.
        """
        changed, _ = self._changed.take()
        made, self._created_ids = self._created_ids, set()
        for key in changed if self._size_offsets else ():
            self._size_offsets.pop(value_id_of(key), None)
        for key in changed - resent:
            self.open_keys.clear()
            number = value_id_of(key)
            if len(key) != _BLOCK_KEY_BYTES:
                if rows := self._rows.get(number):
                    rows.blocks.pop(key, None)
                    # If no block of this long string remains, forget its id too. The string may
                    # have been created by a script whose writes were never committed. The store may
                    # then give the same id to another value.
                    if not rows.blocks:
                        del self._rows[number]
            elif number in made:
                # A script created this collection, and the script's writes may never have been
                # committed. The store may then give the collection's id to another one, so forget
                # all that is cached under the id.
                self._rows.pop(number, None)
            elif number in self._rows:
                self._to_refetch.append(key)

    def refetch_discarded(self) -> None:
        """Fetch again the cached blocks that scripts have changed, but the real store has not.

        That happens if the scripts' writes were discarded, for example because the scripts must run
        again. The server sends a block unasked only if the block has changed in the store.
        """
        keys, self._to_refetch = self._to_refetch, []
        if not keys:
            return
        try:
            rows = self._query_server([[b"BLOCKS", *keys]])
        except BaseException:
            for key in keys:
                self._rows.pop(value_id_of(key), None)
            raise
        for row in rows:
            self.load_row(*row)

    def load_row(self, kind: bytes, *args: bytes) -> None:
        """Cache a part of a large value that the server has sent.

        ``kind`` is BLOCK for a slice of the value, or DIRECTORY for the index of a collection's
        slices.
        """
        if kind == b"BLOCK":
            self._load_block(*args)
        else:
            self._load_directory(*args)

    def _load_block(self, key: bytes, block: bytes | None = None) -> None:
        number = value_id_of(key)
        self._size_offsets.pop(number, None)
        old_boundary = self._boundaries.pop(key, b"")
        if block is not None and len(key) == _BLOCK_KEY_BYTES:
            self._boundaries[key] = boundary(block)
        rows = self._rows.get(number)
        if rows is None:
            if len(key) == _BLOCK_KEY_BYTES:
                return  # the block's collection is not cached, so the block is not needed
            rows = self._rows[number] = ValueBlocks(number)
        if block is not None and block == rows.blocks.get(key):
            return
        self.open_keys.clear()
        if isinstance(rows, BlockDirectory):
            rows.update_block(key, None if block is None else block_info(key, block), old_boundary)
            if not rows.keys:
                del self._rows[number]
        if block is None:
            rows.blocks.pop(key, None)
        else:
            rows.blocks[key] = block

    def _load_directory(self, pointer: bytes, keys: bytes, counts: bytes, *firsts: bytes) -> None:
        self.open_keys.clear()
        number = int.from_bytes(pointer[1:])
        self._size_offsets.pop(number, None)
        each = [keys[at : at + _BLOCK_KEY_BYTES] for at in range(0, len(keys), _BLOCK_KEY_BYTES)]
        sizes = struct.unpack(f">{len(each)}I", counts)
        self._boundaries.update(zip(each, firsts, strict=True))
        self._rows[number] = BlockDirectory(number, [*zip(firsts, each, sizes, strict=True)])

    # ---- The interface for commands ----

    def get(self, key: bytes) -> bytes | None:
        if super().get(key) is None:
            self._fetch_missing((key,))
        return super().get(key)

    def read(self, directory: BlockDirectory, at: int) -> bytes:
        key = directory.keys[at]
        if key not in directory.blocks:
            self._fetch_missing(self._keys_to_fetch(directory, at))
        return directory.blocks[key]

    def _fetch_missing(self, keys: Iterable[bytes]) -> None:
        missing = [key for key in keys if super(WorkerBlocks, self).get(key) is None]
        if missing:
            for _, key, *block in self._query_server([[b"BLOCKS", *missing]]):
                if block:
                    self._rows.setdefault(value_id_of(key), ValueBlocks(value_id_of(key))).blocks[
                        key
                    ] = block[0]

    def _keys_to_fetch(self, directory: BlockDirectory, at: int) -> Iterable[bytes]:
        """Return the keys of the blocks to fetch when the block at position ``at`` is not cached.

        In a sequential scan, each fetch takes twice as many blocks as the one before.

        With random access, a collection's first miss fetches one block, its second miss two, and so
        on. Scripts that access a collection randomly tend to need all of it in the end, and each
        fetch takes as long as a short script.
        """
        keys, asked = directory.keys, self._last_fetched
        ahead = 2 * len(asked)
        if at == asked.stop:
            self._last_fetched = range(at, min(at + ahead, len(keys)))
        elif at == asked.start - 1:
            self._last_fetched = range(max(at + 1 - ahead, 0), at + 1)
        else:
            self._last_fetched = range(at, at + 1)
            self._fetch_counts[directory.id] += 1
            count = min(self._fetch_counts[directory.id], _PREFETCH_BLOCKS_MAX)
            near = keys[at : at + _PREFETCH_WINDOW * count]
            return islice((each for each in near if each not in directory.blocks), count)
        return keys[self._last_fetched.start : self._last_fetched.stop]

    def write(self, rows: ValueBlocks, key: bytes, block: bytes) -> None:
        self.dirty.touch(key)
        old = rows.blocks.get(key)
        added_bytes = len(block) + (BLOCK_OVERHEAD_BYTES if old is None else -len(old))
        rows.memory_bytes += added_bytes
        self.memory_bytes += added_bytes
        rows.blocks[key] = block

    def rewrite_all(self, directory: BlockDirectory, blocks: Mapping[bytes, bytes]) -> None:
        for key, block in blocks.items():
            self.write(directory, key, block)

    def put(self, key: bytes, block: bytes) -> None:
        self.write(
            self._rows.setdefault(value_id_of(key), ValueBlocks(value_id_of(key))), key, block
        )

    def remove(self, directory: BlockDirectory, start: int, stop: int) -> None:
        if directory.id in self._size_offsets:
            # This collection's size is being tracked, so the sizes of the removed blocks must be
            # subtracted from it. A block's size is known only if the block is cached, so fetch the
            # missing ones.
            self._fetch_missing(directory.keys[start:stop])
        for key in directory.keys[start:stop]:
            self.dirty.touch(key)
            if (block := directory.blocks.pop(key, None)) is not None:
                directory.memory_bytes -= BLOCK_OVERHEAD_BYTES + len(block)
                self.memory_bytes -= BLOCK_OVERHEAD_BYTES + len(block)
        directory.delete(start, stop)

    def new_collection(self) -> tuple[bytes, BlockDirectory]:
        pointer, directory = super().new_collection()
        self._created_ids.add(directory.id)
        return pointer, directory

    def drop(self, part: bytes) -> None:
        self._size_offsets.pop(value_id_of(part[1:]), None)
        if value_id_of(part[1:]) in self._rows:
            super().drop(part)

    def directory(self, pointer: bytes) -> BlockDirectory:
        if value_id_of(pointer[1:]) not in self._rows:
            for row in self._query_server([[b"DIRECTORY", pointer]]):
                self.load_row(*row)
        return super().directory(pointer)

    def copy(self, part: bytes) -> bytes:
        self._fetch_missing(self._block_keys(part))
        copy = super().copy(part)
        if is_collection_pointer(copy):
            self._created_ids.add(value_id_of(copy[1:]))
        return copy

    def size_bytes(self, part: bytes) -> int:
        if not is_pointer(part):
            return 0
        number = value_id_of(part[1:])
        # ``rows`` is the cached part of the value. For a collection, ``directory`` fetches it if
        # necessary. For a long string, it is None if nothing of the string is cached.
        rows = self.directory(part) if is_collection_pointer(part) else self._rows.get(number)
        counted_bytes, blocks = (0, {}) if rows is None else (rows.memory_bytes, rows.blocks)
        if number not in self._size_offsets:
            first, end = block_key_range(part)
            changed = [key for key in self.dirty.touched_keys if first <= key < end]
            ((_, unchanged_bytes),) = self._query_server([[b"SIZE", part, *changed]])
            size_bytes = int(unchanged_bytes) + memory_bytes_of(blocks, changed)
            self._size_offsets[number] = size_bytes - counted_bytes
        return counted_bytes + self._size_offsets[number]

    def string_chunks(self, pointer: bytes) -> Iterator[bytes]:
        self._fetch_missing(self.chunk_keys(pointer))
        return super().string_chunks(pointer)

    def _block_keys(self, part: bytes) -> Iterable[bytes]:
        """Return the keys of a large value's blocks, given the pointer to them in ``part``.

        The result is empty if ``part`` is not a pointer, but the small value itself.
        """
        if is_collection_pointer(part):
            return self.directory(part).keys
        return self.chunk_keys(part) if is_pointer(part) else ()


class RemoteKeyAccess(KeyAccessTracker):
    """Key access data (LRU/LFU) queried from the server. Only OBJECT uses it."""

    def __init__(self, query_server: QueryServer) -> None:
        super().__init__()
        self._query_server = query_server

    def idle_s(self, database: int, key: bytes, version: int, now_ms: int) -> int:
        return self._query(b"IDLETIME", database, key, version, now_ms)

    def frequency(self, database: int, key: bytes) -> int:
        return self._query(b"FREQ", database, key)

    def _query(self, what: bytes, database: int, key: bytes, *numbers: int) -> int:
        args = (b"USES", what, b"%d" % database, key, *(b"%d" % each for each in numbers))
        ((_, *answer),) = self._query_server([args])
        if len(answer) > 1:
            raise BadRequestError(answer[1].decode())
        return int(answer[0])


class WorkerKeyspace(Keyspace):
    """The worker's cache of one database's keys, filled on demand."""

    def __init__(
        self,
        context: ExecutionContext,
        number: int,
        databases: Databases[Keyspace],
        blocks: WorkerBlocks,
        query_server: QueryServer,
        prefetcher: Prefetcher,
    ) -> None:
        super().__init__(context, number, databases, blocks)
        self.dirty = self._changed = _ChangedRows(Table.KEY, number)
        self._worker_blocks = blocks
        self._query_server = query_server
        self._prefetcher = prefetcher
        # The database number to use when fetching keys from the server. It differs from ``number``
        # after a script's SWAPDB, because the server has not applied the swap yet.
        self._server_database = number
        self._known: set[bytes] = set()  # keys whose value, or absence, is cached
        # Whether the names of all keys have been fetched, as for KEYS. If so, ``_table`` lists
        # every key, but only the keys in ``_known`` have their real value. The others have a dummy
        # value.
        self._has_names = False
        # The keys that may have expired, among those whose name was fetched without the value. Such
        # a key must be fetched to find out whether it still exists.
        self._expiry_candidates: set[bytes] = set()
        # Keys that the server has confirmed to exist during this batch, without sending their
        # values. Ignore an entry if its key is also in ``_known``, which is more recent. A
        # prefetched key maps to the ``AccessPattern`` that predicted it, and any other key to None.
        self._alive: dict[bytes, AccessPattern | None] = {}
        # Whether a script in this batch has deleted a key that its own request did not create. From
        # then on, SCAN counts as progress too, and earns the script more time (see
        # ``_count_progress``).
        self._has_deleted = False
        # A script that scans and deletes keys gets more time as long as it scans new keys. This is
        # the furthest SCAN cursor that has earned it time in this batch.
        self._scanned_to = 0
        self._keys_until_report = DELETIONS_PER_REPORT
        # The total cost of the DBSIZE, SCAN and RANDOMKEY queries that this batch has sent to the
        # server. A cost of 1 is the time to fetch one key name. Once the cost reaches the number of
        # keys, fetching all names is cheaper than asking on, so the server sends them all.
        self._names_cost = 0
        # Prefetched keys that no script has used yet. Each maps to the ``AccessPattern`` that
        # predicted it, and to its data. A key moves into the cache proper only on first use, which
        # is how the prefetcher learns that its prediction was right.
        self._prefetched: dict[bytes, tuple[AccessPattern, Argv]] = {}
        # The store keeps a checksum of all its data. The worker's copy needs none.
        self._record_hash = _no_hash

    # ---- Between batches ----

    def discard_changes(self, resent: set[bytes]) -> bool:
        """Drop the keys that scripts have changed, so that they are fetched again when needed.

        The keys in ``resent`` are left alone, because the server has just sent their current
        version.

        Return False if a script has flushed the database or fetched all key names. The caller must
        then drop this database's whole cache.
        """
        changed, is_cleared = self._changed.take()
        if is_cleared or self._has_names:
            self.blocks.open_keys.clear()
            return False
        self._names_cost = self._scanned_to = 0
        self._has_deleted, self._keys_until_report = False, DELETIONS_PER_REPORT
        self._alive = {}
        for key in changed - resent:
            self.load_row(key, ())
            self._known.discard(key)
            # Also drop the key's cached, decoded collection. If the script deleted the key, that
            # cache entry says "empty", and the next command would trust it instead of fetching the
            # key.
            self.blocks.open_keys.pop(key, None)
        return True

    def load_row(self, key: bytes, row: Argv) -> None:
        """Cache a key's data as the server sent it. An empty ``row`` means there is no such key."""
        self._known.add(key)
        self._prefetched.pop(key, None)
        if row == self._table.stored(key):
            # The cache already has this value, usually because a script in this worker wrote it.
            return
        if row:
            self._store_row(*self._table.decode(key, *row))
        elif key in self._table:
            self._index_value(key, self._table.pop(key)[3], None)

    # ---- Fetching ----

    def _ensure_cached(self, keys: Iterable[bytes], *, needs_values: bool = True) -> None:
        """Fetch those of the keys that are not cached yet.

        If ``needs_values`` is False, the caller only needs to know whether each key exists, so the
        values may stay unfetched.
        """
        missing, known, ahead = [], self._known, self._prefetched
        for key in keys:
            if key in known or (not needs_values and key in self._alive):
                continue
            if self._has_names and key not in self._table:
                # All key names are cached and this one is not among them, so the key does not
                # exist. Cache that fact now. Otherwise the command might create the key, and a
                # later access would ask the server, whose answer "no such key" would erase the new
                # value.
                self.load_row(key, ())
                continue
            if key not in ahead:
                if needs_values or not self._has_names or key in self._expiry_candidates:
                    missing.append(key)
                else:
                    self._alive[key] = None
                continue
            walk, row = ahead.pop(key)
            walk.used += 1
            if row:
                self.load_row(key, row)
            else:
                known.add(key)
        if missing:
            self._fetch(
                self._with_listed_keys(missing) if needs_values else missing,
                needs_values=needs_values,
            )

    def _with_listed_keys(self, missing: Sequence[bytes]) -> Sequence[bytes]:
        """Return the keys to fetch: ``missing``, and perhaps all keys that KEYS or SCAN returned.

        The latter are added if a key in ``missing`` is one of them. A script that reads one result
        of KEYS or SCAN will probably read them all, in an order that is hard to predict.
        """
        if not any(key in self._alive and self._alive[key] is None for key in missing):
            return missing
        alive, self._alive = self._alive, {}
        listed = (key for key, walk in alive.items() if walk is None and key not in self._known)
        return [*dict.fromkeys((*missing, *listed))]

    def _fetch(self, missing: Sequence[bytes], *, needs_values: bool) -> None:
        """Fetch these keys from the server, and prefetch those likely to be needed next."""
        known, prefetched = self._known, self._prefetched
        names = self._table if self._has_names else None
        ahead: dict[bytes, AccessPattern] = {}

        def is_new(key: bytes) -> bool:
            if key in known or key in prefetched or key in ahead or key in missing:
                return False
            return (names is None or key in names) and (needs_values or key not in self._alive)

        if len(missing) <= _PREFETCH_MISSES_MAX:
            for key in missing:
                ahead |= self._prefetcher.predict_keys(key, is_new)
        numbers = self._server_database, len(missing)
        kind = (b"ROWS",) if needs_values else (b"EXISTS", b"%d" % self.context.now_ms)
        query = (*kind, *(b"%d" % number for number in numbers), *missing, *ahead)
        for table, *row in self._query_server([query]):
            if table == b"ALIVE":
                for key in row:
                    walk = self._alive[key] = ahead.get(key)
                    if walk is not None:
                        walk.prefetched += 1
            elif table == b"MISSING":
                for key in row:
                    self._load_fetched(key, (), ahead)
            elif table.isdigit():
                self._load_fetched(row[0], row[1:], ahead)
            else:
                self._worker_blocks.load_row(table, *row)

    def _load_fetched(self, key: bytes, row: Argv, ahead: Mapping[bytes, AccessPattern]) -> None:
        """Cache a key that the server has sent.

        A key in ``ahead`` was only prefetched, and goes into ``_prefetched`` until a script uses
        it.
        """
        if key in ahead:
            ahead[key].prefetched += 1
            self._prefetched[key] = ahead[key], row
        else:
            self.load_row(key, row)

    def peek_next_pops(self, name: str, argv: Argv) -> Iterator[Reply]:
        """Yield the elements that further pops like ``argv`` would return, for prefetching.

        Nothing is removed, and the counters of keyspace hits and misses are restored afterwards.
        """
        key, context = argv[1], self.context
        if key not in self._known or not self.is_alive(key):
            return
        counters = context.local.hits, context.local.misses
        with suppress(WrongTypeError):
            is_first = name in ("LPOP", "ZPOPMIN") or (
                name == "LMOVE" and argv[3].upper() == b"LEFT"
            )
            bounds = (b"0", b"%d" % _PEEK_MAX) if is_first else (b"-%d" % _PEEK_MAX, b"-1")
            name = "ZRANGE" if name.startswith("Z") else "LRANGE"
            found = COMMAND_FUNCTIONS[name](self, [name.encode(), key, *bounds])
            assert isinstance(found, list)
            yield found if is_first else found[::-1]
        context.local.hits, context.local.misses = counters

    def _ask_about_names(self, *question: bytes) -> Argv | None:
        """Have the server answer DBSIZE, SCAN or RANDOMKEY, or else fetch all key names.

        ``question`` starts with COUNT, PAGE or RANDOM. Return the server's answer, or None if all
        names are cached now, so that the caller can work out the answer itself.

        All names are fetched if ``question`` is empty. They are also fetched once this batch's
        questions have taken as long as fetching all names would. So a script that scans everything
        makes few round trips.
        """
        if self._has_names:
            return None
        # The server holds other clients' writes back for a script only briefly, but extends the
        # time if the script reports deletions. This query may use up most of the time. So report
        # the very next deletion, instead of waiting for DELETIONS_PER_REPORT of them.
        self._keys_until_report = 0
        self._names_cost += _QUERY_COST + len(self.dirty.touched_keys) if question else _ALL_NAMES
        numbers = self.context.now_ms, self._server_database, self._names_cost
        query = b"NAMES", *(b"%d" % number for number in numbers), *question
        (kind, *args), *others = self._query_server([query])
        if kind != b"NAMES":
            return args
        self._table.put_names([*filterfalse(self._known.__contains__, args)])
        self._expiry_candidates, self._has_names = set(others[0][1:]), True
        return None

    # ---- The interface for commands ----

    def __len__(self) -> int:
        changed = self.dirty.touched_keys
        if (answer := self._ask_about_names(b"COUNT", *changed)) is None:
            return super().__len__()
        return int(answer[0]) + sum(map(self.__contains__, changed))

    def __iter__(self) -> Iterator[bytes]:
        self._ask_about_names()
        return super().__iter__()

    def get(self, key: bytes) -> Value | None:
        if key not in self._known:
            self._ensure_cached((key,))
        # Every command calls this method, so avoid the cost of ``super()``.
        return Keyspace.get(self, key)

    def exists(self, key: bytes) -> bool:
        return (key in self._alive and key not in self._known) or self.get(key) is not None

    def is_alive(self, key: bytes) -> bool:
        return (key in self._alive and key not in self._known) or Keyspace.is_alive(self, key)

    def scan_page(self, position: int, keys_min: int) -> tuple[list[bytes], int]:
        page, end = self._fetch_page(position, keys_min)
        # A script that deletes keys is given more time for each page that it scans. Count a page
        # only if the cursor has not been there before. Otherwise an endless loop of SCANs would
        # never be interrupted.
        if self._has_deleted and position >= self._scanned_to:
            self._scanned_to = end or POSITIONS
            self._count_progress(len(page))
        return page, end

    def _fetch_page(self, position: int, keys_min: int) -> tuple[list[bytes], int]:
        answer = self._ask_about_names(b"PAGE", b"%d" % position, b"%d" % keys_min)
        if answer is None:
            return super().scan_page(position, keys_min)
        end, changed = int(answer[0]), self.dirty.touched_keys
        positions = range(position, end or POSITIONS)
        page = [key for key in answer[1:] if key not in changed]
        return page + [key for key in changed if key in self and crc32(key) in positions], end

    def random_key(self, below: Callable[[int], int]) -> bytes | None:
        answer = self._ask_about_names(b"RANDOM", b"%d" % below(POSITIONS))
        return super().random_key(below) if answer is None else next(iter(answer), None)

    def report_expired(self, keys: Iterable[bytes], *, needs_values: bool = True) -> None:
        """Fetch all keys of a multi-key read in one round trip, and delete the expired ones.

        The base class only reports expired keys, hence the name. The deletion can't be left to
        ``get``, because some commands never call ``get``.
        """
        keys = list(keys)
        # The command needs no values, and all key names are cached. There may be very many keys, so
        # fetch only those that may have expired. All the others are known to exist.
        if self._has_names and not needs_values:
            may_have_expired = self._expiry_candidates.__contains__
            self._alive.update(dict.fromkeys(filterfalse(may_have_expired, keys)))
            self._ensure_cached(filter(may_have_expired, keys))
        else:
            self._ensure_cached(keys, needs_values=needs_values)
        if self.expiring_count or self.expiring_hashes_count:
            for key in keys:
                super().get(key)

    def put(
        self,
        key: bytes,
        value: Value,
        expiry: ExpiryTime | None = None,
        event: str = "set",
        keeps_blocks: bool = False,
        keeps_version: bool = False,
    ) -> None:
        if key not in self._known:
            # Fetch the key first, because an expiry in the past has an effect only if the key
            # exists.
            if expiry is not None:
                self._ensure_cached((key,))
            self._known.add(key)
            self._prefetched.pop(key, None)
        Keyspace.put(self, key, value, expiry, event, keeps_blocks, keeps_version)

    def delete_existing(self, names: Sequence[bytes]) -> int:
        if len(names) > 1 or names[0] not in self._alive:
            self._ensure_cached(names, needs_values=False)
        count = 0
        for key in names:
            if key not in self._known:
                self._delete_without_row(key)
                self._count_deletion()
            elif self.get(key) is None:
                continue
            else:
                is_older = self.version(key) < self.context.next_revision
                self.delete(key)
                # Deleting keys counts as progress, which lets a script run longer. Count only keys
                # that existed before the request, because an endless loop could create and delete
                # its own keys forever.
                if is_older:
                    self._count_deletion()
            count += 1
        return count

    def _delete_without_row(self, key: bytes) -> None:
        """Delete a key that is known to exist, without first fetching its value from the server.

        If parts of a large value are cached, they stay until the server reports that they are
        deleted.
        """
        if (walk := self._alive.pop(key)) is not None:
            walk.used += 1
        self._known.add(key)
        self._prefetched.pop(key, None)
        self.dirty.touch(key)
        self.context.revision = self.context.next_revision
        if self._has_names:
            self._table.remove_name(key)

    def _count_deletion(self) -> None:
        self._has_deleted = True
        self._count_progress(1)

    def _count_progress(self, keys_count: int) -> None:
        """Count deleted or scanned keys, and report them to the server at regular intervals.

        Each report earns the script more time, during which other clients' writes and scripts keep
        waiting. Without that, a script that clears many keys would be interrupted and have to start
        over (rule 8 in ``kvstore/scripts/scheduler.py``).
        """
        self._keys_until_report -= keys_count
        if self._keys_until_report <= 0:
            self._keys_until_report = DELETIONS_PER_REPORT
            self._query_server([[b"PROGRESS", b"DELETIONS"]])

    def clear(self) -> None:
        super().clear()
        self._has_names, self._alive = True, {}

    def swap(self, other: Keyspace) -> None:
        assert isinstance(other, WorkerKeyspace)
        super().swap(other)
        self._known, other._known = other._known, self._known
        self._prefetched, other._prefetched = other._prefetched, self._prefetched
        self._has_names, other._has_names = other._has_names, self._has_names
        self._alive, other._alive = other._alive, self._alive
        self._expiry_candidates, other._expiry_candidates = (
            other._expiry_candidates,
            self._expiry_candidates,
        )
        # Normally the server answers DBSIZE, SCAN and RANDOMKEY, and the worker adjusts the answer
        # for the keys that scripts have changed. After SWAPDB the worker can't tell which keys
        # those are. So make the next such command fetch all key names instead.
        self._names_cost = other._names_cost = _ALL_NAMES
        self._server_database, other._server_database = (
            other._server_database,
            self._server_database,
        )


def _no_hash(key: bytes, value: Value, version: int, expiry: int) -> int:
    return 0
