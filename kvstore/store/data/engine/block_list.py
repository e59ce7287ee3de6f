"""``BlockList``: the storage of Redis lists, in blocks of neighbouring elements.

A block is its *boundary* followed by its elements in list order, each preceded by the byte FF.

The boundary is a hexadecimal number that gives the block's position among the list's blocks. A
block that is added at either end gets the next lower or higher number. A block that is inserted in
the middle gets a number between those of its neighbours, with more digits if necessary. If that
number gets too long, all blocks are renumbered.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Final

from kvstore.store.data.engine.block_constants import (
    BLOCK_BYTES_MAX,
    BOUNDARY_DIGITS,
    BOUNDARY_DIGITS_MAX,
    BOUNDARY_GAP,
    INLINE_BYTES_MAX,
)
from kvstore.store.data.engine.blocks import ELEMENT_MARK
from kvstore.store.data.engine.collection import (
    ESCAPE,
    BlockCollection,
    encode_block,
    escape,
    escape_all,
    group_by_size,
    unescape,
    unescape_all,
)

# Each block of a list has a hexadecimal number that defines its position. A new list starts halfway
# between 0 and the maximum, so that it can grow at both ends.
_FIRST_BOUNDARY: Final = b"8000000000000000"
# A read may process only so many elements while it holds the store lock. For that limit, searching
# one block of a list counts as this many elements.
_SEARCH_COST: Final = 5


class BlockList(BlockCollection):
    """A list of bytes. Pushes and pops take the same time however long it is."""

    def push_one(self, value: bytes, left: bool) -> None:
        """Add an element at one end."""
        added = ELEMENT_MARK + (value if value.isascii() else escape(value))
        directory = self._directory
        if directory is None:
            self._write(0, added + self.part if left else self.part + added, 1)
            return
        at = 0 if left else len(directory.keys) - 1
        block = self._blocks.read(directory, at)
        if len(block) + len(added) > BLOCK_BYTES_MAX:
            self.push((value,), left=left)
        elif left:
            self._write(at, block.replace(ELEMENT_MARK, added + ELEMENT_MARK, 1), 1)
        else:
            self._write(at, block + added, 1)

    def push(self, values: Sequence[bytes], *, left: bool) -> None:
        """Push the values at one end, in the order given, as LPUSH or RPUSH does."""
        elements = escape_all(values)
        added = _encode_pushed(elements, left=left)
        directory = self._directory
        if directory is None:
            self._write(0, added + self.part if left else self.part + added, len(elements))
            return
        at = 0 if left else len(directory.keys) - 1
        block, first = self._blocks.read(directory, at), directory.boundaries[at]
        if len(block) + len(added) <= BLOCK_BYTES_MAX:
            block = first + added + block[len(first) :] if left else block + added
            self._write(at, block, len(elements))
            return
        new = []
        for group in group_by_size(elements, BLOCK_BYTES_MAX):
            first = _shift_boundary(first, -1 if left else 1)
            new.append(
                (0 if left else at + 1, first + _encode_pushed(group, left=left), len(group))
            )
        self._blocks.add(directory, new[::-1] if left else new)

    def pop(self, left: bool) -> bytes:
        """Remove and return the element at one end. The list must not be empty."""
        directory = self._directory
        at = 0 if left or directory is None else len(directory.keys) - 1
        block = self.part if directory is None else self._blocks.read(directory, at)
        if left:
            first, _, rest = block.partition(ELEMENT_MARK)
            value, mark, rest = rest.partition(ELEMENT_MARK)
            rest = first + mark + rest
        else:
            rest, _, value = block.rpartition(ELEMENT_MARK)
        self._write(at, rest, -1)
        return unescape(value) if ESCAPE in value else value

    def fill(self, values: Iterable[bytes]) -> None:
        """Replace the contents with ``values``. Faster than ``push`` for each."""
        elements = escape_all([*values])
        self.clear()
        if sum(map(len, elements)) + len(elements) <= INLINE_BYTES_MAX:
            self.part = b"".join([ELEMENT_MARK + element for element in elements])
        else:
            self._rebuild_in_blocks(elements)

    def insert(self, index: int, value: bytes) -> None:
        """Insert an element before the element at ``index``."""
        at, index = self._find(index)
        elements = self._sorted_elements(self._block(at))
        elements.insert(index, escape(value))
        self._write(at, self._encode_block_at(at, elements), 1)

    def replace(self, index: int, value: bytes) -> None:
        at, index = self._find(index)
        elements = self._sorted_elements(self._block(at))
        elements[index] = escape(value)
        self._write(at, self._encode_block_at(at, elements), 0)

    def slice(self, start: int, stop: int) -> list[bytes]:
        """The elements with indexes in [start, stop)."""
        return self._read(start, stop, _decode_values)

    def iter_slice(self, start: int, stop: int) -> Iterator[bytes]:
        """Like ``slice``, but decode one block at a time. The indexes must be in range."""
        return chain.from_iterable(self._read_blocks(start, stop, _decode_values))

    def indexes(
        self, value: bytes, *, backwards: bool = False, length: int | None = None
    ) -> Iterator[int]:
        """Yield the indexes at which a value occurs, searching from the head or ``backwards``.

        If ``length`` is given, only that many elements are compared.
        """
        total = len(self)
        length = total if length is None else length
        within = range(total - length, total) if backwards else range(length)
        for _, start, offsets in self._matches(value, length, backwards=backwards):
            yield from (start + offset for offset in offsets if start + offset in within)

    def remove(self, value: bytes, limit: int, *, backwards: bool = False) -> int:
        """Remove up to ``limit`` occurrences of a value, from either end; returns how many."""
        if limit == 1:
            return self._remove_one(value, backwards)
        count = 0
        found: list[tuple[int, list[int]]] = []
        for at, _, offsets in self._matches(value, len(self), backwards=backwards):
            found.append((at, offsets[: limit - count]))
            count += len(found[-1][1])
            if count == limit:
                break
        # Change the blocks from last to first. A change may delete or merge a block, which shifts
        # the indexes of all blocks after it.
        for at, offsets in sorted(found, reverse=True):
            elements = self._sorted_elements(self._block(at))
            gone = {*offsets}
            elements = [element for i, element in enumerate(elements) if i not in gone]
            self._write(at, self._encode_block_at(at, elements), -len(gone))
        return count

    def _remove_one(self, value: bytes, backwards: bool) -> int:
        """Remove the first occurrence from one end, without parsing its block. Returns 1 or 0."""
        element = ELEMENT_MARK + escape(value)
        within = element + ELEMENT_MARK
        count = 1 if self._directory is None else len(self._directory.keys)
        for step in range(count):
            at = count - 1 - step if backwards else step
            block = self._block(at)
            closed = block + ELEMENT_MARK
            start = closed.rfind(within) if backwards else closed.find(within)
            if start >= 0:
                self._write(at, block[:start] + block[start + len(element) :], -1)
                return 1
        return 0

    def _matches(
        self, value: bytes, length: int, *, backwards: bool
    ) -> Iterator[tuple[int, int, list[int]]]:
        """Search for a value block by block, and yield a tuple for each block that contains it.

        The tuple is (block index, list index of the block's first element, offsets of the matches
        within the block). The search stops once it has covered at least ``length`` elements.
        """
        value = escape(value)
        mark = ELEMENT_MARK + value
        within = mark + ELEMENT_MARK
        counts = [len(self)] if self._directory is None else self._directory.counts
        total, passed = len(self), 0
        for at in range(len(counts))[:: -1 if backwards else 1]:
            if passed >= length:
                return
            start = total - passed - counts[at] if backwards else passed
            passed += counts[at]
            self._blocks.charge_read(_SEARCH_COST)
            block = self._block(at)
            # ``mark`` is a separator byte followed by the value, and ``within`` adds another
            # separator. The first test quickly rules out most blocks. The second rules out elements
            # that only begin with the value.
            if mark in block and (within in block or block.endswith(mark)):
                self._blocks.charge_read(counts[at])
                offsets = [
                    i for i, element in enumerate(self._sorted_elements(block)) if element == value
                ]
                yield at, start, offsets[::-1] if backwards else offsets

    def _encode_block_at(self, at: int, elements: list[bytes]) -> bytes:
        return encode_block(
            b"" if self._directory is None else self._directory.boundaries[at], elements
        )

    def _initial_boundaries(self, groups: Sequence[Sequence[bytes]]) -> list[bytes]:
        return [_shift_boundary(_FIRST_BOUNDARY, number) for number in range(len(groups))]

    def _new_boundary(self, at: int, before: bytes | None, after: bytes) -> bytes:
        assert self._directory is not None
        boundaries = self._directory.boundaries
        if not boundaries:
            return _FIRST_BOUNDARY
        if at == len(boundaries):
            return _shift_boundary(boundaries[-1], 1)
        first = _boundary_between(*boundaries[at - 1 : at + 1])
        if len(first) > BOUNDARY_DIGITS_MAX:
            self._renumber_blocks()
            first = _boundary_between(*boundaries[at - 1 : at + 1])
        return first

    def _renumber_blocks(self) -> None:
        """Give all blocks new, evenly spaced sort keys, to make room for insertions."""
        directory = self._directory
        assert directory is not None
        start = int(_FIRST_BOUNDARY, 16) - len(directory.keys) // 2 * BOUNDARY_GAP
        for at, first in enumerate(directory.boundaries):
            directory.boundaries[at] = b"%0*x" % (BOUNDARY_DIGITS, start + at * BOUNDARY_GAP)
            block = directory.boundaries[at] + self._block(at)[len(first) :]
            self._blocks.write(directory, directory.keys[at], block)


def _decode_values(block: bytes) -> list[bytes]:
    values = block.split(ELEMENT_MARK)[1:]
    return [*unescape_all(values)] if ESCAPE in block else values


def _encode_pushed(elements: Sequence[bytes], *, left: bool) -> bytes:
    """Encode elements for a push. For LPUSH they are reversed, as the last one becomes the head."""
    return encode_block(b"", elements[::-1] if left else elements)


def _shift_boundary(boundary: bytes, step: int) -> bytes:
    return b"%0*x" % (BOUNDARY_DIGITS, int(boundary[:BOUNDARY_DIGITS], 16) + step)


def _boundary_between(one: bytes, other: bytes) -> bytes:
    digits = max(len(one), len(other))
    while True:
        low, high = (int(each.ljust(digits, b"0"), 16) for each in (one, other))
        if high - low > 1:
            return b"%0*x" % (digits, (low + high) // 2)
        digits += 1
