"""Measures what a witness on a small machine costs, and its worst-case memory use.

    python -m benchmarks.witness [--cgroup DIRECTORY]

Two clusters get SET on 50 connections alternately. In both, the third node is 10 ms away (there and
back). In one it is a full node. In the other it is a witness, with a disk as slow as an SD card
(``tests/chaos/faulty_disk_server.py``). The ratio is the median of the ratios of each round.

Then the witness gets the loads that take the most memory, one after the other.
"""

from __future__ import annotations

import argparse
import os
import re
import statistics
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Final

import psutil
import redis

from benchmarks.harness.doc_tables import format_number, markdown_table
from benchmarks.harness.report import machine_facts, print_progress
from benchmarks.harness.systems import (
    HOST,
    NODES,
    RedisBenchmark,
    discard_report,
    primary_of,
    redis_benchmark,
    require_programs,
    scratch_directory,
    wait_until,
)
from benchmarks.harness.workload import LoadError, Workload
from cluster_manager import ClusterManager, ManagerError
from kvstore.manager.node_client import query_node
from tests.chaos.classes import TROUBLED_SERVER
from tests.chaos.links import OUTSIDE, LinkConditions, Network
from tests.crash_points.failpoint_server import DISK

NEAR: Final = ("node1", "node2")
FAR: Final = "node3"
ROUND_TRIP_S: Final = 0.01
KEYS: Final = 100_000
SET_50: Final = Workload("SET", 50)
TINY_WRITES: Final = 10_000
KILOBYTE_WRITES: Final = 300_000
LARGE_BYTES: Final = 60 * 2**20


class FarCluster:
    """Three nodes, with a delay only on what is sent to the third one."""

    def __init__(self, directory: Path, *, witness: bool, cgroup: Path | None = None) -> None:
        self._witness = witness
        self._cgroup = cgroup
        self._network = Network(seed=0)
        self._network.change([(near, FAR) for near in NEAR], LinkConditions(delay_s=ROUND_TRIP_S))
        self._load = RedisBenchmark()
        self.manager = ClusterManager(
            NODES,
            None,
            directory,
            witness=witness,
            spawn=self._spawn,
            server_script=TROUBLED_SERVER,
        )

    def _spawn(self, command: Sequence[str], env: Mapping[str, str], **more: Any) -> psutil.Popen:
        faults_dir = self.manager.data_dir
        env = {**env, DISK: str(faults_dir)}
        if f"--node-id={FAR}" not in command:
            return psutil.Popen(command, env=env, **more)
        node = self.manager.node(FAR)
        self._network.serve(FAR, node.port, node.peer_port)
        self.far = psutil.Popen([*command, f"--advertise-host={OUTSIDE}"], env=env, **more)
        if self._witness:
            (faults_dir / f"{self.far.pid}.slow").touch()
        if self._cgroup:
            (self._cgroup / "cgroup.procs").write_text(str(self.far.pid))
        return self.far

    def close(self) -> None:
        self.manager.stop(report=discard_report)
        self._network.close()

    def measure(self, seconds: float) -> tuple[float, float]:
        """Requests per second, and the third node's processor time for each, in microseconds."""
        primary = primary_of(self.manager)
        if primary.node_id == FAR:
            raise LoadError("the far node has become the primary")
        sample, (far_us,) = self._load.run(primary.port, SET_50, KEYS, seconds, [self.far])
        return sample.rps, far_us

    def peak_mib(self) -> float:
        """The most resident memory that the third node has had since its start."""
        if self.far.poll() is not None:
            raise LoadError(f"{FAR} exited with status {self.far.returncode}")
        found = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{self.far.pid}/status").read_text())
        assert found is not None
        return int(found[1]) / 1024


def compare(full: FarCluster, small: FarCluster, rounds: int, seconds: float) -> str:
    """Load both clusters alternately, swapping their order each round. Returns a table."""
    runs: dict[FarCluster, list[tuple[float, float]]] = {full: [], small: []}
    ratios = []
    for number in range(rounds):
        for cluster in (full, small) if number % 2 else (small, full):
            runs[cluster].append(cluster.measure(seconds))
        ratios.append(runs[small][-1][0] / runs[full][-1][0])
        print_progress(f"round {number + 1} of {rounds}: ratio {ratios[-1]:.2f}")
    rows = [
        [
            name,
            *(
                format_number(statistics.median(column))
                for column in zip(*runs[cluster], strict=True)
            ),
            format_number(cluster.peak_mib()),
        ]
        for name, cluster in (("full node", full), ("witness", small))
    ]
    heads = ["third node", "SET/s", "its processor time for each, µs", "its peak memory, MiB"]
    spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
    return f"{markdown_table(heads, rows)}\n\nRatio: {statistics.median(ratios):.2f} ({spread})"


