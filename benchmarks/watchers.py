"""What clients cost that watch keys: writes beside many of them, and beside none.

    python -m benchmarks.watchers
    python -m benchmarks.watchers --watchers 10000
    python -m benchmarks.watchers --replica

Two clusters of three nodes get the same load in turns: 50 connections of redis-benchmark send SET. In one
of them, each watcher follows a prefix of its own, to which nobody writes, and one key that all follow.
The watchers are at the secondaries, as those of the client library. With --replica that cluster has a Redis
server as a replica too, and it is measured how long after the answer to a write the replica has it.

A ratio is that of the medians of all rounds: with watchers to without. In the end all are told of one
change, and it is measured when the first has heard it, and when the last.
"""

from __future__ import annotations

import argparse
import itertools
import resource
import select
import socket
import statistics
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import redis

from benchmarks.harness.doc_tables import markdown, short
from benchmarks.harness.report import say
from benchmarks.harness.systems import (
    HOST,
    KVCluster,
    Processes,
    primary_of,
    require,
    scratch_directory,
    wait_until,
)
from benchmarks.harness.workload import Cost, LoadError, Workload, percentile
from cluster_manager import ManagerError
from kvstore.client import KVStoreClient
from kvstore.manager.ports import free_ports
from kvstore.protocol.resp import encode_request

KEYS: Final = 100_000
WORKLOAD: Final = Workload("SET", 50)
SHARED_KEY: Final = "for-all"
FILES_BESIDE: Final = 200  # that this process opens beside the watchers' connections
HEARD_S_MAX: Final = 60.0
LAG_EVERY_S: Final = 0.05


def main() -> int:
    args = _arguments()
    if args.replica:
        require("redis-server")
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, args.watchers + FILES_BESIDE), hard))
    try:
        with scratch_directory() as directory, ExitStack() as stack:
            clusters = []
            for name in ("alone", "watched"):
                cluster = KVCluster()
                stack.callback(cluster.stop)
                cluster.start(directory / name)
                cluster.fill(KEYS)
                clusters.append(cluster)
            watchers = watch(clusters[1], args.watchers)
            for watcher in watchers:
                stack.callback(watcher.close)
            say(f"{args.watchers:,} watchers are there")
            replica = None
            if args.replica:
                replica = Replica(clusters[1], directory / "replica")
                stack.callback(replica.stop)
            rounds = [measure(clusters, number, args.seconds) for number in range(args.rounds)]
            lags_ms = replica.lags_ms() if replica else []
            first_s, last_s = tell_all(clusters[1], watchers)
    except (LoadError, ManagerError, OSError) as error:
        print(f"watchers: {error}", file=sys.stderr)
        return 1
    rows = []
    for title, field in (
        ("requests/s", "rps"),
        ("primary, µs", "primary_us"),
        ("secondary, µs", "secondary_us"),
        ("primary, MiB", "memory_mib"),
    ):
        alone, watched = (
            statistics.median(getattr(each[n], field) for each in rounds) for n in (0, 1)
        )
        rows.append([title, short(alone), short(watched), f"{watched / alone:.2f}"])
    beside = f"{args.watchers:,} watchers" + " and a replica" * args.replica
    print(markdown([WORKLOAD.title, "no watcher", beside, "ratio"], rows))
    print(
        f"\nOne change reached the first after {first_s * 1000:.0f} ms, all after {last_s * 1000:.0f} ms."
    )
    if lags_ms:
        shown = [f"{percentile(lags_ms, part):.1f}" for part in (0.5, 0.99, 1.0)]
        print(f"A replica of Redis was {' / '.join(shown)} ms behind (p50 / p99 / longest).")
    return 0


