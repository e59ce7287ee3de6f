"""Tracks dirty rows: the rows of the state that changed since they were last saved.

A *row* is the unit of saving: a key, a block of a large value, or a client session. A *flush* hands
the dirty rows, in slices, to the code that writes them to disk. It has nothing to do with FLUSHDB.

Each database has a ``DirtyTracker``, and so do the block store and the session table. They report
every row to it just before they change the row. The tracker passes the news on to blocked clients,
to the *observers* of applied writes (such as client-side caching and Redis replicas), and to the
*script worker*, the process that runs scripts on a cached copy of some rows.

Rule 1: a flush sees the state as it was when the flush began, whatever is applied meanwhile. A row
that changes before it is flushed is copied first (copy-on-write), and the copy is freed when it is
handed out.

Rule 2: ``unsaved_bytes`` is an upper estimate of the data that is not saved yet. It is computed as
the table's memory minus the memory of the *clean* rows. So a row's size has to be reported only
once, when the row becomes dirty, and not at each further change.

The caller holds the store lock for all of this.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from enum import StrEnum
from itertools import chain, filterfalse, islice
from typing import Final, Generic, NamedTuple, TypeVar, cast
from zlib import crc32

from kvstore.data.engine.memory_constants import BLOCK_OVERHEAD_BYTES
from kvstore.data.engine.value_types import Value
from kvstore.data.table.key_table import SHARD_SHIFT, KeyTable
from kvstore.data.table.moved_objects import Originals, move_bytes

KeyRow = tuple[bytes, int, int, Value]  # key, version, expiry (0: none), value
SessionRow = tuple[int, bytes]  # session id, and the encoded state of the session


class Table(StrEnum):
    """What a saved row holds: a key or a block of a large value (KEY), or a client session."""

    KEY = "key"
    SESSION = "session"


class RowSlice(NamedTuple):
    """One batch of changes to write to disk: rows to insert or replace, and keys to delete."""

    table: Table
    rows: Sequence[KeyRow | SessionRow]
    deleted: Sequence[bytes | int]
    clear: bool = False  # delete all rows of the table first
    database: int = 0  # the number of the on-disk table, which need not be a database's number


_K = TypeVar("_K", bound=bytes | int)


# The process that runs scripts caches rows. If more than this many of them have changed, it drops
# its whole cache, because fetching rows again on demand is cheaper than sending it every change.
COPIED_CHANGES_MAX: Final = 5000
# The most bytes of values in one batch of rows to save. A batch keeps its values in memory until it
# is on disk, even if clients overwrite them meanwhile, so it must be small.
SLICE_BYTES_MAX: Final = 1 << 20
# When a value with more blocks than this is deleted, checking which of them are unsaved would take
# too long. A save in progress then keeps them all in memory, in case it needs any.
_CHECKED_ROWS_MAX: Final = 256
# Defragmentation skips the set of unsaved keys if it is larger than this. Reallocating the set
# would take too long, and a save will soon empty it anyway.
_MOVED_KEYS_MAX: Final = 50_000
# The memory overhead of keeping a row's old content for a save in progress.
_COPY_OVERHEAD_BYTES: Final = 200
# The disk space that a row or a deletion marker takes in addition to the key's name and value. It
# covers the version and expiry, and for a block its key.
ROW_BYTES: Final = 48


class ScriptWorkerRowTracker:
    """Tracks which rows the script worker has cached, and which of those have changed since."""

    def __init__(self) -> None:
        self.sizes: dict[bytes, int] = {}  # the size in bytes of each cached row, by key
        self.changed: dict[bytes, None] = {}
        # Set if so many rows have changed that the script worker must drop its whole cache.
        self.is_invalidated = False

    def touch(self, key: bytes) -> None:
        if key in self.sizes:
            self.mark_changed(key)

    def touch_all(self, keys: Sequence[bytes]) -> None:
        """Mark each of these rows as changed, if the script worker has cached it."""
        for key in keys:
            self.touch(key)
            if self.is_invalidated:
                return

    def mark_changed(self, key: bytes) -> None:
        self.changed[key] = None
        if len(self.changed) > COPIED_CHANGES_MAX:
            self.invalidate_all()

    def invalidate_all(self) -> None:
        """Mark the script worker's whole cache as stale, and forget which rows are in it."""
        self.is_invalidated = True
        self.sizes, self.changed = {}, {}


