"""Compares KV Store, etcd and Redis under the same load, in one run, on this machine.

    python -m benchmarks.compare --quick
    python -m benchmarks.compare --only session,lock --systems kv,redis

**What it measures**: how many sessions, rate limits and locks a second one load process gets from
the primary, and how long each takes (p50, p99). ``harness/everyday_loads.py`` has their requests.
One more row has a plain SET of 16 bytes. Each system has three nodes, and syncs every write to disk
on a majority before it answers, except for ``redis-everysec``, which is Redis as most people run
it. The systems alternate in each round, so that a slow minute of the machine hits all of them, and
the table shows medians.

**The load**: one thread of Python loads every system, etcd over gRPC. Redis gets a WAIT 1 in each
round trip that writes. "Pipelined" means 16 in flight on each connection, for etcd 16 streams. A
rate with "≥" is a lower bound: the load generator was busy for most of the run.

**What it does not measure**: a network, because clients, nodes and disks share one machine. The
nodes compete for its cores, and all sync to one disk. Redis' GET promises less than the others,
because the primary does not ask whether it still is one. Redis may also lose a write that WAIT has
confirmed, if a replica without it is promoted. The other systems keep running while one is
measured, and their heartbeats cost each the same. Long runs (compaction, full disks) are not
covered.
"""

import argparse
import itertools
import statistics
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.report import (
    add_only_option,
    add_record_option,
    machine_facts,
    print_progress,
    report,
    rounded,
)
from benchmarks.harness.systems import SYSTEMS, System, scratch_directory
from benchmarks.harness.workload import COMPARED_WORKLOADS, LoadError, Sample, Workload, median
from cluster_manager import ManagerError


class Effort(NamedTuple):
    """How much to measure: the number of rounds, their duration, and the number of keys."""

    rounds: int
    seconds: float  # of each run
    keys: int


FULL = Effort(rounds=5, seconds=2.0, keys=100_000)
QUICK = Effort(rounds=1, seconds=1.0, keys=10_000)
WARM_UP_S = 0.1
BUSY_SHARE_MAX = 0.5  # of a core, for the load generator


# By workload and system, each with the share of the time for which the load generator was busy.
Samples = dict[tuple[Workload, str], list[tuple[Sample, float]]]


def main() -> int:
    args = _parse_args()
    effort = QUICK if args.quick else FULL
    effort = effort._replace(seconds=args.seconds or effort.seconds)
    if args.record and (missing := describe_unavailable(args.systems)):
        sys.exit(f"{missing}. Install what is missing first, or compare without --record")
    with scratch_directory() as directory:
        machine = machine_facts(directory)
        samples, versions, failed = measure(args.systems, args.only, effort, directory)
    if not samples:
        sys.exit("Nothing was measured.")
    throughput = [
        {
            "workload": workload.name,
            "system": system,
            "median": rounded(median([run for run, _ in runs])),
            "runs": [rounded(run) for run, _ in runs],
            "is_lower_bound": statistics.median(busy for _, busy in runs) > BUSY_SHARE_MAX,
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
                system.prepare(effort.keys)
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
                if number == 1:
                    system.measure(workload, effort.keys, WARM_UP_S)
                before_s = time.process_time()
                sample = system.measure(workload, effort.keys, effort.seconds)
                busy_share = (time.process_time() - before_s) / effort.seconds
            except LoadError as error:
                print_progress(f"{system.name}, {workload.title}: {error}")
                failed = True
                continue
            samples.setdefault((workload, system.name), []).append((sample, busy_share))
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
    )
    parser.add_argument("--quick", action="store_true", help="one round of one second")
    parser.add_argument(
        "--systems",
        type=parse_systems,
        default=names,
        metavar="NAME,...",
        help=f"which of {','.join(names)}",
    )
    parser.add_argument("--seconds", type=float, help=f"of each run (default: {FULL.seconds:g})")
    add_only_option(parser, {workload.name: workload for workload in COMPARED_WORKLOADS})
    add_record_option(parser)
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
