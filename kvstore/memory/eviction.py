"""Chooses the keys to evict when the data reaches ``--max-memory``.

The primary chooses the keys, and deletes them with EVICT entries in the log (see
``kvstore/data/keys.py``). So all nodes evict the same keys. All nodes track key accesses
(``kvstore/data/engine/lru_lfu_tracking.py``).

As in Redis, a few keys are sampled at random for each eviction. They join a *pool* of the best
candidates so far, and the candidate that the policy ranks lowest is evicted. Every key can be
sampled from the moment it is written (``kvstore/data/engine/key_sampler.py``).

This module does no I/O and reads no clock. The caller holds the store lock.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Container, Iterable, Iterator, Mapping
from operator import itemgetter
from random import Random
from typing import Final

from kvstore.data.engine.key_sampler import KeySampler
from kvstore.data.engine.keyspace import Keyspace
from kvstore.data.engine.lru_lfu_tracking import KeyAccessTracker
from kvstore.settings.config import MemoryPolicy
from kvstore.state.entry_payload import IN_DATABASE, Write

# How many keys are sampled for each eviction, by policy. The numbers are tuned to give the same hit
# rates as Redis: see ``benchmarks/eviction.py``. They differ from Redis' five, because Redis
# samples neighboring keys, while our samples are independent.
SAMPLES: Final = {"lru": 4, "lfu": 6, "ttl": 5, "random": 1}
POOL_SIZE: Final = 16  # as in Redis
# If the data is far over the limit, for example because the limit was lowered, the cron evicts it
# in steps of at most this many keys. Choosing them takes about 15 ms.
BACKLOG_KEYS_MAX: Final = 200

_Candidate = tuple[int, int, bytes]  # rank, database and key
_RANK: Final = itemgetter(0)


def has_candidates(policy: MemoryPolicy, databases: Iterable[Keyspace]) -> bool:
    """Whether there is a key that this policy may delete."""
    if policy == "noeviction":
        return False
    if policy.startswith("volatile"):
        return any(keys.expiring_count for keys in databases)
    return any(map(len, databases))


class Evictor:
    """Chooses the keys to evict under one policy."""

    def __init__(self, policy: MemoryPolicy, random: Random, key_access: KeyAccessTracker) -> None:
        """``key_access`` has the LRU or LFU data, if the policy needs it."""
        self.policy = policy
        self._key_access = key_access
        self._random = random
        self._is_volatile = policy.startswith("volatile")
        self._kind = policy.partition("-")[2]
        # The best candidates for eviction so far, best first. A key's rank is the one that it had
        # when it was sampled, and may be outdated.
        self._pool: list[_Candidate] = []

    def choose(
        self, databases: Iterable[Keyspace], wanted_bytes: int, backlog_bytes: int = 0
    ) -> Iterator[Write]:
        """Yield EVICT commands that free about ``wanted_bytes``, or as much as possible.

        ``backlog_bytes`` is an extra amount that is less urgent. It is freed only while fewer than
        BACKLOG_KEYS_MAX keys have been chosen in total.
        """
        populated = {keys.number: keys for keys in databases if len(keys)}
        samplers = {
            number: keys.sampler(only_expiring=self._is_volatile)
            for number, keys in populated.items()
        }
        chosen: dict[tuple[int, bytes], int] = {}  # the version of each chosen (database, key)
        try:
            while any(sampler.count for sampler in samplers.values()):
                if wanted_bytes <= (-backlog_bytes if len(chosen) < BACKLOG_KEYS_MAX else 0):
                    break
                for number, sampler in samplers.items():
                    self._fill_pool(populated[number], sampler)
                if (best := self._pop_best(populated, chosen)) is not None:
                    keys, key = best
                    chosen[keys.number, key] = keys.version(key)
                    samplers[keys.number].remove(key)
                    wanted_bytes -= keys.memory_usage(key)
        finally:
            # The loop took each chosen key out of its sampler, so as not to draw it twice. Put the
            # keys back, because their EVICT commands may never be committed.
            for number, key in chosen:
                samplers[number].add(key)
        for (number, key), version in chosen.items():
            yield IN_DATABASE[number], [b"EVICT", key, b"%d" % version]

    def _fill_pool(self, keys: Keyspace, sampler: KeySampler) -> None:
        pool = self._pool
        for _ in range(SAMPLES[self._kind]):
            if (key := sampler.draw(self._random.random)) is not None:
                rank = self._eviction_rank(keys, key)
                if len(pool) < POOL_SIZE or rank < pool[-1][0]:
                    insort(pool, (rank, keys.number, key), key=_RANK)
                    del pool[POOL_SIZE:]

    def _pop_best(
        self, databases: Mapping[int, Keyspace], chosen: Container[tuple[int, bytes]]
    ) -> tuple[Keyspace, bytes] | None:
        """Pop the best candidate that can still be evicted, and was not used since it was sampled."""
        pool = self._pool
        if self._kind == "random":
            # Other policies keep the unused candidates for the next eviction. The random policy
            # must draw new keys each time, so it drops them.
            self._pool = []
        while pool:
            rank, number, key = pool.pop(0)
            keys = databases.get(number)
            if keys is None or key not in keys or (number, key) in chosen:
                continue
            if self._is_volatile and keys.expiry_of(key) is None:
                continue
            if self._kind == "random" or self._eviction_rank(keys, key) <= rank:
                return keys, key
        return None

    def _eviction_rank(self, keys: Keyspace, key: bytes) -> int:
        """Return a key's rank for eviction. The key with the lowest rank is evicted first.

        As in Redis, LRU ranks are coarse, so chance decides among keys of about the same age. An
        exact order would be worse: a loop over slightly more keys than fit would always find its
        next key just evicted.
        """
        if not keys.is_alive(key):
            return -1  # it has expired, and is about to go in any case
        match self._kind:
            case "ttl":
                return keys.expiry_ms(key) or 0
            case "random":
                return self._random.getrandbits(32)
        version, now_ms = keys.version(key), keys.context.now_ms
        return self._key_access.eviction_rank(keys.number, key, version, now_ms)
