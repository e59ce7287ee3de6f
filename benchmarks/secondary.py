"""Measures what forwarding costs a single connection: at a secondary, relative to the primary.

It starts three nodes. Then redis-benchmark sends a few hundred requests to the primary, and as many
to a secondary, round after round. A shared machine changes its speed within seconds, so the two
runs of a round are short, and the table shows the median of their ratios. It takes two minutes.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Mapping, Sequence
from typing import Final

from benchmarks.harness.report import machine_facts, print_progress, report
from benchmarks.harness.systems import KVCluster, primary_of, redis_benchmark, scratch_directory
from benchmarks.harness.workload import VALUE_BYTES, LoadError, Workload
from cluster_manager import ManagerError

KEYS: Final = 100_000
REQUESTS: Final = 200  # of each run
ROUNDS: Final = 150


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.secondary",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.parse_args()
    cluster = KVCluster()
    if reason := cluster.missing_dependency():
        sys.exit(f"secondary: {reason} (on Debian it comes with redis-tools)")
    with scratch_directory() as directory:
        machine = machine_facts(directory)
        try:
            cluster.start(directory / "nodes")
            cluster.fill(KEYS)
            workloads = Workload("SET", 1), Workload("GET", 1)
            rows = {each.title: summary(measure(cluster, each)) for each in workloads}
        except (LoadError, ManagerError, OSError) as error:
            sys.exit(f"secondary: {error}")
        finally:
            cluster.stop()
    note = f"Medians of {ROUNDS} rounds of {REQUESTS} requests, interleaved."
    report("secondary", machine, {"workloads": rows}, is_recorded=False, note=note)
    return 0


def measure(cluster: KVCluster, workload: Workload) -> Sequence[tuple[float, float]]:
    """Requests per second at the primary and at a secondary, for each round."""
    print_progress(f"{workload.title}: {ROUNDS} rounds")
    primary = primary_of(cluster.manager).port
    secondaries = [node.port for node in cluster.manager.nodes if node.port != primary]
    rounds = []
    for number in range(ROUNDS):
        secondary = secondaries[number // 2 % len(secondaries)]
        rps = {
            port: redis_benchmark(port, workload, KEYS, REQUESTS, "v" * VALUE_BYTES).rps
            for port in ((secondary, primary) if number % 2 else (primary, secondary))
        }
        rounds.append((rps[primary], rps[secondary]))
    return rounds


def summary(rounds: Sequence[tuple[float, float]]) -> Mapping[str, object]:
    """The medians, and the quartiles of the ratio."""
    at_primary, at_secondary = map(statistics.median, zip(*rounds, strict=True))
    quartiles = statistics.quantiles([secondary / primary for primary, secondary in rounds])
    return {
        "primary_rps": round(at_primary),
        "secondary_rps": round(at_secondary),
        "ratio_quartiles": [round(ratio, 3) for ratio in quartiles],
    }


if __name__ == "__main__":
    sys.exit(main())
