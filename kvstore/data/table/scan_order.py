"""The keys in an order that all nodes share, for SCAN.

A key's position is the CRC-32 of its name. SCAN returns the keys in a range of positions, and its
cursor is the next position: 0 at the start, and 0 again at the end. So a scan can continue on any
node, at any time, and never misses a key that exists throughout. No state is kept for a client.

Each shard of the key table covers a range of positions, so a page has to sort at most two shards.
Where a page ends differs between nodes, so it must not affect how a log entry is applied.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Collection, Sequence
from typing import Final
from zlib import crc32

POSITION_BITS: Final = 32
POSITIONS: Final = 2**POSITION_BITS
PAGE_BYTES_MAX: Final = 1 << 20
# A page ends with a *bucket*: a range of positions with at most so many keys, on average.
_BUCKET_KEYS: Final = 16
# So many scans can run side by side, and each sorts a shard only once.
_SORTED_SHARDS_MAX: Final = 16
# If so many keys come or go without a scan, writes stop paying for the order.
_CHANGES_MAX: Final = 10_000


class _SortedShard:
    """The names of one shard, by position."""

    def __init__(self, names: Collection[bytes]) -> None:
        self.names = sorted(names, key=crc32)
        self.positions = array("L", map(crc32, self.names))


class ScanOrder:
    """Pages of the keys in a table's shards. It keeps the shards sorted that were scanned last."""

    def __init__(self, shards: Sequence[Collection[bytes]]) -> None:
        """The shards divide the positions evenly. Their number is a power of two."""
        self._shards = shards
        self._shift = POSITION_BITS - (len(shards) - 1).bit_length()
        self._sorted: dict[int, _SortedShard] = {}  # by number, the least recently used first
        self._changes_left = _CHANGES_MAX

    def touch(self, key: bytes, *, is_new: bool) -> bool:
        """Record that a key was created or deleted. False: nobody scans any more, drop the order."""
        position = crc32(key)
        if (shard := self._sorted.get(position >> self._shift)) is not None:
            at = bisect_left(shard.positions, position)
            if is_new:
                shard.positions.insert(at, position)
                shard.names.insert(at, key)
            else:
                del shard.positions[at], shard.names[shard.names.index(key, at)]
        self._changes_left -= 1
        return self._changes_left > 0

    def page(self, position: int, keys_min: int) -> tuple[list[bytes], int]:
        """The keys from ``position`` on, and the position after them, 0 at the end.

        If the keys are long there are fewer than ``keys_min``: they will be compared with a pattern.
        """
        self._changes_left = _CHANGES_MAX
        found: list[bytes] = []
        bytes_left = PAGE_BYTES_MAX
        while position < POSITIONS and len(found) < keys_min and bytes_left > 0:
            number = position >> self._shift
            names = self._shards[number]
            if (
                position == number << self._shift
                and len(names) < max(keys_min - len(found) + 1, _BUCKET_KEYS)
                and sum(map(len, names)) <= bytes_left
            ):
                position += 1 << self._shift  # all of them, so they need no sorting
            else:
                names, position = self._bucket(number, position)
            found += names
            bytes_left -= sum(map(len, names))
        return found, position if position < POSITIONS else 0

    def _bucket(self, number: int, position: int) -> tuple[list[bytes], int]:
        """The keys from ``position`` to the end of its bucket, and that end."""
        shard = self._sorted.pop(number, None) or _SortedShard(self._shards[number])
        self._sorted[number] = shard
        if len(self._sorted) > _SORTED_SHARDS_MAX:
            del self._sorted[next(iter(self._sorted))]
        shift = max(0, self._shift - (len(shard.names) // _BUCKET_KEYS).bit_length())
        end = (position >> shift) + 1 << shift
        start, stop = bisect_left(shard.positions, position), bisect_left(shard.positions, end)
        return shard.names[start:stop], end
