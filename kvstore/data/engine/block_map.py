"""``BlockMap``: the ordered map behind hashes, sets, sorted sets and streams.

    FF name FE value        one element of a block; a block is not sorted

An inline map returns ``names`` and ``flat_items`` in insertion order. All other methods see the
names in byte order.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from operator import itemgetter
from typing import Final

from kvstore.data.engine.block_layout import (
    BLOCK_BYTES_MAX,
    MAP_FILL_FACTOR,
    NAMES_ALONE_MAX,
    WHOLE_BYTES_MAX,
)
from kvstore.data.engine.blocks import ELEMENT, READ_ALONE, number_of
from kvstore.data.engine.collection import (
    ESCAPE,
    Collection,
    block_of,
    blocks_of,
    escape,
    escape_all,
    grouped,
    unescape,
    unescape_all,
)

VALUE: Final = b"\xfe"
_MANY: Final = 100  # more ranks than this are looked up in one pass
_FIRST_BATCH: Final = 64
_RANK_COST: Final = 50  # elements that are read in the time that one ``rank`` takes
_SCANNED_BYTES_MAX: Final = 256 * 1024  # in one step, whatever a client asks for
Pair = tuple[bytes, bytes]
_FIRST: Final = itemgetter(0)  # names alone compare in a third of the time of pairs


class BlockMap(Collection):
    """An ordered map of bytes to bytes. A lookup's cost hardly depends on the size."""

    _fill_factor = MAP_FILL_FACTOR

    def __contains__(self, name: bytes) -> bool:
        return self.get(name) is not None

    def get(self, name: bytes) -> bytes | None:
        name = escape(name)
        mark = ELEMENT + name + VALUE
        _, block = self._open(name)
        start = block.find(mark)
        if start < 0:
            return None
        start += len(mark)
        end = block.find(ELEMENT, start)
        return unescape(block[start:] if end < 0 else block[start:end])

    def put(self, name: bytes, value: bytes = b"") -> bool:
        """Set the value of a name; returns whether the name is new."""
        return self.exchange(name, value) is None

    def exchange(self, name: bytes, value: bytes) -> bytes | None:
        """Set the value of a name; returns the old value, or None if the name is new."""
        name = escape(name)
        value = escape(value)
        mark = ELEMENT + name + VALUE
        at, block = self._open(name)
        start = block.find(mark)
        if start < 0:
            self._write(at, block + mark + value, 1)
            return None
        start += len(mark)
        end = block.find(ELEMENT, start)
        if end < 0:
            end = len(block)
        old_value = block[start:end]
        if value != old_value:
            self._write(at, block[:start] + value + block[end:], 0)
        return unescape(old_value)

    def remove(self, name: bytes) -> bool:
        """Remove a name; returns whether it was there."""
        return self.pop(name) is not None

    def pop(self, name: bytes) -> bytes | None:
        """Remove a name; its value, or None if the name was not there."""
        name = escape(name)
        mark = ELEMENT + name + VALUE
        at, block = self._open(name)
        start = block.find(mark)
        if start < 0:
            return None
        value_at = start + len(mark)
        end = block.find(ELEMENT, value_at)
        if end < 0:
            end = len(block)
        self._write(at, block[:start] + block[end:], -1)
        return unescape(block[value_at:end])

    def put_all(self, pairs: Iterable[Pair]) -> int:
        """Set all pairs; returns how many names are new."""
        values = dict(pairs)
        return len(values) - len(self.exchange_all(values))

    def remove_all(self, names: Sequence[bytes]) -> int:
        """Remove the names; returns how many existed."""
        if len(names) <= NAMES_ALONE_MAX:
            return sum([self.remove(name) for name in names])
        return len(self._take_encoded(escape_all([*dict.fromkeys(names)])))

    def fill(self, pairs: Iterable[Pair]) -> None:
        """Replace the contents with ``pairs``. Faster than ``put`` for each."""
        # No list of pairs here and below: the garbage collector would look at each of them.
        plain = dict(pairs)
        names, values = escape_all([*plain]), escape_all([*plain.values()])
        encoded = dict(zip(names, values, strict=True))
        self.clear()
        if sum(map(len, names)) + sum(map(len, values)) + 2 * len(names) <= WHOLE_BYTES_MAX:
            self.part = b"".join([b"\xff%b\xfe%b" % pair for pair in encoded.items()])
        else:
            names = sorted(names)
            ordered = zip(names, map(encoded.__getitem__, names), strict=True)
            self._fill([*map(VALUE.join, ordered)])

    # ---- Many names, block by block ----

    def get_all(self, names: Iterable[bytes]) -> dict[bytes, bytes]:
        """The values of the names that exist."""
        names = [*dict.fromkeys(names)]
        self._blocks.require_few(READ_ALONE * len(names))
        if len(names) <= NAMES_ALONE_MAX:
            return {name: value for name in names if (value := self.get(name)) is not None}
        encoded = escape_all(names)
        found: dict[bytes, bytes] = {}
        for at, some in self._by_block(sorted(encoded)):
            _get_some(self._block(at), some, found)
        return _decoded(found, names, encoded)

    def take_all(self, names: Iterable[bytes]) -> dict[bytes, bytes]:
        """Remove the names; returns the values of those that existed."""
        names = [*dict.fromkeys(names)]
        if len(names) <= NAMES_ALONE_MAX:
            return {name: value for name in names if (value := self.pop(name)) is not None}
        encoded = escape_all(names)
        return _decoded(self._take_encoded(encoded), names, encoded)

    def _take_encoded(self, names: Iterable[bytes]) -> dict[bytes, bytes]:
        found: dict[bytes, bytes] = {}
        written = {}
        for at, some in self._by_block(sorted(names)):
            before = len(found)
            block = _take_some(self._block(at), some, found)
            if len(found) > before:
                written[at] = block, self._count(at) + before - len(found)
        self._write_all(written)
        return found

    def exchange_all(self, pairs: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
        """Set all pairs; returns the old values of the names that existed."""
        if not self.part:
            self.fill(pairs.items())
            return {}
        if len(pairs) <= NAMES_ALONE_MAX:
            former = {name: self.exchange(name, value) for name, value in pairs.items()}
            return {name: value for name, value in former.items() if value is not None}
        names = [*pairs]
        encoded = escape_all(names)
        new = dict(zip(encoded, escape_all([*pairs.values()]), strict=True))
        found: dict[bytes, bytes] = {}
        written = {}
        ordered = encoded if self._directory is None else sorted(encoded)
        for at, some in self._by_block(ordered):
            before, old = len(found), self._block(at)
            block = _exchange_some(old, some, new, found)
            if block != old:
                written[at] = block, self._count(at) + len(some) - len(found) + before
        self._write_all(written)
        return _decoded(found, names, encoded)

    def _by_block(self, names: Sequence[bytes]) -> Iterator[tuple[int, Sequence[bytes]]]:
        """Group sorted, encoded names by block: (block index, names)."""
        if self._directory is None:
            yield 0, names
            return
        firsts, start, at, end = self._directory.firsts, 0, 0, len(names)
        step = 1 + 4 * len(firsts) // (end or 1)  # most often the next name is not much farther
        while start < end:
            name = names[start]
            near = at + step
            is_near = near < len(firsts) and name < firsts[near]
            at = (bisect_right(firsts, name, at, near if is_near else len(firsts)) or 1) - 1
            stop = start + 1
            if at + 1 == len(firsts):
                stop = end
            elif stop < end and names[stop] < firsts[at + 1]:
                stop = bisect_left(names, firsts[at + 1], stop)
            yield at, names[start:stop]
            start = stop

    # ---- Random sampling ----

    def draw(self, ranks: Iterable[int]) -> list[Pair]:
        """One distinct pair per rank, in storage order within a block. Faster than ``at_ranks``."""
        if self._directory is None:
            return self.pick(ranks)
        ranks = [*ranks]
        self._blocks.require_few(READ_ALONE * len(ranks))
        blocks: dict[int, list[bytes]] = {}
        found = []
        for at, index in self._find_all(ranks):
            if at not in blocks:
                blocks[at] = self._block(at).split(ELEMENT)
            found.append(blocks[at][1 + index])
        return _pairs(found)

    def take(self, ranks: Iterable[int]) -> list[Pair]:
        """Like ``sample``, and remove the pairs."""
        ranks = [*ranks]
        if self._directory is None or len(ranks) == 1:
            pairs = self.draw(ranks)
            self.remove_all([name for name, _ in pairs])
            return pairs
        blocks: dict[int, list[int]] = {}
        for at, index in self._find_all(sorted(ranks)):
            blocks.setdefault(at, []).append(index)
        found, written = [], {}
        for at, indexes in blocks.items():
            if len(indexes) == 1:  # take only the beginning apart
                block, index = self._block(at), 1 + indexes[0]
                found.append(block.split(ELEMENT, index + 1)[index])
                block = block.replace(ELEMENT + found[-1], b"", 1)  # no other one has this name
                written[at] = block, self._count(at) - 1
                continue
            elements = self._block(at).split(ELEMENT)
            found += [elements.pop(1 + index) for index in reversed(indexes)]
            written[at] = ELEMENT.join(elements), len(elements) - 1
        self._write_all(written)
        return _pairs(found)

    # ---- Iteration ----

    def words(self) -> list[bytes]:
        """All names and values, alternating."""
        if self._directory is None:
            return _words(self.part)
        return [word for words in self.word_groups() for word in words]

    def word_groups(self) -> Iterator[list[bytes]]:
        """Like ``flat_items``, in one list per reply chunk: see ``Blocks.build_reply``."""
        if self._directory is None:
            yield _words(self.part)
            return
        self._blocks.require_few(len(self))
        # Block by block: splitting one long string would hold the GIL throughout.
        found: list[bytes] = []
        for at in range(len(self._directory.keys)):
            found += _words(self._block(at))
            if len(found) > 2 * self._blocks.part_max:
                yield found
                found = []
        yield found

    def name_batches(self) -> Iterator[list[bytes]]:
        """All names, in batches that double in size. Only the batches that are taken cost anything."""
        start, size = 0, _FIRST_BATCH
        while start < len(self):
            yield self.names_between(start, start + size)
            start, size = start + size, 2 * size

    def names(self) -> list[bytes]:
        return self.words()[::2]

    # ---- By rank ----

    def rank(self, name: bytes) -> int:
        """How many names come before this one, whether it is there or not."""
        name = escape(name)
        at = self._place(name)
        before = self._directory.before(at) if self._directory is not None else 0
        return before + bisect_left(sorted(map(_name, self._sorted(self._block(at)))), name)

    def count_between(self, start: bytes, stop: bytes) -> int:
        """The number of names in [start, stop)."""
        self._blocks.require_few(2 * _RANK_COST)
        return self.rank(stop) - self.rank(start)

    def slice(self, start: int, stop: int) -> list[Pair]:
        """The pairs with ranks in [start, stop)."""
        return self._read(start, stop, _pairs_in_order)

    def names_between(self, start: int, stop: int) -> list[bytes]:
        """The names with ranks in [start, stop), in order."""
        return [*unescape_all(self._read(start, stop, _sorted_names))]

    def pick(self, ranks: Iterable[int]) -> list[Pair]:
        """The pairs that have these ranks, in the order of ``ranks``."""
        ranks = [*ranks]
        self._blocks.require_few(READ_ALONE * len(ranks))
        blocks: dict[int, list[Pair]] = {}
        found = []
        for at, index in self._find_all(ranks):
            if at not in blocks:
                blocks[at] = _pairs_in_order(self._block(at))
            found.append(blocks[at][index])
        return found

    def _find_all(self, ranks: Sequence[int]) -> Iterable[tuple[int, int]]:
        if self._directory is None or len(ranks) <= _MANY:
            return map(self._find, ranks)
        return self._directory.find_all(ranks)

    def pairs(self, start: bytes, stop: bytes) -> Iterator[Pair]:
        """The pairs with names in [start, stop). Do not change the map while iterating."""
        for element in self._between(start, stop):
            name, _, value = element.partition(VALUE)
            yield unescape(name), unescape(value)

    def _between(self, start: bytes, stop: bytes, *, is_reversed: bool = False) -> Iterator[bytes]:
        """The encoded elements with names in [start, stop)."""
        start, stop = escape(start), escape(stop)
        first, last = self._place(start), self._place(stop)
        places = range(first, last + 1)
        for at in reversed(places) if is_reversed else places:
            elements = self._sorted(self._block(at))
            self._blocks.require_few(READ_ALONE // 2 * len(elements))
            if at == last:
                del elements[bisect_left(elements, stop, key=_name) :]
            if at == first:
                del elements[: bisect_left(elements, start, key=_name)]
            yield from reversed(elements) if is_reversed else elements

    # ---- Scanning ----

    def scan(self, position: int, count: int) -> tuple[list[Pair], int]:
        """One scan step: at least ``count`` pairs, and the next cursor (0 at the start and the end).

        A name that exists throughout the scan is returned by some step. A step returns fewer than
        ``count`` pairs if they exceed _SCANNED_BYTES_MAX.
        """
        if self._directory is None:
            words, position = self.words(), 0
        else:
            words, position = self._scan(position, count)
        return list(zip(words[::2], words[1::2], strict=True)), position

    def _scan(self, position: int, count: int) -> tuple[list[bytes], int]:
        assert self._directory is not None
        words: list[bytes] = []
        size_bytes = 0
        keys = self._directory.by_age  # elements only ever move to a newer block
        at = bisect_left(keys, position, key=number_of)
        while at < len(keys) and len(words) < 2 * count and size_bytes < _SCANNED_BYTES_MAX:
            block = self._blocks.get(keys[at])
            assert block is not None
            words += _words(block)
            size_bytes += len(block)
            at += 1
        return words, (number_of(keys[at]) if at < len(keys) else 0)

    # ---- Blocks ----

    def _open(self, name: bytes) -> tuple[int, bytes]:
        """The index and the bytes of the block that an encoded name belongs to."""
        directory = self._directory
        if directory is None:
            return 0, self.part
        at = directory.place(name)
        return at, self._blocks.read(directory, at)

    def _place(self, name: bytes) -> int:
        return 0 if self._directory is None else self._directory.place(name)

    def _sorted(self, block: bytes) -> list[bytes]:
        return sorted(super()._sorted(block), key=_name)

    def _count(self, at: int) -> int:
        return len(self) if self._directory is None else self._directory.counts[at]

    def _boundaries(self, groups: Sequence[Sequence[bytes]]) -> list[bytes]:
        return [b"", *(self._boundary(0, one[-1], other[0]) for one, other in pairwise(groups))]

    def _divided(self, at: int, block: bytes) -> tuple[list[bytes], list[int]]:
        directory = self._directory
        assert directory is not None
        elements, bytes_max = self._sorted(block), BLOCK_BYTES_MAX * self._fill_factor
        if at < len(directory.keys) - 1:  # as many in each: the last one would stay small
            parts = -(-len(block) // bytes_max)
            bytes_max = min(len(block) / parts + len(block) / len(elements), BLOCK_BYTES_MAX)
        groups = [*grouped(elements, bytes_max)]
        _, *firsts = self._boundaries(groups)
        if firsts and firsts[0] <= directory.firsts[at]:  # names from before the first one are here
            directory.firsts[at] = b""
        return blocks_of((directory.firsts[at], *firsts), groups)

    def _boundary(self, at: int, before: bytes | None, after: bytes) -> bytes:
        """The shortest prefix of the name in ``after`` that sorts after the name in ``before``."""
        if before is None:
            return b""
        before, after = _name(before), _name(after)
        lengths = range(1, len(after))
        return after[: 1 + bisect_left(lengths, True, key=lambda length: after[:length] > before)]


def _pairs_in_order(block: bytes) -> list[Pair]:
    words = _words(block)
    return sorted(zip(words[::2], words[1::2], strict=True), key=_FIRST)


# More names than this are looked up in a dict of the block.
_FEW: Final = 8


def _as_dict(block: bytes) -> tuple[bytes, dict[bytes, bytes]]:
    """The boundary of a block, and its encoded names with their values."""
    if block.count(VALUE) == block.count(ELEMENT):
        first, *words = block.replace(VALUE, ELEMENT).split(ELEMENT)
        return first, dict(zip(words[::2], words[1::2], strict=True))
    first, *elements = block.split(ELEMENT)  # the values have parts, as those of streams do
    return first, dict([element.split(VALUE, 1) for element in elements])


def _get_some(block: bytes, names: Sequence[bytes], found: dict[bytes, bytes]) -> None:
    """Put the values of the names that a block has into ``found``."""
    if len(names) > _FEW:
        _, values = _as_dict(block)
        found.update({name: values[name] for name in names if name in values})
        return
    for name in names:
        _, mark, rest = block.partition(b"\xff%b\xfe" % name)
        if mark:
            found[name] = rest.partition(ELEMENT)[0]


def _take_some(block: bytes, names: Sequence[bytes], found: dict[bytes, bytes]) -> bytes:
    """Like ``_get_from_block``; returns the block without the names."""
    if len(names) > _FEW:
        first, values = _as_dict(block)
        if values.keys() == {*names}:
            found.update(values)
            return first
        found.update({name: values.pop(name) for name in names if name in values})
        return block_of(first, [*map(VALUE.join, values.items())])
    for name in names:
        before, mark, rest = block.partition(b"\xff%b\xfe" % name)
        if mark:
            found[name], mark, after = rest.partition(ELEMENT)
            block = before + mark + after
    return block


def _exchange_some(
    block: bytes, names: Sequence[bytes], new: Mapping[bytes, bytes], found: dict[bytes, bytes]
) -> bytes:
    """Like ``_get_from_block``; returns the block with the names set to their new values."""
    if len(names) > _FEW:
        first, values = _as_dict(block)
        found.update({name: values[name] for name in names if name in values})
        values.update({name: new[name] for name in names})
        return block_of(first, [*map(VALUE.join, values.items())])
    for name in names:
        before, mark, rest = block.partition(b"\xff%b\xfe" % name)
        if mark:
            found[name], end, after = rest.partition(ELEMENT)
            if found[name] != new[name]:
                block = b"".join((before, mark, new[name], end, after))
        else:
            block += b"\xff%b\xfe%b" % (name, new[name])
    return block


def _decoded(
    found: dict[bytes, bytes], names: Sequence[bytes], encoded: Sequence[bytes]
) -> dict[bytes, bytes]:
    """Unescape the names and values in ``found``."""
    if encoded is not names:
        found = {
            name: found[code] for name, code in zip(names, encoded, strict=True) if code in found
        }
    return dict(zip(found, unescape_all([*found.values()]), strict=True))


def _pairs(elements: Iterable[bytes]) -> list[Pair]:
    words = [word for element in elements for word in element.split(VALUE)]
    words = [*unescape_all(words)]
    return [*zip(words[::2], words[1::2], strict=True)]


def _name(element: bytes) -> bytes:
    return element.partition(VALUE)[0]


def _sorted_names(block: bytes) -> list[bytes]:
    """The encoded names of a block, sorted. Encoding preserves their order."""
    return sorted(block.replace(VALUE, ELEMENT).split(ELEMENT)[1::2])


def _words(block: bytes) -> list[bytes]:
    words = block.replace(VALUE, ELEMENT).split(ELEMENT)[1:]
    return [*map(unescape, words)] if ESCAPE in block else words
