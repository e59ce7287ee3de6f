"""One generation of the key accesses that ``kvstore/data/engine/lru_lfu_tracking.py`` records.

A generation may have an entry for every key. A dict grows and is freed in one step, during which no
other thread runs: a second for five million entries. So the entries are spread over several dicts.

Any thread may call any method, without a lock.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import chain, islice
from typing import Final

from kvstore.data.table.moved_objects import Originals, move_int

SHARDS: Final = 64


class AccessGeneration:
    """By fingerprint: the time of the last access in ms (LRU), or the number of accesses (LFU)."""

    def __init__(self) -> None:
        self._shards: list[dict[int, int]] = [{} for _ in range(SHARDS)]

    def __len__(self) -> int:
        return sum(map(len, self._shards))

    def __iter__(self) -> Iterator[int]:
        """The fingerprints. The generation may change meanwhile: each shard is listed in its turn."""
        return chain.from_iterable(map(list, self._shards))

    def get(self, fingerprint: int) -> int:
        """The time or count; 0 if it is unknown."""
        return self._shards[fingerprint % SHARDS].get(fingerprint, 0)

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
        """Move the fingerprints, a shard in each step."""
        for number, shard in enumerate(self._shards):
            before = shard.copy()
            moved = dict(zip(map(move_int, before), before.values(), strict=True))
            self._shards[number] = moved
            moved.update(shard.copy().items() - before.items())  # what came meanwhile
            yield tuple(before)

    def take(self, count: int) -> dict[int, int]:
        """Remove and return ``count`` entries, or all that are left."""
        taken: dict[int, int] = {}
        for shard in filter(None, self._shards):
            with suppress(KeyError):  # it is empty
                taken.update(islice(iter(shard.popitem, None), count - len(taken)))
            if shard:
                break
            shard.clear()  # frees its table
        return taken
