"""``AccessGeneration``: the key accesses of one period of time, for LRU and LFU.

``kvstore/store/data/engine/lru_lfu_tracking.py`` keeps two of these, for the current period and the one
before.

A generation may have an entry for every key. Python resizes or frees a dict in one step, during
which no other thread runs. For five million entries that takes a second, so the entries are spread
over several dicts, the *shards*.

Any thread may call any method, without a lock.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain, islice
from typing import Final

from kvstore.store.data.table.moved_objects import Originals, move_int
from kvstore.store.data.table.untracked import untrack

SHARDS: Final = 64


class AccessGeneration:
    """Maps a key's fingerprint (CRC-32) to its last access time in ms (LRU) or access count (LFU)."""

    def __init__(self) -> None:
        self._shards: list[dict[int, int]] = [untrack({}) for _ in range(SHARDS)]

    def __len__(self) -> int:
        return sum(map(len, self._shards))

    def __iter__(self) -> Iterator[int]:
        """Iterate over the CRCs of the recorded key names. Safe while other threads write."""
        return chain.from_iterable(map(list, self._shards))

    def get(self, fingerprint: int) -> int:
        """Return the last access time (LRU) or the access count (LFU); 0 if unknown."""
        return self._shards[fingerprint % SHARDS].get(fingerprint, 0)

    def get_all(self, fingerprints: Iterable[int]) -> list[int]:
        shards = self._shards
        return [shards[each % SHARDS].get(each, 0) for each in fingerprints]

    def update(self, values: Mapping[int, int]) -> None:
        shards = self._shards
        for fingerprint, value in values.items():
            shards[fingerprint % SHARDS][fingerprint] = value

    def add_counts(self, counts: Mapping[int, int]) -> None:
        shards = self._shards
        for fingerprint, count in counts.items():
            shard = shards[fingerprint % SHARDS]
            shard[fingerprint] = shard.get(fingerprint, 0) + count

    def forget(self, fingerprint: int) -> None:
        self._shards[fingerprint % SHARDS].pop(fingerprint, None)

    def defragment(self) -> Iterator[Originals]:
        """Defragment memory by replacing the dicts' keys with fresh copies, one dict at a time.

        After each dict, yield the replaced key objects, which the caller frees.
        """
        for number, shard in enumerate(self._shards):
            before = shard.copy()
            moved = dict(zip(map(move_int, before), before.values(), strict=True))
            self._shards[number] = untrack(moved)
            # Other threads may have written to the old dict while it was being copied. Add what
            # they wrote to the new dict.
            moved.update(shard.copy().items() - before.items())
            yield tuple(before)

    def take(self, count: int) -> dict[int, int]:
        """Remove and return ``count`` entries, or all that are left."""
        taken: dict[int, int] = {}
        for shard in filter(None, self._shards):
            with suppress(KeyError):  # ``popitem`` raises once the shard is empty
                taken.update(islice(iter(shard.popitem, None), count - len(taken)))
            if shard:
                break
            shard.clear()  # an emptied dict keeps its hash table until it is cleared
        return taken
