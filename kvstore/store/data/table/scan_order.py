"""The order in which SCAN returns keys. It is the same on all nodes.

A key's *position* is the CRC-32 of its name. One SCAN returns a *page*, the keys in a range of
positions. Its cursor is the next position: 0 at the start, and 0 again at the end. So a scan can
continue on any node, at any time, and never misses a key that exists throughout. No state is kept
for a client.

Each shard of the key table covers a range of positions. So only the shards in which a page begins
and ends have to be sorted.

Although the order is the same, nodes may end a page at different positions. A SCAN can be part of a
log entry, as in a transaction that writes. If that SCAN changed anything, as by deleting the
expired keys of its page, the nodes would diverge.
"""

from array import array
from bisect import bisect_left
from collections.abc import Collection, Sequence
from typing import Final
from zlib import crc32

POSITION_BITS: Final = 32
POSITIONS: Final = 2**POSITION_BITS
PAGE_BYTES_MAX: Final = 1 << 20
# SCAN takes the keys of a shard in whole *buckets*. A bucket is a range of the names' CRCs that
# holds at most this many keys on average.
_BUCKET_KEYS: Final = 16
# How many sorted shards are cached. This many scans can run at once without sorting a shard twice.
_SORTED_SHARDS_MAX: Final = 16
# Creating or deleting a key has to update the cache of sorted shards. After this many such changes
# without a SCAN, the cache is dropped to save that work.
_CHANGES_MAX: Final = 10_000


class _SortedShard:
    """The key names of one shard, sorted by their CRC-32."""

    def __init__(self, names: Collection[bytes]) -> None:
        self.names = sorted(names, key=crc32)
        self.positions = array("L", map(crc32, self.names))


class ScanOrder:
    """Divides a table's keys into pages for SCAN.

    A page that takes only part of a shard needs the shard's keys sorted by their CRCs. That order
    is cached for the shards that needed it most recently.
    """

    def __init__(self, shards: Sequence[Collection[bytes]]) -> None:
        """``shards`` holds the keys, divided by their names' CRC-32 into 2**n equal ranges."""
        self._shards = shards
        self._shift = POSITION_BITS - (len(shards) - 1).bit_length()
        self._sorted: dict[int, _SortedShard] = {}  # by shard number, least recently used first
        self._changes_left = _CHANGES_MAX

    def touch(self, key: bytes, *, is_new: bool) -> bool:
        """Update the cached order for a key that was created or deleted.

        Return False once _CHANGES_MAX keys have changed since the last SCAN. Updating the cache no
        longer pays then, and the caller should drop this object.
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
        """Return the keys for a SCAN with the cursor ``position``, and the next cursor.

        At least ``keys_min`` keys are returned, unless the table ends or their total length reaches
        PAGE_BYTES_MAX. That limit bounds the time that MATCH takes. At the end the cursor is 0.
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
                # All keys of this shard go into the result, so there is no need to sort them.
                position += 1 << self._shift
            else:
                names, position = self._bucket(number, position)
            found += names
            bytes_left -= sum(map(len, names))
        return found, position if position < POSITIONS else 0

    def _bucket(self, number: int, position: int) -> tuple[list[bytes], int]:
        """Return the next few keys of shard ``number`` in CRC order, and the cursor after them.

        The shard's CRCs are divided into equal ranges, the *buckets*. The keys returned are those
        from ``position`` to the end of the bucket that contains it.
        """
        shard = self._sorted.pop(number, None) or _SortedShard(self._shards[number])
        self._sorted[number] = shard
        if len(self._sorted) > _SORTED_SHARDS_MAX:
            del self._sorted[next(iter(self._sorted))]
        shift = max(0, self._shift - (len(shard.names) // _BUCKET_KEYS).bit_length())
        end = (position >> shift) + 1 << shift
        start, stop = bisect_left(shard.positions, position), bisect_left(shard.positions, end)
        return shard.names[start:stop], end
