"""Compares KV Store, etcd and Redis under the same load, in one run, on this machine.

    python -m benchmarks.compare --quick
    python -m benchmarks.compare --only set-50c --systems kv,redis

**What it measures**: requests per second and their latency (p50, p99), as seen by one load process
that is connected to the primary. Each system has three nodes, and syncs every write to disk on a
majority before it answers, except for ``redis-everysec``, which is Redis as most people run it.
Keys and values have 16 bytes. The systems alternate in each round, so that a slow minute of the machine
hits all of them, and the table shows medians.

**The load**: every load tool uses one thread. redis-benchmark asks this cluster, and Redis for GET,
with random keys. h2load asks etcd over gRPC, with one key for each run. ``wait_load.py`` asks Redis
for SET, with a WAIT 1 after each SET or each pipeline. "Pipelined" means 16 requests in flight on
each connection, for etcd 16 streams.

**What it does not measure**: a network, because clients, nodes and disks share one machine. The
nodes compete for its cores, and all sync to one disk. Redis' GET promises less than the others,
because the primary does not ask whether it still is one. Redis may also lose a write that WAIT has
confirmed, if a replica without it is promoted. The other systems keep running while one is
measured, and their heartbeats cost each the same. Long runs (compaction, full disks) are not
covered.
"""

from __future__ import annotations

import argparse
import itertools
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.report import (
    add_record_option,
    machine_facts,
    print_progress,
    report,
    rounded,
)
from benchmarks.harness.systems import SYSTEMS, System, scratch_directory
from benchmarks.harness.workload import WORKLOADS, LoadError, Sample, Workload, median
from cluster_manager import ManagerError


class Effort(NamedTuple):
    """How much to measure: the number of rounds, their duration, and the number of keys."""

    rounds: int
    seconds: float  # of each run
    keys: int


FULL = Effort(rounds=5, seconds=2.0, keys=100_000)
QUICK = Effort(rounds=1, seconds=1.0, keys=10_000)


Samples = dict[tuple[Workload, str], list[Sample]]  # by workload and system


def main() -> int:
    args = _parse_args()
    effort = QUICK if args.quick else FULL
    workloads = [workload for workload in WORKLOADS if args.only in workload.name]
    if args.record and (missing := describe_unavailable(args.systems)):
        sys.exit(f"{missing}. Install what is missing first, or compare without --record")
    with scratch_directory() as directory:
        machine = machine_facts(directory)
        samples, versions, failed = measure(args.systems, workloads, effort, directory)
    if not samples:
        sys.exit("Nothing was measured.")
    throughput = [
        {
            "workload": workload.name,
            "system": system,
            "median": rounded(median(runs)),
            "runs": [rounded(run) for run in runs],
        }
        for (workload, system), runs in samples.items()
    ]
    note = f"Versions: {', '.join(versions)}. Medians of {effort.rounds} runs of {effort.seconds:g} s, interleaved."
    report("compare", machine, {"throughput": throughput}, is_recorded=args.record, note=note)
    return 1 if failed or not samples else 0


def describe_unavailable(names: Sequence[str]) -> str:
    """Say which of these systems can't be measured here, and why; "" if all can."""
    reasons = {make.name: make().missing_dependency() for make in SYSTEMS if make.name in names}
    return "; ".join(f"{name} is left out: {reason}" for name, reason in reasons.items() if reason)


def measure(
    names: Sequence[str], workloads: Sequence[Workload], effort: Effort, directory: Path
) -> tuple[Samples, list[str], bool]:
    """Load the systems alternately. Also returns their versions, and whether a measurement failed."""
    samples: Samples = {}
    versions: list[str] = []
    failed = False
    ops = {workload.op for workload in workloads}
    with ExitStack() as stack:
        systems: list[System] = []
        for system in (make() for make in SYSTEMS if make.name in names and ops & set(make.ops)):
            if reason := system.missing_dependency():
                print_progress(f"{system.name} is left out: {reason}.")
                continue
            print_progress(f"{system.name} starts and is filled with {effort.keys:,} keys")
            stack.callback(system.stop)
            try:
                system.start(directory / system.name)
                system.fill(effort.keys)
            except (LoadError, ManagerError, OSError) as error:
                print_progress(f"{system.name} is left out: {error}")
                failed = True
                continue
            systems.append(system)
            version = f"{system.name.partition('-')[0]} {system.version()}"
            versions += [version] if version not in versions else []
        schedule = itertools.product(range(1, effort.rounds + 1), workloads, systems)
        for number, workload, system in schedule:
            if workload.op not in system.ops:
                continue
            try:
                sample = system.measure(workload, effort.keys, effort.seconds)
            except LoadError as error:
                print_progress(f"{system.name}, {workload.title}: {error}")
                failed = True
                continue
            samples.setdefault((workload, system.name), []).append(sample)
            print_progress(f"round {number}: {system.name}, {workload.title}: {sample.rps:,.0f} /s")
    return samples, versions, failed


def _parse_args() -> argparse.Namespace:
    names = [system.name for system in SYSTEMS]

    def parse_systems(text: str) -> list[str]:
        chosen = text.split(",")
        if unknown := set(chosen) - set(names):
            raise argparse.ArgumentTypeError(f"{', '.join(sorted(unknown))} not in {names}")
        return chosen

    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.compare",
        description="This cluster, etcd and Redis under the same load, on this machine.",
        epilog=f"workloads: {' '.join(w.name for w in WORKLOADS)}",
    )
    parser.add_argument("--quick", action="store_true", help="one round of one second")
    parser.add_argument(
        "--systems",
        type=parse_systems,
        default=names,
        metavar="NAME,...",
        help=f"which of {','.join(names)}",
    )
    parser.add_argument(
        "--only", default="", metavar="WORD", help="workloads with WORD in the name"
    )
    add_record_option(parser)
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
