"""Block storage for large values, so that a write costs in proportion to what it changes.

A large value is split into byte strings called *blocks*, and its key holds only a *pointer* to
them. The package's docstring has an example. The pointer contains the value's id, which is never
reused. On disk, the blocks of all values are rows of one table, and the key of each row begins with
that id. In memory each value's blocks have their own dict, so deleting a value takes constant time.

Rule 1: blocks are immutable. So a save or a reply that is in progress can keep using a block that a
write has replaced.

Rule 2: all nodes must have identical blocks, even if some have restarted. So the choice of a block
for a new element may depend only on data that is saved. That choice uses each block's *boundary*,
the lowest name that belongs in the block. The boundary is therefore stored at the start of the
block, where it survives a restart.

``kvstore/store/data/engine/block_map.py`` and ``kvstore/store/data/engine/block_list.py`` define the contents
of a block. The caller holds the store lock.
"""

import heapq
import itertools
import struct
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate, chain, groupby, islice, starmap
from math import inf
from operator import indexOf, itemgetter
from typing import Any, Final
from zlib import crc32

from kvstore.protocol.replies import ChunkedList, Reply
from kvstore.store.data.engine.block_constants import BLOCK_BYTES_MAX, STRING_CHUNK_BYTES
from kvstore.store.data.engine.dirty_rows import DirtyTracker, KeyRow, Table, TableFlush
from kvstore.store.data.engine.memory_constants import BLOCK_OVERHEAD_BYTES
from kvstore.store.data.engine.memory_guard import MemoryGuard
from kvstore.store.data.engine.open_keys import OPEN_NAME_BYTES_MAX, OpenKey
from kvstore.store.data.engine.paged_list import (
    PagedCounts,
    PagedList,
    count_up_to,
    find_rank,
    paged_if_long,
)
from kvstore.store.data.table.lazy_free import LazyFree, release
from kvstore.store.data.table.moved_objects import Originals, in_arenas, move_bytes, move_int

# The first byte of a stored value tells whether it is a pointer to a collection's blocks, a pointer
# to a string's blocks, or a small collection that holds its elements itself.
_COLLECTION: Final = b"\0"
_STRING: Final = b"\1"
ELEMENT_MARK: Final = b"\xff"

_COLLECTION_POINTER: Final = struct.Struct(">cQ")  # first byte, value id
_STRING_POINTER: Final = struct.Struct(">cQQ")  # first byte, value id, string length
# A block's key is the id of its value, followed by the block's number. That number has 8 bytes for
# a collection and 4 for a string, so ``Blocks.load`` can tell the type from the key's length.
_BLOCK_KEY: Final = struct.Struct(">QQ")
_CHUNK_KEY: Final = struct.Struct(">QI")
_ID_BYTES: Final = 8
# Large values get their ids from a counter. The counter is saved as a fake block, under this key.
_LAST_ID: Final = b""
# Blocks are saved in the same row format as keys, which includes a version. This is a filler for
# it.
_VERSION: Final = 1
# A value for ``Blocks.read_budget``: the command may read any number of elements.
NO_LIMIT: Final = inf
# Deleting one item from the list ``BlockDirectory.by_age`` costs as much as copying this many
# items. This ratio decides when rebuilding the list is faster than deleting items one by one.
_DELETION_COST: Final = 50
# A deleted collection with at least this many blocks is freed in the background. A smaller one is
# freed at once, which takes under a millisecond.
_LAZY_BLOCKS_MIN: Final = 1000
_RECENT_HASHES_MAX: Final = 500
_MOVED_BLOCKS: Final = 200  # how many blocks the defragmenter reallocates at a time


# Describes one block of a collection: (boundary, storage key, element count). Blocks are sorted by
# their boundaries.
BlockInfo = tuple[bytes, bytes, int]


