"""Bulk loading: builds a large collection in little more memory than it will take.

As Python objects, short elements take ten times as much as in blocks. So a command that stores a
result handles a *slice* of them at a time. The others wait, packed, in the sorted runs of an
``ExternalSort``. Only when all are there, and fit, is the first block written.

Rule: the constants here decide which elements share a block, and which commands are refused. Like
those of ``kvstore/data/engine/block_constants.py``, they change only with a new level.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, pairwise, repeat
from operator import itemgetter
from typing import Final, TypeVar

from kvstore.data.engine.block_constants import BLOCK_BYTES_MAX, MAP_FILL_FACTOR
from kvstore.data.engine.block_map import BlockMap, MapSlice, Pair
from kvstore.data.engine.blocks import ELEMENT_MARK
from kvstore.data.engine.collection import escape_all, unescape_all
from kvstore.data.engine.keyspace import Keyspace
from kvstore.data.engine.memory_constants import BLOCK_OVERHEAD_BYTES, READ_ELEMENT_BYTES
from kvstore.data.engine.memory_guard import read_bytes
from kvstore.version import BULK_LOAD_LEVEL

_T = TypeVar("_T")

DECODED_BYTES_MAX: Final = 1 << 20  # of the elements in one slice
_PAGE_PAIRS: Final = 64  # of each run, so many are decoded at a time
# A sixteenth of the elements takes about as much decoded as half of them in blocks. More partitions
# would take longer, because each decodes all inline sources.
_PARTITIONS_MAX: Final = 16
_FIRST: Final = itemgetter(0)


def is_large(keys: Keyspace, count: int, size_bytes: int) -> bool:
    """Whether so many elements need bulk loading, and all members can do that."""
    is_known = keys.context.level >= BULK_LOAD_LEVEL
    return is_known and read_bytes(count, size_bytes) > DECODED_BYTES_MAX


def slices(items: Iterable[_T], size_of: Callable[[_T], int]) -> Iterator[list[_T]]:
    """Split items into lists that each take about DECODED_BYTES_MAX."""
    part: list[_T] = []
    left_bytes, element_bytes = DECODED_BYTES_MAX, READ_ELEMENT_BYTES
    for item in items:
        part.append(item)
        if (left_bytes := left_bytes - size_of(item) - element_bytes) < 0:
            yield part
            part, left_bytes = [], DECODED_BYTES_MAX
    if part:
        yield part


def split_if_large(
    keys: Keyspace, items: Iterable[_T], size_of: Callable[[_T], int]
) -> list[_T] | Iterator[list[_T]]:
    """All items in one list; or their ``slices``, if they need bulk loading."""
    if keys.context.level < BULK_LOAD_LEVEL:
        return [*items]
    rest = slices(items, size_of)
    first, second = next(rest, []), next(rest, None)
    return first if second is None else chain((first, second), rest)


def require_to_load(keys: Keyspace, kept_bytes: int, temporary_bytes: int = 0) -> None:
    """``Keyspace.require_memory`` for a bulk load, which also holds a slice and a copy of it."""
    keys.require_memory(kept_bytes, temporary_bytes + 2 * DECODED_BYTES_MAX)


def pair_bytes(pair: Pair) -> int:
    return len(pair[0]) + len(pair[1])


def partitions(
    keys: Keyspace, maps: Sequence[BlockMap], decoded: Sequence[BlockMap]
) -> Iterator[Sequence[BlockMap]]:
    """Yield slices of all ``maps`` for one range of names after another; or the maps, if small.

    ``decoded`` are those of them that the caller holds as a whole. The ranges divide these evenly.
    """
    count, size_bytes = sum(map(len, decoded)), sum(each.size_bytes for each in decoded)
    if not is_large(keys, count, size_bytes):
        yield maps
        return
    ranges_count = min(_PARTITIONS_MAX, read_bytes(count, size_bytes) // DECODED_BYTES_MAX + 1)
    starts, seen_count = [b""], 0
    for name, block_count in sorted(chain.from_iterable(each.block_names() for each in decoded)):
        if seen_count * ranges_count >= count * len(starts) and name > starts[-1]:
            starts.append(name)
        seen_count += block_count
    for start, stop in pairwise([*starts, None]):
        assert start is not None
        yield [MapSlice(each, start, stop) for each in maps]


class ExternalSort:
    """Pairs that are kept packed until they are taken, in the stable order of their names."""

    def __init__(self, *, is_reversed: bool = False) -> None:
        self.packed_bytes = 0  # of the pairs that are not taken yet
        self._count = 0
        self._is_reversed = is_reversed
        self._runs: list[deque[bytes]] = []  # each a sequence of pages
        self._last_name = b""

    @property
    def stored_bytes(self) -> int:
        """About the memory that the pairs will take in blocks."""
        blocks_count = int(self.packed_bytes / (BLOCK_BYTES_MAX * MAP_FILL_FACTOR))
        return self.packed_bytes + BLOCK_OVERHEAD_BYTES * min(self._count, blocks_count)

    def add(self, part: Iterable[Pair]) -> None:
        """Add at least one pair."""
        pairs = sorted(part, key=_FIRST, reverse=self._is_reversed)
        if self._is_reversed or not self._runs or pairs[0][0] < self._last_name:
            self._runs.append(deque())
        self._last_name = pairs[-1][0]
        self._count += len(pairs)
        flat = escape_all([*chain.from_iterable(pairs)])
        for start in range(0, len(flat), 2 * _PAGE_PAIRS):
            page = ELEMENT_MARK.join(flat[start : start + 2 * _PAGE_PAIRS])
            self._runs[-1].append(page)
            self.packed_bytes += len(page)

    def add_values(self, values: Iterable[bytes]) -> None:
        """Add at least one value without a name. Such values stay in their order."""
        self.add(zip(repeat(b""), values))

    def take(self) -> Iterator[Pair]:
        """All pairs in order. Their memory is freed as they are taken."""
        runs = [chain.from_iterable(self._take_pages(run)) for run in self._runs]
        return (
            runs[0] if len(runs) == 1 else heapq.merge(*runs, key=_FIRST, reverse=self._is_reversed)
        )

    def load_into(self, target: BlockMap) -> None:
        """Take all pairs, whose names are distinct, and put them into an empty map."""
        for part in slices(self.take(), pair_bytes):
            target.extend(part)

    def _take_pages(self, run: deque[bytes]) -> Iterator[Iterable[Pair]]:
        while run:
            self.packed_bytes -= len(run[0])
            flat = unescape_all(run.popleft().split(ELEMENT_MARK))
            yield zip(flat[::2], flat[1::2], strict=True)
