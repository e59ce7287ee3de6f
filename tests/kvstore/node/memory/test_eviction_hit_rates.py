"""Hit rates of the eviction policies, beside a model of Redis' ``evict.c``, on a simulated clock.

``benchmarks/eviction.py`` compares them with a real Redis.
"""

from bisect import insort
from hashlib import blake2b
from itertools import islice
from random import Random

import pytest

from benchmarks.eviction import LOADS, ttl_s
from kvstore.node.memory.eviction import Evictor
from kvstore.settings.config import MemoryPolicy
from kvstore.store.data.engine.lru_lfu_tracking import KeyAccessTracker
from kvstore.store.state.entry_payload import NO_ENVELOPE, encode_batch
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from tests.support.in_process.prompt_node import agree_on
from tests.support.states import NOW

KEYS_HELD = 1000
PIPELINE = 20
REQUESTS_PER_S = 200
TICK_MS = 100


class RedisModel:
    """Redis' eviction: 5 samples, a pool of 16, an LRU clock in seconds, and no LFU decay."""

    def __init__(self, policy: MemoryPolicy, keys_max: int) -> None:
        self._kind, self._keys_max, self._random = policy.partition("-")[2], keys_max, Random(2)
        self._buckets: list[list[int]] = [[] for _ in range(2 << keys_max.bit_length())]
        self._ranks: dict[int, int] = {}
        self._pool: list[tuple[int, int]] = []

    def read(self, numbers: list[int], now_ms: int) -> list[int]:
        """Record an access to each of these keys, and return the cache misses."""
        ranks = self._ranks
        for number in filter(ranks.__contains__, numbers):
            if self._kind == "lru":
                ranks[number] = now_ms // 1000
            elif self._kind == "lfu":
                ranks[number] += self._random.random() < 1 / (10 * (ranks[number] - 5) + 1)
        return [number for number in numbers if number not in ranks]

    def write(self, numbers: list[int], now_ms: int) -> None:
        for number in dict.fromkeys(numbers):
            ranks = {"lru": now_ms // 1000, "ttl": now_ms + 1000 * ttl_s(number)}
            self._ranks[number] = ranks.get(self._kind, 5)
            self._bucket(number).insert(0, number)
            if len(self._ranks) > self._keys_max:
                gone = self._choose()
                self._bucket(gone).remove(gone)
                del self._ranks[gone]

    def _bucket(self, number: int) -> list[int]:
        return self._buckets[
            int.from_bytes(blake2b(b"%d" % number).digest()[:4]) % len(self._buckets)
        ]

    def _some_keys(self, count: int) -> list[int]:
        """Sample keys from a random bucket onwards, as Redis' ``dictGetSomeKeys`` does."""
        size, found = len(self._buckets), []
        at, empty_count = self._random.randrange(size), 0
        while len(found) < count:
            found += self._buckets[at % size]
            at, empty_count = at + 1, 0 if self._buckets[at % size] else empty_count + 1
            if empty_count > count:
                at, empty_count = self._random.randrange(size), 0
        return found[:count]

    def _choose(self) -> int:
        while self._kind != "random":
            for number in self._some_keys(5):
                insort(self._pool, (self._ranks[number], number), key=lambda each: each[0])
            del self._pool[16:]
            while self._pool:
                if (number := self._pool.pop(0)[1]) in self._ranks:
                    return number
        return self._random.choice(self._some_keys(15))


class Cache:
    """A real store that tracks key accesses and evicts keys as a primary does."""

    def __init__(self, policy: MemoryPolicy, keys_max: int) -> None:
        self._store, self._keys_max, self._flushed_ms = KeyValueStore(), keys_max, 0
        agree_on(self._store, PROGRAM.level)
        self.accesses = KeyAccessTracker(is_lfu=policy.endswith("lfu"))
        self.accesses.has_archive = True
        self._store.context.local.key_access = self.accesses
        self._evictor = Evictor(policy, Random(3), self.accesses)

    def read(self, numbers: list[int], now_ms: int) -> list[int]:
        """Record an access to each of these keys, and return the cache misses."""
        store = self._store
        if now_ms >= self._flushed_ms + TICK_MS:
            self._flushed_ms = now_ms
            self.accesses.flush(now_ms, store.revision, len(store))
        self.accesses.record(0, [b"%08d" % number for number in numbers])
        return [number for number in numbers if b"%08d" % number not in store.keys]

    def write(self, numbers: list[int], now_ms: int) -> None:
        store, keys = self._store, [b"%08d" % number for number in numbers]
        writes = [
            (NO_ENVELOPE, [b"SET", key, b"v", b"EX", b"%d" % ttl_s(int(key))]) for key in keys
        ]
        if (excess := len(store) + len({*keys}) - self._keys_max) > 0:
            wanted_bytes = excess * store.memory_bytes // len(store)
            writes += self._evictor.choose(store.databases, wanted_bytes)
        if writes:
            store.apply(store.applied_index + 1, encode_batch(now_ms, writes))
        self.accesses.record(0, keys)


def hit_percent(cache: Cache | RedisModel, load: str) -> float:
    numbers, hits = LOADS[load](Random(1), 10 * KEYS_HELD), 0
    warm_up, counted = 5 * KEYS_HELD, 10 * KEYS_HELD
    for done in range(0, warm_up + counted, PIPELINE):
        now_ms = NOW + 1000 * done // REQUESTS_PER_S
        missed = cache.read([*islice(numbers, PIPELINE)], now_ms)
        cache.write(missed, now_ms)
        hits += (PIPELINE - len(missed)) * (done >= warm_up)
    return 100 * hits / counted


@pytest.mark.slow
@pytest.mark.parametrize("load", LOADS)
@pytest.mark.parametrize(
    "policy", ["allkeys-lru", "volatile-lfu", "allkeys-random", "volatile-ttl"]
)
def test_eviction_hit_rate_is_within_two_percentage_points_of_redis(
    policy: MemoryPolicy, load: str
) -> None:
    """Access tracking gets only as much memory as it would in a cache of very small keys."""
    cache = Cache(policy, KEYS_HELD)
    cache.accesses.bytes_max = 45 * KEYS_HELD

    assert abs(hit_percent(cache, load) - hit_percent(RedisModel(policy, KEYS_HELD), load)) <= 2
