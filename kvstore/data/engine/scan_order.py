"""The keys in an order that all nodes share, for SCAN.

A key's position is the CRC-32 of its name. SCAN returns the keys in a range of positions, and its
cursor is the next position: 0 at the start, and 0 again at the end. So a scan can continue on any
node, at any time, and never misses a key that exists throughout. No state is kept for a client.

A ``ScanOrder`` is built on the first scan. Writes only report created and deleted keys to it, and
after too many it is dropped. Each node has its own, so nothing in it may affect how a log entry is
applied.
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
SORTED_KEYS_MAX: Final = 5000  # under one hold of the store lock: about 5 ms worth


class ScanOrder:
    """The keys in buckets, each of which covers a range of positions."""

    def __init__(self, keys: Collection[bytes]) -> None:
        bits = (len(keys) // _BUCKET_KEYS).bit_length()
        self._shift = _POSITION_BITS - bits
        # Dicts of bytes and None, because the garbage collector skips those.
        self._buckets: list[dict[bytes, None]] = [{} for _ in range(1 << bits)]
        self._unsorted = list(keys)
        # Rebuilding costs as much as this many changes, and frees the deleted keys.
        self._changes_left = max(_CHANGES_MIN, len(keys) // 2)

    @property
    def unsorted_count(self) -> int:
        """The number of keys that the next ``page`` has to sort first."""
        return len(self._unsorted)

    def touch(self, key: bytes) -> bool:
        """Record that a key was created or deleted. False: the order is too stale, drop it."""
        self._unsorted.append(key)
        self._changes_left -= 1
        return self._changes_left > 0

    def sort_pending(self, keys_max: int) -> bool:
        """Sort up to ``keys_max`` new keys into buckets; True if none remain. A million take 1 s."""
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
        self.sort_pending(len(self._unsorted) + 1)
        found: list[bytes] = []
        size_bytes = 0
        number = position >> self._shift
        while number < len(self._buckets) and len(found) < keys_min and size_bytes < PAGE_BYTES_MAX:
            found += self._buckets[number]
            size_bytes += sum(map(len, self._buckets[number]))
            number += 1
        return found, (number << self._shift if number < len(self._buckets) else 0)