class ModifiedKeys:
    """The keys that one command has modified.

    After the command, this is passed to the subsystems that follow writes, such as the change feed
    and client-side caching.
    """

    def __init__(self) -> None:
        self.keys: dict[tuple[int, bytes], None] = {}  # an ordered set of (database, key)
        # For each database that the command emptied or swapped, the keys that it had before.
        self.emptied: dict[int, Collection[bytes]] = {}
        # The keys that the command deleted because it found them expired. Their deletion counts as
        # having happened before the command.
        self.expired: list[tuple[int, bytes]] = []
        # The hash fields that were removed because they had expired, by (database, key).
        self.expired_fields: dict[tuple[int, bytes], list[bytes]] = {}
        # The ids of the stream entries that XADD or XTRIM trimmed with the option DELREF or ACKED.
        self.trimmed_ids: Sequence[int] = ()

    def __bool__(self) -> bool:
        return bool(self.keys or self.emptied)

    def clear(self) -> None:
        self.keys.clear()
        self.emptied.clear()
        self.expired.clear()
        self.expired_fields.clear()
        self.trimmed_ids = ()


class DirtyTracker(Generic[_K]):
    """Tracks which rows of one table have changed since the last save began."""

    def __init__(self, table: Table, database: int = 0) -> None:
        self._table = table
        self.database = database
        # The table's number on disk: see ``kvstore/data/engine/databases.py``.
        self.table_number = database
        # The keys of the unsaved rows, in the order in which they first changed. Saving in that
        # order takes half the time, because rows that were written together are adjacent in memory.
        # The dict's values are used only by ``TableFlush``, to mark the rows that it has processed.
        self._keys: dict[_K, object] = {}
        # Set if all rows were deleted since the last save began, as by FLUSHDB. ``_keys`` then has
        # only the rows that changed afterwards.
        self._cleared = False
        # Set by SWAPDB to the database's new key table, if that is large. All of its keys have to
        # be saved, but listing them in ``_keys`` would take too long.
        self._replacement: KeyTable | None = None
        # The block keys of each large value that was deleted since the last save began. The next
        # save deletes those rows. Block keys are never reused, so no later write can conflict with
        # that.
        self._dropped: list[Sequence[_K]] = []
        self._flush: TableFlush[_K] | None = None
        self.clean_bytes = 0  # a lower bound on the memory of the rows that need no saving
        # The disk space that saving the changed rows needs for deletion markers and index entries,
        # in addition to ROW_BYTES per row. It is mostly the length of the keys' names.
        self.names_bytes = 0
        # What the save in progress is writing: (memory of its rows, their ``names_bytes``, their
        # count). ``unsaved_bytes`` includes this until the save ends.
        self._flushed = 0, 0, 0
        # Tracks the rows that the script worker has cached; None if it has cached none.
        self.cached_rows: ScriptWorkerRowTracker | None = None
        # ``awaited`` has the keys that clients are blocked on. When such a key changes, it is added
        # to ``woken`` as (database, key). Both dicts belong to ``LocalKeyState``.
        self.awaited: Mapping[_K, object] = {}
        self.woken: dict[tuple[int, _K], None] = {}
        # Collects the keys that the running command modifies; None if no subsystem wants to know.
        self.modified: ModifiedKeys | None = None

    @property
    def count(self) -> int:
        """The number of rows that need saving. A deleted value's blocks count as one row."""
        return len(self._keys) + len(self._dropped) + len(self._replacement or ())

    @property
    def touched_keys(self) -> Collection[_K]:
        """The keys of the rows that changed since the last save began, or since ``clear``.

        This omits rows that changed wholesale: a deleted value's blocks, or a large swapped
        database.
        """
        return self._keys.keys()

    def unsaved_bytes(self, memory_bytes: int) -> int:
        """Estimate the size of the rows that are not saved yet. Any thread may call this.

        ``memory_bytes`` is the current memory of all the table's rows, saved or not.
        """
        flushed_bytes, names_bytes, count = self._flushed
        rows_bytes = self._dirty_bytes(memory_bytes) + flushed_bytes
        return rows_bytes + self.names_bytes + names_bytes + ROW_BYTES * (self.count + count)

    def _dirty_bytes(self, memory_bytes: int) -> int:
        return min(memory_bytes, max(0, memory_bytes - self.clean_bytes))

    def count_dirty(self, memory_bytes: int, names_bytes: int = 0) -> None:
        """Update the estimate of unsaved data, for rows that were saved and are now changing.

        ``memory_bytes`` is the rows' size before the change, and ``names_bytes`` is the total
        length of their keys.
        """
        self.clean_bytes -= memory_bytes
        self.names_bytes += names_bytes

    def touch(self, key: _K) -> bool:
        """Mark a row as unsaved. Call this just before changing the row.

        Return True if this is the row's first change since the last save began. The caller must
        then pass the row's old size to ``count_dirty``.
        """
        if self.modified is not None:
            assert isinstance(key, bytes)
            self.modified.keys[self.database, key] = None
        if self.awaited:
            self.wake(key)
        if self._flush is not None:
            self._flush.preserve(key)
        if self.cached_rows is not None:
            assert isinstance(key, bytes)
            self.cached_rows.touch(key)
        if key in self._keys:
            return False
        self._keys[key] = None
        return True

    def record_expired(self, key: _K) -> None:
        """Record in ``modified`` that a command is deleting this key because it has expired."""
        if self.modified is not None:
            assert isinstance(key, bytes)
            self.modified.expired.append((self.database, key))

    def record_expired_fields(self, key: _K, names: Sequence[bytes]) -> None:
        """Record in ``modified`` that these fields of a hash have expired and were removed."""
        if self.modified is not None:
            assert isinstance(key, bytes)
            self.modified.expired_fields.setdefault((self.database, key), []).extend(names)

    def touch_blocks(self, key: _K) -> None:
        """Report a key as modified, and wake its blocked clients, without marking it as unsaved.

        This is for a write that changes only the blocks of a large value, which are tracked
        separately.
        """
        if self.modified is not None:
            assert isinstance(key, bytes)
            self.modified.keys[self.database, key] = None
        self.wake(key)

    def record_trimmed(self, ids: Sequence[int]) -> None:
        """Record in ``modified`` which stream entries were trimmed under DELREF or ACKED.

        With those options, the stream's new length does not tell which entries were removed.
        """
        if self.modified is not None:
            self.modified.trimmed_ids = ids

    def wake(self, key: _K) -> None:
        """Mark ``key`` as ready if clients are blocked on it."""
        if key in self.awaited:
            self.woken[self.database, key] = None

    def touch_all(self, keys: Collection[_K]) -> dict[_K, None]:
        """Mark many rows as unsaved, and return the keys of those that were not marked already.

        Unlike ``touch``, this neither updates ``modified`` nor wakes blocked clients. Blocks of
        large values need neither, and the fast path for pipelined SETs does both itself.
        """
        if self._flush is not None:
            for key in keys:
                self._flush.preserve(key)
        if self.cached_rows is not None:
            self.cached_rows.touch_all(keys)  # type: ignore[arg-type]  # as in ``touch``
        clean = dict.fromkeys(filterfalse(self._keys.__contains__, keys))
        self._keys.update(clean)
        return clean

    def mark_new_rows_dirty(self, keys: Iterable[_K]) -> None:
        """Mark rows as unsaved whose keys did not exist before.

        This is faster than ``touch_all``, because no save in progress and no cache can hold such a
        row.
        """
        self._keys.update(dict.fromkeys(keys))

    def drop(
        self, keys: Sequence[_K], number: int, rows: Mapping[_K, bytes], size_bytes: int
    ) -> None:
        """Record that the large value with id ``number`` was deleted, with all of its blocks.

        ``keys`` lists the blocks' keys, and ``rows`` maps each key to its block. For speed both are
        kept without being copied, so the caller must not change them afterwards.
        """
        if self._flush is not None:
            self._flush.preserve_dropped(number, rows, size_bytes)
        if self.cached_rows is not None:
            self.cached_rows.touch_all(keys)  # type: ignore[arg-type]  # as in ``touch``
        self._dropped.append(keys)
        if len(rows) <= _CHECKED_ROWS_MAX:
            dirty = [len(rows[key]) for key in rows if key in self._keys]
            size_bytes -= sum(dirty) + BLOCK_OVERHEAD_BYTES * len(dirty)
        self.count_dirty(size_bytes, ROW_BYTES * len(keys))

    def clear(self, old: Collection[_K]) -> None:
        """Record that all rows were deleted. ``old`` has their keys.

        A save that is already in progress still writes the old rows.
        """
        if self.modified is not None:
            self.modified.emptied[self.database] = old  # type: ignore[assignment]  # as in ``touch``
        self._keys, self._dropped, self._replacement = {}, [], None
        self._cleared, self.clean_bytes, self.names_bytes = True, 0, 0
        # Iterate over a copy: another thread may unblock clients meanwhile.
        self.woken.update(((self.database, key), None) for key in [*self.awaited])
        if self.cached_rows is not None:
            self.cached_rows.invalidate_all()

    def replace(self: DirtyTracker[bytes], old: KeyTable, new: KeyTable) -> None:
        """Record that SWAPDB has replaced the database's key table ``old`` with ``new``."""
        self.clear(old)
        if new.is_sharded:
            self._replacement = new
        else:
            self.mark_new_rows_dirty(new)

    def defragment(self: DirtyTracker[bytes]) -> Originals:
        """Reallocate the keys of the unsaved rows, to defragment memory. Return the old objects.

        After a key is deleted, its name stays here until the next save. Such leftover names would
        keep pages allocated that are otherwise empty.
        """
        old = self._keys
        if len(old) > _MOVED_KEYS_MAX:
            return ()
        self._keys = dict(zip(map(move_bytes, old), old.values(), strict=True))
        return tuple(old)

    def swap_flushes(self, other: DirtyTracker[_K]) -> None:
        """Exchange the saves in progress of two databases, because SWAPDB exchanged their keys.

        Each save reads from the key table that it began with, and must hear of changes to that
        table.
        """
        self._flush, other._flush = other._flush, self._flush

    def begin_flush(
        self,
        row: Callable[[_K], KeyRow | SessionRow | None],
        memory_bytes: int,
        lost: dict[int, Mapping[_K, bytes]] | None = None,
    ) -> TableFlush[_K]:
        """Start a save of all changed rows. ``row`` returns the current row for a key.

        If a large value is deleted during the save, the save may still need its blocks. They are
        then put into ``lost`` under the value's id, so ``row`` must look there too.
        """
        if self._replacement is None:
            flush = TableFlush(
                self._table, self.table_number, self._keys, self._dropped, self._cleared, row, lost
            )
        else:
            flush = cast("TableFlush[_K]", _WholeTableFlush(self.table_number, self._replacement))
        self._flush = flush
        self._flushed = self._dirty_bytes(memory_bytes), self.names_bytes, self.count
        self._keys, self._dropped, self._replacement = {}, [], None
        self._cleared, self.clean_bytes, self.names_bytes = False, memory_bytes, 0
        return flush

    def end_flush(self, flush: TableFlush[_K] | None, *, saved: bool) -> None:
        """End a save. If it failed (``saved`` is False), the next save includes its rows again.

        ``flush`` is None if this table was created after the save began.
        """
        (flushed_bytes, names_bytes, _), self._flushed, self._flush = self._flushed, (0, 0, 0), None
        # The rows of a failed save need no retry if FLUSHDB or the like has deleted them meanwhile.
        if flush is None or saved or self._cleared:
            return
        self._cleared = flush.clear
        self.count_dirty(flushed_bytes, names_bytes)
        if isinstance(flush, _WholeTableFlush):
            self._replacement = flush.source
            return
        # Merge the failed save's keys with those changed since. Add the smaller set to the larger
        # one, because copying a million keys would hold the store lock for too long.
        small, large = sorted((self._keys, flush.keys), key=len)
        large.update(small)
        self._keys = large
        self._dropped += flush.dropped


