"""Block storage for large values, so that a write costs in proportion to what it changes.

A *block* holds neighbouring elements of a collection, or a chunk of a long string. All blocks of a
store are rows of one table. A value has a *pointer* to its blocks: an id that is never reused. In
memory each value's blocks have their own dict, so deleting a value takes constant time.

Rule 1: blocks are immutable. A save in flight, and a reply being sent, keep the blocks that were
replaced.
Rule 2: which elements share a block must be deterministic, like all replicated state. So it may
depend on nothing but the blocks as they are saved. A collection's block begins with its *boundary*:
the lowest name that belongs in it.

``kvstore/data/engine/block_map.py`` and ``kvstore/data/engine/block_list.py`` define the contents
of a block. The caller holds the store lock.
"""

from __future__ import annotations

import heapq
import itertools
import struct
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate, chain, groupby, islice, starmap
from math import inf
from operator import indexOf, itemgetter
from typing import Any, Final, TypeVar
from zlib import crc32

from kvstore.data.engine.block_constants import BLOCK_BYTES_MAX, STRING_CHUNK_BYTES
from kvstore.data.engine.dirty_rows import DirtyTracker, KeyRow, Table, TableFlush
from kvstore.data.engine.memory_constants import BLOCK_OVERHEAD_BYTES
from kvstore.data.engine.memory_guard import MemoryGuard
from kvstore.data.engine.open_keys import OPEN_NAME_BYTES_MAX, OpenKey
from kvstore.data.engine.paged_list import (
    PagedCounts,
    PagedList,
    count_up_to,
    find_rank,
    paged_if_long,
)
from kvstore.data.table.lazy_free import LazyFree, release
from kvstore.data.table.moved_objects import Originals, in_arenas, move_bytes, move_int
from kvstore.protocol.replies import ChunkedList, Reply

_T = TypeVar("_T")

# A pointer's first byte. An inline collection begins with ELEMENT_MARK instead.
_COLLECTION: Final = b"\0"
_STRING: Final = b"\1"
ELEMENT_MARK: Final = b"\xff"

_COLLECTION_POINTER: Final = struct.Struct(">cQ")  # its id
_STRING_POINTER: Final = struct.Struct(">cQQ")  # its id, and its length
# Keys of blocks: the id in the pointer, and the number of the block. They differ in length.
_BLOCK_KEY: Final = struct.Struct(">QQ")
_CHUNK_KEY: Final = struct.Struct(">QI")
_ID_BYTES: Final = 8
_LAST_ID: Final = b""  # the row that counts ids
_VERSION: Final = 1  # of all rows: a block needs none
NO_LIMIT: Final = inf  # however much is taken from it
_DELETION_COST: Final = 50  # keys that are filtered in the time that deleting one from a list takes
_LAZY_BLOCKS_MIN: Final = 1000  # a collection with fewer is freed at once, in under a millisecond
_RECENT_HASHES_MAX: Final = 500
_MOVED_BLOCKS: Final = 200  # in one step of defragmentation


# A block's boundary, key and element count.
BlockInfo = tuple[bytes, bytes, int]


class ValueBlocks:
    """The blocks of one value."""

    __slots__ = ("blocks", "hash", "id", "memory_bytes")

    def __init__(self, number: int, blocks: dict[bytes, bytes] | None = None) -> None:
        self.id = number
        self.blocks = {} if blocks is None else blocks  # by their keys
        # The sums of all blocks.
        self.hash = sum(map(_hash, self.blocks.keys(), self.blocks.values()))
        self.memory_bytes = len(self.blocks) * BLOCK_OVERHEAD_BYTES
        self.memory_bytes += sum(map(len, self.blocks.values()))

    def all_keys(self) -> Sequence[bytes]:
        """The block keys, in a sequence that outlives the value."""
        return list(self.blocks)

    def containers(self) -> list[Any]:
        """The containers that hold the value's memory."""
        return [self.blocks]

    def copy(self) -> ValueBlocks:
        """A shallow copy, without the hash."""
        copy = ValueBlocks(self.id)
        copy.blocks, copy.memory_bytes = self.blocks.copy(), self.memory_bytes
        return copy

    def moved(self) -> ValueBlocks:
        """An equal value whose own objects are in new memory. It shares the blocks."""
        copy = self.copy()
        copy.id, copy.hash = move_int(self.id), move_int(self.hash)
        copy.memory_bytes = move_int(self.memory_bytes)
        return copy

    def move_blocks(self, start: int, stop: int) -> Originals:
        """Move all of a string in the first slice: it has few chunks, and they stay where they are."""
        if start:
            return ()
        old = self.blocks
        self.blocks = dict(zip(map(move_bytes, old), map(move_bytes, old.values()), strict=True))
        return (*old, *in_arenas(old.values()))


