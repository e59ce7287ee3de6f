"""Bulk loading: builds a large collection with little temporary memory.

As Python objects, short elements take ten times as much memory as in their stored form, packed into
blocks. So a command such as SUNIONSTORE holds only one *slice* of its result, about 1 MiB, as
Python objects at a time. The other elements wait in an ``ExternalSort``, joined into byte strings.
The first block is written only when the whole result is known to fit under the memory limit.

Rule: the constants here decide which elements share a block, and which commands are refused, so all
nodes must agree on them. Like those of ``kvstore/store/data/engine/block_constants.py``, they may change
only with a new cluster level.
"""

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, pairwise, repeat
from operator import itemgetter
from typing import Final

from kvstore.store.data.engine.block_constants import BLOCK_BYTES_MAX, MAP_FILL_FACTOR
from kvstore.store.data.engine.block_map import BlockMap, MapSlice, Pair
from kvstore.store.data.engine.blocks import ELEMENT_MARK
from kvstore.store.data.engine.collection import escape_all, unescape_all
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.memory_constants import BLOCK_OVERHEAD_BYTES, READ_ELEMENT_BYTES
from kvstore.store.data.engine.memory_guard import read_bytes
from kvstore.version import BULK_LOAD_LEVEL

# A bulk load works on batches of elements that take about this much memory as Python objects.
DECODED_BYTES_MAX: Final = 1 << 20
# ``ExternalSort`` joins this many pairs into one byte string, a *page*. While it merges, it decodes
# only one page of each sorted run at a time.
_PAGE_PAIRS: Final = 64
# To save memory, a large SUNIONSTORE or the like is computed in several passes, each over one range
# of members. This is the most passes. With 16, one pass needs about half as much temporary memory
# as the stored result. More passes would be slower, because each decodes the small input sets
# again.
_PARTITIONS_MAX: Final = 16
_FIRST: Final = itemgetter(0)


def is_large(keys: Keyspace, count: int, size_bytes: int) -> bool:
    """Return whether a result of this size should be built in batches, to save memory.

    Always False for a log below level 10, whose results were built in one piece.
    """
    is_known = keys.context.level >= BULK_LOAD_LEVEL
    return is_known and read_bytes(count, size_bytes) > DECODED_BYTES_MAX


def slices[T](items: Iterable[T], size_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Split items into lists that each take about DECODED_BYTES_MAX of memory."""
    part: list[T] = []
    left_bytes, element_bytes = DECODED_BYTES_MAX, READ_ELEMENT_BYTES
    for item in items:
        part.append(item)
        if (left_bytes := left_bytes - size_of(item) - element_bytes) < 0:
            yield part
            part, left_bytes = [], DECODED_BYTES_MAX
    if part:
        yield part


def split_if_large[T](
    keys: Keyspace, items: Iterable[T], size_of: Callable[[T], int]
) -> list[T] | Iterator[list[T]]:
    """Return the items as one list if they are few, or else as an iterator of batches.

    All nodes must build a result in the same way. A log below level 10 was applied without batches,
    so for its entries this always returns one list.
    """
    if keys.context.level < BULK_LOAD_LEVEL:
        return [*items]
    rest = slices(items, size_of)
    first, second = next(rest, []), next(rest, None)
    return first if second is None else chain((first, second), rest)


def require_to_load(keys: Keyspace, kept_bytes: int, temporary_bytes: int = 0) -> None:
    """Check that there is memory for a large result that is built in batches.

    This calls ``Keyspace.require_memory``, and adds temporary space for two decoded batches, which
    can exist at the same time.
    """
    keys.require_memory(kept_bytes, temporary_bytes + 2 * DECODED_BYTES_MAX)


def pair_bytes(pair: Pair) -> int:
    return len(pair[0]) + len(pair[1])


def partitions(
    keys: Keyspace, maps: Sequence[BlockMap], decoded: Sequence[BlockMap]
) -> Iterator[Sequence[BlockMap]]:
    """Split a union, intersection or difference into passes, to bound its memory.

    Each pass covers one range of members, and gets a view of every input in ``maps`` for that
    range. A small operation has a single pass, which gets ``maps`` itself.

    ``decoded`` are the inputs that the caller will load as Python objects. The ranges are chosen to
    divide those inputs evenly.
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
    """Sorts (name, value) pairs stably by name, in little memory.

    Each added batch is sorted and joined into a few byte strings. ``take`` merges the batches.
    """

    def __init__(self, *, is_reversed: bool = False) -> None:
        # The size of the (name, value) pairs that were added, and that ``take`` has not yielded
        # yet.
        self.packed_bytes = 0
        self._count = 0
        self._is_reversed = is_reversed
        # The sorted runs that ``take`` merges. Each byte string holds up to _PAGE_PAIRS pairs.
        self._runs: list[deque[bytes]] = []
        self._last_name = b""

    @property
    def stored_bytes(self) -> int:
        """An estimate of the memory that the pairs will take in a ``BlockMap``."""
        blocks_count = int(self.packed_bytes / (BLOCK_BYTES_MAX * MAP_FILL_FACTOR))
        return self.packed_bytes + BLOCK_OVERHEAD_BYTES * min(self._count, blocks_count)

    def add(self, part: Iterable[Pair]) -> None:
        """Add a batch of pairs, which must not be empty."""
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
        """Add a non-empty batch of values, which ``take`` will yield in the order of adding.

        Each value gets the same empty name, so the stable sort by name does not move it.
        """
        self.add(zip(repeat(b""), values))

    def take(self) -> Iterator[Pair]:
        """Yield all pairs in sorted order, and free their memory along the way."""
        runs = [chain.from_iterable(self._take_pages(run)) for run in self._runs]
        return (
            runs[0] if len(runs) == 1 else heapq.merge(*runs, key=_FIRST, reverse=self._is_reversed)
        )

    def load_into(self, target: BlockMap) -> None:
        """Move all pairs, whose names must be distinct, into the empty map ``target``."""
        for part in slices(self.take(), pair_bytes):
            target.extend(part)

    def _take_pages(self, run: deque[bytes]) -> Iterator[Iterable[Pair]]:
        while run:
            self.packed_bytes -= len(run[0])
            flat = unescape_all(run.popleft().split(ELEMENT_MARK))
            yield zip(flat[::2], flat[1::2], strict=True)
