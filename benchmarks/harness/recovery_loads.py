"""The loads of ``benchmarks/recovery.py``. Each function makes one run on a new cluster.

Rule 1: all clients and proxies begin at the primary.
Rule 2: a primary that hangs stays stopped until the clients have recovered without it.
Rule 3: ``connections`` is what the surviving nodes accepted, probes included. The benchmark opens
none of its own while it counts.
"""

import os
import signal
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import redis

from benchmarks.harness.call_outcomes import Call, job_outcomes
from benchmarks.harness.failing_clusters import FailingCluster, ThisStore
from benchmarks.harness.incrementers import ReportingProgram
from benchmarks.harness.site_load import (
    RECOVERY_S_MAX,
    Load,
    Site,
    create_security,
    prefer_tls_group,
)
from benchmarks.harness.systems import (
    ROOT,
    Processes,
    ProxyProcess,
    cpu_time_s,
    require_programs,
    wait_until,
)
from benchmarks.harness.workload import LoadError
from benchmarks.harness.zoned_cluster import ZonedCluster
from kvstore.settings.address import Address

PROXY_FLAGS: Final = {"pool": ("--pool",), "proxy": ()}
LIBRARY: Final = "kvstore.redis"
SIGNALS: Final = {"kill": signal.SIGKILL, "hang": signal.SIGSTOP}
CALM_S: Final = 1.0  # of load before an event, and after the recovery
TLS_GROUP: Final = "P-384"

QUEUE_PROGRAM: Final = ROOT / "benchmarks" / "clients" / "job_queue.py"
WORKERS: Final = 1000
JOBS_PER_S: Final = 100
BUSY_WORKERS_MAX: Final = 10  # A few workers always have a job, so they are not blocked.
ARRIVAL_S_MAX: Final = 10.0  # After the recovery, a job that takes longer counts as lost.

VISITORS: Final = 4
VISITS: Final = 500  # of each visitor

BUSY_CLIENTS: Final = 200
ROUND_TRIP_S: Final = 0.02
COLD_S: Final = 3.0
WARM_S: Final = 5.0


class Run(NamedTuple):
    """What one run measures."""

    event: str  # "" for a load that has none
    way: str  # a key of PROXY_FLAGS, or LIBRARY
    tree: Path  # the checkout of the nodes, the proxy and the library
    directory: Path


class Observer:
    """Reads INFO from nodes, over connections that stay open."""

    def __init__(self, nodes: Iterable[Address], **options: Any) -> None:
        self._clients = [
            redis.Redis(*node, socket_timeout=RECOVERY_S_MAX, **options) for node in nodes
        ]
        self._accepted_before = self._total("stats", "total_connections_received")

    def _total(self, section: str, field: str) -> int:
        return sum(client.execute_command("INFO", section)[field] for client in self._clients)

    def count_new_connections(self) -> int:
        return self._total("stats", "total_connections_received") - self._accepted_before

    def await_blocked_workers(self) -> None:
        wait_until(
            lambda: self._total("clients", "blocked_clients") >= WORKERS - BUSY_WORKERS_MAX,
            "the workers",
        )

    def close(self) -> None:
        for client in self._clients:
            client.close()


@contextmanager
def _failed_primary(cluster: FailingCluster, fault: str) -> Iterator[Observer]:
    """Kill or stop the primary, and yield an observer of the others. In the end it is dead."""
    primary = cluster.primary()
    process = cluster.process(primary)
    survivors = [node for node in cluster.nodes if node != primary]
    with closing(Observer(survivors, **cluster.client_options)) as observer:
        time.sleep(CALM_S)
        process.send_signal(SIGNALS[fault])
        try:
            yield observer
        finally:
            process.kill()
            process.wait()


def _start_cluster(run: Run, stack: ExitStack) -> tuple[ThisStore, list[Address]]:
    """Return a running cluster without TLS, and its nodes with the primary first."""
    cluster = ThisStore(tree=run.tree)
    cluster.start(run.directory / "nodes")
    stack.callback(cluster.stop)
    primary = cluster.primary()
    return cluster, sorted(cluster.nodes, key=lambda node: node != primary)


def _start_proxy(run: Run, nodes: Sequence[Address], stack: ExitStack) -> ProxyProcess:
    log = run.directory / "proxy.log"
    proxy = ProxyProcess(nodes, log, flags=PROXY_FLAGS[run.way], tree=run.tree)
    stack.callback(proxy.stop)
    return proxy


# ---- A site --------------------------------------------------------------------------------------


def measure_site(run: Run) -> dict[str, float]:
    counts = []

    def fail_and_count(cluster: FailingCluster) -> None:
        with _failed_primary(cluster, run.event) as observer:
            site.await_answers(RECOVERY_S_MAX)
            time.sleep(CALM_S)
            counts.append(observer.count_new_connections())

    with prefer_tls_group(TLS_GROUP, run.directory):
        site = Site(
            ThisStore(create_security(run.directory / "certs"), run.tree),
            LIBRARY if run.way == LIBRARY else "kv-proxy",
            Load(),
            run.directory,
            proxy_flags=PROXY_FLAGS.get(run.way, ()),
            shares_client=True,
        )
        impact, _ = site.measure(fail_and_count)
    return {**vars(impact), "connections": counts[0]}