class ValueBlocks:
    """The blocks of one value."""

    __slots__ = ("blocks", "hash", "id", "memory_bytes")

    def __init__(self, number: int, blocks: dict[bytes, bytes] | None = None) -> None:
        self.id = number
        self.blocks = {} if blocks is None else blocks  # by block key
        # ``hash`` and ``memory_bytes`` are sums over all blocks of the value.
        self.hash = sum(map(_hash, self.blocks.keys(), self.blocks.values()))
        self.memory_bytes = len(self.blocks) * BLOCK_OVERHEAD_BYTES
        self.memory_bytes += sum(map(len, self.blocks.values()))

    def all_keys(self) -> Sequence[bytes]:
        """Return the keys of all blocks, in a sequence that stays valid after the value is deleted."""
        return list(self.blocks)

    def containers(self) -> list[Any]:
        """Return the value's internal containers, for ``LazyFree`` to free one at a time."""
        return [self.blocks]

    def copy(self) -> ValueBlocks:
        """Return a copy that shares the immutable blocks. The checksum ``hash`` is not copied."""
        copy = ValueBlocks(self.id)
        copy.blocks, copy.memory_bytes = self.blocks.copy(), self.memory_bytes
        return copy

    def moved(self) -> ValueBlocks:
        """Return a newly allocated copy of this object, for defragmentation.

        The blocks themselves are not copied: ``move_blocks`` does that.
        """
        copy = self.copy()
        copy.id, copy.hash = move_int(self.id), move_int(self.hash)
        copy.memory_bytes = move_int(self.memory_bytes)
        return copy

    def move_blocks(self, start: int, stop: int) -> Originals:
        """Defragment a long string, and return the old objects for the caller to free.

        Only the block keys and the last block are reallocated. The other blocks are full, and so
        too large to cause fragmentation. That leaves little work, so the first call (``start ==
        0``) does all of it, and later calls do nothing.
        """
        if start:
            return ()
        old = self.blocks
        self.blocks = dict(zip(map(move_bytes, old), map(move_bytes, old.values()), strict=True))
        return (*old, *in_arenas(old.values()))


