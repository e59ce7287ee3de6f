"""Measures how the cost of a request grows with connections, values and nodes.

    python -m benchmarks.growth --quick
    python -m benchmarks.growth

Each of three series changes one field of the usual case. Every point gets a new cluster, which is
filled and left alone until it is idle. Then redis-benchmark sends SET and GET with random keys.
Large values get fewer keys, so that all of them together have at most 64 MiB.

The table shows requests per second, the processor time that a request takes on the primary, and the
primary's memory after the run. All nodes share this machine: the more there are, the less of it has
each. Each run opens new connections, and that time counts too.
"""

import argparse
import sys
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.harness.report import (
    machine_facts,
    print_progress,
    report,
    rounded,
)
from benchmarks.harness.systems import (
    KVCluster,
    cpu_time_s,
    processes_of,
    scratch_directory,
    wait_until,
)
from benchmarks.harness.workload import BASELINE, LoadError, Workload
from cluster_manager import ManagerError

VALUES_BYTES_MAX = 64 * 2**20  # of all keys together
IDLE_S = 0.5  # for how long the nodes must be idle before a run
IDLE_SHARE_MAX = 0.1  # of a core, for each node
SERIES: Final = {
    "connections": (1, 10, 200, 1000),
    "value": (256, 2**12, 2**16, 2**20),  # bytes
    "nodes": (1, 5, 7),
}

Point = Mapping[str, int]  # the conditions of one measurement: the fields of BASELINE


def main() -> int:
    args = _parse_args()
    seconds = 0.5 if args.quick else 3.0
    points = [
        BASELINE,
        *(BASELINE | {name: n} for name, numbers in SERIES.items() for n in numbers),
    ]
    found = []
    with scratch_directory() as directory:
        machine = machine_facts(directory)
        for number, point in enumerate(points, start=1):
            print_progress(f"{number} of {len(points)}: {point}")
            try:
                found.append({**point, **measure(point, seconds, directory / str(number))})
            except (LoadError, ManagerError, OSError) as error:
                print_progress(f"  left out: {error}")
    report("growth", machine, {"points": found})
    return 0 if len(found) == len(points) else 1


def measure(point: Point, seconds: float, directory: Path) -> dict[str, dict[str, float]]:
    """The cost of each operation, on a new cluster."""
    keys = min(point["keys"], VALUES_BYTES_MAX // point["value"])
    cluster = KVCluster(point["nodes"])
    try:
        cluster.start(directory)
        cluster.fill(keys, point["value"])
        wait_until(partial(_is_idle, cluster), "an idle cluster")
        loads = [Workload(op, point["connections"], 1, point["value"]) for op in ("SET", "GET")]
        return {load.op: rounded(cluster.measure_cost(load, keys, seconds)) for load in loads}
    finally:
        cluster.stop()


def _is_idle(cluster: KVCluster) -> bool:
    """Whether no node still applies, or saves, what it was filled with."""
    processes = processes_of(cluster.manager).values()
    before_s = sum(map(cpu_time_s, processes))
    time.sleep(IDLE_S)
    return sum(map(cpu_time_s, processes)) - before_s < IDLE_SHARE_MAX * IDLE_S * len(processes)


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.growth",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--quick", action="store_true", help="short runs")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
