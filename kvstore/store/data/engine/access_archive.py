"""A compact, lossy history of old key accesses, for LRU and LFU eviction.

The exact history (``kvstore/store/data/engine/lru_lfu_tracking.py``) takes about 80 bytes per key, and
may use only a part of ``--max-memory``. With many small keys, that is not enough for all of them.

The oldest entries then move here, into a hash table with one key per slot and 2 or 5 bytes per
slot. If two keys collide, the slot keeps the one that was archived later (LRU) or has more accesses
(LFU).

A slot does not have the whole fingerprint. So a change of ``--max-memory`` can only double or halve
the table, where a key's old slot tells its new one.
"""

import mmap
from collections.abc import Mapping
from itertools import compress
from operator import gt
from typing import Final

_COUNT_MAX: Final = 255
_HALVED: Final = bytes(count // 2 for count in range(_COUNT_MAX + 1))
# Each slot also stores the highest byte of its key's CRC-32, so that a lookup can usually tell if
# the slot belongs to another key.
_TAG_SHIFT: Final = 24
# ``halve_counts`` processes this many bytes at a time, so that other threads get the GIL in
# between.
_HALVED_BYTES_MAX: Final = 1 << 20
_MERGED_SLOTS_MAX: Final = (
    1 << 16
)  # ``halved`` compares this many slots at a time, for that reason too
# The number of slots is rounded down to this many leading bits, so that it can often be halved.
_SIZE_BITS: Final = 6


def _zeros(size_bytes: int) -> memoryview:
    """Allocate zeroed memory that the kernel provides lazily, page by page.

    A bytearray would be filled with zeros all at once.
    """
    return memoryview(mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE))


class AccessArchive:
    """A lossy map from a key's CRC-32 (its *fingerprint*) to a summary of its old accesses.

    Under LFU the summary is the number of accesses. Under LRU it is the time of the last access, in
    seconds.
    """

    def __init__(self, slots_count: int, *, is_lfu: bool) -> None:
        zero_bits = max(0, slots_count.bit_length() - _SIZE_BITS)
        self.slots_count = slots_count = slots_count >> zero_bits << zero_bits
        self._is_lfu = is_lfu
        self._tags = _zeros(slots_count)
        self._values = _zeros(slots_count) if is_lfu else _zeros(4 * slots_count).cast("I")

    @staticmethod
    def slot_bytes(*, is_lfu: bool) -> int:
        return 2 if is_lfu else 5

    def doubled(self) -> AccessArchive:
        """Return a copy with twice the slots. Each entry goes to both slots that it may belong in."""
        count = self.slots_count
        larger = AccessArchive(2 * count, is_lfu=self._is_lfu)
        for start in (0, count):
            larger._tags[start : start + count] = self._tags
            larger._values[start : start + count] = self._values
        return larger

    def halved(self) -> AccessArchive:
        """Return a copy with half the slots. Of two keys that now collide, the higher value stays."""
        half = self.slots_count // 2
        smaller = AccessArchive(half, is_lfu=self._is_lfu)
        tags, values = smaller._tags, smaller._values
        upper_tags, upper_values = self._tags[half:], self._values[half:]
        tags[:], values[:] = self._tags[:half], self._values[:half]
        for start in range(0, half, _MERGED_SLOTS_MAX):
            end = start + _MERGED_SLOTS_MAX
            is_higher = map(gt, upper_values[start:end], values[start:end])
            for at in compress(range(start, end), is_higher):
                tags[at], values[at] = upper_tags[at], upper_values[at]
        return smaller

    def get(self, fingerprint: int) -> int:
        """Return the access count (LFU) or the last access time in seconds (LRU); 0 if unknown."""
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
        """Halve all access counts, so that keys which are no longer popular can be evicted."""
        for start in range(0, self.slots_count, _HALVED_BYTES_MAX):
            counts = self._values[start : start + _HALVED_BYTES_MAX]
            counts[:] = counts.tobytes().translate(_HALVED)