class BlockDirectory(ValueBlocks):
    """The blocks of one collection, with an index for finding an element's block by name or rank.

    The index is not saved. It is rebuilt from the blocks when they are loaded.
    """

    __slots__ = ("boundaries", "by_age", "count", "counts", "keys")

    def __init__(
        self,
        number: int,
        infos: Sequence[BlockInfo] = (),
        blocks: dict[bytes, bytes] | None = None,
    ) -> None:
        """``number`` is the value's id. ``infos`` describes its blocks, in order."""
        super().__init__(number, blocks)
        self.boundaries: list[bytes] | PagedList[bytes] = [first for first, _, _ in infos]
        self.keys: list[bytes] | PagedList[bytes] = [key for _, key, _ in infos]
        self.counts: list[int] | PagedCounts = [count for _, _, count in infos]
        self.count = sum(self.counts)  # the number of elements in the collection
        # ``keys``, sorted by when each block was created, the oldest first. HSCAN, SSCAN and ZSCAN
        # visit the collection's blocks in this order.
        self.by_age: list[bytes] | PagedList[bytes] = sorted(self.keys)
        self._page_long_lists()

    def _page_long_lists(self) -> None:
        self.boundaries, self.keys = paged_if_long(self.boundaries), paged_if_long(self.keys)
        self.by_age = paged_if_long(self.by_age)
        if isinstance(self.counts, list) and len(self.counts) > PagedCounts.page_items_max:
            self.counts = PagedCounts(self.counts)

    def all_keys(self) -> Sequence[bytes]:
        return self.keys

    def containers(self) -> list[Any]:
        return [self.blocks, self.boundaries, self.keys, self.counts, self.by_age]

    def copy(self) -> BlockDirectory:
        copy = BlockDirectory(self.id)
        copy.blocks, copy.memory_bytes = self.blocks.copy(), self.memory_bytes
        copy.boundaries, copy.keys = self.boundaries.copy(), self.keys.copy()
        copy.counts, copy.count, copy.by_age = self.counts.copy(), self.count, self.by_age.copy()
        return copy

    def move_blocks(self, start: int, stop: int) -> Originals:
        """Reallocate the blocks with indexes in [start, stop), to defragment memory.

        Their directory entries are reallocated too. Return the old objects, for the caller to free.
        """
        keys, boundaries = self.keys[start:stop], self.boundaries[start:stop]
        blocks = [*map(self.blocks.pop, keys)]
        self.boundaries[start:stop] = map(move_bytes, boundaries)
        self.keys[start:stop] = moved = [*map(move_bytes, keys)]
        self.blocks.update(zip(moved, map(move_bytes, blocks), strict=True))
        for key in moved:
            self.by_age[count_up_to(self.by_age, key) - 1] = key
        return (*keys, *boundaries, *in_arenas(blocks))

    def block_index(self, name: bytes) -> int:
        """Return the index of the last block that begins at or before ``name``, or else 0."""
        if isinstance(self.boundaries, list):
            return (bisect_right(self.boundaries, name) or 1) - 1
        return (self.boundaries.bisect_right(name) or 1) - 1

    def update_block(self, key: bytes, info: BlockInfo | None, old_boundary: bytes) -> None:
        """Insert or update the directory entry of a block, or remove it if ``info`` is None.

        Entries are sorted by their block's lower bound. ``old_boundary`` is that bound before this
        change, and only speeds up finding the entry. If it is wrong, all entries are searched.
        """
        if info is not None:
            at = self.block_index(info[0])
            if self.keys[at : at + 1] == [key] and self.boundaries[at] == info[0]:
                self.set_count(at, info[2])
                return
        age = count_up_to(self.by_age, key)
        if age and self.by_age[age - 1] == key:
            at = self.block_index(old_boundary)
            # While a merge of two blocks is half applied, both can have the same boundary. The
            # search finds the later one, so step back until the key matches.
            while at and self.keys[at] != key and self.boundaries[at - 1] == old_boundary:
                at -= 1
            if self.keys[at] != key:
                at = indexOf(self.keys, key)
            self.delete(at, at + 1)
        if info is not None:
            self.insert_all([(count_up_to(self.boundaries, info[0]), info)])

    def insert_all(self, infos: Sequence[tuple[int, BlockInfo]]) -> None:
        """Insert entries for new blocks into this directory. Each is given as (position, entry).

        The positions must ascend, and refer to the directory as it was before the call. The new
        blocks' storage keys must have been allocated consecutively, because they go into ``by_age``
        in one piece.
        """
        new_keys: list[bytes] = []
        for index, neighbours in groupby(infos, itemgetter(0)):
            at = index + len(new_keys)
            boundaries, keys, counts = zip(*[info for _, info in neighbours], strict=True)
            self.boundaries[at:at], self.keys[at:at], self.counts[at:at] = boundaries, keys, counts
            self.count += sum(counts)
            new_keys += keys
        age = count_up_to(self.by_age, new_keys[0])
        self.by_age[age:age] = new_keys
        self._page_long_lists()

    def delete(self, start: int, stop: int) -> None:
        """Remove the blocks with indexes in [start, stop)."""
        keys = self.keys[start:stop]
        if len(keys) * _DELETION_COST < len(self.by_age):
            for key in keys:
                age = count_up_to(self.by_age, key)
                del self.by_age[age - 1 : age]
        else:
            gone = set(keys)
            self.by_age = paged_if_long([key for key in self.by_age if key not in gone])
        self.count -= sum(self.counts[start:stop])
        del self.boundaries[start:stop], self.keys[start:stop], self.counts[start:stop]

    def set_count(self, at: int, count: int) -> None:
        """Set a block's element count."""
        self.add_to_count(at, count - self.counts[at])

    def add_to_count(self, at: int, more: int) -> int:
        """Add to a block's element count, and return the result."""
        self.count += more
        if not isinstance(self.counts, list):
            return self.counts.add(at, more)
        self.counts[at] += more
        return self.counts[at]

    def count_before(self, at: int) -> int:
        """Return the number of elements in all blocks before index ``at``."""
        counts = self.counts
        return sum(counts[:at]) if isinstance(counts, list) else counts.sum_before(at)

    def find(self, index: int) -> tuple[int, int]:
        """Return (block index, index within that block) for the element at ``index``."""
        return find_rank(self.counts, index, self.count)

    def locate_ranks(self, indexes: Iterable[int]) -> Iterator[tuple[int, int]]:
        """Yield (block index, index within that block) for each of these element indexes.

        For many indexes this is faster than ``find``, because it adds up the counts only once.
        """
        ends = [0, *accumulate(self.counts)]
        for index in indexes:
            at = bisect_right(ends, index) - 1
            yield at, index - ends[at]


_ALL: Final = 2**62  # the value of ``Blocks.reply_chunk_max`` for replies that are never split
REPLY_CHUNK_MAX: Final = 1000
SORT_CHUNK_MAX: Final = 10_000  # items sorted at once, so that other threads can get the GIL
# If less than 1/_HEAP_SHARE of the sorted items are wanted, a heap is faster than a full sort.
_HEAP_SHARE: Final = 50
# The cost of one lookup for ``Blocks.read_budget``, which limits how long a read holds the store
# lock. An element that is read as part of a range costs only 1.
SINGLE_READ_COST: Final = 10
# Reading a block larger than BLOCK_BYTES_MAX costs extra: one unit of ``Blocks.read_budget`` per
# this many bytes.
_DECODED_BYTES: Final = 256


class LongReadError(Exception):
    """Aborts a read that would hold the store lock for too long.

    The caller can run the read again on a snapshot of its keys, without the lock.
    """


