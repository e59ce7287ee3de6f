"""Measures the rate through kv-proxy beside a direct connection, and the proxy's memory.

    python -m benchmarks.proxy --record

redis-benchmark loads the primary of three nodes, directly and through a proxy that uses the same
node. The two alternate, and a ratio is the median of the rounds' ratios, so that a slow minute does
not count. The proxy shares the machine's cores with the nodes and the load.
"""

import argparse
import statistics
import time
from contextlib import ExitStack
from typing import Final

from benchmarks.harness.report import add_record_option, machine_facts, print_progress, report
from benchmarks.harness.systems import (
    KVCluster,
    ProxyProcess,
    RedisBenchmark,
    primary_of,
    require_programs,
    scratch_directory,
)
from benchmarks.harness.workload import RECONNECTING, WORKLOADS, LoadError, Workload

KEYS: Final = 10_000
IDLE_S: Final = 3.0  # for the proxy's first rounds of discovery


def measure(
    workload: Workload, direct_port: int, proxy_port: int, rounds: int, seconds: float
) -> dict[str, float]:
    """The median rate at each port, and the median ratio."""
    loads = {port: RedisBenchmark() for port in (direct_port, proxy_port)}
    rps: dict[int, list[float]] = {port: [] for port in loads}
    for port, load in loads.items():
        # This sizes the runs. The first one is too short, and mostly measures how long it takes to connect.
        load.run(port, workload, KEYS, seconds)
    for number in range(rounds):
        # Each goes first in every other round, since a run may inherit the last one's snapshot.
        for port in reversed(loads) if number % 2 else loads:
            sample, _ = loads[port].run(port, workload, KEYS, seconds)
            rps[port].append(sample.rps)
    ratios = [own / direct for own, direct in zip(rps[proxy_port], rps[direct_port], strict=True)]
    print_progress(f"{workload.title}: {' '.join(f'{ratio:.2f}' for ratio in ratios)}")
    return {
        "direct_rps": round(statistics.median(rps[direct_port]), 1),
        "proxy_rps": round(statistics.median(rps[proxy_port]), 1),
        "ratio": round(statistics.median(ratios), 3),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3, help="runs of each workload on each path")
    parser.add_argument("--seconds", type=float, default=2.0, help="of each run")
    parser.add_argument("--pool", action="store_true", help="run the proxy with this flag")
    add_record_option(parser)
    args = parser.parse_args()
    if args.pool and args.record:
        parser.error("the recorded figures are those without --pool")
    require_programs("redis-benchmark")
    with scratch_directory() as directory, ExitStack() as stack:
        machine = machine_facts(directory)
        cluster = KVCluster()
        stack.callback(cluster.stop)
        cluster.start(directory / "nodes")
        cluster.fill(KEYS)
        primary = primary_of(cluster.manager).address
        proxy = ProxyProcess([primary], directory / "proxy.log", flags=["--pool"] * args.pool)
        stack.callback(proxy.stop)
        time.sleep(IDLE_S)
        idle_mib = proxy.memory_mib()
        workloads = {
            each.name: measure(each, primary.port, proxy.address.port, args.rounds, args.seconds)
            for each in (*WORKLOADS, *RECONNECTING)
        }
        if cluster.port != primary.port:
            raise LoadError("the primary changed during the measurement")
        memory = {"idle_mib": round(idle_mib, 1), "after_load_mib": round(proxy.memory_mib(), 1)}
    note = f"Medians of {args.rounds} interleaved runs of {args.seconds:g} s."
    report("proxy", machine, {"workloads": workloads, **memory}, is_recorded=args.record, note=note)


if __name__ == "__main__":
    main()
