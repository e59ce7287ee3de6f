"""Tracks dirty rows: the rows of the state that changed since the last flush.

A *row* is a key, a block or a client session. A *flush* hands the dirty rows, in slices, to the
code that saves them. It has nothing to do with FLUSHDB.

Each keyspace, the blocks and the client sessions own a ``DirtyTracker``, and report every row to it
just before they change the row. The tracker also informs all others who must know of changes:
blocked clients, apply observers and the script worker's cache.

Rule 1: a flush sees the state as it was when the flush began, whatever is applied meanwhile. A row
that changes before it is flushed is copied first (copy-on-write), and the copy is freed when it is
handed out.

Rule 2: ``unsaved_bytes`` is an upper estimate of the data that is not saved yet. It is computed as
the table's memory minus the memory of the *clean* rows. So the owner reports a row's size only
once, when the row becomes dirty.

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
    """The kinds of rows."""

    KEY = "key"
    SESSION = "session"


class RowSlice(NamedTuple):
    """A slice of a flush: rows to insert or replace, and keys to delete."""

    table: Table
    rows: Sequence[KeyRow | SessionRow]
    deleted: Sequence[bytes | int]
    clear: bool = False  # delete all rows of the table first
    database: int = 0  # the on-disk table number


_K = TypeVar("_K", bound=bytes | int)


# If more of the script worker's cached rows have changed, its whole cache is dropped. Fetching the
# rows that are still in use is then cheaper than sending the changes.
COPIED_CHANGES_MAX: Final = 5000
# A slice of a flush ends at this size, because it keeps its values in memory until it is saved,
# even if they are overwritten meanwhile.
SLICE_BYTES_MAX: Final = 1 << 20
# When a value with more rows than this is deleted, its rows are not examined one by one. A running
# flush keeps all of them, whether it needs them or not.
_CHECKED_ROWS_MAX: Final = 256
# Defragmentation skips a larger set of dirty keys. Moving it would take too long, and a save will
# soon empty it anyway.
_MOVED_KEYS_MAX: Final = 50_000
_COPY_OVERHEAD_BYTES: Final = 200  # the memory of a copied row, apart from its value
# The disk space of a row or a tombstone, apart from a key's name and value. It covers the row's
# numbers, and the key of a block.
ROW_BYTES: Final = 48


class ScriptWorkerRowTracker:
    """The rows that the script worker has copies of, and which of them have changed since."""

    def __init__(self) -> None:
        self.sizes: dict[bytes, int] = {}  # the size of each cached row, by key
        self.changed: dict[bytes, None] = {}
        # Set if so much has changed that the script worker must drop its whole cache.
        self.is_invalidated = False

    def touch(self, key: bytes) -> None:
        if key in self.sizes:
            self.mark_changed(key)

    def touch_all(self, keys: Sequence[bytes]) -> None:
        """Mark each of these rows as changed, if the script worker has a copy of it."""
        for key in keys:
            self.touch(key)
            if self.is_invalidated:
                return

    def mark_changed(self, key: bytes) -> None:
        self.changed[key] = None
        if len(self.changed) > COPIED_CHANGES_MAX:
            self.invalidate_all()

    def invalidate_all(self) -> None:
        """Invalidate all copies, and stop tracking."""
        self.is_invalidated = True
        self.sizes, self.changed = {}, {}


class ModifiedKeys:
    """The keys that one applied command has modified, for apply observers."""

    def __init__(self) -> None:
        self.keys: dict[tuple[int, bytes], None] = {}  # an ordered set of (database, key)
        # The databases that were flushed or swapped, each with the keys that it had before.
        self.emptied: dict[int, Collection[bytes]] = {}
        # The keys that the command found expired. Logically they were gone before the command ran.
        self.expired: list[tuple[int, bytes]] = []
        # The hash fields that were removed because they had expired, by (database, key).
        self.expired_fields: dict[tuple[int, bytes], list[bytes]] = {}
        # The ids of the entries that XADD or XTRIM has removed under DELREF or ACKED.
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
    """The rows of one table that changed since the last flush began."""

    def __init__(self, table: Table, database: int = 0) -> None:
        self._table = table
        self.database = database
        # The table's number on disk: see ``kvstore/data/engine/databases.py``.
        self.table_number = database
        # The keys of the dirty rows, in the order in which they changed. Rows that were written one
        # after the other are adjacent in memory, so flushing them in this order takes half the
        # time. ``TableFlush`` uses the dict's values to mark its progress.
        self._keys: dict[_K, object] = {}
        # Set if all rows were deleted. ``_keys`` then has only the rows that changed afterwards.
        self._cleared = False
        # A large table that has replaced all rows, as in SWAPDB. All of its keys are dirty, but
        # they are not listed in ``_keys``.
        self._replacement: KeyTable | None = None
        # For each deleted value, the keys of its blocks. These keys are never used again.
        self._dropped: list[Sequence[_K]] = []
        self._flush: TableFlush[_K] | None = None
        self.clean_bytes = 0  # a lower bound on the memory of the rows that are not dirty
        # The disk space that the dirty rows' tombstones and index entries take, in addition to
        # ROW_BYTES per row.
        self.names_bytes = 0
        # The dirty bytes, ``names_bytes`` and ``count`` that the running flush has taken over.
        self._flushed = 0, 0, 0
        # Tracks the rows that the script worker has cached; None if it has none.
        self.cached_rows: ScriptWorkerRowTracker | None = None
        # ``awaited`` has the keys that clients are blocked on. When such a key changes, it is added
        # to ``woken`` as (database, key). Both dicts belong to ``LocalKeyState``.
        self.awaited: Mapping[_K, object] = {}
        self.woken: dict[tuple[int, _K], None] = {}
        self.modified: ModifiedKeys | None = None  # None: there are no apply observers

    @property
    def count(self) -> int:
        """The number of dirty rows. All blocks of a deleted value together count as one."""
        return len(self._keys) + len(self._dropped) + len(self._replacement or ())

    @property
    def touched_keys(self) -> Collection[_K]:
        """The keys of the rows that were changed individually since the last flush or ``clear``."""
        return self._keys.keys()

    def unsaved_bytes(self, memory_bytes: int) -> int:
        """Estimate the size of the rows that are not saved yet. Any thread may call this.

        ``memory_bytes`` is the memory of the whole table.
        """
        flushed_bytes, names_bytes, count = self._flushed
        rows_bytes = self._dirty_bytes(memory_bytes) + flushed_bytes
        return rows_bytes + self.names_bytes + names_bytes + ROW_BYTES * (self.count + count)

    def _dirty_bytes(self, memory_bytes: int) -> int:
        return min(memory_bytes, max(0, memory_bytes - self.clean_bytes))

    def count_dirty(self, memory_bytes: int, names_bytes: int = 0) -> None:
        """Account for rows that have just become dirty.

        ``memory_bytes`` is their size before the change, and ``names_bytes`` the length of their
        names.
        """
        self.clean_bytes -= memory_bytes
        self.names_bytes += names_bytes

    def touch(self, key: _K) -> bool:
        """Mark a row as dirty, just before it changes. Return whether it was clean until now.

        If it was clean, the caller must report its old size with ``count_dirty``.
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
        """Record for observers that a command found this key expired, and is about to delete it."""
        if self.modified is not None:
            assert isinstance(key, bytes)
            self.modified.expired.append((self.database, key))

    def record_expired_fields(self, key: _K, names: Sequence[bytes]) -> None:
        """Record for observers that these fields of a hash have expired and were removed."""
        if self.modified is not None:
            assert isinstance(key, bytes)
            self.modified.expired_fields.setdefault((self.database, key), []).extend(names)

    def touch_blocks(self, key: _K) -> None:
        """Tell observers and blocked clients that a key's blocks change. Its own row stays clean."""
        if self.modified is not None:
            assert isinstance(key, bytes)
            self.modified.keys[self.database, key] = None
        self.wake(key)

    def record_trimmed(self, ids: Sequence[int]) -> None:
        """Record for observers which stream entries were trimmed.

        They need the ids after DELREF or ACKED, where the new length does not tell what was
        removed.
        """
        if self.modified is not None:
            self.modified.trimmed_ids = ids

    def wake(self, key: _K) -> None:
        """Mark ``key`` as ready if clients are blocked on it."""
        if key in self.awaited:
            self.woken[self.database, key] = None

    def touch_all(self, keys: Collection[_K]) -> dict[_K, None]:
        """Mark many rows as dirty, and return the keys of those that were clean.

        Unlike ``touch``, this informs neither observers nor blocked clients. It is for blocks,
        which have neither, and for the fast path of SET, which informs them separately.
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
        """Mark new rows as dirty. Their keys must be new too, so that nobody has a copy to update."""
        self._keys.update(dict.fromkeys(keys))

    def drop(
        self, keys: Sequence[_K], number: int, rows: Mapping[_K, bytes], size_bytes: int
    ) -> None:
        """Record that the value with id ``number`` was deleted, with all of its blocks.

        ``keys`` and ``rows`` are its block keys and its blocks. They are not copied, so that a
        large value is dropped quickly, and the caller must not change them afterwards.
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

        A flush that is already running still saves the old rows.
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
        """Record that the rows of ``new`` have replaced all rows."""
        self.clear(old)
        if new.is_sharded:
            self._replacement = new
        else:
            self.mark_new_rows_dirty(new)

    def defragment(self: DirtyTracker[bytes]) -> Originals:
        """Copy the keys of the dirty rows to new memory, and return the replaced objects.

        The name of a deleted key stays here until the next flush, and would pin otherwise free
        memory.
        """
        old = self._keys
        if len(old) > _MOVED_KEYS_MAX:
            return ()
        self._keys = dict(zip(map(move_bytes, old), old.values(), strict=True))
        return tuple(old)

    def swap_flushes(self, other: DirtyTracker[_K]) -> None:
        """Exchange the running flushes of two trackers, after SWAPDB has exchanged their rows."""
        self._flush, other._flush = other._flush, self._flush

    def begin_flush(
        self,
        row: Callable[[_K], KeyRow | SessionRow | None],
        memory_bytes: int,
        lost: dict[int, Mapping[_K, bytes]] | None = None,
    ) -> TableFlush[_K]:
        """Start a flush of all dirty rows. ``row`` returns the current row for a key.

        If a value is deleted while the flush runs, its blocks are put into ``lost`` under the
        value's id. ``row`` must look there too.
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
        """End a flush. If it was not ``saved``, its rows become dirty again for the next flush.

        ``flush`` is None if this table was created after the flush began.
        """
        (flushed_bytes, names_bytes, _), self._flushed, self._flush = self._flushed, (0, 0, 0), None
        # If the table was cleared meanwhile, the unsaved rows are gone and need no saving.
        if flush is None or saved or self._cleared:
            return
        self._cleared = flush.clear
        self.count_dirty(flushed_bytes, names_bytes)
        if isinstance(flush, _WholeTableFlush):
            self._replacement = flush.source
            return
        # Add the smaller set to the larger one, because copying a million keys would hold the store
        # lock for too long.
        small, large = sorted((self._keys, flush.keys), key=len)
        large.update(small)
        self._keys = large
        self._dropped += flush.dropped


class TableFlush(Generic[_K]):
    """A flush in progress: the dirty rows of one table, as of its start."""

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
        # Once a row is handed out, its value in ``keys`` is set to this marker. Each flush has its
        # own marker, because ``keys`` may still contain the marker of a failed flush.
        self._handed_out = object()
        self.dropped = dropped
        self.clear = clear
        self._table = table
        self._table_number = database
        self._row = row
        also_gone = (key for group in dropped for key in group if key not in keys)
        self._left: Iterator[_K] = chain(keys, also_gone)
        # The old content of the rows that changed after the flush began, and are not handed out
        # yet.
        self._preserved: dict[_K, KeyRow | SessionRow | None] = {}
        self._lost = {} if lost is None else lost
        # Set once all rows are handed out. Saving them may take much longer.
        self._is_taken = False
        self.copied_bytes = 0  # the memory of old rows that only this flush keeps alive

    def _needs(self, key: _K) -> bool:
        return self.keys.get(key, self._handed_out) is not self._handed_out

    def preserve(self, key: _K) -> None:
        """Copy the row of ``key``, which is about to change, if the flush still needs it."""
        if not self._is_taken and self._needs(key) and key not in self._preserved:
            self._copy_row(key)

    def _copy_row(self, key: _K) -> None:
        row = self._preserved[key] = self._row(key)
        self.copied_bytes += _copy_bytes(row)

    def preserve_dropped(self, number: int, rows: Mapping[_K, bytes], size_bytes: int) -> None:
        """Keep the blocks of a deleted value, if this flush may still need them."""
        if not self._is_taken and (len(rows) > _CHECKED_ROWS_MAX or any(map(self._needs, rows))):
            self._lost[number] = rows
            self.copied_bytes += size_bytes

    def slices(self, lock: AbstractContextManager[object], rows_max: int) -> Iterator[RowSlice]:
        """Yield all changes in slices. Each slice is read under ``lock``."""
        if self.clear:
            yield RowSlice(self._table, (), (), clear=True, database=self._table_number)
        while True:
            with lock:
                part = self._next_slice(rows_max)
            if part is None:
                # Do this without the lock, because freeing much memory takes long.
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
    """A flush of all rows of a sharded table, as after SWAPDB.

    Listing all keys at once would take too long, so ``keys`` holds the keys of one shard at a time.
    """

    def __init__(self, table_number: int, source: KeyTable) -> None:
        super().__init__(Table.KEY, table_number, {}, [], True, source.row, None)
        self.source = source
        self._listed_count = 0  # how many shards have been loaded into ``keys``
        # The keys that changed in shards which the flush has not reached yet, by shard number. A
        # key that was deleted is no longer in its shard, so it must be remembered here.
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