class Replica:
    """A Redis server that follows a secondary. From the start on, it is measured how far it is behind."""

    def __init__(self, cluster: KVCluster, directory: Path) -> None:
        primary = primary_of(cluster.manager)
        node = next(each for each in cluster.manager.nodes if each != primary)
        (port,) = free_ports(1)
        directory.mkdir()
        self._processes = Processes()
        self._processes.spawn(
            [
                *("redis-server", "--bind", HOST, "--port", str(port), "--dir", str(directory)),
                *("--save", "", "--replicaof", HOST, str(node.port)),
            ],
            directory / "log",
        )
        self._primary, self._copy = redis.Redis(HOST, primary.port), redis.Redis(HOST, port)
        self._stopping = threading.Event()
        self._lags_ms: list[float] = []
        self._thread = threading.Thread(target=self._run)
        try:
            wait_until(self._is_there, "the replica")
        except LoadError:
            self._processes.stop()
            raise
        self._thread.start()

    def _is_there(self) -> bool:
        try:
            return bool(self._copy.info("replication")["master_link_status"] == "up")
        except redis.RedisError as error:
            raise LoadError(str(error)) from error

    def _run(self) -> None:
        for number in itertools.count():
            if self._stopping.wait(LAG_EVERY_S):
                return
            self._primary.set("written", number)
            answered_s = time.monotonic()
            while self._copy.get("written") != b"%d" % number:
                time.sleep(0.001)
            self._lags_ms.append((time.monotonic() - answered_s) * 1000)

    def lags_ms(self) -> Sequence[float]:
        """End the measurement."""
        self._stopping.set()
        self._thread.join()
        return self._lags_ms

    def stop(self) -> None:
        self.lags_ms()
        self._processes.stop()


def watch(cluster: KVCluster, count: int) -> Sequence[socket.socket]:
    """Clients at the secondaries, each of which has been told that it hears all from now on."""
    primary = primary_of(cluster.manager)
    addresses = [address for address in cluster.manager.addresses if address != primary.address]
    watchers = []
    for number in range(count):
        watcher = socket.create_connection(addresses[number % len(addresses)], timeout=HEARD_S_MAX)
        watcher.sendall(encode_request([b"FOLLOW", SHARED_KEY.encode(), b"other:%d:*" % number]))
        watchers.append(watcher)
    for watcher in watchers:
        if not watcher.recv(1000).startswith(b"*2\r\n$7\r\nchanges"):
            raise LoadError("a watcher was refused")
    return watchers


def measure(clusters: Sequence[KVCluster], number: int, seconds: float) -> Sequence[Cost]:
    """What a write costs in each cluster. In each round the other one comes first."""
    turns = clusters if number % 2 == 0 else clusters[::-1]
    costs = {cluster: cluster.measure_cost(WORKLOAD, KEYS, seconds) for cluster in turns}
    alone, beside = (costs[cluster] for cluster in clusters)
    say(f"round {number + 1}: {alone.rps:,.0f} and {beside.rps:,.0f} requests/s")
    return alone, beside


def tell_all(cluster: KVCluster, watchers: Sequence[socket.socket]) -> tuple[float, float]:
    """After how many seconds the first and the last of them has heard of a change."""
    poll = select.epoll()
    by_fd = {watcher.fileno(): watcher for watcher in watchers}
    for fd in by_fd:
        poll.register(fd, select.EPOLLIN)
    heard_s: list[float] = []
    with KVStoreClient(map(str, cluster.manager.addresses)) as kv:
        kv.ping()
        began_s = time.monotonic()
        kv.set(SHARED_KEY, "news")
        while by_fd and time.monotonic() < began_s + HEARD_S_MAX:
            for fd, _ in poll.poll(1.0):
                if b"news" in by_fd[fd].recv(65536):  # else it was told how far it is
                    heard_s.append(time.monotonic() - began_s)
                    poll.unregister(fd)
                    del by_fd[fd]
    if by_fd:
        raise LoadError(f"{len(by_fd)} watchers have not heard of a change")
    return heard_s[0], heard_s[-1]


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.watchers",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    for name, default, text in (
        ("--watchers", 1000, "(default: %(default)s)"),
        ("--rounds", 7, "(default: %(default)s)"),
        ("--seconds", 2.0, "of each run (default: %(default)s)"),
    ):
        parser.add_argument(name, type=type(default), default=default, help=text)
    parser.add_argument("--replica", action="store_true", help="attach a Redis server too")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
