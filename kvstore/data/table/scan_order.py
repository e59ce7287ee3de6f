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
# A page may end within a shard, but only at the end of a *bucket*. A bucket is a range of positions
# that holds at most this many keys on average.
_BUCKET_KEYS: Final = 16
# How many sorted shards are cached. This many scans can run at once without sorting a shard twice.
_SORTED_SHARDS_MAX: Final = 16
# After this many keys are created or deleted without any SCAN, the sorted shards are dropped, so
# that writes no longer have to update them.
_CHANGES_MAX: Final = 10_000


class _SortedShard:
    """The key names of one shard, sorted by their CRC-32."""

    def __init__(self, names: Collection[bytes]) -> None:
        self.names = sorted(names, key=crc32)
        self.positions = array("L", map(crc32, self.names))


class ScanOrder:
    """Divides a table's keys into pages for SCAN. It caches the most recently sorted shards."""

    def __init__(self, shards: Sequence[Collection[bytes]]) -> None:
        """Each shard must cover an equal range of CRCs, and their number must be a power of two."""
        self._shards = shards
        self._shift = POSITION_BITS - (len(shards) - 1).bit_length()
        self._sorted: dict[int, _SortedShard] = {}  # by shard number, least recently used first
        self._changes_left = _CHANGES_MAX

    def touch(self, key: bytes, *, is_new: bool) -> bool:
        """Record that a key was created or deleted.

        Return False if there has been no scan for many changes. The caller should then drop this
        object.
        """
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
        """Return the page of keys at the cursor ``position``, and the next cursor (0 at the end).

        The page has at least ``keys_min`` keys, unless the table ends or the names reach
        PAGE_BYTES_MAX. That limit bounds the time for matching them against a pattern.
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
                # The page takes the whole shard, so the shard need not be sorted.
                position += 1 << self._shift
            else:
                names, position = self._bucket(number, position)
            found += names
            bytes_left -= sum(map(len, names))
        return found, position if position < POSITIONS else 0

    def _bucket(self, number: int, position: int) -> tuple[list[bytes], int]:
        """Return the keys from ``position`` to the end of its bucket, and the position of that end.

        A bucket is a range of CRCs within shard ``number`` that holds only a few keys.
        """
        shard = self._sorted.pop(number, None) or _SortedShard(self._shards[number])
        self._sorted[number] = shard
        if len(self._sorted) > _SORTED_SHARDS_MAX:
            del self._sorted[next(iter(self._sorted))]
        shift = max(0, self._shift - (len(shard.names) // _BUCKET_KEYS).bit_length())
        end = (position >> shift) + 1 << shift
        start, stop = bisect_left(shard.positions, position), bisect_left(shard.positions, end)
        return shard.names[start:stop], end
