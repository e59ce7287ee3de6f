"""Soak test: runs a mixed load for a long time, and checks that resource use stays flat.

    python -m benchmarks.soak --minutes 30

Three nodes have such a short log that they save their state and cut the log every few seconds.
Clients write, read, count, delete, let keys expire, connect and leave. Every five seconds the
program samples each node's memory, open files, threads and disk.

A measure is flat if the median of the last quarter is at most a tenth above that of the second
quarter. The first quarter is for warming up. The exit status is 1 if a measure is not flat, or a
counter is wrong.
"""

import argparse
import random
import statistics
import sys
import threading
import time
from collections.abc import Mapping, Sequence

import psutil

from benchmarks.harness.doc_tables import format_number, markdown_table
from benchmarks.harness.report import print_progress
from benchmarks.harness.systems import NODES, discard_report, scratch_directory
from benchmarks.harness.workload import LoadError
from cluster_manager import ClusterManager
from kvstore.client import KVStoreClient

MAX_LOG = "1MiB"
KEYS = 20_000
COUNTERS = 16
WRITERS = 4
PAUSE_S = 0.002  # between two requests of a client, so that the cluster is busy but not overloaded
SAMPLE_S = 5.0
GROWTH_MAX = 1.10
GREW = ": GREW"
MEASURES = ("memory MiB", "open files", "threads", "disk MiB")

Series = dict[str, list[float]]  # by measure, with a value for each sample


class Writer(threading.Thread):
    """A client that does a bit of everything."""

    def __init__(self, nodes: Sequence[str], number: int) -> None:
        super().__init__(name=f"soak-{number}", daemon=True)
        self.random = random.Random(number)
        self.nodes = nodes
        self.stop = threading.Event()
        self.failure: Exception | None = None
        self.counts = [0] * COUNTERS  # answered increments

    def run(self) -> None:
        try:
            while not self.stop.is_set():
                # A new client each time, so that connections and sessions are opened and closed.
                with KVStoreClient(self.nodes, timeout_s=30) as client:
                    for _ in range(1000):
                        self._request(client)
                        if self.stop.wait(PAUSE_S):
                            break
        except Exception as error:  # noqa: BLE001  # the main thread reports it
            self.failure = error

    def _request(self, client: KVStoreClient) -> None:
        rng = self.random.random()
        key = f"key:{self.random.randrange(KEYS)}"
        if rng < 0.45:
            client.set(key, "x" * self.random.randrange(1000))
        elif rng < 0.55:
            client.set(f"short:{key}", 1, ttl_s=self.random.uniform(0.1, 10))
        elif rng < 0.70:
            counter = self.random.randrange(COUNTERS)
            client.incr(f"counter:{counter}")
            self.counts[counter] += 1
        elif rng < 0.75:
            client.delete(key)
        elif rng < 0.95:
            client.get(key)
        else:
            client.mget([f"key:{self.random.randrange(KEYS)}" for _ in range(20)])


def main() -> int:
    args = _parse_args()
    with scratch_directory() as directory:
        manager = ClusterManager(NODES, None, directory, ("--max-log", MAX_LOG))
        try:
            manager.start(report=discard_report)
            nodes = soak(manager, args.minutes * 60)
        finally:
            manager.stop(report=discard_report)
    text = format_table(nodes)
    print(text)
    return 1 if GREW in text else 0


def format_table(nodes: Mapping[str, Series]) -> str:
    """Markdown: each measure of each node in the second and in the last quarter."""
    rows = []
    for measure in MEASURES:
        row = [measure]
        for series in nodes.values():
            before, after = quarter_medians(series[measure])
            grew = GREW if after > before * GROWTH_MAX else ""
            row.append(f"{format_number(before)}, then {format_number(after)}{grew}")
        rows.append(row)
    return markdown_table(["", *nodes], rows)


def soak(manager: ClusterManager, seconds: float) -> dict[str, Series]:
    """Load and watch the nodes. Raises LoadError if a request fails or a counter is wrong."""
    addresses = [f"{host}:{port}" for host, port in manager.addresses]
    writers = [Writer(addresses, number) for number in range(WRITERS)]
    for writer in writers:
        writer.start()
    nodes: dict[str, Series] = {
        node.node_id: {measure: [] for measure in MEASURES} for node in manager.nodes
    }
    begin_s = time.monotonic()
    while (now_s := time.monotonic() - begin_s) < seconds:
        time.sleep(SAMPLE_S)
        for status in manager.status().nodes:
            sample_node(manager, status.node_id, status.pid, nodes[status.node_id])
        for writer in writers:
            if writer.failure is not None:
                raise LoadError(f"a client failed: {writer.failure!r}")
        memory_mib = max(series["memory MiB"][-1] for series in nodes.values())
        print_progress(f"{now_s:5.0f} s of {seconds:.0f}: {memory_mib:.1f} MiB")
    for writer in writers:
        writer.stop.set()
    for writer in writers:
        writer.join()
    _check_counters(addresses, writers)
    return nodes


def sample_node(manager: ClusterManager, node_id: str, pid: int | None, series: Series) -> None:
    """Add one sample of a node."""
    process = psutil.Process(pid)
    files = (path.stat() for path in manager.node(node_id).directory.rglob("*"))
    values = (
        process.memory_info().rss / 2**20,
        process.num_fds(),
        process.num_threads(),
        sum(file.st_blocks * 512 for file in files) / 2**20,
    )
    for measure, value in zip(MEASURES, values, strict=True):
        series[measure].append(round(value, 2))


def _check_counters(nodes: Sequence[str], writers: Sequence[Writer]) -> None:
    with KVStoreClient(nodes, timeout_s=30) as client:
        for counter in range(COUNTERS):
            counted = sum(writer.counts[counter] for writer in writers)
            found = client.get(f"counter:{counter}")
            if found != counted:
                raise LoadError(f"counter:{counter} is {found}, but {counted} were answered")


def quarter_medians(values: Sequence[float]) -> tuple[float, float]:
    """The medians of the second and of the last quarter."""
    quarter = max(1, len(values) // 4)
    return statistics.median(values[quarter : 2 * quarter]), statistics.median(values[-quarter:])


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Mixed load for a long time: does anything grow?")
    parser.add_argument("--minutes", type=float, default=30.0)
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