class Blocks:
    """Stores the blocks into which large values are split, for all databases of a store."""

    # True if this object has only some of the large values, each copied on first use. That is so in
    # the process that runs scripts, and in a dry run that checks how much memory a write would
    # need.
    is_partial = False

    def __init__(self, number: int) -> None:
        """``number`` identifies the on-disk table in which the blocks are saved."""
        self.hash = 0  # the sum of all blocks' hashes
        self.memory_bytes = 0
        self.dirty: DirtyTracker[bytes] = DirtyTracker(Table.KEY, number)
        # The *read budget*: how many more elements the running command may read under the store
        # lock. When it runs out, the command is aborted with LongReadError.
        self.read_budget = NO_LIMIT
        self.memory_guard = MemoryGuard()  # limits the memory that a command may allocate
        # Frees large deleted values a little at a time. ``KeyValueStore`` replaces this default
        # with the instance that the whole node shares.
        self.lazy_free = LazyFree()
        # A reply with more elements than this is built piece by piece while it is sent. The default
        # means that no reply is split, because live data could change between two pieces. A
        # snapshot can't change, so it uses a lower number.
        self.reply_chunk_max = _ALL
        # A cache of the collections that ``Keyspace.open`` has decoded recently, by key name. It is
        # cleared whenever a small collection becomes large, or a large one is deleted.
        #
        # The cached collections refer back to this ``Blocks``, which forms a cycle. So clear the
        # cache before discarding a ``Blocks``. Otherwise its memory stays in use until the garbage
        # collector runs.
        self.open_keys: dict[bytes, OpenKey] = {}
        # A key whose name is longer than this is not cached in ``open_keys``. -1 disables the
        # cache.
        self.open_name_bytes_max = OPEN_NAME_BYTES_MAX
        # The hashes of recently written blocks, by block key. Overwriting a block subtracts its old
        # hash from the total, and this cache saves computing that hash again.
        self._recent_hashes: dict[bytes, int] = {}
        # The blocks of each large value, by value id. Id 0 is a fake value that holds the counter
        # for new ids, so that the counter is saved with the blocks.
        self._rows: dict[int, ValueBlocks] = {0: ValueBlocks(0)}

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(rows.blocks for rows in self._rows.values())

    def get(self, key: bytes) -> bytes | None:
        rows = self._rows.get(value_id_of(key))
        return None if rows is None else rows.blocks.get(key)

    def put(self, key: bytes, block: bytes) -> None:
        self.write(self._rows[value_id_of(key)], key, block)

    def read(self, directory: BlockDirectory, at: int) -> bytes:
        """Return the collection's block at index ``at``.

        A block over the normal size is slow to decode, so its size counts toward the limit on how
        much one read may do. Raises LongReadError if that limit is exceeded.
        """
        if self.read_budget == NO_LIMIT:  # writes never have a limit
            return directory.blocks[directory.keys[at]]
        block = directory.blocks[directory.keys[at]]
        if len(block) > BLOCK_BYTES_MAX:
            self.charge_read(len(block) // _DECODED_BYTES)
        return block

    def write(self, rows: ValueBlocks, key: bytes, block: bytes) -> None:
        """Store ``block`` under ``key`` in ``rows``, the container for one large value's blocks.

        This also updates ``memory_bytes`` and the checksum ``hash``.
        """
        old, recent = rows.blocks.get(key), self._recent_hashes
        if self.dirty.touch(key) and old is not None:
            self.dirty.count_dirty(BLOCK_OVERHEAD_BYTES + len(old))
        if old is None:
            # A deleted block may have had the same key, so drop any CRC that is cached for it.
            recent.pop(key, None)
            change, size_bytes = _hash(key, block), BLOCK_OVERHEAD_BYTES + len(block)
        else:
            old_hash, size_bytes = recent.get(key), len(block) - len(old)
            if old_hash is None:
                old_hash = crc32(old, crc32(key))
                if len(recent) >= _RECENT_HASHES_MAX:
                    recent.clear()
            if size_bytes > 0 and len(added := block.removeprefix(old)) == size_bytes:
                # The write only appended bytes, so the CRC can continue from the old block's CRC.
                recent[key] = new_hash = crc32(added, old_hash)
            else:
                recent[key] = new_hash = crc32(block, crc32(key))
            change = new_hash - old_hash
        rows.blocks[key] = block
        rows.memory_bytes += size_bytes
        self.memory_bytes += size_bytes
        rows.hash += change
        self.hash += change

    def rewrite_all(self, directory: BlockDirectory, blocks: Mapping[bytes, bytes]) -> None:
        """Replace many existing blocks, given by key. Faster than calling ``write`` for each."""
        self.dirty.count_dirty(memory_bytes_of(directory.blocks, self.dirty.touch_all([*blocks])))
        old, new = [*map(directory.blocks.__getitem__, blocks)], blocks.values()
        starts = [*map(crc32, blocks)]
        change = sum(map(crc32, new, starts)) - sum(map(crc32, old, starts))
        size_bytes = sum(map(len, new)) - sum(map(len, old))
        for key in blocks.keys() & self._recent_hashes.keys():
            del self._recent_hashes[key]
        directory.blocks.update(blocks)
        directory.memory_bytes += size_bytes
        self.memory_bytes += size_bytes
        directory.hash += change
        self.hash += change

    def _new_id(self, count: int = 1) -> int:
        """Allocate ``count`` consecutive ids that were never used; returns the first."""
        last = int(self.get(_LAST_ID) or b"0")
        self.put(_LAST_ID, b"%d" % (last + count))
        return last + 1

    # ---- Values of any type ----

    def drop(self, part: bytes) -> None:
        """Delete the blocks of the large value that ``part`` points to.

        Does nothing if ``part`` is inline data instead of a pointer.
        """
        if not is_pointer(part):
            return
        rows = self._rows_of(part)
        self.open_keys.clear()
        del self._rows[rows.id]
        self.dirty.drop(rows.all_keys(), rows.id, rows.blocks, rows.memory_bytes)
        self.memory_bytes -= rows.memory_bytes
        self.hash -= rows.hash
        if len(rows.blocks) >= _LAZY_BLOCKS_MIN and is_collection_pointer(part):
            self.lazy_free.add(release(rows.containers()))

    def drop_all(self) -> None:
        """Delete the blocks of all values, without visiting them. Their ids are not reused."""
        self.open_keys.clear()
        self.lazy_free.add(_release_values([*self._rows.values()]))
        counter = ValueBlocks(0, self._rows[0].blocks.copy())
        # Use a new dict, because a save that is in progress still reads the old one.
        self._rows = {0: counter}
        self.hash, self.memory_bytes = counter.hash, counter.memory_bytes
        self.dirty.clear(())
        self.dirty.mark_new_rows_dirty(counter.blocks)

    def copy(self, part: bytes) -> bytes:
        """Copy the large value that ``part`` points to, and return a pointer to the copy.

        If ``part`` is inline data instead of a pointer, it is returned unchanged.
        """
        if part.startswith(_STRING):
            return self.new_chunked_string([*self.string_chunks(part)])
        if not part.startswith(_COLLECTION):
            return part
        old = self.directory(part)
        number = self._new_id(1 + len(old.keys))
        numbers = range(number + 1, number + 1 + len(old.keys))
        keys = [_BLOCK_KEY.pack(number, each) for each in numbers]
        blocks = dict(zip(keys, map(old.blocks.__getitem__, old.keys), strict=True))
        new = BlockDirectory(number, [*zip(old.boundaries, keys, old.counts, strict=True)], blocks)
        self.dirty.mark_new_rows_dirty(keys)
        self._rows[number] = new
        self.memory_bytes += new.memory_bytes
        self.hash += new.hash
        return _COLLECTION_POINTER.pack(_COLLECTION, number)

    def charge_read(self, count: int) -> None:
        """Deduct ``count`` from ``read_budget``. Raises LongReadError if the budget runs out.

        The budget limits how long a command holds the store lock. Pass 1 for each element of a
        range, and SINGLE_READ_COST for each single lookup.
        """
        self.read_budget -= count
        if self.read_budget < 0:
            raise LongReadError

    def exceeds_read_budget(self, count: int) -> bool:
        """Return whether ``count`` elements are too many to read while holding the store lock.

        Only then may a command return a ``LazyReply``, which is built after the lock is released.
        """
        return count > self.read_budget

    def chunk_ranges(self, count: int) -> Iterator[tuple[int, int]]:
        """Yield the (start, stop) of each piece in which a reply of ``count`` elements is sent."""
        if count <= self.reply_chunk_max:
            yield 0, count
            return
        for start in range(0, count, self.reply_chunk_max):
            yield start, min(start + self.reply_chunk_max, count)

    def sort_items[T](
        self,
        items: Iterable[T],
        key: Callable[[T], Any],
        *,
        is_reversed: bool = False,
        limit: int | None = None,
    ) -> list[T]:
        """Return the items in sorted order, or only the first ``limit`` of them.

        A long read runs on a snapshot, so that other threads can go on. But one ``sorted`` call
        would hold the GIL until it ends. So on a snapshot, this method sorts small batches and
        merges them.
        """
        items = [*items]
        if limit is not None and limit < len(items) // _HEAP_SHARE:
            return (heapq.nlargest if is_reversed else heapq.nsmallest)(limit, items, key)
        if self.reply_chunk_max == _ALL or len(items) <= SORT_CHUNK_MAX:
            return sorted(items, key=key, reverse=is_reversed)[:limit]
        starts = range(0, len(items), SORT_CHUNK_MAX)
        parts = [items[start : start + SORT_CHUNK_MAX] for start in starts]
        for part in parts:
            part.sort(key=key, reverse=is_reversed)
        return [
            *islice(
                heapq.merge(*parts, key=key, reverse=is_reversed), limit and min(limit, len(items))
            )
        ]

    def build_reply(self, parts: Iterator[Reply]) -> Reply:
        """Return an array reply that consists of the chunks in ``parts``.

        If this object is a snapshot, each chunk is built only when it is sent. Otherwise the data
        could change between two chunks, so ``parts`` must yield the whole reply as one chunk.
        """
        return next(parts) if self.reply_chunk_max == _ALL else ChunkedList(parts)

    def snapshot(self, parts: Iterable[bytes]) -> Blocks:
        """Return a snapshot of the blocks that the pointers in ``parts`` refer to.

        Blocks are immutable, so a shallow copy is enough.
        """
        copy = Blocks(self.dirty.database)
        copy.reply_chunk_max = REPLY_CHUNK_MAX
        # Disable the snapshot's cache of decoded collections. They would refer back to the
        # snapshot, and that cycle would keep it in memory until the garbage collector runs.
        copy.open_name_bytes_max = -1
        copy.add_copies(self, parts)
        return copy

    def add_copies(self, source: Blocks, parts: Iterable[bytes]) -> None:
        """Copy from ``source`` the large values that the pointers in ``parts`` refer to.

        The copies share their immutable blocks with ``source``. ``memory_bytes`` does not change.
        """
        for part in filter(is_pointer, parts):
            rows = source._rows_of(part)
            self._rows[rows.id] = rows.copy()

    def overlay(self) -> Blocks:
        """Return a scratch ``Blocks`` for a dry run, which measures how much memory writes need.

        It starts with no values, but with this object's ``memory_bytes``. Use ``add_copies`` to
        bring in each value that a command needs.
        """
        overlay = Blocks(self.dirty.database)
        overlay.is_partial, overlay.open_name_bytes_max = True, -1
        overlay._rows[0], overlay.memory_bytes = self._rows[0].copy(), self.memory_bytes
        return overlay

    def snapshot_all(self) -> Blocks:
        """Return a snapshot of the blocks of all values."""
        copy = self.snapshot(())
        copy._rows = {number: rows.copy() for number, rows in self._rows.items()}
        return copy

    def size_bytes(self, part: bytes) -> int:
        """Return the memory of the blocks behind the pointer ``part``; 0 for inline data."""
        return self._rows_of(part).memory_bytes if is_pointer(part) else 0

    def size_bytes_without(self, pointer: bytes, keys: Iterable[bytes]) -> int:
        """Return the memory of the large value at ``pointer``, minus the blocks listed in ``keys``.

        Return 0 if the value no longer exists.
        """
        rows = self._rows.get(value_id_of(pointer[1:]))
        return 0 if rows is None else rows.memory_bytes - memory_bytes_of(rows.blocks, keys)

    def _rows_of(self, pointer: bytes) -> ValueBlocks:
        return self._rows[int.from_bytes(pointer[1 : 1 + _ID_BYTES])]

    # ---- Strings ----

    def new_string(self, data: bytes) -> bytes:
        """Store a string in blocks; returns its pointer."""
        return self.new_chunked_string(split_into_chunks(data))

    def new_chunked_string(self, chunks: Sequence[bytes]) -> bytes:
        """Store a string that ``split_into_chunks`` has split, and return a pointer to its blocks.

        Each chunk becomes one block, without being copied.
        """
        number = self._new_id()
        pointer = _STRING_POINTER.pack(_STRING, number, sum(map(len, chunks)))
        self._rows[number] = rows = ValueBlocks(number)
        for key, chunk in zip(self.chunk_keys(pointer), chunks, strict=True):
            self.write(rows, key, chunk)
        return pointer

    def string_chunks(self, pointer: bytes) -> Iterator[bytes]:
        """The chunks of a long string, in order."""
        return map(self._rows_of(pointer).blocks.__getitem__, self.chunk_keys(pointer))

    def chunk_keys(self, pointer: bytes) -> Iterator[bytes]:
        return (
            chunk_key(pointer, at) for at in range(-(-string_length(pointer) // STRING_CHUNK_BYTES))
        )

    # ---- Collections ----

    def new_collection(self) -> tuple[bytes, BlockDirectory]:
        """Create an empty collection, and return a pointer to it and the index of its blocks.

        The caller must add a block right away, because a collection without blocks can't be saved.
        """
        self.open_keys.clear()
        number = self._new_id()
        self._rows[number] = directory = BlockDirectory(number)
        return _COLLECTION_POINTER.pack(_COLLECTION, number), directory

    def directory(self, pointer: bytes) -> BlockDirectory:
        directory = self._rows[int.from_bytes(pointer[1:])]
        assert type(directory) is BlockDirectory
        return directory

    def add(self, directory: BlockDirectory, added: Sequence[tuple[int, bytes, int]]) -> None:
        """Add new blocks to a collection, each given as (index to insert at, block, element count).

        The indexes must ascend, and refer to the collection as it was before the call.
        """
        if not added:
            return
        infos = []
        for number, (at, block, count) in enumerate(added, self._new_id(len(added))):
            key = _BLOCK_KEY.pack(directory.id, number)
            self.write(directory, key, block)
            infos.append((at, (boundary(block), key, count)))
        directory.insert_all(infos)

    def remove(self, directory: BlockDirectory, start: int, stop: int) -> None:
        """Delete the blocks with indexes in [start, stop)."""
        keys = directory.keys[start:stop]
        self.dirty.count_dirty(memory_bytes_of(directory.blocks, self.dirty.touch_all(keys)))
        blocks = [*map(directory.blocks.pop, keys)]
        size_bytes = sum(map(len, blocks)) + len(blocks) * BLOCK_OVERHEAD_BYTES
        change = sum(map(crc32, blocks, map(crc32, keys)))  # ``_hash``, inlined
        directory.memory_bytes -= size_bytes
        self.memory_bytes -= size_bytes
        directory.hash -= change
        self.hash -= change
        directory.delete(start, stop)

    # ---- Defragmentation ----

    def defragment(self) -> Iterator[Originals]:
        """Reallocate the blocks of all values, in steps, to defragment memory.

        Each step yields the old objects, for the caller to free. The caller may release the store
        lock between steps, so values may be added or deleted meanwhile.
        """
        originals: list[object] = []
        for number in [*self._rows]:
            for start in itertools.count(0, _MOVED_BLOCKS):
                if not (moved := self._move_blocks(number, start)):
                    break
                originals += moved
                if len(originals) >= 2 * _MOVED_BLOCKS:
                    yield tuple(originals)
                    originals = []
        yield tuple(originals)

    def _move_blocks(self, number: int, start: int) -> Originals:
        """Defragment up to _MOVED_BLOCKS blocks of the value ``number``, from index ``start`` on.

        Small objects are copied to new memory. Returns the originals for the caller to free, or an
        empty tuple if no blocks are left.
        """
        rows = self._rows.get(number)
        if rows is None or start >= len(rows.blocks):
            return ()
        self.open_keys.clear()
        self._recent_hashes.clear()
        if len(rows.blocks) > _MOVED_BLOCKS:
            return rows.move_blocks(start, start + _MOVED_BLOCKS)
        del self._rows[number]
        moved = rows.moved()
        self._rows[moved.id] = moved
        originals = moved.move_blocks(0, _MOVED_BLOCKS)
        # The caller keeps the old container ``rows`` for a while. Empty it, so that it does not
        # keep the replaced blocks alive.
        rows.blocks = {}
        return (rows, *originals)

    # ---- Persistence ----

    def mark_all_dirty(self) -> None:
        """Have the next save replace all blocks on disk by the present ones."""
        self.dirty.forget_saved_rows()
        self.dirty.mark_new_rows_dirty(
            chain.from_iterable(rows.blocks for rows in self._rows.values())
        )

    def begin_flush(self) -> TableFlush[bytes]:
        """Start saving the blocks that changed since the last save. See ``DirtyTracker``."""
        lost: dict[int, Mapping[bytes, bytes]] = {}
        return self.dirty.begin_flush(partial(_row, self._rows, lost), self.memory_bytes, lost)

    def load(self, rows: Iterable[KeyRow]) -> None:
        """Load the blocks of all large values from disk into this object, which must be empty.

        Each row holds one block. Raises ValueError if a row is invalid.
        """
        found: dict[int, dict[bytes, bytes]] = {}
        for key, _, _, block in rows:
            if type(block) is not bytes:
                raise ValueError("a text among the blocks")
            found.setdefault(value_id_of(key), {})[key] = block
        for number, blocks in found.items():
            if len(next(iter(blocks))) == _BLOCK_KEY.size:
                infos = sorted(starmap(block_info, blocks.items()), key=itemgetter(0))
                self._rows[number] = BlockDirectory(number, infos, blocks)
            else:
                self._rows[number] = ValueBlocks(number, blocks)
        self.hash = sum(rows.hash for rows in self._rows.values())
        self.memory_bytes = sum(rows.memory_bytes for rows in self._rows.values())
        self.dirty.clean_bytes = self.memory_bytes

    def recompute_hash(self) -> int:
        """Compute the sum of all blocks' hashes from scratch, to verify ``hash``."""
        return sum(
            sum(map(_hash, rows.blocks, rows.blocks.values())) for rows in self._rows.values()
        )


def _row(
    values: Mapping[int, ValueBlocks], lost: Mapping[int, Mapping[bytes, bytes]], key: bytes
) -> KeyRow | None:
    """Look up the block ``key``, and return it in the on-disk row format; None if it is missing.

    A save must write the data as it was when the save began. So this also looks in ``lost``, which
    has the blocks of the values that were deleted during the save.
    """
    number = value_id_of(key)
    block = (values[number].blocks if number in values else lost.get(number, {})).get(key)
    return None if block is None else (key, _VERSION, 0, block)


def memory_bytes_of(blocks: Mapping[bytes, bytes], keys: Iterable[bytes]) -> int:
    """Return the memory of ``blocks[key]``, with overhead, summed over the ``keys`` that exist."""
    return sum(BLOCK_OVERHEAD_BYTES + len(blocks[key]) for key in keys if key in blocks)


def _release_values(values: list[ValueBlocks]) -> Iterator[int]:
    while values:
        yield from release(values.pop().containers())


# ---- Pointers to strings -------------------------------------------------------------------------


def split_into_chunks(data: bytes) -> list[bytes]:
    """The chunks in which a long string is stored."""
    return [data[at : at + STRING_CHUNK_BYTES] for at in range(0, len(data), STRING_CHUNK_BYTES)]


def string_length(pointer: bytes) -> int:
    """Return the length in bytes of the string that ``pointer`` refers to."""
    length: int = _STRING_POINTER.unpack(pointer)[2]
    return length


def pointer_with_length(pointer: bytes, length: int) -> bytes:
    """Copy ``pointer``, which holds a long string's id and length, with a new length."""
    return _STRING_POINTER.pack(_STRING, _STRING_POINTER.unpack(pointer)[1], length)


def chunk_key(pointer: bytes, number: int) -> bytes:
    """The key of a string's chunk. Chunks are numbered from 0."""
    return _CHUNK_KEY.pack(_STRING_POINTER.unpack(pointer)[1], number)


# ---- Blocks of collections -----------------------------------------------------------------------


def boundary(block: bytes) -> bytes:
    """Return a block's *boundary*: the sort key that is stored before its first element.

    Raises ValueError if the block has no element.
    """
    return block[: block.index(ELEMENT_MARK)]


def is_pointer(part: bytes) -> bool:
    """Return whether these stored bytes point to a large value, instead of being inline data."""
    return part.startswith((_COLLECTION, _STRING))


def is_collection_pointer(part: bytes) -> bool:
    """Return whether these stored bytes point to a large collection, such as a hash or list."""
    return part.startswith(_COLLECTION)


def block_key_range(pointer: bytes) -> tuple[bytes, bytes]:
    """Return (start, stop) such that ``start <= key < stop`` for each block of this large value."""
    number = value_id_of(pointer[1:])
    return number.to_bytes(_ID_BYTES), (number + 1).to_bytes(_ID_BYTES)


def block_info(key: bytes, block: bytes) -> BlockInfo:
    return boundary(block), key, block.count(ELEMENT_MARK)


def value_id_of(key: bytes) -> int:
    """Return the id of the large value that owns the block with this key; 0 for an empty key."""
    return int.from_bytes(key[:_ID_BYTES])


def block_number_of(key: bytes) -> int:
    """Return the number in a block's key. A newer block has a higher number."""
    number: int = _BLOCK_KEY.unpack(key)[1]
    return number


def _hash(key: bytes, block: bytes) -> int:
    return crc32(block, crc32(key))
