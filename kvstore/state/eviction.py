"""Chooses the keys to evict when the data reaches ``--max-memory``.

The primary chooses, and log entries delete (EVICT, see ``kvstore/data/keys.py``). So all nodes
evict the same keys. All nodes track key accesses (``kvstore/data/engine/lru_lfu_tracking.py``).

As in Redis, a few keys are sampled at random, and the one that the policy ranks lowest is evicted.
They are sampled from a list of all candidates, because a dict has no random key. The list is
rebuilt when half of it is used up, or most of its keys are gone. This takes some 30 ms per million
keys. Newer keys are safe until then.

No I/O, no clock. The caller holds the store lock.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Set
from itertools import islice
from operator import itemgetter
from random import Random
from typing import Final

from kvstore.data.engine.keyspace import Keyspace
from kvstore.data.engine.lru_lfu_tracking import KeyAccessTracker
from kvstore.settings.config import MemoryPolicy
from kvstore.state.entry_payload import IN_DATABASE, Write

SAMPLES: Final = 5  # as Redis' maxmemory-samples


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
        self._classify_key_access = key_access
        self._random = random
        self._is_volatile = policy.startswith("volatile")
        self._kind = policy.partition("-")[2]
        # By the number of the database: keys to draw from, and how many there were at first.
        self._candidates: dict[int, tuple[list[bytes], int]] = {}

    def choose(self, databases: Iterable[Keyspace], wanted_bytes: int) -> Iterator[Write]:
        """EVICT commands that free about this much, or as much as there is."""
        populated = [keys for keys in databases if len(keys)]
        samples = 1 if self._kind == "random" else SAMPLES
        chosen = defaultdict[int, set[bytes]](set)  # by the number of the database
        while wanted_bytes > 0:
            drawn = [
                (self._eviction_rank(keys, key), keys, key)
                for keys in populated
                for key in islice(self._sample(keys, chosen[keys.number]), samples)
            ]
            if not drawn:
                return
            _, keys, key = least = min(drawn, key=itemgetter(0))
            for one in drawn:
                if one is not least:
                    self._candidates[one[1].number][0].append(one[2])  # back to the list
            chosen[keys.number].add(key)
            wanted_bytes -= keys.memory_usage(key)
            yield IN_DATABASE[keys.number], [b"EVICT", key, b"%d" % keys.version(key)]

    def _candidate_list(self, keys: Keyspace, chosen: Set[bytes]) -> list[bytes]:
        names, count = self._candidates.get(keys.number, ([], 0))
        if 2 * len(names) <= count:
            names = list(keys.keys_with_expiry() if self._is_volatile else keys)
            if chosen:  # and not deleted yet
                names = [key for key in names if key not in chosen]
            self._candidates[keys.number] = names, len(names)
        return names

    def _sample(self, keys: Keyspace, chosen: Set[bytes]) -> Iterator[bytes]:
        """Remove and yield random keys from the candidate list that can still be evicted.

        If most of the list's keys are gone, as after FLUSHALL, the rest are a biased sample: they
        are the ones that clients use. So the list is rebuilt at once.
        """
        gone_count = 0
        while names := self._candidate_list(keys, chosen):
            at = int(self._random.random() * len(names))
            names[at], names[-1] = names[-1], names[at]
            key = names.pop()
            if (
                key in keys
                and key not in chosen
                and not (self._is_volatile and keys.expiry_of(key) is None)
            ):
                yield key
            elif (gone_count := gone_count + 1) > SAMPLES:
                del self._candidates[keys.number]
                gone_count = 0

    def _eviction_rank(self, keys: Keyspace, key: bytes) -> tuple[int, ...]:
        """The sort key for eviction, lowest first. Ties go to the key that was changed longest ago."""
        if not keys.is_alive(key):
            return -1, 0  # it has expired, and is about to go in any case
        version = keys.version(key)
        match self._kind:
            case "ttl":
                return keys.expiry_ms(key) or 0, version
            case "random":
                return 0, self._random.getrandbits(32)
        return *self._classify_key_access.eviction_rank(keys.number, key, version), version
