"""Tracks dirty rows: the rows of the state that changed since they were last saved.

A *row* is the unit of saving: a key, a block of a large value, or a client session. A *flush* hands
the dirty rows, in slices, to the code that writes them to disk. It has nothing to do with FLUSHDB.

Each database has a ``DirtyTracker``, and so do the block store and the session table. The owner
calls its tracker just before it changes a row. The tracker also notifies:

- clients that are blocked on the key,
- the *observers* of applied writes, such as client-side caching and Redis replicas,
- the *script worker*, the process that runs scripts on a cached copy of some rows.

Rule 1: a flush sees the state as it was when the flush began, whatever is applied meanwhile. A row
that changes before it is flushed is copied first (copy-on-write), and the copy is freed when it is
handed out.

Rule 2: ``unsaved_bytes`` is an upper estimate of the data that is not saved yet. It is the table's
memory minus the memory of the *clean* rows. Only a row's first change reduces the clean memory, so
further changes need no accounting.

The caller holds the store lock for all of this.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from enum import StrEnum
from itertools import chain, filterfalse, islice
from typing import Final, NamedTuple, cast
from zlib import crc32

from kvstore.store.data.engine.memory_constants import BLOCK_OVERHEAD_BYTES
from kvstore.store.data.engine.value_types import Value
from kvstore.store.data.table.key_table import SHARD_SHIFT, KeyTable
from kvstore.store.data.table.moved_objects import Originals, move_bytes

KeyRow = tuple[bytes, int, int, Value]  # key, version, expiry (0: none), value
SessionRow = tuple[int, bytes]  # session id, and the encoded state of the session


class Table(StrEnum):
    """Says what a group of rows in the state file holds.

    KEY rows are keys, or blocks of large values. SESSION rows are client sessions.
    """

    KEY = "key"
    SESSION = "session"


class RowSlice(NamedTuple):
    """One batch of changes to write to disk: rows to insert or replace, and keys to delete."""

    table: Table
    rows: Sequence[KeyRow | SessionRow]
    deleted: Sequence[bytes | int]
    clear: bool = False  # delete all rows of the table first
    # Which table of the state file the rows go to. Despite the field's name, this need not be a
    # database's number: see ``kvstore/store/data/engine/databases.py``.
    database: int = 0


# The process that runs scripts caches keys and pieces of large values. If more than this many
# cached items have changed, that process drops its whole cache. Fetching items again on demand is
# then cheaper than sending every change.
COPIED_CHANGES_MAX: Final = 5000
# The most bytes of values in one batch of rows to save. A batch keeps its values in memory until it
# is on disk, even if clients overwrite them meanwhile, so it must be small.
SLICE_BYTES_MAX: Final = 1 << 20
# When a large value is deleted, a running save may still need its blocks. If the value has at most
# this many blocks, it is kept only if the save needs one of them. A larger value would take too
# long to check, so it is kept in any case.
_CHECKED_ROWS_MAX: Final = 256
# Defragmentation skips the set of unsaved keys if it is larger than this. Reallocating the set
# would take too long, and a save will soon empty it anyway.
_MOVED_KEYS_MAX: Final = 50_000
# If a key changes before a running save has written it, a copy of its old content is kept. This is
# the memory overhead of one such copy.
_COPY_OVERHEAD_BYTES: Final = 200
# The estimated overhead on disk of one row or deletion marker. It covers the version, the expiry,
# and a block's storage key.
ROW_BYTES: Final = 48


class ScriptWorkerRowTracker:
    """Tracks what the process that runs scripts has cached, and what of that has changed since.

    The cached items (*rows*) are keys, and pieces of large values.
    """

    def __init__(self) -> None:
        # The size in bytes of each key or block that the script worker process has cached.
        self.sizes: dict[bytes, int] = {}
        self.changed: dict[bytes, None] = {}
        # Set if so many rows have changed that the script worker must drop its whole cache.
        self.is_invalidated = False

    def touch(self, key: bytes) -> None:
        if key in self.sizes:
            self.mark_changed(key)

    def touch_all(self, keys: Sequence[bytes]) -> None:
        """Record that the script worker's cached copies of these keys, if any, are stale."""
        for key in keys:
            self.touch(key)
            if self.is_invalidated:
                return

    def mark_changed(self, key: bytes) -> None:
        self.changed[key] = None
        if len(self.changed) > COPIED_CHANGES_MAX:
            self.invalidate_all()

    def invalidate_all(self) -> None:
        """Record that the script worker process must drop its whole cache."""
        self.is_invalidated = True
        self.sizes, self.changed = {}, {}