class TableFlush(Generic[_K]):
    """A save in progress: it yields one table's changed rows, as they were when it began."""

    def __init__(
        self,
        table: Table,
        database: int,
        keys: dict[_K, object],
        dropped: list[Sequence[_K]],
        clear: bool,
        row: Callable[[_K], KeyRow | SessionRow | None],
        lost: dict[int, Mapping[_K, bytes]] | None,
    ) -> None:
        self.keys = keys  # no key is added or removed while the flush runs
        # Once ``slices`` has read a row, its value in ``keys`` is set to this marker. Each save has
        # its own marker, because ``keys`` may still contain the marker of an earlier save that
        # failed.
        self._handed_out = object()
        self.dropped = dropped
        self.clear = clear
        self._table = table
        self._table_number = database
        self._row = row
        also_gone = (key for group in dropped for key in group if key not in keys)
        self._left: Iterator[_K] = chain(keys, also_gone)
        # The old content of the rows that a write changed before this save got to read them.
        self._preserved: dict[_K, KeyRow | SessionRow | None] = {}
        self._lost = {} if lost is None else lost
        # Set once ``slices`` has read all rows. From then on writes need not preserve old rows,
        # although writing to disk may take much longer.
        self._is_taken = False
        self.copied_bytes = 0  # the memory of the old rows that are kept only for this save

    def _needs(self, key: _K) -> bool:
        return self.keys.get(key, self._handed_out) is not self._handed_out

    def preserve(self, key: _K) -> None:
        """Copy a row that is about to change, if this save has yet to read it."""
        if not self._is_taken and self._needs(key) and key not in self._preserved:
            self._copy_row(key)

    def _copy_row(self, key: _K) -> None:
        row = self._preserved[key] = self._row(key)
        self.copied_bytes += _copy_bytes(row)

    def preserve_dropped(self, number: int, rows: Mapping[_K, bytes], size_bytes: int) -> None:
        """Keep the blocks of a value that is being deleted, if this save may still need them."""
        if not self._is_taken and (len(rows) > _CHECKED_ROWS_MAX or any(map(self._needs, rows))):
            self._lost[number] = rows
            self.copied_bytes += size_bytes

    def slices(self, lock: AbstractContextManager[object], rows_max: int) -> Iterator[RowSlice]:
        """Yield the changes to save, in batches. ``lock`` is held only while a batch is read."""
        if self.clear:
            yield RowSlice(self._table, (), (), clear=True, database=self._table_number)
        while True:
            with lock:
                part = self._next_slice(rows_max)
            if part is None:
                # Free the blocks of deleted values that were kept for this save. That can take
                # long, so it is done without the lock.
                self._lost.clear()
                self.copied_bytes = 0
                return
            yield part

    def _next_slice(self, count: int) -> RowSlice | None:
        kept, read = self._preserved, self._row
        keys, handed_out = self.keys, self._handed_out
        rows, gone, size_bytes = [], [], 0
        for key in islice(self._left, count):
            if key in kept:
                row = kept.pop(key)
                self.copied_bytes -= _copy_bytes(row)
            else:
                row = read(key)
            if key in keys:
                keys[key] = handed_out
            if row is None:
                gone.append(key)
                continue
            rows.append(row)
            if (size_bytes := size_bytes + len(row[-1])) >= SLICE_BYTES_MAX:
                break
        if not rows and not gone:
            self._is_taken = True
            return None
        return RowSlice(self._table, rows, gone, database=self._table_number)