class BlockDirectory(ValueBlocks):
    """The index of one collection's blocks. It is rebuilt from the blocks on load."""

    __slots__ = ("boundaries", "by_age", "count", "counts", "keys")

    def __init__(
        self,
        number: int,
        infos: Sequence[BlockInfo] = (),
        blocks: dict[bytes, bytes] | None = None,
    ) -> None:
        """``infos`` are in order."""
        super().__init__(number, blocks)
        self.boundaries: list[bytes] | PagedList[bytes] = [first for first, _, _ in infos]
        self.keys: list[bytes] | PagedList[bytes] = [key for _, key, _ in infos]
        self.counts: list[int] | PagedCounts = [count for _, _, count in infos]
        self.count = sum(self.counts)  # of all elements
        self.by_age: list[bytes] | PagedList[bytes] = sorted(self.keys)  # the oldest block first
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
        """Move the blocks with indexes in [start, stop), with their keys and boundaries."""
        keys, boundaries = self.keys[start:stop], self.boundaries[start:stop]
        blocks = [*map(self.blocks.pop, keys)]
        self.boundaries[start:stop] = map(move_bytes, boundaries)
        self.keys[start:stop] = moved = [*map(move_bytes, keys)]
        self.blocks.update(zip(moved, map(move_bytes, blocks), strict=True))
        for key in moved:
            self.by_age[count_up_to(self.by_age, key) - 1] = key
        return (*keys, *boundaries, *in_arenas(blocks))

    def block_index(self, name: bytes) -> int:
        """The index of the block for a name. The first block also takes names below its boundary."""
        if isinstance(self.boundaries, list):
            return (bisect_right(self.boundaries, name) or 1) - 1
        return (self.boundaries.bisect_right(name) or 1) - 1

    def update_block(self, key: bytes, info: BlockInfo | None, old_boundary: bytes) -> None:
        """Insert or update a block's entry; with None, remove it.

        ``old_boundary`` says where to look for the entry. If it is wrong, all keys are searched.
        """
        if info is not None:
            at = self.block_index(info[0])
            if self.keys[at : at + 1] == [key] and self.boundaries[at] == info[0]:
                self.set_count(at, info[2])
                return
        age = count_up_to(self.by_age, key)
        if age and self.by_age[age - 1] == key:
            at = self.block_index(old_boundary)
            # While the blocks of a merge arrive, two of them have the same boundary.
            while at and self.keys[at] != key and self.boundaries[at - 1] == old_boundary:
                at -= 1
            if self.keys[at] != key:
                at = indexOf(self.keys, key)
            self.delete(at, at + 1)
        if info is not None:
            self.insert_all([(count_up_to(self.boundaries, info[0]), info)])

    def insert_all(self, infos: Sequence[tuple[int, BlockInfo]]) -> None:
        """Insert new blocks, which are in order and have consecutive numbers.

        Each index refers to the directory before any insertion.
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
        """How many elements the blocks before this one have."""
        counts = self.counts
        return sum(counts[:at]) if isinstance(counts, list) else counts.sum_before(at)

    def find(self, index: int) -> tuple[int, int]:
        """The block that has the element with this index, and the element's index there."""
        return find_rank(self.counts, index, self.count)

    def locate_ranks(self, indexes: Iterable[int]) -> Iterator[tuple[int, int]]:
        """``find`` for many of them: all blocks are added up first."""
        ends = [0, *accumulate(self.counts)]
        for index in indexes:
            at = bisect_right(ends, index) - 1
            yield at, index - ends[at]


_ALL: Final = 2**62  # as many elements as there are
REPLY_CHUNK_MAX: Final = 1000
SORT_CHUNK_MAX: Final = 10_000  # items sorted at once, so that other threads can get the GIL
_HEAP_SHARE: Final = 50  # a heap finds fewer than one in so many items faster than a sort
SINGLE_READ_COST: Final = 10  # elements that are read in bulk in the time of one lookup
_DECODED_BYTES: Final = 256  # of a long element, that take as long as one short element


