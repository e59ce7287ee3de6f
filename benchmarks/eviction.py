"""Compares the hit rate of each eviction policy with that of Redis.

    python -m benchmarks.eviction [--only allkeys-lfu]

For each policy, one node and one redis-server are caches that hold the same number of keys. A client
reads keys from both in step, and writes those that it misses. Both tell access times apart by the
second, so the requests are paced. All policies run at once, for four minutes.

In the Zipf load with scans, a third of the requests go to keys that never come again. The repeated scan
reads 1,500 keys in turn. It favours uneven sampling, so Redis' random policies, which pick some keys
less often than others, gain about three points there.
"""

from __future__ import annotations

import argparse
import itertools
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import Any, Final, get_args

import redis

from benchmarks.harness.doc_tables import eviction_table
from benchmarks.harness.report import print_progress
from benchmarks.harness.systems import (
    HOST,
    KVCluster,
    Processes,
    require_programs,
    scratch_directory,
    wait_until,
)
from kvstore.manager.ports import find_free_ports
from kvstore.settings.config import MemoryPolicy

POLICIES: Final = [policy for policy in get_args(MemoryPolicy) if policy != "noeviction"]
HELD_KEYS: Final = 1000
ALL_KEYS: Final = 10 * HELD_KEYS
WARM_UP_REQUESTS: Final = 5000
COUNTED_REQUESTS: Final = 10_000
REQUESTS_PER_S: Final = 200
PIPELINE: Final = 20
VALUE: Final = b"v" * 1000


def zipf(random: Random, keys_count: int) -> Iterator[int]:
    """Key numbers, of which the n-th is asked for 1/n as often as the first."""
    weights = [*itertools.accumulate(1 / rank for rank in range(1, keys_count + 1))]
    while True:
        yield from random.choices(range(keys_count), cum_weights=weights, k=1000)


def zipf_with_scans(random: Random, keys_count: int) -> Iterator[int]:
    """Like ``zipf``, but a third of the time a scan reads keys that never come again."""
    popular, once = zipf(random, keys_count), itertools.count(keys_count)
    while True:
        yield from itertools.islice(popular, keys_count // 5)
        yield from itertools.islice(once, keys_count // 10)


def loop(random: Random, keys_count: int) -> Iterator[int]:
    """A scan over half as many keys again as the cache holds, over and over."""
    return itertools.cycle(range(keys_count * 3 // 20))


LOADS: Final[Mapping[str, Callable[[Random, int], Iterator[int]]]] = {
    "Zipf": zipf,
    "Zipf with scans": zipf_with_scans,
    "repeated scan": loop,
}


def ttl_s(number: int) -> int:
    """A key's TTL: between one and two hours."""
    return 3600 + number * 7919 % 3600


class Cache:
    """A server that is used as a cache, and its counts."""

    def __init__(self, client: Any, policy: str) -> None:
        self._client = client
        self.hits = 0
        self.sizes: list[int] = []  # the number of keys after each pipeline
        client.config_set("maxmemory", 0, "maxmemory-policy", policy)
        client.flushall()

    def request(self, numbers: Sequence[int]) -> None:
        """Read these keys, and write the missing ones."""
        reads = self._client.pipeline(transaction=False)
        for number in numbers:
            reads.get(f"{number:08}")
        missed = [n for n, value in zip(numbers, reads.execute(), strict=True) if value is None]
        self.hits += len(numbers) - len(missed)
        writes = self._client.pipeline(transaction=False)
        for number in missed:
            writes.set(f"{number:08}", VALUE, ex=ttl_s(number))
        self.sizes.append(writes.dbsize().execute()[-1])
        if len(self.sizes) % 5 == 0:
            self._hold_keys()

    def _hold_keys(self) -> None:
        """Set the limit at which the cache holds HELD_KEYS, and correct it as buffers change."""
        limit = int(self._client.config_get("maxmemory")["maxmemory"])
        if limit:
            limit += (HELD_KEYS - self.sizes[-1]) * len(VALUE) // 2
        elif self.sizes[-1] >= HELD_KEYS:
            limit = self._client.info("memory")["used_memory"]
        self._client.config_set("maxmemory", limit)


def measure(clients: Sequence[Any], policy: str, load: str) -> list[Mapping[str, float]]:
    """The hit rate in percent, and the mean number of keys, for each server."""
    caches = [Cache(client, policy) for client in clients]
    numbers, began_s = LOADS[load](Random(1), ALL_KEYS), time.monotonic()
    for done in range(0, WARM_UP_REQUESTS + COUNTED_REQUESTS, PIPELINE):
        time.sleep(max(0, began_s + done / REQUESTS_PER_S - time.monotonic()))
        batch = [*itertools.islice(numbers, PIPELINE)]
        for cache in caches:
            if done == WARM_UP_REQUESTS:
                cache.hits, cache.sizes = 0, []
            cache.request(batch)
    return [
        {
            "hit_percent": round(100 * cache.hits / COUNTED_REQUESTS, 1),
            "keys": round(sum(cache.sizes) / len(cache.sizes)),
        }
        for cache in caches
    ]


def _is_listening(port: int) -> bool:
    with socket.create_connection((HOST, port)):
        return True


def start_servers(stack: ExitStack, directory: Path) -> list[Any]:
    """Start a node and a Redis, and return a client of each."""
    cluster, processes = KVCluster(nodes=1), Processes()
    cluster.flags = ("--fsync", "no")
    stack.callback(cluster.stop)
    stack.callback(processes.stop)
    cluster.start(directory)
    (port,) = find_free_ports(1)
    processes.spawn_redis(directory, port)
    wait_until(lambda: _is_listening(port), "Redis")
    return [redis.Redis(HOST, each) for each in (cluster.port, port)]


def measure_loads(clients: Sequence[Any], policy: str) -> Mapping[str, object]:
    rates = {}
    for load in LOADS:
        rates[load] = dict(zip(("kv", "redis"), measure(clients, policy, load), strict=True))
        print_progress(f"{policy}, {load}: {rates[load]}")
    return rates


def main() -> int:
    parser = argparse.ArgumentParser(
        description="Hit rates of the eviction policies, beside Redis."
    )
    parser.add_argument("--only", choices=POLICIES, action="append", help="measure this policy")
    args = parser.parse_args()
    require_programs("redis-server")
    policies = args.only or POLICIES
    with scratch_directory() as directory, ExitStack() as stack:
        clients = [start_servers(stack, directory / policy) for policy in policies]
        version = clients[0][1].info("server")["redis_version"]
        with ThreadPoolExecutor(len(policies), "eviction") as pool:
            rates = dict(zip(policies, pool.map(measure_loads, clients, policies), strict=True))
    note = f"Redis {version}; {COUNTED_REQUESTS:,} requests for each figure, {REQUESTS_PER_S} a second."
    print(f"{eviction_table({'rates': rates})}\n\n{note}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
