"""Measures what eviction and expiry cost, beside one Redis with ``appendfsync always``.

    python -m benchmarks.full_cache
    python -m benchmarks.full_cache --only allkeys-lru,expiry --tree . --tree ../before --runs 3

A cache holds about 300,000 keys of 500 bytes. For each policy, 50 connections send ``SET`` of new
keys, in turn to a cache at its memory limit and to one without a limit. Under ``allkeys-lru`` they
also send a mix of nine reads to one write, use pipelines of 16, and talk to a secondary. The client
of the mix is written in Python, and limits Redis' rate. Each run begins on an idle machine, so the
background work that outlasts a run is not timed.

In ``expiry``, 100,000 keys expire at once. In ``halving``, the limit is halved. Each happens beside
a client that writes 100 times a second, and again beside 50 that saturate the primary.
"""

import argparse
import itertools
import random
import selectors
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil
import redis

from benchmarks.harness.report import (
    chosen_names,
    machine_facts,
    print_progress,
    report,
)
from benchmarks.harness.systems import (
    HOST,
    ROOT,
    KVCluster,
    Processes,
    require_programs,
    run_redis_benchmark,
    scratch_directory,
    source_tree,
    wait_until,
)
from benchmarks.harness.workload import LoadError
from kvstore.manager.ports import find_free_ports
from kvstore.protocol.resp import encode_request

KEYS: Final = 300_000
EXPIRING_KEYS: Final = 100_000
VALUE: Final = "x" * 500
CONNECTIONS: Final = 50
REQUESTS: Final = 60_000  # in one run without pipelines, so that five runs replace the whole cache
EXPIRY_LEAD_S: Final = 12  # The expiring keys must all be written in this time.
LIMITS: Final = {"kv": 256 << 20, "redis": 180 << 20}  # Each holds about KEYS keys.


class Load(NamedTuple):
    """What the 50 connections send, and to which node."""

    kind: str = "SET"
    pipeline: int = 1
    node: str = "primary"


LOADS: Final = {
    "allkeys-lru": [
        *itertools.starmap(
            Load, itertools.product(("mix", "SET"), (1, 16), ("primary", "secondary"))
        )
    ],
    "allkeys-lfu": [Load()],
    "volatile-lru": [Load()],
}


def wait_until_idle() -> None:
    """Let saves, compactions and defragmentations end, so that they slow no other cache's run."""
    wait_until(lambda: psutil.cpu_percent(interval=1) < 15, "an idle machine")