class LongReadError(Exception):
    """A read exceeded its budget, and would stall others. It can be retried on a snapshot."""


class Blocks:
    """The blocks of all values."""

    is_partial = False  # a cache of some values

    def __init__(self, number: int) -> None:
        """``number`` is their table number, after those of the databases."""
        self.hash = 0  # the sum of all blocks' hashes
        self.memory_bytes = 0
        self.dirty: DirtyTracker[bytes] = DirtyTracker(Table.KEY, number)
        # How many elements a command may yet read. To read more raises LongReadError.
        self.read_budget = NO_LIMIT
        self.memory_guard = MemoryGuard()  # how much a command may create
        self.lazy_free = LazyFree()  # a store sets that of its node
        # How many elements go into one chunk of a reply: see ``ChunkedList``.
        self.reply_chunk_max = _ALL
        # A cache for ``Keyspace.open``, by name. Invariant: no collection has got or lost its
        # directory since they were opened. They refer to this object, so clear them to free it.
        self.open_keys: dict[bytes, OpenKey] = {}
        self.open_name_bytes_max = OPEN_NAME_BYTES_MAX  # -1: no key stays open
        # The hashes of blocks that were written lately, by key: most are soon written again.
        self._recent_hashes: dict[bytes, int] = {}
        # By id. 0 has the row that counts ids. Collections have a ``BlockDirectory``.
        self._rows: dict[int, ValueBlocks] = {0: ValueBlocks(0)}

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(rows.blocks for rows in self._rows.values())

    def get(self, key: bytes) -> bytes | None:
        rows = self._rows.get(value_id_of(key))
        return None if rows is None else rows.blocks.get(key)

    def put(self, key: bytes, block: bytes) -> None:
        self.write(self._rows[value_id_of(key)], key, block)

    def read(self, directory: BlockDirectory, at: int) -> bytes:
        """The block at index ``at``. Raises LongReadError: long elements count by their bytes."""
        if self.read_budget == NO_LIMIT:  # as for every write
            return directory.blocks[directory.keys[at]]
        block = directory.blocks[directory.keys[at]]
        if len(block) > BLOCK_BYTES_MAX:
            self.charge_read(len(block) // _DECODED_BYTES)
        return block

    def write(self, rows: ValueBlocks, key: bytes, block: bytes) -> None:
        """Add a block to those of a value, or replace it."""
        old, recent = rows.blocks.get(key), self._recent_hashes
        if self.dirty.touch(key) and old is not None:
            self.dirty.count_dirty(BLOCK_OVERHEAD_BYTES + len(old))
        if old is None:
            recent.pop(key, None)  # of an earlier block with this key
            change, size_bytes = _hash(key, block), BLOCK_OVERHEAD_BYTES + len(block)
        else:
            old_hash, size_bytes = recent.get(key), len(block) - len(old)
            if old_hash is None:
                old_hash = crc32(old, crc32(key))
                if len(recent) >= _RECENT_HASHES_MAX:
                    recent.clear()
            if size_bytes > 0 and len(added := block.removeprefix(old)) == size_bytes:
                recent[key] = new_hash = crc32(added, old_hash)  # a CRC can be continued
            else:
                recent[key] = new_hash = crc32(block, crc32(key))
            change = new_hash - old_hash
        rows.blocks[key] = block
        rows.memory_bytes += size_bytes
        self.memory_bytes += size_bytes
        rows.hash += change
        self.hash += change

    def rewrite_all(self, directory: BlockDirectory, blocks: Mapping[bytes, bytes]) -> None:
        """Like ``write`` for many blocks that exist, by key. Makes no call for each."""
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
        """Delete the blocks that a value's part points to. Does nothing for an inline part."""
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
        """Delete the blocks of all values, without visiting them. Their ids stay used."""
        self.open_keys.clear()
        self.lazy_free.add(_release_values([*self._rows.values()]))
        counter = ValueBlocks(0, self._rows[0].blocks.copy())
        self._rows = {0: counter}  # a new dict: a flush in flight continues with the old one
        self.hash, self.memory_bytes = counter.hash, counter.memory_bytes
        self.dirty.clear(())
        self.dirty.mark_new_rows_dirty(counter.blocks)

    def copy(self, part: bytes) -> bytes:
        """Copy a value's part, with its blocks, for another key."""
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
        """Charge ``count`` elements to the read budget. Raises LongReadError if it runs out.

        All reads of one command add up. An element that is looked up or examined singly counts as
        SINGLE_READ_COST.
        """
        self.read_budget -= count
        if self.read_budget < 0:
            raise LongReadError

    def exceeds_read_budget(self, count: int) -> bool:
        """Whether ``charge_read`` would raise. Only then may a command return a ``LazyReply``."""
        return count > self.read_budget

    def chunk_ranges(self, count: int) -> Iterator[tuple[int, int]]:
        """The (start, stop) of each chunk of a reply with ``count`` elements."""
        if count <= self.reply_chunk_max:
            yield 0, count
            return
        for start in range(0, count, self.reply_chunk_max):
            yield start, min(start + self.reply_chunk_max, count)

    def sort_items(
        self,
        items: Iterable[_T],
        key: Callable[[_T], Any],
        *,
        is_reversed: bool = False,
        limit: int | None = None,
    ) -> list[_T]:
        """The items sorted, or the first ``limit`` of them.

        A sort holds the GIL. So on a snapshot this sorts chunks and merges them, which lets other
        threads run.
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
        """The reply made of these chunks. There is only one, unless this is a snapshot."""
        return next(parts) if self.reply_chunk_max == _ALL else ChunkedList(parts)

    def snapshot(self, parts: Iterable[bytes]) -> Blocks:
        """A snapshot of the blocks that these parts point to.

        Blocks are immutable, so a shallow copy is enough.
        """
        copy = Blocks(self.dirty.database)
        copy.reply_chunk_max = REPLY_CHUNK_MAX
        copy.open_name_bytes_max = -1  # so that it is freed without the garbage collector
        copy.add_copies(self, parts)
        return copy

    def add_copies(self, source: Blocks, parts: Iterable[bytes]) -> None:
        """Add shallow copies of the blocks that these parts point to in ``source``. Counts no memory."""
        for part in filter(is_pointer, parts):
            rows = source._rows_of(part)
            self._rows[rows.id] = rows.copy()

    def overlay(self) -> Blocks:
        """A writable table that counts the memory of all blocks, and has those of ``add_copies``."""
        overlay = Blocks(self.dirty.database)
        overlay.is_partial, overlay.open_name_bytes_max = True, -1
        overlay._rows[0], overlay.memory_bytes = self._rows[0].copy(), self.memory_bytes
        return overlay

    def snapshot_all(self) -> Blocks:
        """Like ``snapshot``, with the blocks of all values."""
        copy = self.snapshot(())
        copy._rows = {number: rows.copy() for number, rows in self._rows.items()}
        return copy

    def size_bytes(self, part: bytes) -> int:
        """The memory that the blocks behind a part take."""
        return self._rows_of(part).memory_bytes if is_pointer(part) else 0

    def size_bytes_without(self, pointer: bytes, keys: Iterable[bytes]) -> int:
        """``size_bytes`` without the blocks that have these keys; 0 if there is no such value."""
        rows = self._rows.get(value_id_of(pointer[1:]))
        return 0 if rows is None else rows.memory_bytes - memory_bytes_of(rows.blocks, keys)

    def _rows_of(self, pointer: bytes) -> ValueBlocks:
        return self._rows[int.from_bytes(pointer[1 : 1 + _ID_BYTES])]

    # ---- Strings ----

    def new_string(self, data: bytes) -> bytes:
        """Store a string in blocks; returns its pointer."""
        return self.new_chunked_string(split_into_chunks(data))

    def new_chunked_string(self, chunks: Sequence[bytes]) -> bytes:
        """Like ``new_string``, for chunks as ``split_into_chunks`` makes them. They are not copied."""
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
        """A pointer for a collection, and its directory. It needs a block at once."""
        self.open_keys.clear()
        number = self._new_id()
        self._rows[number] = directory = BlockDirectory(number)
        return _COLLECTION_POINTER.pack(_COLLECTION, number), directory

    def directory(self, pointer: bytes) -> BlockDirectory:
        directory = self._rows[int.from_bytes(pointer[1:])]
        assert type(directory) is BlockDirectory
        return directory

    def add(self, directory: BlockDirectory, added: Sequence[tuple[int, bytes, int]]) -> None:
        """Add new blocks, each as (index, block, count). See ``BlockDirectory.insert_all``."""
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
        change = sum(map(crc32, blocks, map(crc32, keys)))  # ``_hash``, without its call
        directory.memory_bytes -= size_bytes
        self.memory_bytes -= size_bytes
        directory.hash -= change
        self.hash -= change
        directory.delete(start, stop)

    # ---- Defragmentation ----

    def defragment(self) -> Iterator[Originals]:
        """Move all values in steps. Between them the lock may be free, and values come and go."""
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
        """Move a slice of a value's blocks. Returns nothing if it has none from ``start`` on."""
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
        rows.blocks = {}  # its large blocks need not be kept
        return (rows, *originals)

    # ---- Persistence ----

    def begin_flush(self) -> TableFlush[bytes]:
        """Start a flush of the dirty blocks: see ``kvstore/data/engine/dirty_rows.py``."""
        lost: dict[int, Mapping[bytes, bytes]] = {}
        return self.dirty.begin_flush(partial(_row, self._rows, lost), self.memory_bytes, lost)

    def load(self, rows: Iterable[KeyRow]) -> None:
        """Fill an empty table with what a flush has handed out. Raises ValueError for other rows."""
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
        """Compute ``hash`` from scratch, for hash checks."""
        return sum(
            sum(map(_hash, rows.blocks, rows.blocks.values())) for rows in self._rows.values()
        )


def _row(
    values: Mapping[int, ValueBlocks], lost: Mapping[int, Mapping[bytes, bytes]], key: bytes
) -> KeyRow | None:
    """A row for the disk, which may be among those that were dropped just now."""
    number = value_id_of(key)
    block = (values[number].blocks if number in values else lost.get(number, {})).get(key)
    return None if block is None else (key, _VERSION, 0, block)


def memory_bytes_of(blocks: Mapping[bytes, bytes], keys: Iterable[bytes]) -> int:
    """The memory of those blocks that have one of these keys."""
    return sum(BLOCK_OVERHEAD_BYTES + len(blocks[key]) for key in keys if key in blocks)


def _release_values(values: list[ValueBlocks]) -> Iterator[int]:
    while values:
        yield from release(values.pop().containers())


# ---- Pointers to strings -------------------------------------------------------------------------


def split_into_chunks(data: bytes) -> list[bytes]:
    """The chunks in which a long string is stored."""
    return [data[at : at + STRING_CHUNK_BYTES] for at in range(0, len(data), STRING_CHUNK_BYTES)]


def string_length(pointer: bytes) -> int:
    """How many bytes the string has."""
    length: int = _STRING_POINTER.unpack(pointer)[2]
    return length


def pointer_with_length(pointer: bytes, length: int) -> bytes:
    """The pointer for when the string has become longer."""
    return _STRING_POINTER.pack(_STRING, _STRING_POINTER.unpack(pointer)[1], length)


def chunk_key(pointer: bytes, number: int) -> bytes:
    """The key of a string's chunk. Chunks are numbered from 0."""
    return _CHUNK_KEY.pack(_STRING_POINTER.unpack(pointer)[1], number)


# ---- Blocks of collections -----------------------------------------------------------------------


def boundary(block: bytes) -> bytes:
    """The bytes before a block's first element. Raises ValueError if it has no element."""
    return block[: block.index(ELEMENT_MARK)]


def is_pointer(part: bytes) -> bool:
    """Whether a part of a value is a pointer to blocks, and not content."""
    return part.startswith((_COLLECTION, _STRING))


def is_collection_pointer(part: bytes) -> bool:
    """Whether a part of a value is the pointer to a collection in blocks."""
    return part.startswith(_COLLECTION)


def block_key_range(pointer: bytes) -> tuple[bytes, bytes]:
    """The half-open range of the keys of all blocks that a pointer refers to."""
    number = value_id_of(pointer[1:])
    return number.to_bytes(_ID_BYTES), (number + 1).to_bytes(_ID_BYTES)


def block_info(key: bytes, block: bytes) -> BlockInfo:
    return boundary(block), key, block.count(ELEMENT_MARK)


def value_id_of(key: bytes) -> int:
    """The id of the value that a block belongs to; 0 for the row that counts ids."""
    return int.from_bytes(key[:_ID_BYTES])


def block_number_of(key: bytes) -> int:
    """A block's number. It tells which of two blocks is older."""
    number: int = _BLOCK_KEY.unpack(key)[1]
    return number


def _hash(key: bytes, block: bytes) -> int:
    return crc32(block, crc32(key))