class ModifiedKeys:
    """The keys that one command has modified.

    After the command, this is passed to the subsystems that follow writes, such as the change feed
    and client-side caching.
    """

    def __init__(self) -> None:
        self.keys: dict[tuple[int, bytes], None] = {}  # an ordered set of (database, key)
        # The previous keys of each database that the running command has emptied or swapped.
        self.emptied: dict[int, Collection[bytes]] = {}
        # The keys that the running command deleted because it found them expired. Redis replicas
        # get DELs for them before the command itself.
        self.expired: list[tuple[int, bytes]] = []
        # The hash fields that were removed because they had expired, by (database, key).
        self.expired_fields: dict[tuple[int, bytes], list[bytes]] = {}
        # The ids of the stream entries that XADD or XTRIM trimmed with the option DELREF or ACKED.
        self.trimmed_ids: Sequence[int] = ()
        # The members that ZREMRANGEBYLEX removed from a sorted set whose scores were not all equal.
        self.removed_members: Sequence[bytes] = ()

    def __bool__(self) -> bool:
        return bool(self.keys or self.emptied)

    def clear(self) -> None:
        self.keys.clear()
        self.emptied.clear()
        self.expired.clear()
        self.expired_fields.clear()
        self.trimmed_ids = self.removed_members = ()


