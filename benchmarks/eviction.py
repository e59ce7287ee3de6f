"""Compares the hit rate of each eviction policy with that of Redis.

    python -m benchmarks.eviction [--only allkeys-lfu] [--load defragmentation]

For each policy, one node and one redis-server are caches that hold the same number of keys. A client
reads keys from both in step, and writes those that it misses. Both tell access times apart by the
second, so the requests are paced. All policies run at once, for four minutes.

In the Zipf load with scans, a third of the requests go to keys that never come again. The repeated scan
reads 1,500 keys in turn. It favours uneven sampling, so Redis' random policies, which pick some keys
less often than others, gain about three points there.

The defragmentation takes only some seconds. A cache holds 2,000 keys that are in use and 8,000 that
are not. New keys push out 3,000 of them, while another client sends MEMORY PURGE again and again.
The figure is the hit rate of the keys in use afterwards.
"""

import argparse
import itertools
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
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
DEFRAGMENTATION: Final = "defragmentation"
# A table of this many keys is split into shards, which are defragmented one by one.
SHARDED_KEYS: Final = 10_000
USED_KEYS: Final = 2000
NEW_KEYS: Final = 3000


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


def measure_defragmentation(client: Any, policy: str) -> Mapping[str, float]:
    """The hit rate in percent of the keys in use, after eviction during a defragmentation."""

    def write(numbers: range) -> None:
        for start in range(0, len(numbers), PIPELINE):
            writes = client.pipeline(transaction=False)
            for number in numbers[start : start + PIPELINE]:
                writes.set(f"{number:08}", VALUE, ex=ttl_s(number))
            writes.execute()

    def count_hits() -> int:
        return sum(client.get(f"{number:08}") is not None for number in range(USED_KEYS))

    client.config_set("maxmemory", 0, "maxmemory-policy", policy)
    client.flushall()
    write(range(SHARDED_KEYS))
    time.sleep(2)
    count_hits()
    client.config_set("maxmemory", client.info("memory")["used_memory"])
    with ThreadPoolExecutor(1, "writer") as pool:
        writing = pool.submit(write, range(SHARDED_KEYS, SHARDED_KEYS + NEW_KEYS))
        while not writing.done():
            client.memory_purge()
        writing.result()
    return {"hit_percent": round(100 * count_hits() / USED_KEYS, 1), "keys": client.dbsize()}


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


def measure_loads(
    loads: Sequence[str], clients: Sequence[Any], policy: str
) -> Mapping[str, object]:
    rates = {}
    for load in loads:
        if load == DEFRAGMENTATION:
            runs = [measure_defragmentation(client, policy) for client in clients]
        else:
            runs = measure(clients, policy, load)
        rates[load] = dict(zip(("kv", "redis"), runs, strict=True))
        print_progress(f"{policy}, {load}: {rates[load]}")
    return rates


def main() -> int:
    parser = argparse.ArgumentParser(
        description="Hit rates of the eviction policies, beside Redis."
    )
    parser.add_argument("--only", choices=POLICIES, action="append", help="measure this policy")
    loads = [*LOADS, DEFRAGMENTATION]
    parser.add_argument("--load", choices=loads, action="append", help="measure this load")
    args = parser.parse_args()
    require_programs("redis-server")
    policies = args.only or POLICIES
    with scratch_directory() as directory, ExitStack() as stack:
        clients = [start_servers(stack, directory / policy) for policy in policies]
        version = clients[0][1].info("server")["redis_version"]
        with ThreadPoolExecutor(len(policies), "eviction") as pool:
            runs = pool.map(partial(measure_loads, args.load or loads), clients, policies)
            rates = dict(zip(policies, runs, strict=True))
    note = f"Redis {version}; {COUNTED_REQUESTS:,} requests for each paced load, {REQUESTS_PER_S} a second."
    print(f"{eviction_table({'rates': rates})}\n\n{note}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
