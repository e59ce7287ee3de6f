"""The script worker's partial copy of the store.

Commands run on the copy as they do on the store. Whatever the copy lacks is fetched from the
server, in *rows*: keys with their values, and *blocks*, which are slices of large values.
``kvstore/node/scripts/worker_cache_sync.py`` is the server's side, which keeps the copy consistent.

KEYS, SCAN and DEL fetch no values. They only learn which keys are *alive*, meaning present and not
expired. All scripts of a batch see the same time, so no key expires until the batch ends.

Collections are also cached in decoded form (``kvstore/store/data/engine/open_keys.py``). That cache can't
detect that a single block was replaced. So it is cleared whenever a block is loaded or discarded.
"""

import struct
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import filterfalse, islice
from typing import Final
from zlib import crc32

from kvstore.errors import BadRequestError
from kvstore.node.scripts.call_observer import CallRecorder
from kvstore.node.scripts.prefetch import AccessPattern, Prefetcher
from kvstore.node.scripts.worker_popped_keys import WorkerPoppedKeys
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.commands.dispatch import COMMAND_FUNCTIONS
from kvstore.store.data.engine.blocks import (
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
from kvstore.store.data.engine.databases import BLOCK_TABLE, Databases
from kvstore.store.data.engine.dirty_rows import DirtyTracker, Table
from kvstore.store.data.engine.execution_context import ExecutionContext, ExpiryTime
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.lru_lfu_tracking import KeyAccessTracker
from kvstore.store.data.engine.memory_constants import BLOCK_OVERHEAD_BYTES
from kvstore.store.data.engine.value_types import Value, WrongTypeError
from kvstore.store.data.table.scan_order import POSITIONS

# Sends a query to the server and returns the answer.
QueryServer = Callable[[Sequence[Argv]], Sequence[Argv]]

# The length of the key under which a block (slice) of a collection is stored. Blocks of long
# strings have keys of another length, which tells the two kinds apart.
_BLOCK_KEY_BYTES: Final = 16

# Do not prefetch if a command itself needs more than this many uncached keys. The request to the
# server is large enough already.
_PREFETCH_MISSES_MAX: Final = 10
# The most keys or blocks that one query needs. The server takes memory for each while it answers.
_QUERY_ROWS_MAX: Final = 1000
_POPS: Final = frozenset(("LPOP", "RPOP", "RPOPLPUSH", "LMOVE", "ZPOPMIN", "ZPOPMAX"))
_SCALARS: Final = frozenset((bytes, int, type(None)))  # the types of most replies
# After a script pops from a queue, read about this many of the next elements, to predict which keys
# the script will need.
_PEEK_MAX: Final = 64
_PREFETCH_BLOCKS_MAX: Final = 64
# When looking for N uncached blocks to prefetch, give up after examining N * _PREFETCH_WINDOW
# blocks.
_PREFETCH_WINDOW: Final = 10
# One round trip to the server takes about as long as transferring this many key names.
_QUERY_COST: Final = 100
# The server sends all key names if the cost in a NAMES query is at least the number of keys. This
# cost is so high that the server always sends them.
_ALL_NAMES: Final = 2**62
# A script that deletes many keys gets extra time as long as it reports progress to the server. It
# reports after this many keys (about 5 ms). Scanned keys count too, once the script has deleted a
# key.
DELETIONS_PER_REPORT: Final = 500


class WorkerState:
    """The worker's cached databases, and the blocks of their values."""

    def __init__(self, context: ExecutionContext, query_server: QueryServer) -> None:
        self.databases = _WorkerDatabases(self._new_database)
        self.popped = self.databases.popped = WorkerPoppedKeys()
        self.prefetcher = Prefetcher()
        self.libraries = (
            b""  # function libraries: see ``kvstore/store/state/function_libraries.py``
        )
        self._context = context
        self._query_server = query_server
        self._blocks = WorkerBlocks(query_server)

    def _new_database(self, number: int) -> WorkerKeyspace:
        keys = WorkerKeyspace(
            self._context, number, self.databases, self._blocks, self._query_server, self.prefetcher
        )
        keys.enable_string_blocks()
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
        """Drop the cached keys and blocks that earlier scripts have modified.

        ``rows`` is fresh data from the server, which the caller loads next. The keys and blocks in
        ``rows`` need not be dropped.
        """
        resent: defaultdict[bytes, set[bytes]] = defaultdict(set)
        for row in rows:
            resent[row[0]].add(row[1])
        self.popped.discard_changes()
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
            elif table == b"POPPED":
                self.popped.load_names(row[1:])
            elif table == b"DATABASES":
                self.databases.count, *self.databases.numbers = map(int, row[1:])
            else:
                self._blocks.load_row(*row)
        self._blocks.refetch_discarded()


class _WorkerDatabases(Databases["WorkerKeyspace"]):
    """The script worker's cached keys: one ``WorkerKeyspace`` for each database.

    Iterating yields each database that has keys on the server, or that a script has used.
    """

    numbers: Sequence[int] = ()  # the numbers of the server's non-empty databases

    def __iter__(self) -> Iterator[WorkerKeyspace]:
        return (self[number] for number in sorted({*self.numbers, *self._made}))

    def discard_changes(self, resent: defaultdict[bytes, set[bytes]]) -> None:
        """In each database's cache, drop the keys that scripts have modified.

        ``resent`` has the keys to leave alone, by database number. The server has just sent their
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
        # True would ask the caller to report how many bytes must be saved to disk. The worker saves
        # nothing.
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
        # The positions of the last fetched blocks within their collection. A miss next to this
        # range indicates a sequential scan, so twice as many blocks are fetched. The initial length
        # is 1, because 0 can't be doubled.
        self._last_fetched = range(-1, 0)
        # For each collection, by id: how many cache misses were random accesses, not part of a
        # scan. The higher the count, the more blocks the next such miss prefetches.
        self._fetch_counts: Counter[int] = Counter()
        self._created_ids: set[int] = set()  # collections that scripts have created
        # Blocks (slices of collections) that must be fetched again, to undo what scripts have
        # changed in this copy. Dropping the blocks is not enough, because the scripts have also
        # changed the collection's index of blocks. Loading the server's blocks restores that index.
        self._to_refetch: list[bytes] = []
        # For each large value, by id: its true size minus the ``memory_bytes`` of its cached part.
        # Filled when a script asks for a value's size.
        self._size_offsets: dict[int, int] = {}
        # Maps each block of a collection to the member name at which the block starts. The
        # collection's index of blocks is sorted by these names. The server reports a deleted block
        # without the name, so this map is needed to find the block in the index.
        self._boundaries: dict[bytes, bytes] = {}

    # ---- Between batches ----

    def discard_changes(self, resent: set[bytes]) -> None:
        """Discard the changes that scripts have made to cached blocks (slices of large values).

        Blocks of strings, and of collections that the scripts created, are dropped. Blocks of other
        collections are queued to be fetched again. The blocks in ``resent`` stay, because the
        server has just sent them again.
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
                    # Forget the string's id once its last cached block is gone. A script may have
                    # created the string in a write that was never committed. The store may then use
                    # that id for another value.
                    if not rows.blocks:
                        del self._rows[number]
            elif number in made:
                # A script created this collection. If the script was never committed, the store may
                # use the same id for another value. So drop all that is cached under the id.
                self._rows.pop(number, None)
            elif number in self._rows:
                self._to_refetch.append(key)

    def refetch_discarded(self) -> None:
        """Fetch the server's version of the cached blocks that uncommitted scripts have modified.

        The server resends a block by itself only if the block has changed in the store. That does
        not happen when a script's writes are discarded.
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
        for some in _split_for_queries(missing):
            for _, key, *block in self._query_server([[b"BLOCKS", *some]]):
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
            # A script has asked for this collection's size, so that size must stay accurate. The
            # loop below subtracts the size of each removed block (a slice of the collection), but
            # only if the block is cached. So fetch those blocks first.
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
        # ``rows`` is the cached part of the value. It is None only for a long string of which
        # nothing is cached.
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
        """Return the keys of the blocks in which a large value is stored.

        ``part`` is either a pointer to a large value, or a small value. A small value has no
        blocks.
        """
        if is_collection_pointer(part):
            return self.directory(part).keys
        return self.chunk_keys(part) if is_pointer(part) else ()


class RemoteKeyAccess(KeyAccessTracker):
    """Key access data (LRU/LFU) in the worker: OBJECT queries the server, and SORT reports to it."""

    def __init__(self, query_server: QueryServer, calls: CallRecorder) -> None:
        super().__init__()
        self._query_server = query_server
        self._calls = calls

    def record_lookup(self, database: int, key: bytes) -> None:
        self._calls.record_lookup(database, key)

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
        # Keys that are cached by name only, and may have expired. Each must be fetched to find out
        # whether it still exists.
        self._expiry_candidates: set[bytes] = set()
        # Keys that exist on the server, but whose values were not fetched. Each key maps to the
        # ``AccessPattern`` that predicted it, or to None if it was not prefetched.
        #
        # An entry is valid until the batch of scripts ends, or until the key is added to
        # ``_known``.
        self._alive: dict[bytes, AccessPattern | None] = {}
        # The keys that KEYS or SCAN has returned, and that are in line to be prefetched.
        self._listed: deque[bytes] = deque()
        # Whether a script in this batch has deleted a key that existed before the batch
        # began. Only then does SCAN count as progress. The server lets a script that makes progress
        # run longer (see ``_count_progress``).
        self._has_deleted = False
        # The highest SCAN cursor that has counted as progress in this batch of scripts. The server
        # lets a script that makes progress run longer (see ``_count_progress``). Scanning the same
        # keys again is not progress.
        self._scanned_to = 0
        self._keys_until_report = DELETIONS_PER_REPORT
        # What this batch's queries for DBSIZE, SCAN and RANDOMKEY have cost so far. The cost is the
        # number of key names that could have been fetched in the same time. Once that number
        # reaches the number of keys, the server sends all names instead.
        self._names_cost = 0
        # Prefetched keys that no script has used yet. Each maps to the ``AccessPattern`` that
        # predicted it, and to its data. A key moves into the cache proper only on first use, which
        # is how the prefetcher learns that its prediction was right.
        self._prefetched: dict[bytes, tuple[AccessPattern, Argv]] = {}
        # The store keeps a checksum of all its data. The worker's copy needs none.
        self._record_hash = _no_hash

    # ---- Between batches ----

    def discard_changes(self, resent: set[bytes]) -> bool:
        """Drop the keys that scripts have modified from the cache, except those in ``resent``.

        The server has just sent the current version of the keys in ``resent``.

        Return False if the caller must drop this database's whole cache instead. That is needed
        after a script has flushed the database, or fetched all key names.
        """
        changed, is_cleared = self._changed.take()
        if is_cleared or self._has_names:
            self.blocks.open_keys.clear()
            return False
        self._names_cost = self._scanned_to = 0
        self._has_deleted, self._keys_until_report = False, DELETIONS_PER_REPORT
        self._alive = {}
        self._listed.clear()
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
                # The key is not in the complete list of names, so cache it as missing. Otherwise,
                # if the command creates the key, a later fetch would overwrite it with the server's
                # "no such key".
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
        for some in _split_for_queries(missing) if missing else ():
            self._fetch(some, needs_values=needs_values)

    def _take_listed_keys(self, is_new: Callable[[bytes], bool]) -> list[bytes]:
        """Return the next results of KEYS or SCAN to prefetch, and remove them from ``_listed``.

        A script that reads one such result will probably read them all, in an order that is hard to
        predict. But if each fetch takes new ones, few fetches are needed in any order.
        """
        listed = self._listed
        if not listed:
            self._alive = {key: walk for key, walk in self._alive.items() if key not in self._known}
            listed += (key for key, walk in self._alive.items() if walk is None)
        keys = (listed.popleft() for _ in range(len(listed)))
        return [*islice(filter(is_new, keys), _QUERY_ROWS_MAX)]

    def _fetch(self, missing: Sequence[bytes], *, needs_values: bool) -> None:
        """Fetch these keys from the server, and prefetch those likely to be needed next."""
        known, prefetched = self._known, self._prefetched
        names = self._table if self._has_names else None
        ahead: dict[bytes, AccessPattern] = {}
        needed, listed = set(missing), list[bytes]()

        def is_new(key: bytes) -> bool:
            if key in known or key in prefetched or key in ahead or key in needed:
                return False
            return (names is None or key in names) and (needs_values or key not in self._alive)

        if len(missing) <= _PREFETCH_MISSES_MAX:
            for key in missing:
                ahead |= self._prefetcher.predict_keys(key, is_new)
        if needs_values and any(key in self._alive and self._alive[key] is None for key in missing):
            listed = self._take_listed_keys(is_new)
        numbers = self._server_database, len(missing)
        kind = (b"ROWS",) if needs_values else (b"EXISTS", b"%d" % self.context.now_ms)
        query = (*kind, *(b"%d" % number for number in numbers), *missing, *ahead, *listed)
        self._load_answer(self._query_server([query]), ahead)
        # The server limits the bytes that it prefetches. What it has left out stays next in line.
        self._listed.extendleft(filterfalse(known.__contains__, reversed(listed)))

    def _load_answer(self, answer: Sequence[Argv], ahead: Mapping[bytes, AccessPattern]) -> None:
        """Cache the answer to a ROWS or EXISTS query. ``ahead`` has the keys that were predicted."""
        for table, *row in answer:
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
        """Cache a key that was fetched from the server.

        ``ahead`` has the keys that were only prefetched. Those wait in ``_prefetched`` until a
        script uses them.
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

        Return the server's answer to ``question``, a query that ``worker_protocol.py`` describes
        under NAMES. Return None if all key names are now cached, so that the caller can compute the
        answer.

        The server sends all names if ``question`` is empty, or if many questions have been asked.
        So a full SCAN takes few round trips.
        """
        if self._has_names:
            return None
        # The server holds other clients' writes back only briefly for a script, unless the worker
        # reports that the script is deleting keys. The NAMES query below may use up that time. So
        # report the very next deletion to the server.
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
        # A script that scans and deletes keys is making progress, so the server lets it run longer.
        # Count each part of the keyspace only once, or an endless SCAN loop would never be
        # interrupted.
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
        """Fetch all keys of a multi-key read in one round trip, and note those that have expired.

        This deletes none of them, because it would not on the nodes either. SCAN and RANDOMKEY
        visit other keys there.
        """
        keys = list(keys)
        # If all key names are cached and the command needs no values, fetch only the keys that may
        # have expired.
        if self._has_names and not needs_values:
            may_have_expired = self._expiry_candidates.__contains__
            self._alive.update(dict.fromkeys(filterfalse(may_have_expired, keys)))
            self._ensure_cached(filter(may_have_expired, keys))
        else:
            self._ensure_cached(keys, needs_values=needs_values)
        if self.expiring_count or self.expiring_hashes_count:
            self.context.if_expired = "hide"
            try:
                for key in keys:
                    super().get(key)
            finally:
                self.context.if_expired = "delete"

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
            # An expiry time in the past has an effect only if the key exists. So first fetch the
            # key from the server.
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
                self.popped.discard(self.number, key)
                continue
            else:
                is_older = key not in self.dirty.touched_keys
                self.delete(key)
                # Deleting keys earns a script extra time. Newly written keys don't count, or a
                # script could create and delete keys forever.
                if is_older:
                    self._count_deletion()
            count += 1
        return count

    def _delete_without_row(self, key: bytes) -> None:
        """Delete a key that is known to exist, without fetching its value from the server.

        Cached blocks of its value are removed later, when the server reports their deletion.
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
        """Count deleted or scanned keys, and report to the server every DELETIONS_PER_REPORT keys.

        Each report earns the script more time. A script that clears many keys would otherwise be
        interrupted and start over (rule 8 in ``kvstore/node/scripts/scheduler.py``).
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
        self._listed, other._listed = other._listed, self._listed
        self._expiry_candidates, other._expiry_candidates = (
            other._expiry_candidates,
            self._expiry_candidates,
        )
        # Make the next DBSIZE, SCAN or RANDOMKEY fetch all key names. The worker normally corrects
        # the server's answer for the keys that scripts have changed, but SWAPDB loses track of
        # those keys.
        self._names_cost = other._names_cost = _ALL_NAMES
        self._server_database, other._server_database = (
            other._server_database,
            self._server_database,
        )


def _split_for_queries(keys: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    return (keys[at : at + _QUERY_ROWS_MAX] for at in range(0, len(keys), _QUERY_ROWS_MAX))


def _no_hash(key: bytes, value: Value, version: int, expiry: int) -> int:
    return 0
