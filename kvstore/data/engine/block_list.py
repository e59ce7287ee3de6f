"""``BlockList``: the storage of lists.

    FF value                one element of a block, in list order

A block's boundary is a hexadecimal number. Blocks added at the ends get the adjacent numbers. One
inserted between two gets more digits. After many insertions at the same position, all blocks are
renumbered.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from kvstore.data.engine.block_layout import (
    BLOCK_BYTES_MAX,
    DIGITS,
    DIGITS_MAX,
    ROOM,
    WHOLE_BYTES_MAX,
)
from kvstore.data.engine.blocks import ELEMENT
from kvstore.data.engine.collection import (
    ESCAPE,
    Collection,
    block_of,
    escape,
    escape_all,
    grouped,
    unescape,
)

_FIRST: Final = b"8000000000000000"  # in the middle: a list grows to both sides
_SEARCH_COST: Final = 5  # elements that are read in the time that the search of one block takes


class BlockList(Collection):
    """A list of bytes. Pushes and pops take the same time however long it is."""

    def push(self, *values: bytes, left: bool) -> None:
        """Add elements at one end, one after the other."""
        elements = escape_all(values)
        added = _outwards(elements, left=left) if len(elements) > 1 else ELEMENT + elements[0]
        directory = self._directory
        if directory is None:
            self._write(0, added + self.part if left else self.part + added, 0)
            return
        at = 0 if left else len(directory.keys) - 1
        block, first = self._blocks.read(directory, at), directory.firsts[at]
        if len(block) + len(added) <= BLOCK_BYTES_MAX:
            block = first + added + block[len(first) :] if left else block + added
            self._write(at, block, len(elements))
            return
        new = []
        for group in grouped(elements, BLOCK_BYTES_MAX):
            first = _beside(first, -1 if left else 1)
            new.append((0 if left else at + 1, first + _outwards(group, left=left), len(group)))
        self._blocks.add(directory, new[::-1] if left else new)

    def pop(self, *, left: bool) -> bytes:
        """Remove the element at one end. There has to be one."""
        directory = self._directory
        at = 0 if left or directory is None else len(directory.keys) - 1
        block = self._block(at)
        if left:
            start = block.index(ELEMENT)
            end = block.find(ELEMENT, start + 1)
        else:
            start, end = block.rindex(ELEMENT), -1
        if end < 0:
            end = len(block)
        value, rest = block[start + 1 : end], block[:start] + block[end:]
        self._write(at, rest, -1)
        return unescape(value)

    def fill(self, values: Iterable[bytes]) -> None:
        """Replace the contents with ``values``. Faster than ``push`` for each."""
        elements = escape_all([*values])
        self.clear()
        if sum(map(len, elements)) + len(elements) <= WHOLE_BYTES_MAX:
            self.part = b"".join([ELEMENT + element for element in elements])
        else:
            self._fill(elements)

    def insert(self, index: int, value: bytes) -> None:
        """Put an element before the one that has this index."""
        at, index = self._find(index)
        elements = self._sorted(self._block(at))
        elements.insert(index, escape(value))
        self._write(at, self._joined(at, elements), 1)

    def replace(self, index: int, value: bytes) -> None:
        at, index = self._find(index)
        elements = self._sorted(self._block(at))
        elements[index] = escape(value)
        self._write(at, self._joined(at, elements), 0)

    def slice(self, start: int, stop: int) -> list[bytes]:
        """The elements with indexes in [start, stop)."""
        return self._read(start, stop, _values)

    def indexes(
        self, value: bytes, *, backwards: bool = False, length: int | None = None
    ) -> Iterator[int]:
        """The indexes of a value among the first ``length`` elements, from either end."""
        total = len(self)
        length = total if length is None else length
        within = range(total - length, total) if backwards else range(length)
        for _, start, places in self._matches(value, length, backwards=backwards):
            yield from (start + place for place in places if start + place in within)

    def remove(self, value: bytes, limit: int, *, backwards: bool = False) -> int:
        """Remove up to ``limit`` occurrences of a value, from either end; returns how many."""
        count = 0
        found: list[tuple[int, list[int]]] = []
        for at, _, places in self._matches(value, len(self), backwards=backwards):
            found.append((at, places[: limit - count]))
            count += len(found[-1][1])
            if count == limit:
                break
        # The last block first: if it is deleted or merged, the indexes before it stay valid.
        for at, places in sorted(found, reverse=True):
            elements = self._sorted(self._block(at))
            gone = {*places}
            elements = [element for i, element in enumerate(elements) if i not in gone]
            self._write(at, self._joined(at, elements), -len(gone))
        return count

    def _matches(
        self, value: bytes, length: int, *, backwards: bool
    ) -> Iterator[tuple[int, int, list[int]]]:
        """For each block with the value: its index, its first element's index, the match offsets.

        The search ends with the block in which it has passed ``length`` elements.
        """
        value = escape(value)
        mark = ELEMENT + value
        within = mark + ELEMENT
        counts = [len(self)] if self._directory is None else self._directory.counts
        total, passed = len(self), 0
        for at in range(len(counts))[:: -1 if backwards else 1]:
            if passed >= length:
                return
            start = total - passed - counts[at] if backwards else passed
            passed += counts[at]
            self._blocks.require_few(_SEARCH_COST)
            block = self._block(at)
            # Most blocks have nothing like it, and take one search.
            if mark in block and (within in block or block.endswith(mark)):
                self._blocks.require_few(counts[at])
                places = [i for i, element in enumerate(self._sorted(block)) if element == value]
                yield at, start, places[::-1] if backwards else places

    def _joined(self, at: int, elements: list[bytes]) -> bytes:
        return block_of(b"" if self._directory is None else self._directory.firsts[at], elements)

    def _boundaries(self, groups: Sequence[Sequence[bytes]]) -> list[bytes]:
        return [_beside(_FIRST, number) for number in range(len(groups))]

    def _boundary(self, at: int, before: bytes | None, after: bytes) -> bytes:
        assert self._directory is not None
        firsts = self._directory.firsts
        if not firsts:
            return _FIRST
        if at == len(firsts):
            return _beside(firsts[-1], 1)
        first = _between(*firsts[at - 1 : at + 1])
        if len(first) > DIGITS_MAX:
            self._spread()
            first = _between(*firsts[at - 1 : at + 1])
        return first

    def _spread(self) -> None:
        """Give all blocks new, evenly spaced boundaries."""
        directory = self._directory
        assert directory is not None
        start = int(_FIRST, 16) - len(directory.keys) // 2 * ROOM
        for at, first in enumerate(directory.firsts):
            directory.firsts[at] = b"%0*x" % (DIGITS, start + at * ROOM)
            block = directory.firsts[at] + self._block(at)[len(first) :]
            self._blocks.write(directory, directory.keys[at], block)


def _values(block: bytes) -> list[bytes]:
    values = block.split(ELEMENT)[1:]
    return [*map(unescape, values)] if ESCAPE in block else values


def _outwards(elements: Sequence[bytes], *, left: bool) -> bytes:
    """Encode elements in the order that pushing them one by one at this end gives."""
    return block_of(b"", elements[::-1] if left else elements)


def _beside(boundary: bytes, step: int) -> bytes:
    return b"%0*x" % (DIGITS, int(boundary[:DIGITS], 16) + step)


def _between(one: bytes, other: bytes) -> bytes:
    digits = max(len(one), len(other))
    while True:
        low, high = (int(each.ljust(digits, b"0"), 16) for each in (one, other))
        if high - low > 1:
            return b"%0*x" % (digits, (low + high) // 2)
        digits += 1
