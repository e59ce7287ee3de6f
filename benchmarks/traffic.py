"""Measures what applications send (sessions, scripts, pub/sub, queues) here and with Redis.

    python -m benchmarks.traffic --quick
    python -m benchmarks.traffic --only ttl,queue
    git worktree add ../before HEAD~3
    python -m benchmarks.traffic --against ../before    # did a change help?

It starts three nodes of KV Store, and Redis with two replicas twice: with "appendfsync always"
and with "everysec". No WAIT is sent, so Redis promises less than KV Store. The systems take turns
in each round, and a run counts only if its work was done.

A cell shows requests per second, and in brackets the processor time of a request in microseconds,
summed over all processes of the system. A job, a transaction with its WATCH and GET, or a GET with
its EXPIRE counts as one request. Trust the processor time more: other programs change it less.

A rate with "≥" is a lower bound: the load generator used more processor time than the primary.
"""

import argparse
import resource
import statistics
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Final, NamedTuple

import psutil
import redis

from benchmarks.harness.report import (
    add_only_option,
    add_record_option,
    machine_facts,
    print_progress,
    report,
)
from benchmarks.harness.systems import (
    KVCluster,
    RedisEverysec,
    RedisReplicas,
    require_programs,
    scratch_directory,
    source_tree,
)
from benchmarks.harness.traffic_loads import LOADS, Load
from benchmarks.harness.workload import LoadError
from cluster_manager import ManagerError

REQUESTS_MIN: Final = 100
TRIAL_SHARE: Final = 0.2  # of the time of a run
# A node checks twice a second whether a save is due.
IDLE_S: Final = 0.6
IDLE_SHARE_MAX: Final = 0.1  # of a core
IDLE_CHECKS_MAX: Final = 20

System = KVCluster | RedisReplicas


class Effort(NamedTuple):
    """How much to measure."""

    rounds: int
    seconds: float  # of each run


FULL: Final = Effort(rounds=5, seconds=0.6)
QUICK: Final = Effort(rounds=1, seconds=0.1)


class Run(NamedTuple):
    """The rate of one run, and the processor time of one request."""

    rps: float
    system_us: float
    primary_us: float
    generator_us: float


def main() -> int:
    args = _parse_args()
    effort = QUICK if args.quick else FULL
    systems: dict[str, System] = {"kv": KVCluster()}
    if args.against:
        require_programs("redis-benchmark")
        systems["other"] = KVCluster(tree=args.against)
    else:
        require_programs("redis-benchmark", "redis-server")
        systems |= {"always": RedisReplicas(), "everysec": RedisEverysec()}
    try:
        with scratch_directory() as directory, ExitStack() as stack:
            machine = machine_facts(directory)
            for name, system in systems.items():
                stack.callback(system.stop)
                system.start(directory / name)
            versions = dict.fromkeys(
                f"{system.name.partition('-')[0]} {system.version()}" for system in systems.values()
            )
            loads = {
                load.name: {"title": load.title, "systems": measure(load, systems, effort)}
                for load in args.only
            }
    except (LoadError, ManagerError, OSError, redis.RedisError) as error:
        print(f"traffic: {error}", file=sys.stderr)
        return 1
    note = (
        f"Versions: {', '.join(versions)}. "
        f"Interleaved runs of about {effort.seconds:g} s, {effort.rounds} for each cell."
    )
    report("traffic", machine, {"loads": loads}, is_recorded=args.record, note=note)
    return 0


def measure(
    load: Load, systems: Mapping[str, System], effort: Effort
) -> dict[str, dict[str, float]]:
    """Run a load on each system in turn, and return the figures by system."""
    print_progress(load.title)
    trial_s = TRIAL_SHARE * effort.seconds
    rps = {name: _estimate_rps(load, system, trial_s) for name, system in systems.items()}
    runs: dict[str, list[Run]] = {name: [] for name in systems}
    for number in range(effort.rounds):
        for name in reversed(systems) if number % 2 else systems:
            requests = _requests_for(load, rps[name], effort.seconds)
            runs[name].append(_run(load, systems[name], requests))
            rps[name] = runs[name][-1].rps
    return {name: summarize(its_runs) for name, its_runs in runs.items()}


def summarize(runs: Sequence[Run]) -> dict[str, float]:
    """The median rate, and mean processor times: a median would drop the runs with a save."""
    rates, *costs = zip(*runs, strict=True)
    summary = Run(statistics.median(rates), *map(statistics.fmean, costs))
    return {name: round(figure, 1) for name, figure in summary._asdict().items()}


def _requests_for(load: Load, rps: float, seconds: float) -> int:
    return min(max(REQUESTS_MIN, int(rps * seconds)), load.requests_max)


def _estimate_rps(load: Load, system: System, seconds: float) -> float:
    """The rate in a trial, after a smaller one that warms the system up."""
    port, rps = system.port, 0.0
    for _ in range(2):
        with load.run(port, _requests_for(load, rps, seconds)) as send:
            rps = send().rps
    return rps


def _run(load: Load, system: System, requests: int) -> Run:
    servers = system.servers()

    def used_s() -> tuple[float, float, float]:
        primary_s, *others_s = map(process_tree_cpu_s, servers)
        return primary_s + sum(others_s), primary_s, _generator_cpu_s()

    with load.run(system.port, requests) as send:
        before_s = used_s()
        rps = send().rps
        if load.causes_saves and isinstance(system, KVCluster):
            _wait_until_idle(servers)
        used = zip(before_s, used_s(), strict=True)
    return Run(rps, *((after - before) / requests * 1e6 for before, after in used))


def process_tree_cpu_s(root: psutil.Process) -> float:
    """The processor time of a process and its descendants, such as Lua workers, ended ones too."""
    total_s = 0.0
    for process in (root, *root.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total_s += times.user + times.system + times.children_user + times.children_system
    return total_s


def _generator_cpu_s() -> float:
    """The processor time of this process, and of the runs of redis-benchmark that have ended."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


def _wait_until_idle(servers: Sequence[psutil.Process]) -> None:
    """Wait for the saves that a run has made due, so that they count for it."""
    for _ in range(IDLE_CHECKS_MAX):
        before_s = sum(map(process_tree_cpu_s, servers))
        time.sleep(IDLE_S)
        if sum(map(process_tree_cpu_s, servers)) - before_s < IDLE_SHARE_MAX * IDLE_S:
            return
    raise LoadError("the nodes are still busy long after the run")


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.traffic",
        description=__doc__,
        epilog="loads:\n" + "\n".join(f"  {load.name:16}{load.title}" for load in LOADS),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--quick", action="store_true", help="one short round: rough figures")
    add_only_option(parser, {load.name: load for load in LOADS})
    parser.add_argument(
        "--against",
        type=source_tree,
        metavar="TREE",
        help="compare with another checkout of this project instead of Redis",
    )
    add_record_option(parser)
    args = parser.parse_args()
    if args.record and (args.against or len(args.only) < len(LOADS)):
        parser.error(
            "the docs show all loads beside Redis: use --record without --only or --against"
        )
    return args


if __name__ == "__main__":
    sys.exit(main())