class Cache:
    """A running cluster or Redis, and the loads on it."""

    def __init__(self, ports: dict[str, int], limit: int) -> None:
        self.ports, self._limit = ports, limit
        self.client: Any = redis.Redis(HOST, ports["primary"], socket_timeout=60)
        self._options: tuple[str, ...] = ()
        self._written = 0

    def set_limit(self, share: float) -> None:
        self.client.config_set("maxmemory", int(share * self._limit))

    def count(self, name: str) -> int:
        return int(self.client.info("stats")[name])

    def fits(self) -> bool:
        memory = self.client.info("memory")
        return bool(memory["used_memory"] <= 1.002 * memory["maxmemory"])

    def _set_policy(self, policy: str) -> None:
        self._options = ("EX", "3600") if policy.startswith("volatile") else ()
        self.client.config_set("maxmemory-policy", policy)

    def load_without_limit(self, policy: str) -> None:
        self._set_policy(policy)
        self.send(KEYS, 50, self._write)

    def fill(self, policy: str) -> None:
        """Write new keys until the cache evicts."""
        self._set_policy(policy)
        self.set_limit(1)
        evicted = self.count("evicted_keys")
        while self.count("evicted_keys") == evicted:
            self.send(10_000, 50, self._write)

    def _write(self, *options: str) -> bytes:
        self._written += 1
        argv = "SET", f"key:{self._written:012}", VALUE, *(options or self._options)
        return encode_request([each.encode() for each in argv])

    def _read_or_write(self) -> bytes:
        if random.random() < 0.1:
            return self._write()
        return b"*2\r\n$3\r\nGET\r\n$16\r\nkey:%012d\r\n" % (
            self._written - random.randrange(KEYS // 2)
        )

    def send(
        self, count: int, pipeline: int, make: Callable[[], bytes], node: str = "primary"
    ) -> float:
        """Send ``count`` requests from all connections, and return their number per second."""
        turns = [b"".join(make() for _ in range(pipeline)) for _ in range(count // pipeline)]
        with ExitStack() as stack, selectors.DefaultSelector() as selector:
            awaited: dict[Any, int] = {}
            for _ in range(CONNECTIONS):
                client = stack.enter_context(socket.create_connection((HOST, self.ports[node])))
                selector.register(client, selectors.EVENT_READ)
                awaited[client] = 0
            began_s, ready = time.monotonic(), [*awaited]
            while True:
                for client in ready:
                    if awaited[client]:
                        data = client.recv(1 << 16)
                        awaited[client] -= data.count(b"$") + data.count(b"+")
                    if turns and not awaited[client]:
                        client.sendall(turns.pop())
                        awaited[client] = pipeline
                if not any(awaited.values()):
                    break
                if not (ready := [key.fileobj for key, _ in selector.select(30)]):
                    raise LoadError("a request was refused, or got no reply")
            return count / (time.monotonic() - began_s)

    def measure_rate(self, load: Load) -> float:
        count = REQUESTS * (1 if load.pipeline == 1 else 4)
        if load.kind == "mix":
            rate = self.send(count, load.pipeline, self._read_or_write, load.node)
        else:
            args = "SET", "new:__rand_int__", VALUE, *self._options
            port = self.ports[load.node]
            rate = run_redis_benchmark(
                port, args, CONNECTIONS, count, 10**9, pipeline=load.pipeline
            ).rps
        wait_until_idle()
        return rate

    def begin_expiry(self) -> Callable[[], bool]:
        """Return when the keys expire, with a function that says whether all of them are freed."""
        self.fill("allkeys-lru")
        self.set_limit(0)
        at_s, total = time.time() + EXPIRY_LEAD_S, self.count("expired_keys") + EXPIRING_KEYS
        self.send(EXPIRING_KEYS, 50, lambda: self._write("PXAT", f"{1000 * at_s:.0f}"))
        if time.time() > at_s:
            raise LoadError("the keys expired before all were written: the machine is too busy")
        time.sleep(at_s - time.time())
        return lambda: self.count("expired_keys") >= total

    def begin_halving(self) -> Callable[[], bool]:
        self.fill("allkeys-lru")
        wait_until_idle()
        self.set_limit(0.5)
        return self.fits

    def measure_cleanup(self, begin: Callable[[Cache], Callable[[], bool]]) -> dict[str, float]:
        is_done, longest_s = begin(self), 0.0
        began_s = time.monotonic()
        while not is_done():
            for _ in range(5):
                sent_s = time.monotonic()
                self.client.incr("counter")
                longest_s = max(longest_s, time.monotonic() - sent_s)
                time.sleep(0.01)
        took_s = time.monotonic() - began_s
        is_done = begin(self)
        args = "SET", "busy:__rand_int__", "1"
        busy = run_redis_benchmark(self.ports["primary"], args, CONNECTIONS, REQUESTS, 1000)
        wait_until(is_done, "the end of the cleanup")
        return {"took_s": took_s, "wait_s": longest_s, "busy_rps": busy.rps}


CLEANUPS: Final = {"expiry": Cache.begin_expiry, "halving": Cache.begin_halving}


@contextmanager
def start_cache(tree: Path | None) -> Iterator[Cache]:
    """Start a cluster with the code of ``tree``, or a Redis if that is None."""
    with scratch_directory() as directory, ExitStack() as stack:
        if tree is None:
            processes, (port,) = Processes(), find_free_ports(1)
            stack.callback(processes.stop)
            flags = "--appendonly yes --appendfsync always --auto-aof-rewrite-percentage 0"
            processes.spawn_redis(directory, port, *flags.split())
            wait_until(lambda: not socket.create_connection((HOST, port)).close(), "Redis")
            yield Cache({"primary": port}, LIMITS["redis"])
        else:
            cluster = KVCluster(tree=tree)
            stack.callback(cluster.stop)
            cluster.start(directory)
            other = next(node.port for node in cluster.manager.nodes if node.port != cluster.port)
            yield Cache({"primary": cluster.port, "secondary": other}, LIMITS["kv"])


Run = tuple[Path | None, Load, dict[str, float]]  # a tree, its load, and the figures of one run


def measure_load(policy: str, load: Load, trees: list[Path | None], runs: int) -> Iterator[Run]:
    """Yield the rates of a full cache and of one with room. All caches take turns."""
    with ExitStack() as stack:
        # Lifting one cache's limit would not do: the cleanup after that would slow its next run.
        pairs = {tree: [stack.enter_context(start_cache(tree)) for _ in range(2)] for tree in trees}
        for full, roomy in pairs.values():
            full.fill(policy)
            roomy.load_without_limit(policy)
        wait_until_idle()
        for _, tree in itertools.product(range(runs), trees):
            full_rps, room_rps = (cache.measure_rate(load) for cache in pairs[tree])
            rates = {"room_rps": room_rps, "full_rps": full_rps, "ratio": full_rps / room_rps}
            yield tree, load, {**rates, "keys": pairs[tree][0].client.dbsize()}


def measure(name: str, trees: list[Path | None], runs: int) -> Iterator[Run]:
    """Yield each run of one policy or cleanup."""
    if name in LOADS:
        for load in LOADS[name]:
            able = [tree for tree in trees if tree or load.node == "primary"]
            yield from measure_load(name, load, able, runs)
        return
    with ExitStack() as stack:
        caches = {tree: stack.enter_context(start_cache(tree)) for tree in trees}
        for _, tree in itertools.product(range(runs), trees):
            wait_until_idle()
            yield tree, Load(), caches[tree].measure_cleanup(CLEANUPS[name])


def describe_run(name: str, run: Run) -> dict[str, Any]:
    """Print a run as progress, and return it as it is recorded."""
    tree, load, found = run
    system = "Redis" if tree is None else "KV Store" if tree == ROOT else tree.name
    figures = {figure: round(value, 3) for figure, value in found.items()}
    print_progress(f"{system}, {name}, {' '.join(map(str, load))}: {figures}")
    return {"system": system, "name": name, **load._asdict(), "figures": figures}


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.full_cache",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    names = [*LOADS, *CLEANUPS]
    parser.add_argument("--only", metavar="NAME,...", help=f"which of {','.join(names)}")
    parser.add_argument("--runs", type=int, default=5, help="of each row (default: %(default)s)")
    parser.add_argument(
        "--tree", type=source_tree, action="append", help="a checkout to measure; may be repeated"
    )
    args = parser.parse_args()
    if args.runs < 1:
        parser.error("--runs must be positive")
    require_programs("redis-server", "redis-benchmark")
    with scratch_directory() as directory:
        machine = machine_facts(directory)
    trees = args.tree or [ROOT, None]
    runs = [
        describe_run(name, run)
        for name in chosen_names(parser, args.only, names)
        for run in measure(name, trees, args.runs)
    ]
    report("full_cache", machine, {"runs": runs}, note=f"Medians of {args.runs} runs.")


if __name__ == "__main__":
    main()
