"""The base of ``BlockMap`` and ``BlockList``: element encoding, block splits and merges.

Within a block, the byte FF precedes each element, and FE separates a name from its value. In the
names and values themselves, the bytes FD to FF are escaped as two bytes. So ``bytes.find`` finds an
element, and ``bytes.split`` parses a block, at the speed of C. Escaping preserves the order of
names.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, repeat
from itertools import count as numbers_from
from operator import add
from typing import Final

from kvstore.store.data.engine.block_constants import (
    BLOCK_BYTES_MAX,
    BOUNDARY_RATIO_MIN,
    FILL_FACTOR,
    INLINE_BYTES_MAX,
    LONG_BLOCK_BYTES_MAX,
    MERGED_BYTES_MAX,
)
from kvstore.store.data.engine.blocks import ELEMENT_MARK, BlockDirectory, Blocks, boundary

_ELEMENT: Final = ELEMENT_MARK[0]
# The first byte of an escape sequence. It is an int because ``in`` finds an int in ``bytes`` ten
# times as fast as a ``bytes`` of length 1.
ESCAPE: Final = 0xFD


def escape(text: bytes) -> bytes:
    """Escape a name or value for storage in a block."""
    if text.isascii():
        return text
    if ESCAPE in text:
        text = text.replace(b"\xfd", b"\xfd\x00")
    if 0xFE in text:
        text = text.replace(b"\xfe", b"\xfd\x01")
    return text.replace(b"\xff", b"\xfd\x02") if 0xFF in text else text


# To escape many strings in one call, they are joined with this separator and split again
# afterwards. Its bytes all differ, so the end of a string can't combine with it into a false match.
# If a string contains the whole separator, the strings are escaped one by one instead.
_SEPARATOR: Final = b"\x1e\x1d\x1c\x1b"


def escape_all(texts: Sequence[bytes]) -> Sequence[bytes]:
    """Escape many names or values. Returns ``texts`` itself if none of them needs escaping."""
    joined = _SEPARATOR.join(texts)
    if joined.isascii():
        return texts
    encoded = escape(joined)
    return texts if encoded is joined else _split_converted(encoded, texts, escape)


def unescape_all(texts: Sequence[bytes]) -> Sequence[bytes]:
    joined = _SEPARATOR.join(texts)
    return _split_converted(unescape(joined), texts, unescape) if ESCAPE in joined else texts


def _split_converted(
    joined: bytes, texts: Sequence[bytes], convert: Callable[[bytes], bytes]
) -> Sequence[bytes]:
    found = joined.split(_SEPARATOR)
    return found if len(found) == len(texts) else [*map(convert, texts)]


def unescape(text: bytes) -> bytes:
    if ESCAPE not in text:
        return text
    text = text.replace(b"\xfd\x02", b"\xff").replace(b"\xfd\x01", b"\xfe")
    return text.replace(b"\xfd\x00", b"\xfd")


class BlockCollection:
    """A decoded view of a stored collection, through which commands read and change it.

    A small collection is *inline*: one byte string in its key's value. A large one is in blocks.
    """

    _fill_factor = FILL_FACTOR

    def __init__(self, blocks: Blocks, part: bytes = b"") -> None:
        """Open a collection from ``part``, the bytes that are stored under its key.

        For a small collection, those are the elements. For a large one, they are a pointer into
        ``blocks``.
        """
        # The collection's stored form: its elements if it is small, a pointer if it is large, or
        # b"" if it is empty. After changing the collection, the caller must store these bytes under
        # the key again.
        self.part = part
        self._blocks = blocks
        # The list of a large collection's blocks. None for a small collection, which is stored
        # inline in ``self.part``. The methods treat those bytes as block 0.
        self._directory: BlockDirectory | None = None
        if part and part[0] != _ELEMENT:
            self._directory = blocks.directory(part)
        # Caches the length of a small collection. It is None until the elements are first counted.
        self._inline_count: int | None = None

    def __len__(self) -> int:
        if self._directory is not None:
            return self._directory.count
        if self._inline_count is None:
            self._inline_count = self.part.count(_ELEMENT)
        return self._inline_count

    @property
    def is_inline(self) -> bool:
        """Whether the elements are in the value itself, rather than in blocks."""
        return self._directory is None

    @property
    def size_bytes(self) -> int:
        """The memory that the elements take as they are stored."""
        return len(self.part) if self.is_inline else self._blocks.size_bytes(self.part)

    def clear(self) -> None:
        """Remove all elements."""
        if self._directory is not None:
            self._blocks.drop(self.part)
        self.part, self._directory, self._inline_count = b"", None, None

    def delete(self, start: int, stop: int) -> None:
        """Remove the elements with indexes in [start, stop)."""
        start, stop = max(start, 0), min(stop, len(self))
        while start < stop:
            at, index = self._find(start)
            directory = self._directory
            if directory is not None and not index and directory.counts[at] <= stop - start:
                stop -= self._delete_blocks(at, stop - start)
                continue
            elements = self._sorted_elements(self._block(at))
            count = len(elements)
            del elements[index : index + stop - start]
            first = b"" if directory is None else directory.boundaries[at]
            self._write(
                at, encode_block(first, elements) if elements else b"", len(elements) - count
            )
            stop -= count - len(elements)

    def _delete_blocks(self, start: int, count: int) -> int:
        """Remove whole blocks from index ``start`` on, up to a total of ``count`` elements.

        Return the number of elements removed.
        """
        directory = self._directory
        assert directory is not None
        # Every block has at least one element, so only the next ``count`` blocks need to be looked
        # at.
        ends = [*accumulate(directory.counts[start : start + count])]
        blocks_count = bisect_right(ends, count)
        self._blocks.remove(directory, start, start + blocks_count)
        if not directory.keys:
            self.clear()
        return ends[blocks_count - 1]

    # ---- Blocks ----

    def _find(self, index: int) -> tuple[int, int]:
        """Return (block index, index within that block) for the element at ``index``."""
        return (0, index) if self._directory is None else self._directory.find(index)

    def _block(self, at: int) -> bytes:
        if self._directory is None:
            return self.part
        return self._blocks.read(self._directory, at)

    def _read[T](
        self, start: int, stop: int, elements_of: Callable[[bytes], Sequence[T]]
    ) -> list[T]:
        """Return the elements with indexes in [start, stop). ``elements_of`` decodes one block."""
        start, stop = max(start, 0), min(stop, len(self))
        if start >= stop:
            return []
        self._blocks.charge_read(stop - start)
        at, index = self._find(start)
        found: list[T] = []
        count = index + stop - start
        while len(found) < count:
            found += elements_of(self._block(at))
            at += 1
        return found[index:count]

    def _read_blocks[T](
        self, start: int, stop: int, elements_of: Callable[[bytes], Sequence[T]]
    ) -> Iterator[Sequence[T]]:
        """Yield the elements in [start, stop), one list per block. The indexes must be in range."""
        at, index = self._find(start)
        while start < stop:
            found = elements_of(self._block(at))[index : index + stop - start]
            start, at, index = start + len(found), at + 1, 0
            yield found

    def _write(self, at: int, block: bytes, count_delta: int) -> None:
        """Replace the block at index ``at``, and split or merge it if its new size calls for that.

        ``count_delta`` is how many more elements the new block has than the old one.
        """
        directory = self._directory
        if directory is None:
            self.part = block
            if self._inline_count is not None:
                self._inline_count += count_delta
            if len(block) > INLINE_BYTES_MAX:
                self._rebuild_in_blocks(self._sorted_elements(block))
            return
        count = directory.add_to_count(at, count_delta)
        if not count:
            self._blocks.remove(directory, at, at + 1)
            if not directory.keys:
                self.clear()
            return
        self._blocks.write(directory, directory.keys[at], block)
        if len(block) > BLOCK_BYTES_MAX and count > 1:
            self._split_block(at, self._sorted_elements(block))
        elif count_delta < 0 and len(block) < MERGED_BYTES_MAX:
            self._merge_with_neighbour(at)

    def _write_all(self, written: Mapping[int, tuple[bytes, int]]) -> None:
        """Replace many blocks. ``written`` maps ascending block indexes to (block, element count).

        One call must not both add and remove elements. Adding can split blocks, and removing can
        delete or merge blocks. A split would shift the indexes of the blocks to delete or merge.

        For the same reason, this method never splits a block that has lost elements, however long
        that block is.
        """
        directory = self._directory
        if directory is None:
            for block, count in written.values():
                self._write(0, block if count else b"", count - len(self))
            return
        added: list[tuple[int, bytes, int]] = []
        empty, small, blocks = [], [], {}
        for at, (block, count) in written.items():
            old_count = directory.counts[at]
            if len(block) > BLOCK_BYTES_MAX and 1 < count >= old_count:
                (block, *others), (count, *their_counts) = self._split_oversized(at, block)
                added += zip(repeat(at + 1), others, their_counts, strict=False)
            elif not count:
                empty.append(at)
                continue
            elif len(block) < MERGED_BYTES_MAX and count < old_count:
                small.append(at)
            blocks[directory.keys[at]] = block
            directory.add_to_count(at, count - old_count)
        self._blocks.rewrite_all(directory, blocks)
        self._blocks.add(directory, added)
        self._remove_blocks(empty)
        # Merge from the end, so that the indexes of the remaining blocks stay valid.
        for at in reversed(small):
            self._merge_with_neighbour(at - bisect_left(empty, at))

    def _remove_blocks(self, indexes: Sequence[int]) -> None:
        directory = self._directory
        assert directory is not None
        stop = len(indexes)
        # Remove adjacent blocks in one call. Work backwards, because a removal shifts the indexes
        # of all later blocks.
        while stop:
            start = stop - 1
            while start and indexes[start - 1] == indexes[start] - 1:
                start -= 1
            self._blocks.remove(directory, indexes[start], indexes[stop - 1] + 1)
            stop = start
        if not directory.keys:
            self.clear()

    def _split_oversized(self, at: int, block: bytes) -> tuple[list[bytes], list[int]]:
        """Split an oversized block. Return the new blocks, and the element count of each."""
        raise NotImplementedError

    def _sorted_elements(self, block: bytes) -> list[bytes]:
        """The encoded elements of a block, in order."""
        return block.split(ELEMENT_MARK)[1:]

    def _new_boundary(self, at: int, before: bytes | None, after: bytes) -> bytes:
        """Return the sort key (*boundary*) for a new block that is inserted at index ``at``.

        ``after`` is the new block's first element. ``before`` is the element that precedes it, or
        None at the start of the collection.
        """
        raise NotImplementedError

    def _rebuild_in_blocks(self, elements: Sequence[bytes]) -> None:
        """Replace all elements with ``elements``, which are too many to be inline."""
        self._blocks.drop(self.part)
        self.part, self._directory = self._blocks.new_collection()
        groups = [*group_by_size(elements, BLOCK_BYTES_MAX * self._fill_factor)]
        added = zip(
            repeat(0), *encode_blocks(self._initial_boundaries(groups), groups), strict=False
        )
        self._blocks.add(self._directory, [*added])

    def _initial_boundaries(self, groups: Sequence[Sequence[bytes]]) -> list[bytes]:
        """Return one boundary (sort key) per group. Each group of elements becomes a block."""
        raise NotImplementedError

    def _split_block(self, at: int, elements: Sequence[bytes]) -> None:
        """Split the block at index ``at`` in two, by moving its later elements into a new block."""
        directory = self._directory
        assert directory is not None
        sizes = [*accumulate(map(len, elements))]
        # Split a block in the middle, unless it is the last one. Elements are usually appended at
        # the end, so halving the last block each time would leave all blocks half empty. Fill the
        # last block instead, and move only the excess.
        is_last = at == len(directory.keys) - 1
        half = bisect_left(sizes, BLOCK_BYTES_MAX * self._fill_factor if is_last else sizes[-1] / 2)
        half = min(max(half, 1), len(elements) - 1)
        first = self._new_boundary(at + 1, elements[half - 1], elements[half])
        if not _is_worth_splitting(first, sizes[-1]):
            return
        # The blocks' boundaries must ascend. But a map's first block also takes all names below its
        # own boundary. When that block is split, the new second block may therefore get the lower
        # boundary. In that case, lower the first block's boundary to b"".
        if first <= directory.boundaries[at]:
            directory.boundaries[at] = b""
        block = encode_block(directory.boundaries[at], elements[:half])
        self._blocks.write(directory, directory.keys[at], block)
        directory.set_count(at, half)
        self._blocks.add(
            directory, [(at + 1, encode_block(first, elements[half:]), len(elements) - half)]
        )

    def _merge_with_neighbour(self, at: int) -> None:
        """Merge the block at index ``at`` with a neighbour, if together they are small enough."""
        directory = self._directory
        assert directory is not None
        read = self._blocks.read
        free_bytes = MERGED_BYTES_MAX - len(read(directory, at))
        if at + 1 < len(directory.keys) and len(read(directory, at + 1)) <= free_bytes:
            self._merge(directory, at)
        elif at and len(read(directory, at - 1)) <= free_bytes:
            self._merge(directory, at - 1)

    def _merge(self, directory: BlockDirectory, left: int) -> None:
        """Merge the block at index ``left`` with the next block."""
        block = self._block(left) + _block_without_boundary(self._block(left + 1))
        # Store the merged elements in the newer of the two blocks. HSCAN visits blocks from oldest
        # to newest, so it could miss elements that moved into an older block.
        stays, goes = left, left + 1
        if directory.keys[goes] > directory.keys[stays]:
            stays, goes = goes, stays
        self._blocks.write(directory, directory.keys[stays], block)
        directory.set_count(stays, sum(directory.counts[left : left + 2]))
        directory.boundaries[stays] = directory.boundaries[left]
        self._blocks.remove(directory, goes, goes + 1)


def _block_without_boundary(block: bytes) -> bytes:
    return block[len(boundary(block)) :]


def encode_block(first: bytes, elements: Sequence[bytes]) -> bytes:
    return ELEMENT_MARK.join((first, *elements))


def _is_worth_splitting(boundary: bytes, block_bytes: int) -> bool:
    """Return whether a block of ``block_bytes`` should be split.

    A split costs memory, because the new block must store ``boundary``, its sort key. That key has
    to tell two neighboring names apart, so it is long if they share a long prefix.
    """
    return len(boundary) * BOUNDARY_RATIO_MIN <= block_bytes or block_bytes > LONG_BLOCK_BYTES_MAX


def encode_blocks(
    boundaries: Iterable[bytes], groups: Iterable[Sequence[bytes]]
) -> tuple[list[bytes], list[int]]:
    """Encode each group of elements as a block. Return the blocks and their element counts.

    Each block begins with its sort key from ``boundaries``. If a group's sort key is so long that
    it would waste memory, the group gets no block of its own, and is appended to the previous
    block.
    """
    blocks: list[bytes] = []
    counts: list[int] = []
    for first, group in zip(boundaries, groups, strict=True):
        if blocks and not _is_worth_splitting(first, len(blocks[-1])):
            blocks[-1] = encode_block(blocks[-1], group)
            counts[-1] += len(group)
        else:
            blocks.append(encode_block(first, group))
            counts.append(len(group))
    if len(blocks) > 1 and not _is_worth_splitting(boundary(blocks[-1]), len(blocks[-1])):
        last = blocks.pop()
        blocks[-1] += _block_without_boundary(last)
        counts[-2:] = [sum(counts[-2:])]
    return blocks, counts


def group_by_size(elements: Sequence[bytes], bytes_max: float) -> Iterator[Sequence[bytes]]:
    """Split the elements into consecutive groups of up to ``bytes_max`` bytes."""
    # ``ends[i]`` is the encoded size of the elements 0 to i, with one delimiter byte for each.
    ends = array("q", map(add, accumulate(map(len, elements)), numbers_from(1)))
    start = size_bytes = 0
    while start < len(elements):
        end = max(bisect_right(ends, size_bytes + bytes_max), start + 1)
        yield elements[start:end]
        start, size_bytes = end, ends[end - 1]
