"""Measures what thousands of connections cost, while they are idle and in a failover.

    python -m benchmarks.connections --record

Each run has a new cluster of three nodes. The clients connect, and stay silent while the processes'
use of the processor is measured. Then they increment their counters in turn, and the primary is
killed or stopped. The proxy uses the primary's node, so every connection is affected. A wait counts
from when its request was due.

Last, a few clients open a new connection for each request, as PHP does, with and without the pool.
"""

import argparse
import asyncio
import gc
import resource
import signal
import statistics
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from typing import Final, NamedTuple

import psutil

from benchmarks.harness.crowd import (
    RETRY_PAUSE_S,
    TIMEOUT_S,
    WAIT_S_MAX,
    Crowd,
    Impact,
    Route,
    measure_visit_rate,
)
from benchmarks.harness.failing_clusters import (
    FailingCluster,
    RedisWithSentinel,
    WithPool,
    WithProxy,
)
from benchmarks.harness.report import add_record_option, machine_facts, print_progress, report
from benchmarks.harness.site_load import create_security
from benchmarks.harness.systems import require_programs, scratch_directory
from kvstore.settings.address import Address

SETTLE_S: Final = 2.0
IDLE_S: Final = 5.0
FAULTS: Final = {"kill": signal.SIGKILL, "hang": signal.SIGSTOP}
VISITORS: Final = 10
VISIT_ROUNDS: Final = 3
VISIT_S: Final = 2.0


class Setup(NamedTuple):
    """A row of the table."""

    title: str
    kind: type[FailingCluster]
    is_secure: bool = False  # with TLS to the nodes, and a password


SETUPS: Final = (
    Setup("`kv-proxy --pool`", WithPool),
    Setup("the same with TLS and a password", WithPool, is_secure=True),
    Setup("`kv-proxy`", WithProxy),
    Setup("Redis with Sentinel", RedisWithSentinel),
)


@contextmanager
def run_cluster(setup: Setup) -> Iterator[FailingCluster]:
    with scratch_directory() as directory:
        security = create_security(directory / "tls") if setup.is_secure else None
        cluster = setup.kind(security)
        cluster.start(directory / "nodes")
        try:
            yield cluster
        finally:
            cluster.stop()


def make_route(cluster: FailingCluster) -> Route:
    password = cluster.security.password if cluster.security else None
    if isinstance(cluster, WithProxy):
        return Route(lambda: cluster.proxy.address, password, WAIT_S_MAX)

    @lru_cache(maxsize=1)
    def ask_sentinel(_interval: float) -> Address:
        return cluster.primary()

    return Route(lambda: ask_sentinel(time.monotonic() // RETRY_PAUSE_S), password, TIMEOUT_S)


async def measure_idle_shares(processes: Sequence[psutil.Process]) -> list[float]:
    """Each process' share of one core."""
    await asyncio.sleep(SETTLE_S)
    for process in processes:
        process.cpu_percent()
    await asyncio.sleep(IDLE_S)
    return [process.cpu_percent() / 100 for process in processes]


async def measure_fault(
    cluster: FailingCluster, fault: signal.Signals, connections: int, rate: int
) -> tuple[Impact, list[float]]:
    """The fault's impact, and the idle shares of the primary and, if there is one, of the proxy."""
    primary = cluster.process(cluster.primary())
    proxies = [cluster.proxy.process] if isinstance(cluster, WithProxy) else []
    crowd = Crowd(connections, make_route(cluster))
    try:
        await crowd.connect()
        shares = await measure_idle_shares([primary, *proxies])
        return await crowd.measure(rate, lambda: primary.send_signal(fault)), shares
    finally:
        crowd.close()
        with suppress(psutil.NoSuchProcess):
            primary.kill()


def measure_setup(setup: Setup, connections: int, rate: int) -> dict[str, object]:
    impacts, shares = {}, []
    for name, fault in FAULTS.items():
        with run_cluster(setup) as cluster:
            impact, idle = asyncio.run(measure_fault(cluster, fault, connections, rate))
        print_progress(f"{setup.title}, {name}: {impact}")
        impacts[name] = {"wait_s": round(impact.longest_wait_s, 3), "errors": impact.errors}
        shares.append(idle)
    idle_shares = [round(statistics.mean(each), 3) for each in zip(*shares, strict=True)]
    return {"title": setup.title, **impacts, "idle_shares": idle_shares}


def measure_visit_rates() -> dict[str, float]:
    """The median rates of new connections through each proxy, in alternating runs."""
    with (
        run_cluster(Setup("", WithPool, is_secure=True)) as pooled,
        run_cluster(Setup("", WithProxy, is_secure=True)) as direct,
    ):
        routes = {"with_pool": make_route(pooled), "without_pool": make_route(direct)}
        rates: dict[str, list[float]] = {name: [] for name in routes}
        for _ in range(VISIT_ROUNDS):
            for name, route in routes.items():
                rates[name].append(asyncio.run(measure_visit_rate(route, VISITORS, VISIT_S)))
    return {name: round(statistics.median(each), 1) for name, each in rates.items()}


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.connections",
        description=__doc__.partition("\n")[0],
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    parser.add_argument("--connections", type=int, default=9000, help="that stay open")
    parser.add_argument("--rate", type=int, default=600, help="requests a second, of all together")
    add_record_option(parser)
    args = parser.parse_args()
    require_programs("redis-server")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files_max < 2 * args.connections + 100:
        parser.error(f"a process may open only {files_max} files: raise `ulimit -Hn`")
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    gc.disable()  # This process' own pauses would count as waits.
    with scratch_directory() as directory:
        machine = machine_facts(directory)
    figures = {
        "connections": args.connections,
        "rate": args.rate,
        "runs": [measure_setup(setup, args.connections, args.rate) for setup in SETUPS],
        "visit_rates": measure_visit_rates(),
    }
    report("connections", machine, figures, is_recorded=args.record)


if __name__ == "__main__":
    main()
