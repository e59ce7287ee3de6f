"""Keeps old key accesses for eviction, in a few bytes each.

The exact records of ``kvstore/data/engine/lru_lfu_tracking.py`` take so much memory that they cover
only a part of a cache with small keys. What they drop comes here, into a hash table without chains:
of two keys that share a slot, the one that is less worth keeping is forgotten.
"""

from __future__ import annotations

import mmap
from collections.abc import Mapping
from typing import Final

_COUNT_MAX: Final = 255
_HALVED: Final = bytes(count // 2 for count in range(_COUNT_MAX + 1))
_TAG_SHIFT: Final = 24  # a fingerprint's highest byte tells whose slot it is
_HALVED_BYTES_MAX: Final = 1 << 20  # at a time, so that other threads run in between


def _zeros(size_bytes: int) -> memoryview:
    """Zeroed memory, which the kernel provides page by page. A bytearray is filled in one step."""
    return memoryview(mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE))


class AccessArchive:
    """By fingerprint: the number of accesses (LFU), or the second of the last one (LRU)."""

    def __init__(self, slots_count: int, *, is_lfu: bool) -> None:
        self.slots_count = slots_count
        self._tags = _zeros(slots_count)
        self._values = _zeros(slots_count) if is_lfu else _zeros(4 * slots_count).cast("I")

    @staticmethod
    def slot_bytes(*, is_lfu: bool) -> int:
        return 2 if is_lfu else 5

    def get(self, fingerprint: int) -> int:
        """The count or the second; 0 if it is unknown."""
        at = fingerprint % self.slots_count
        return self._values[at] if self._tags[at] == fingerprint >> _TAG_SHIFT else 0

    def forget(self, fingerprint: int) -> None:
        if self.get(fingerprint):
            self._values[fingerprint % self.slots_count] = 0

    def add_times(self, times_ms: Mapping[int, int]) -> None:
        tags, values, slots_count = self._tags, self._values, self.slots_count
        for fingerprint, time_ms in times_ms.items():
            at = fingerprint % slots_count
            tags[at], values[at] = fingerprint >> _TAG_SHIFT, time_ms // 1000 & 0xFFFFFFFF

    def add_counts(self, counts: Mapping[int, int]) -> None:
        tags, values, slots_count = self._tags, self._values, self.slots_count
        for fingerprint, count in counts.items():
            at, tag = fingerprint % slots_count, fingerprint >> _TAG_SHIFT
            total = count + values[at] if tags[at] == tag else count
            if total >= values[at]:
                tags[at], values[at] = tag, min(total, _COUNT_MAX)

    def halve_counts(self) -> None:
        """Age all counts, so that keys which are no longer popular can go."""
        for start in range(0, self.slots_count, _HALVED_BYTES_MAX):
            counts = self._values[start : start + _HALVED_BYTES_MAX]
            counts[:] = counts.tobytes().translate(_HALVED)