# ---- A thousand workers --------------------------------------------------------------------------


def _start_queue(run: Run, nodes: Sequence[Address], stack: ExitStack) -> list[ReportingProgram]:
    """Start the programs of the queue. The first one has the workers."""
    roles = [LIBRARY]
    if run.way != LIBRARY:
        roles, nodes = ["workers", "producer"], [_start_proxy(run, nodes, stack).address]
    arguments = str(WORKERS), str(JOBS_PER_S), ",".join(map(str, nodes))
    environment = {**os.environ, "PYTHONPATH": str(run.tree)}
    programs = []
    for role in roles:
        argv = sys.executable, str(QUEUE_PROGRAM), role, *arguments
        programs.append(ReportingProgram(argv, environment))
        stack.callback(programs[-1].stop)
    return programs


def measure_workers(run: Run) -> dict[str, float]:
    with ExitStack() as stack:
        cluster, nodes = _start_cluster(run, stack)
        programs = _start_queue(run, nodes, stack)

        def calls() -> list[Call]:
            for program in programs:
                program.check_running()
            return [call for program in programs for call in program.calls]

        wait_until(lambda: any(call.caller == "pop" for call in calls()), "the first worker")
        observer = stack.enter_context(closing(Observer(nodes)))
        time.sleep(CALM_S)
        programs[0].send_signal(signal.SIGUSR1)
        if run.event != "start":
            observer.await_blocked_workers()
            observer = stack.enter_context(_failed_primary(cluster, run.event))
        event_s = time.monotonic()
        observer.await_blocked_workers()
        blocked_s = time.monotonic()
        # The producer's pushes are sequential, so a later one shows that none is left waiting.
        wait_until(
            lambda: any(c.caller == "push" and c.began_s > blocked_s + CALM_S for c in calls()),
            "the producer",
        )
        connections = observer.count_new_connections()
        end_s = blocked_s + CALM_S
        give_up_s = time.monotonic() + ARRIVAL_S_MAX
        while (
            found := job_outcomes(calls(), event_s, end_s)
        ).lost and time.monotonic() < give_up_s:
            time.sleep(0.25)
    return {
        "wait_s": max(found.push_s, found.job_s),
        **found._asdict(),
        "blocked_s": blocked_s - event_s,
        "connections": connections,
    }


# ---- A connection for each request ---------------------------------------------------------------


def _visit_repeatedly(address: Address) -> None:
    with redis.Redis(*address) as client:
        for _ in range(VISITS):
            client.get("session")
            client.connection_pool.disconnect()


def measure_visits(run: Run) -> dict[str, float]:
    with ExitStack() as stack:
        cluster, nodes = _start_cluster(run, stack)
        proxy = _start_proxy(run, nodes, stack)
        processes = [proxy.process, *map(cluster.process, nodes)]
        observer = stack.enter_context(closing(Observer(nodes)))
        before_s = sum(map(cpu_time_s, processes))
        with ThreadPoolExecutor(VISITORS) as threads:
            list(threads.map(_visit_repeatedly, [proxy.address] * VISITORS))
        used_s = sum(map(cpu_time_s, processes)) - before_s
        return {
            "processor_ms": 1000 * used_s / (VISITORS * VISITS),
            "connections": observer.count_new_connections(),
        }


# ---- Distant nodes -------------------------------------------------------------------------------


def measure_distant(run: Run) -> dict[str, float]:
    require_programs("redis-benchmark")
    with ExitStack() as stack:
        cluster = stack.enter_context(closing(ZonedCluster(run.directory / "nodes", run.tree)))
        cluster.start(ROUND_TRIP_S, are_nodes_apart=False)
        proxy = _start_proxy(run, [cluster.addresses()["primary"]], stack)
        nodes = cluster.near_addresses()
        reader = stack.enter_context(redis.Redis(*nodes[0]))
        reader.set("counter", 0)
        observer = stack.enter_context(closing(Observer(nodes)))
        clients, log = Processes(), run.directory / "clients.log"
        stack.callback(clients.stop)
        host, port = proxy.address
        flags = "-h", host, "-p", str(port), "-c", str(BUSY_CLIENTS), "-n", str(10**9), "--csv"
        clients.spawn(["redis-benchmark", *flags, "INCR", "counter"], log)
        figures: dict[str, float] = {}
        count, since_s = 0, time.monotonic()
        for name, seconds in ("cold_rps", COLD_S), ("warm_rps", WARM_S):
            time.sleep(seconds)
            new_count, now_s = reader.execute_command("INCRBY", "counter", 0), time.monotonic()
            figures[name] = (new_count - count) / (now_s - since_s)
            count, since_s = new_count, now_s
        if "Error" in (output := log.read_text()):
            raise LoadError(f"redis-benchmark: {output.strip()[-500:]}")
        return {**figures, "connections": observer.count_new_connections()}