class _WholeTableFlush(TableFlush[bytes]):
    """A save of all keys of a large database, which is needed after SWAPDB.

    Listing all keys at once would take too long, so ``keys`` holds the keys of one shard at a time.
    """

    def __init__(self, table_number: int, source: KeyTable) -> None:
        super().__init__(Table.KEY, table_number, {}, [], True, source.row, None)
        self.source = source
        self._listed_count = 0  # how many shards' keys have been put into ``keys`` so far
        # The keys that changed in shards which this save has not reached yet, by shard number. If
        # such a key was deleted, its shard no longer lists it, but the save must still write its
        # old content.
        self._unlisted: defaultdict[int, list[bytes]] = defaultdict(list)

    def preserve(self, key: bytes) -> None:
        number = crc32(key) >> SHARD_SHIFT
        if number < self._listed_count:
            super().preserve(key)
        elif key not in self._preserved:
            self._copy_row(key)
            self._unlisted[number].append(key)

    def _next_slice(self, count: int) -> RowSlice | None:
        shards = self.source.shards
        while (part := super()._next_slice(count)) is None and self._listed_count < len(shards):
            number = self._listed_count
            self.keys = dict.fromkeys(chain(shards[number], self._unlisted.pop(number, ())))
            self._left, self._listed_count, self._is_taken = iter(self.keys), number + 1, False
        return part


def _copy_bytes(row: KeyRow | SessionRow | None) -> int:
    return _COPY_OVERHEAD_BYTES + (0 if row is None else len(row[-1]))