def run_stress_steps(cluster: FarCluster) -> Iterator[str]:
    """Put the witness through each stress step, and yield its name when it is done."""
    manager = cluster.manager
    primary = primary_of(manager)
    (behind,) = (manager.node(name) for name in NEAR if name != primary.node_id)
    redis_benchmark(primary.port, Workload("SET", 1), KEYS, TINY_WRITES, "x")
    yield f"{TINY_WRITES:,} writes of 1 byte, one at a time"
    manager.kill_node(behind.node_id)
    redis_benchmark(primary.port, Workload("SET", 50, 16), KEYS, KILOBYTE_WRITES, "x" * 1000)
    yield f"the secondary is down: {KILOBYTE_WRITES:,} writes of 1 kB"
    large = os.urandom(LARGE_BYTES)
    with redis.Redis(HOST, primary.port, socket_timeout=None) as client:
        client.set("large", large)
        keys = client.dbsize()
    yield f"a value of {LARGE_BYTES >> 20} MiB"
    log_bytes = sum(file.stat().st_size for file in manager.node(FAR).directory.iterdir())
    manager.kill_node(FAR)
    manager.start_node(FAR)
    wait_until(
        lambda: bool(query_node(manager.node(FAR).address, "STATUS")["primary"]), "the witness"
    )
    yield f"a restart with {log_bytes >> 20} MiB of log"
    manager.kill_node(primary.node_id)
    manager.start_node(behind.node_id)
    wait_until(lambda: bool(query_node(behind.address, "STATUS")["serving"]), behind.node_id)
    with redis.Redis(HOST, behind.port, socket_timeout=None) as client:
        if client.get("large") != large or client.dbsize() != keys:
            raise LoadError(f"{behind.node_id} lacks writes")
    yield "the primary dies, the secondary starts: the witness gives it all that"


def stress_table(cluster: FarCluster) -> str:
    """Format how long each stress step took, and the witness's peak memory after it."""
    rows = []
    began_s = time.monotonic()
    for what in run_stress_steps(cluster):
        rows.append(
            [what, format_number(time.monotonic() - began_s), format_number(cluster.peak_mib())]
        )
        print_progress(", ".join(rows[-1]))
        began_s = time.monotonic()
    return markdown_table(["then", "seconds", "peak memory since its start, MiB"], rows)


def main() -> int:
    args = _parse_args()
    require_programs("redis-benchmark")
    try:
        with scratch_directory() as directory, ExitStack() as stack:
            print_progress(str(machine_facts(directory)))
            small = FarCluster(directory / "small", witness=True, cgroup=args.cgroup)
            stack.enter_context(closing(small)).manager.start(report=discard_report)
            with closing(FarCluster(directory / "full", witness=False)) as full:
                full.manager.start(report=discard_report)
                print(compare(full, small, args.rounds, args.seconds), flush=True)
            print(f"\n{stress_table(small)}")
    except (LoadError, ManagerError, OSError, redis.RedisError) as error:
        print(f"witness: {error}", file=sys.stderr)
        return 1
    return 0


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.witness",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--rounds", type=int, default=10, help="(default: %(default)s)")
    parser.add_argument(
        "--seconds", type=float, default=2.0, help="of each run (default: %(default)s)"
    )
    parser.add_argument(
        "--cgroup",
        type=Path,
        metavar="DIRECTORY",
        help="a cgroup with a memory limit, which you have made: the witness runs in it",
    )
    args = parser.parse_args()
    if args.rounds < 1 or args.seconds <= 0:
        parser.error("--rounds and --seconds must be more than 0")
    if args.cgroup and not os.access(args.cgroup / "cgroup.procs", os.W_OK):
        parser.error(f"--cgroup: {args.cgroup} is no cgroup that you may put a process in")
    return args


if __name__ == "__main__":
    sys.exit(main())