class DirtyTracker[K: bytes | int]:
    """Tracks what has changed since the last save began, so that the next save writes only that.

    There is one tracker for each table of the state file. A table's *rows* are keys, pieces of
    large values, or client sessions.
    """

    def __init__(self, table: Table, database: int = 0) -> None:
        self._table = table
        self.database = database
        # Where this tracker's rows go in the state file: see ``kvstore/store/data/engine/databases.py``.
        self.table_number = database
        # The keys that have unsaved changes, in the order in which they first changed. A save is
        # twice as fast in this order, because data that was written together is adjacent in memory.
        # The dict's values are used only by ``TableFlush``, to mark the keys that it has processed.
        self._keys: dict[K, object] = {}
        # Set if all rows were deleted since the last save began, as by FLUSHDB. ``_keys`` then has
        # only the rows that changed afterwards.
        self._cleared = False
        # Set after a SWAPDB with a large database. It means that every key in this ``KeyTable`` is
        # unsaved. Adding them all to ``_keys`` would take too long.
        self._replacement: KeyTable | None = None
        # The blocks that the next save must delete from disk, with one list of block keys per
        # deleted value. Block keys are never reused, so this can't delete newer data.
        self._dropped: list[Sequence[K]] = []
        self._flush: TableFlush[K] | None = None
        # Set when a key is deleted or changed, whose old value the node must then erase from its
        # files. ``KeyValueStore.take_has_deleted`` resets it.
        self.has_deleted = False
        # A lower bound on the memory of the rows that are already saved.
        self.clean_bytes = 0
        # Roughly the total length of the changed keys' names. It counts toward the disk space for
        # the next save, which writes each name into an index or a deletion marker.
        self.names_bytes = 0
        # The size of the save in progress, as (bytes of data, bytes of key names, number of rows).
        # ``unsaved_bytes`` includes this until the save ends.
        self._flushed = 0, 0, 0
        # What the script worker process has cached from this table; None if nothing is cached.
        self.cached_rows: ScriptWorkerRowTracker | None = None
        # ``awaited`` has the keys that clients are blocked on. When such a key changes, it is added
        # to ``woken`` as (database, key). Both dicts belong to ``LocalKeyState``.
        self.awaited: Mapping[K, object] = {}
        self.woken: dict[tuple[int, K], None] = {}
        # Collects the keys that the running command modifies, for features such as client-side
        # caching. None if no such feature is in use.
        self.modified: ModifiedKeys | None = None

    @property
    def count(self) -> int:
        """The number of keys, blocks or sessions that need saving.

        A deleted large value counts as one, however many blocks it had.
        """
        return len(self._keys) + len(self._dropped) + len(self._replacement or ())

    @property
    def touched_keys(self) -> Collection[K]:
        """The keys that have changed since the last save began, or since ``clear``.

        The result omits the blocks of deleted large values, and the keys from a SWAPDB with a large
        database. Both are tracked separately.
        """
        return self._keys.keys()

    def unsaved_bytes(self, memory_bytes: int) -> int:
        """Estimate the bytes of data that are not saved yet. Any thread may call this.

        ``memory_bytes`` is the current memory of all rows, saved or not. The estimate starts from
        that amount, and subtracts ``clean_bytes``.
        """
        flushed_bytes, names_bytes, count = self._flushed
        rows_bytes = self._dirty_bytes(memory_bytes) + flushed_bytes
        return rows_bytes + self.names_bytes + names_bytes + ROW_BYTES * (self.count + count)

    def _dirty_bytes(self, memory_bytes: int) -> int:
        return min(memory_bytes, max(0, memory_bytes - self.clean_bytes))

    def count_dirty(self, memory_bytes: int, names_bytes: int = 0) -> None:
        """Update the estimate of unsaved data, when keys change for the first time since a save.

        ``memory_bytes`` is their size before the change, and ``names_bytes`` is the total length of
        their names.
        """
        self.clean_bytes -= memory_bytes
        self.names_bytes += names_bytes

    def touch(self, key: K) -> bool:
        """Mark a key as unsaved. Call this just before changing its data.

        Returns True for the key's first change since the last save began. The caller must then pass
        the old size of the data to ``count_dirty``, which updates the estimate of unsaved bytes.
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

    def record_expired(self, key: K) -> None:
        """Record in ``modified`` that a command is deleting this key because it has expired."""
        if self.modified is not None:
            assert isinstance(key, bytes)
            self.modified.expired.append((self.database, key))

    def record_expired_fields(self, key: K, names: Sequence[bytes]) -> None:
        """Record in ``modified`` that these fields of a hash have expired and were removed."""
        if self.modified is not None:
            assert isinstance(key, bytes)
            self.modified.expired_fields.setdefault((self.database, key), []).extend(names)

    def touch_blocks(self, key: K) -> None:
        """Report a key as modified, and wake its blocked clients, without marking it as unsaved.

        Use this if a write changes only the blocks of a large value. The key itself holds just a
        pointer, and the blocks have their own ``DirtyTracker``.
        """
        self.has_deleted = True
        if self.modified is not None:
            assert isinstance(key, bytes)
            self.modified.keys[self.database, key] = None
        self.wake(key)

    def record_trimmed(self, ids: Sequence[int]) -> None:
        """Record which stream entries a trim with the option DELREF or ACKED has removed.

        Redis 7.0 replicas lack those options. They get XTRIM, XDEL and XACK commands instead, which
        are built from these ids.
        """
        if self.modified is not None:
            self.modified.trimmed_ids = ids

    def wake(self, key: K) -> None:
        """Mark ``key`` as ready if clients are blocked on it."""
        if key in self.awaited:
            self.woken[self.database, key] = None

    def touch_all(self, keys: Collection[K]) -> dict[K, None]:
        """Mark many keys as unsaved, and return those that were not marked already.

        Unlike ``touch``, this does not update ``modified`` or wake blocked clients. A caller that
        needs those steps must do them itself.
        """
        if self._flush is not None:
            for key in keys:
                self._flush.preserve(key)
        if self.cached_rows is not None:
            self.cached_rows.touch_all(keys)  # type: ignore[arg-type]  # as in ``touch``
        clean = dict.fromkeys(filterfalse(self._keys.__contains__, keys))
        self._keys.update(clean)
        return clean

    def mark_new_rows_dirty(self, keys: Iterable[K]) -> None:
        """Mark newly created keys as unsaved.

        This is faster than ``touch_all``, because new keys have no old content to preserve for a
        running save, and no cached copies to invalidate.
        """
        self._keys.update(dict.fromkeys(keys))

    def drop(
        self, keys: Sequence[K], number: int, rows: Mapping[K, bytes], size_bytes: int
    ) -> None:
        """Record that the large value with id ``number`` was deleted, with all of its blocks.

        ``rows`` has the blocks by their storage keys, and ``keys`` lists those keys. Both are kept
        without a copy, so the caller must not change them afterwards.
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

    def clear(self, old: Collection[K]) -> None:
        """Record that all keys were deleted, as by FLUSHDB. ``old`` has the deleted keys.

        A save that is already in progress still writes the old data.
        """
        if self.modified is not None:
            self.modified.emptied[self.database] = old  # type: ignore[assignment]  # as in ``touch``
        self.has_deleted |= bool(old)
        self.forget_saved_rows()
        # Copy ``awaited``, because another thread may remove keys from it during the loop.
        self.woken.update(((self.database, key), None) for key in [*self.awaited])
        if self.cached_rows is not None:
            self.cached_rows.invalidate_all()

    def forget_saved_rows(self) -> None:
        """Have the next save delete all rows on disk, and write only those that are marked later."""
        self._keys, self._dropped, self._replacement = {}, [], None
        self._cleared, self.clean_bytes, self.names_bytes = True, 0, 0

    def replace(self: DirtyTracker[bytes], old: KeyTable, new: KeyTable) -> None:
        """Record, for the next save, that SWAPDB has replaced the keys ``old`` with ``new``."""
        self.clear(old)
        if new.is_sharded:
            self._replacement = new
        else:
            self.mark_new_rows_dirty(new)

    def defragment(self: DirtyTracker[bytes]) -> Originals:
        """Defragment memory by copying the names in ``_keys``. Return the old objects.

        A deleted key's name stays in ``_keys`` until the next save. Such leftover names would keep
        memory pages allocated that are otherwise empty.
        """
        old = self._keys
        if len(old) > _MOVED_KEYS_MAX:
            return ()
        self._keys = dict(zip(map(move_bytes, old), old.values(), strict=True))
        return tuple(old)

    def swap_flushes(self, other: DirtyTracker[K]) -> None:
        """After SWAPDB, exchange ``_flush`` with the tracker of the other database.

        A running save has one ``TableFlush`` per database, which must hear of each write to the
        keys that it is saving. SWAPDB has moved those keys to the other database, so the
        ``TableFlush`` must move too.
        """
        self._flush, other._flush = other._flush, self._flush

    def begin_flush(
        self,
        row: Callable[[K], KeyRow | SessionRow | None],
        memory_bytes: int,
        lost: dict[int, Mapping[K, bytes]] | None = None,
    ) -> TableFlush[K]:
        """Start a save (*flush*) of all changed keys. ``row(key)`` returns what to write for a key.

        If a large value is deleted during the save, its blocks are put into the dict ``lost``,
        under the value's id. The function ``row`` must look for blocks there too.
        """
        if self._replacement is None:
            flush = TableFlush(
                self._table, self.table_number, self._keys, self._dropped, self._cleared, row, lost
            )
        else:
            flush = cast("TableFlush[K]", _WholeTableFlush(self.table_number, self._replacement))
        self._flush = flush
        self._flushed = self._dirty_bytes(memory_bytes), self.names_bytes, self.count
        self._keys, self._dropped, self._replacement = {}, [], None
        self._cleared, self.clean_bytes, self.names_bytes = False, memory_bytes, 0
        return flush

    def end_flush(self, flush: TableFlush[K] | None, *, saved: bool) -> None:
        """End a save. If it failed (``saved`` is False), mark its keys as unsaved again.

        ``flush`` is what ``begin_flush`` returned. It is None for a database that was created
        during the save.
        """
        (flushed_bytes, names_bytes, _), self._flushed, self._flush = self._flushed, (0, 0, 0), None
        # After a FLUSHDB or the like, the keys of a failed save are gone, and need no retry.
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


