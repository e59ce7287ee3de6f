"""Chooses the keys to evict when the data reaches ``--max-memory``.

The primary chooses the keys, and deletes them with EVICT entries in the log (see
``kvstore/store/data/keys.py``). So all nodes evict the same keys. All nodes track key accesses
(``kvstore/store/data/engine/lru_lfu_tracking.py``).

As in Redis, a few keys are sampled at random for each eviction, and those that the policy ranks
lowest are evicted. The samples for a whole batch of evictions are drawn and ranked at once. The best
of the others stay in a *pool*, and are ranked again with the next batch. Every key can be sampled
soon after it is written (``kvstore/store/data/engine/key_sampler.py``).

This module does no I/O and reads no clock. The caller holds the store lock.
"""

from collections.abc import Iterable, Mapping
from itertools import repeat
from operator import itemgetter
from random import Random
from typing import Final

from kvstore.settings.config import MemoryPolicy
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.lru_lfu_tracking import KeyAccessTracker
from kvstore.store.state.entry_payload import IN_DATABASE, Write

# How many keys are sampled for each eviction, by policy. The numbers are tuned to give the same hit
# rates as Redis: see ``benchmarks/eviction.py``. They differ from Redis' five, because Redis
# samples neighboring keys, while our samples are independent.
SAMPLES: Final = {"lru": 4, "lfu": 6, "ttl": 5, "random": 1}
POOL_SIZE: Final = 16  # as in Redis
# Keys are chosen in rounds of at most this many, which bounds the memory for their samples.
_ROUND_KEYS_MAX: Final = 256

_Candidate = tuple[int, int, bytes, int]  # rank, database, key and version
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
        self._pool: list[_Candidate] = []  # the best candidates that were left over
        self._last_round = 1, 1  # how many keys the last round has chosen, and their mean size
        self.chosen_bytes = 0  # the memory of the keys that the last ``choose`` has returned

    def choose(
        self,
        databases: Iterable[Keyspace],
        wanted_bytes: int,
        backlog_bytes: int = 0,
        keys_max: int = 0,
    ) -> list[Write]:
        """Return EVICT commands that free about ``wanted_bytes``, or as much as possible.

        ``backlog_bytes`` is an extra amount that is less urgent. It is freed only while fewer than
        ``keys_max`` keys have been chosen in total.
        """
        populated = {keys.number: keys for keys in databases if len(keys)}
        chosen: dict[int, set[bytes]] = {number: set() for number in populated}
        writes: list[Write] = []
        self.chosen_bytes = 0

        def is_enough() -> bool:
            return wanted_bytes <= (-backlog_bytes if len(writes) < keys_max else 0)

        while not is_enough():
            # Guess how many keys it takes. Too many samples would make LRU too exact: see ``_rank``.
            last_count, key_bytes = self._last_round
            backlog_count = min((wanted_bytes + backlog_bytes) // key_bytes, keys_max - len(writes))
            count = max(1, -(-wanted_bytes // key_bytes), backlog_count)
            count = min(count, 2 * last_count, 1 + _ROUND_KEYS_MAX // max(1, len(populated)))
            if (candidates := self._rank_candidates(populated, chosen, count)) is None:
                break
            taken, before_bytes = 0, wanted_bytes
            for _, number, key, version in candidates[:count]:
                writes.append((IN_DATABASE[number], [b"EVICT", key, b"%d" % version]))
                chosen[number].add(key)
                wanted_bytes -= populated[number].memory_usage(key)
                taken += 1
                if is_enough():
                    break
            if taken:
                self.chosen_bytes += before_bytes - wanted_bytes
                self._last_round = taken, (before_bytes - wanted_bytes) // taken
            # The random policy must draw new keys each time.
            self._pool = [] if self._kind == "random" else candidates[taken : taken + POOL_SIZE]
        return writes

    def _rank_candidates(
        self, databases: Mapping[int, Keyspace], chosen: Mapping[int, set[bytes]], count: int
    ) -> list[_Candidate] | None:
        """Sample keys for ``count`` evictions, and return them with the pool's, the best first.

        Return None if all evictable keys are chosen already.
        """
        candidates: list[_Candidate] = []
        has_more = False
        for number, keys in databases.items():
            sampler = keys.sampler(only_expiring=self._is_volatile)
            if sampler.count > len(chosen[number]):
                has_more = True
                names = [key for _, its_number, key, _ in self._pool if its_number == number]
                names += sampler.draw(
                    count * SAMPLES[self._kind], self._random.random, chosen[number]
                )
                versions = keys.versions(names, only_expiring=self._is_volatile)
                ranks = self._rank(keys, versions)
                if keys.may_have_expired_keys():  # An expired key is about to go in any case.
                    ranks = [
                        rank if keys.is_alive(key) else -1
                        for key, rank in zip(versions, ranks, strict=True)
                    ]
                candidates += zip(ranks, repeat(number), versions, versions.values())
        return sorted(candidates, key=_RANK) if has_more else None

    def _rank(self, keys: Keyspace, versions: Mapping[bytes, int]) -> list[int]:
        """Return the rank of each key in ``versions``. The lowest rank is evicted first.

        As in Redis, LRU ranks are coarse, so chance decides among keys of about the same age. An
        exact order would be worse: a loop over slightly more keys than fit would always find its
        next key just evicted.
        """
        match self._kind:
            case "ttl":
                ranks = [keys.expiry_ms(key) or 0 for key in versions]
            case "random":
                ranks = [self._random.getrandbits(32) for _ in versions]
            case _:
                ranks = self._key_access.eviction_ranks(keys.number, versions, keys.context.now_ms)
        return ranks
