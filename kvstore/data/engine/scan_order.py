"""The keys in an order that all nodes share, for SCAN.

A key's position is the CRC-32 of its name. SCAN hands out the keys from one position to another,
and its cursor is the next position: 0 at the beginning, and 0 again at the end. So a scan can go on
at any node, at any time, and a key that is there all the while can't be missed. Nothing has to be
remembered for a client.

A ``KeyOrder`` is made when somebody scans. Writes only tell it which keys come and go, and once it
has heard of too many it is dropped. Each node has its own, so nothing in it may decide what an
entry of the log does.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final
from zlib import crc32

_POSITION_BITS: Final = 32
POSITIONS: Final = 2**_POSITION_BITS
_BUCKET_KEYS: Final = 16  # or fewer, on average
_CHANGES_MIN: Final = 1000
PAGE_BYTES_MAX: Final = 1 << 20


class KeyOrder:
    """Keys in buckets. Each bucket has a range of positions, one after the other."""

    def __init__(self, keys: Collection[bytes]) -> None:
        bits = (len(keys) // _BUCKET_KEYS).bit_length()
        self._shift = _POSITION_BITS - bits
        # Dicts of bytes and None, because the garbage collector skips those.
        self._buckets: list[dict[bytes, None]] = [{} for _ in range(1 << bits)]
        self._unsorted = list(keys)
        # To make a new order costs as much as so many changes, and lets go of the deleted keys.
        self._changes_left = max(_CHANGES_MIN, len(keys) // 2)

    def touch(self, key: bytes) -> bool:
        """A key was created or deleted. False: drop this order, it has grown too old."""
        self._unsorted.append(key)
        self._changes_left -= 1
        return self._changes_left > 0

    def sort(self, keys_max: int) -> bool:
        """Put this many new keys into their places; whether all are there. A million take a second."""
        part = self._unsorted[-keys_max:]
        del self._unsorted[-keys_max:]
        buckets, shift = self._buckets, self._shift
        for key in part:
            buckets[crc32(key) >> shift][key] = None
        return not self._unsorted

    def page(self, position: int, keys_min: int) -> tuple[list[bytes], int]:
        """The keys from ``position`` on, in whole buckets; and the position after them, 0 at the end.

        There may be deleted keys among them, and some that lie before ``position``. If the keys are
        long there are fewer than ``keys_min``: they will be compared with a pattern.
        """
        self.sort(len(self._unsorted) + 1)
        found: list[bytes] = []
        size_bytes = 0
        number = position >> self._shift
        while number < len(self._buckets) and len(found) < keys_min and size_bytes < PAGE_BYTES_MAX:
            found += self._buckets[number]
            size_bytes += sum(map(len, self._buckets[number]))
            number += 1
        return found, (number << self._shift if number < len(self._buckets) else 0)