class TableFlush[K: bytes | int]:
    """A running save of one table. It yields the changed rows as they were when the save began."""

    def __init__(
        self,
        table: Table,
        database: int,
        keys: dict[K, object],
        dropped: list[Sequence[K]],
        clear: bool,
        row: Callable[[K], KeyRow | SessionRow | None],
        lost: dict[int, Mapping[K, bytes]] | None,
    ) -> None:
        self.keys = keys  # no key is added or removed while the flush runs
        # The value in ``keys`` that marks a key as already read by this save. A write to such a key
        # need not preserve the old content. Each save has its own marker, because ``keys`` may
        # still contain those of a failed save.
        self._handed_out = object()
        self.dropped = dropped
        self.clear = clear
        self._table = table
        self.table_number = database
        self._row = row
        also_gone = (key for group in dropped for key in group if key not in keys)
        self._left: Iterator[K] = chain(keys, also_gone)
        # Copy-on-write: the old content of each row that changed before this save could read it.
        self._preserved: dict[K, KeyRow | SessionRow | None] = {}
        self._lost = {} if lost is None else lost
        # True once this save has read all of its rows, even if it is still writing to disk. From
        # then on, a row need not be copied before a command changes it.
        self._is_taken = False
        # The memory of overwritten or deleted data that is kept only because this save needs it.
        self.copied_bytes = 0

    def _needs(self, key: K) -> bool:
        return self.keys.get(key, self._handed_out) is not self._handed_out

    def preserve(self, key: K) -> None:
        """Call this before ``key`` changes, so that the save can still write its old content.

        The content is copied only if the save needs the key and has not read it yet.
        """
        if not self._is_taken and self._needs(key) and key not in self._preserved:
            self._copy_row(key)

    def _copy_row(self, key: K) -> None:
        row = self._preserved[key] = self._row(key)
        self.copied_bytes += _copy_bytes(row)

    def preserve_dropped(self, number: int, rows: Mapping[K, bytes], size_bytes: int) -> None:
        """Keep a deleted large value's data in memory, if the running save may still need it."""
        if not self._is_taken and (len(rows) > _CHECKED_ROWS_MAX or any(map(self._needs, rows))):
            self._lost[number] = rows
            self.copied_bytes += size_bytes

    def slices(self, lock: AbstractContextManager[object], rows_max: int) -> Iterator[RowSlice]:
        """Yield the changes to save, in batches. ``lock`` is held only while a batch is read."""
        if self.clear:
            yield RowSlice(self._table, (), (), clear=True, database=self.table_number)
        while True:
            with lock:
                part = self._next_slice(rows_max)
            if part is None:
                # Free the deleted values that were kept only for this save. That can take long, so
                # it is done without the lock.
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
        return RowSlice(self._table, rows, gone, database=self.table_number)


class _WholeTableFlush(TableFlush[bytes]):
    """Saves every key of a large database, because SWAPDB has replaced all its contents.

    Listing all keys at once would take too long. The database consists of many dicts (*shards*),
    and ``keys`` lists the keys of one dict at a time.
    """

    def __init__(self, table_number: int, source: KeyTable) -> None:
        super().__init__(Table.KEY, table_number, {}, [], True, source.row, None)
        self.source = source
        # The database is split into many dicts (*shards*). This is the number of the next shard to
        # save.
        self._listed_count = 0
        # The keys that changed before the save reached their shard, by shard number. The save must
        # write each key as it was when the save began, even if the key has been deleted since. A
        # deleted key is no longer in its shard, so the save finds it here.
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
