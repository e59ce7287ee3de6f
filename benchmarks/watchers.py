"""Measures what watchers cost: writes with many of them, and with none.

    python -m benchmarks.watchers
    python -m benchmarks.watchers --watchers 10000
    python -m benchmarks.watchers --replica

Two clusters of three nodes get the same load alternately: 50 connections of redis-benchmark send
SET. In one of them, each watcher follows a prefix of its own, to which nobody writes, and one key
that all follow. The watchers are at the secondaries, as those of the client library. With --replica
that cluster has a Redis server as a replica too, and it is measured how long after the answer to a
write the replica has it.

A ratio is that of the medians of all rounds: with watchers to without. Finally all watchers are
notified of one change, and the times until the first and the last gets it are measured.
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

from benchmarks.harness.doc_tables import format_number, markdown_table
from benchmarks.harness.report import print_progress
from benchmarks.harness.systems import (
    HOST,
    KVCluster,
    Processes,
    primary_of,
    require_programs,
    scratch_directory,
    wait_until,
)
from benchmarks.harness.workload import Cost, LoadError, Workload, percentile
from cluster_manager import ManagerError
from kvstore.client import KVStoreClient
from kvstore.manager.ports import find_free_ports
from kvstore.protocol.resp import encode_request

KEYS: Final = 100_000
WORKLOAD: Final = Workload("SET", 50)
SHARED_KEY: Final = "for-all"
OTHER_FILES: Final = 200  # that this process opens beside the watchers' connections
NOTIFY_TIMEOUT_S: Final = 60.0
LAG_EVERY_S: Final = 0.05


def main() -> int:
    args = _parse_args()
    if args.replica:
        require_programs("redis-server")
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, args.watchers + OTHER_FILES), hard))
    try:
        with scratch_directory() as directory, ExitStack() as stack:
            clusters = []
            for name in ("alone", "watched"):
                cluster = KVCluster()
                stack.callback(cluster.stop)
                cluster.start(directory / name)
                cluster.fill(KEYS)
                clusters.append(cluster)
            watchers = connect_watchers(clusters[1], args.watchers)
            for watcher in watchers:
                stack.callback(watcher.close)
            print_progress(f"{args.watchers:,} watchers are there")
            replica = None
            if args.replica:
                replica = Replica(clusters[1], directory / "replica")
                stack.callback(replica.stop)
            rounds = [measure(clusters, number, args.seconds) for number in range(args.rounds)]
            lags_ms = replica.finish_lags_ms() if replica else []
            first_s, last_s = measure_fanout(clusters[1], watchers)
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
        rows.append([title, format_number(alone), format_number(watched), f"{watched / alone:.2f}"])
    beside = f"{args.watchers:,} watchers" + " and a replica" * args.replica
    print(markdown_table([WORKLOAD.title, "no watcher", beside, "ratio"], rows))
    print(
        f"\nOne change reached the first after {first_s * 1000:.0f} ms, all after {last_s * 1000:.0f} ms."
    )
    if lags_ms:
        shown = [f"{percentile(lags_ms, part):.1f}" for part in (0.5, 0.99, 1.0)]
        print(f"A replica of Redis was {' / '.join(shown)} ms behind (p50 / p99 / longest).")
    return 0


class Replica:
    """A Redis replica of a secondary, whose lag is measured from the start."""

    def __init__(self, cluster: KVCluster, directory: Path) -> None:
        primary = primary_of(cluster.manager)
        node = next(each for each in cluster.manager.nodes if each != primary)
        (port,) = find_free_ports(1)
        self._processes = Processes()
        self._processes.spawn_redis(directory, port, "--replicaof", HOST, str(node.port))
        self._primary, self._copy = redis.Redis(HOST, primary.port), redis.Redis(HOST, port)
        self._stopping = threading.Event()
        self._lags_ms: list[float] = []
        self._thread = threading.Thread(target=self._run)
        try:
            wait_until(self._is_link_up, "the replica")
        except LoadError:
            self._processes.stop()
            raise
        self._thread.start()

    def _is_link_up(self) -> bool:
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

    def finish_lags_ms(self) -> Sequence[float]:
        """Stop the measurement, and return the lags."""
        self._stopping.set()
        self._thread.join()
        return self._lags_ms

    def stop(self) -> None:
        self.finish_lags_ms()
        self._processes.stop()


def connect_watchers(cluster: KVCluster, count: int) -> Sequence[socket.socket]:
    """Connect watchers to the secondaries, and wait until each FOLLOW is confirmed."""
    primary = primary_of(cluster.manager)
    addresses = [address for address in cluster.manager.addresses if address != primary.address]
    watchers = []
    for number in range(count):
        watcher = socket.create_connection(
            addresses[number % len(addresses)], timeout=NOTIFY_TIMEOUT_S
        )
        watcher.sendall(encode_request([b"FOLLOW", SHARED_KEY.encode(), b"other:%d:*" % number]))
        watchers.append(watcher)
    for watcher in watchers:
        if not watcher.recv(1000).startswith(b"*2\r\n$7\r\nchanges"):
            raise LoadError("a watcher was refused")
    return watchers


def measure(clusters: Sequence[KVCluster], number: int, seconds: float) -> Sequence[Cost]:
    """What a write costs in each cluster. In each round the other one comes first."""
    order = clusters if number % 2 == 0 else clusters[::-1]
    costs = {cluster: cluster.measure_cost(WORKLOAD, KEYS, seconds) for cluster in order}
    alone, beside = (costs[cluster] for cluster in clusters)
    print_progress(f"round {number + 1}: {alone.rps:,.0f} and {beside.rps:,.0f} requests/s")
    return alone, beside


def measure_fanout(cluster: KVCluster, watchers: Sequence[socket.socket]) -> tuple[float, float]:
    """Change one key, and return the seconds until the first and the last watcher gets it."""
    poll = select.epoll()
    by_fd = {watcher.fileno(): watcher for watcher in watchers}
    for fd in by_fd:
        poll.register(fd, select.EPOLLIN)
    received_s: list[float] = []
    with KVStoreClient(map(str, cluster.manager.addresses)) as kv:
        kv.ping()
        began_s = time.monotonic()
        kv.set(SHARED_KEY, "news")
        while by_fd and time.monotonic() < began_s + NOTIFY_TIMEOUT_S:
            for fd, _ in poll.poll(1.0):
                if b"news" in by_fd[fd].recv(65536):  # otherwise it only got the current revision
                    received_s.append(time.monotonic() - began_s)
                    poll.unregister(fd)
                    del by_fd[fd]
    if by_fd:
        raise LoadError(f"{len(by_fd)} watchers were not notified of a change")
    return received_s[0], received_s[-1]


def _parse_args() -> argparse.Namespace:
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
