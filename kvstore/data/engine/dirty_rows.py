"""Tracks dirty rows: the rows of the state that changed since the last flush.

The keyspace and the client sessions each own a ``DirtyTracker``, and report every row to it just
before they change it. Everything else that must be notified of changes hooks in here too, so that
there is one list.

Rule 1: a flush sees the state as it was when the flush began, whatever is applied meanwhile. A row
that changes before it is flushed is copied first (copy-on-write), and the copy is freed when it is
handed out.
Rule 2: ``unsaved_bytes`` covers what the next flush hands out. It is the table's memory, less that of
the rows that are *clean*. So the owner reports a row's size only once, when it becomes dirty.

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
SessionRow = tuple[int, bytes]  # session id, everything else about the session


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


# If more rows have changed since they were copied, it is cheaper to copy those in use again.
COPIED_CHANGES_MAX: Final = 5000
# A slice of a flush ends at this size: it keeps its values in memory, even if they are overwritten.
SLICE_BYTES_MAX: Final = 1 << 20
# A dropped value with more rows is kept for a flush without checking whether that needs any.
_CHECKED_ROWS_MAX: Final = 256
_MOVED_KEYS_MAX: Final = 50_000  # more take too long, and a save comes for them soon
_COPY_OVERHEAD_BYTES: Final = 200  # of a copied row
ROW_BYTES: Final = 48  # on the disk, also if it is deleted: its numbers, and the key of a block


class ScriptWorkerRowTracker:
    """The rows that the script worker has copies of, and which of them have changed since."""

    def __init__(self) -> None:
        self.sizes: dict[bytes, int] = {}  # of the copies
        self.changed: dict[bytes, None] = {}
        self.is_invalidated = False  # so much has changed that all copies are dropped

    def touch(self, key: bytes) -> None:
        if key in self.sizes:
            self.mark_changed(key)

    def touch_all(self, keys: Sequence[bytes]) -> None:
        """``touch`` these keys, or the blocks of one value."""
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
        self.keys: dict[tuple[int, bytes], None] = {}  # by database and name, in order
        # The databases of which all keys were deleted or replaced, with the names that were there.
        self.emptied: dict[int, Collection[bytes]] = {}
        # Keys that the command found expired. They were gone before it did anything.
        self.expired: list[tuple[int, bytes]] = []
        # The fields that were removed from hashes because they have expired.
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
        self.table_number = database  # on the disk: see ``kvstore/data/engine/databases.py``
        # A set in the order of changes. Keys and values that were made one after the other lie side
        # by side in memory, so a flush in this order takes half the time.
        # The values belong to ``TableFlush``.
        self._keys: dict[_K, object] = {}
        self._cleared = False  # all rows were deleted; ``_keys`` has what changed after that
        # A large table that has replaced all rows. All its keys are dirty, without being listed.
        self._replacement: KeyTable | None = None
        # Keys of rows that were deleted together, and never come back.
        self._dropped: list[Sequence[_K]] = []
        self._flush: TableFlush[_K] | None = None
        self.clean_bytes = 0  # the memory of the other rows, or less
        # What tombstones and indexes take beyond ROW_BYTES for each of ``count``.
        self.names_bytes = 0
        self._flushed = 0, 0, 0  # of the flush in progress: its memory, names and count
        self.cached_rows: ScriptWorkerRowTracker | None = None  # None: nobody has a copy
        # The keys that clients wait for, and which of them have changed, with the number of their
        # database. Both belong to ``LocalKeyState``.
        self.awaited: Mapping[_K, object] = {}
        self.woken: dict[tuple[int, _K], None] = {}
        self.modified: ModifiedKeys | None = None  # None: there are no apply observers

    @property
    def count(self) -> int:
        """The number of dirty rows, where a dropped value counts as one."""
        return len(self._keys) + len(self._dropped) + len(self._replacement or ())

    @property
    def touched_keys(self) -> Collection[_K]:
        """The keys of the rows that changed one by one, since all were last cleared or flushed."""
        return self._keys.keys()

    def unsaved_bytes(self, memory_bytes: int) -> int:
        """The size of the rows that no flush has saved, given the table's memory. Any thread."""
        flushed_bytes, names_bytes, count = self._flushed
        rows_bytes = self._dirty_bytes(memory_bytes) + flushed_bytes
        return rows_bytes + self.names_bytes + names_bytes + ROW_BYTES * (self.count + count)

    def _dirty_bytes(self, memory_bytes: int) -> int:
        return min(memory_bytes, max(0, memory_bytes - self.clean_bytes))

    def count_dirty(self, memory_bytes: int, names_bytes: int = 0) -> None:
        """Record what rows took when ``touch`` found them clean, and the length of their names."""
        self.clean_bytes -= memory_bytes
        self.names_bytes += names_bytes

    def touch(self, key: _K) -> bool:
        """The row of ``key`` is about to change. If it was clean, ``count_dirty`` must follow."""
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
        """A command has met a key that has expired, and is about to delete it."""
        if self.modified is not None:
            assert isinstance(key, bytes)
            self.modified.expired.append((self.database, key))

    def record_expired_fields(self, key: _K, names: Sequence[bytes]) -> None:
        """These fields of a hash have expired, and were removed."""
        if self.modified is not None:
            assert isinstance(key, bytes)
            self.modified.expired_fields.setdefault((self.database, key), []).extend(names)

    def touch_blocks(self, key: _K) -> None:
        """A key's blocks are about to change, but not its row."""
        if self.modified is not None:
            assert isinstance(key, bytes)
            self.modified.keys[self.database, key] = None
        self.wake(key)

    def record_trimmed(self, ids: Sequence[int]) -> None:
        """Record for observers which stream entries were trimmed, where the length does not show it."""
        if self.modified is not None:
            self.modified.trimmed_ids = ids

    def wake(self, key: _K) -> None:
        """Mark ``key`` as ready if clients are blocked on it."""
        if key in self.awaited:
            self.woken[self.database, key] = None

    def touch_all(self, keys: Collection[_K]) -> dict[_K, None]:
        """``touch`` many keys, but tell no observer: the fast path does that, and blocks have none.

        Returns those that were clean.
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
        """Mark the rows of a new value as dirty. No row had their id before."""
        self._keys.update(dict.fromkeys(keys))

    def drop(
        self, keys: Sequence[_K], number: int, rows: Mapping[_K, bytes], size_bytes: int
    ) -> None:
        """Record the permanent deletion of all rows of the value with id ``number``.

        Takes the same time for any number of them. Neither ``keys`` nor ``rows`` may change later.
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
        """Record that all rows, with the keys ``old``, were deleted. A running flush still has them."""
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
        """Move the names of the dirty rows: those of deleted keys lie in the holes that these left."""
        old = self._keys
        if len(old) > _MOVED_KEYS_MAX:
            return ()
        self._keys = dict(zip(map(move_bytes, old), old.values(), strict=True))
        return tuple(old)

    def swap_flushes(self, other: DirtyTracker[_K]) -> None:
        """Let running flushes follow their rows, which two tables have exchanged."""
        self._flush, other._flush = other._flush, self._flush

    def begin_flush(
        self,
        row: Callable[[_K], KeyRow | SessionRow | None],
        memory_bytes: int,
        lost: dict[int, Mapping[_K, bytes]] | None = None,
    ) -> TableFlush[_K]:
        """Start a flush of all dirty rows. ``row`` returns the current row of a key.

        It finds in ``lost``, by their number, the rows that are dropped while the flush runs.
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
        """``flush`` is over; None if it began before this table was there.

        If it was not saved, the next one includes its changes.
        """
        (flushed_bytes, names_bytes, _), self._flushed, self._flush = self._flushed, (0, 0, 0), None
        # After a clear, what changed before it no longer matters.
        if flush is None or saved or self._cleared:
            return
        self._cleared = flush.clear
        self.count_dirty(flushed_bytes, names_bytes)
        if isinstance(flush, _WholeTableFlush):
            self._replacement = flush.source
            return
        # Add the smaller set to the larger one: a million keys would hold the lock for a while.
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
        self.keys = keys  # no key comes or goes while the flush runs
        # The value in ``keys`` of a row that was handed out. A failed flush leaves its own behind.
        self._handed_out = object()
        self.dropped = dropped
        self.clear = clear
        self._table = table
        self._table_number = database
        self._row = row
        also_gone = (key for group in dropped for key in group if key not in keys)
        self._left: Iterator[_K] = chain(keys, also_gone)
        # Rows of ``keys`` that changed since the flush began, as they were before.
        self._preserved: dict[_K, KeyRow | SessionRow | None] = {}
        self._lost = {} if lost is None else lost
        self._is_taken = False  # all rows were handed out; to save them may take much longer
        self.copied_bytes = 0  # of old rows that only this flush keeps in memory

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
        """Keep the rows of a dropped value for the flush: see ``DirtyTracker.drop``."""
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
                # Without the lock, as this may free much memory.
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
    """A flush of all rows of a sharded table, as after SWAPDB. ``keys`` has one shard at a time."""

    def __init__(self, table_number: int, source: KeyTable) -> None:
        super().__init__(Table.KEY, table_number, {}, [], True, source.row, None)
        self.source = source
        self._listed_count = 0  # of shards
        # The preserved keys of the other shards, by number. Some are no longer in their shard.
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
