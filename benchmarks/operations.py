"""Measures how long clients wait while a large cluster does routine work, beside Redis.

    python -m benchmarks.operations --rate 2000 --steady 600
    python -m benchmarks.operations --keys 2000000 --systems kv --only expiry --keep /var/tmp/data

Three nodes get the data of ``harness/application_mix.py``, and are restarted. During each operation
50 connections send requests to the primary at a fixed rate, half of them writes, and each secondary
gets 20 reads a second. A wait counts from the moment when its request was due. With the defaults a
run takes about a quarter of an hour, and with ten million keys about two hours, including the load.

Nodes, clients and this program share the machine's cores and its disk, so they slow each other down
as they would not on three machines. The steady load begins just after a start, so its growth of memory
includes filling the log's cache and the table of access times.
"""

import argparse
import os
import resource
import selectors
import shutil
import socket
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import psutil
import redis

from benchmarks.harness.application_mix import (
    DAY_S,
    ApplicationMix,
    Command,
    add_in_batches,
    encode,
    send_pipelined,
    session_key,
)
from benchmarks.harness.open_loop import open_loop
from benchmarks.harness.operated_clusters import (
    OPERATION_S_MAX,
    OperatedCluster,
    OperatedKV,
    OperatedRedis,
    await_true,
    call,
    memory_bytes,
)
from benchmarks.harness.report import add_record_option, machine_facts, print_progress, report
from benchmarks.harness.systems import HOST, cpu_time_s, require_programs, scratch_directory
from benchmarks.harness.workload import LoadError, percentile
from cluster_manager import ManagerError

SYSTEMS: Final = {system.name: system for system in (OperatedKV, OperatedRedis)}
WARM_UP_S: Final = 1.5
AFTERMATH_S: Final = 3.0  # after an operation: memory is freed, and files are deleted
MEMORY_POLL_S: Final = 0.25
EVICTION_S: Final = 15.0
CLIENTS: Final = 3000
CACHING_CLIENTS: Final = 20
CACHED_KEYS: Final = 10_000
UNLINKED_ELEMENTS: Final = 1_000_000
LARGE_KEYS: Final = 1_000_000  # From this size on, a run is recorded for MACHINES, not BENCHMARKS.


class Run:
    """One system with one data set, and the figures of its operations."""

    def __init__(self, cluster: OperatedCluster, keys: int, args: argparse.Namespace) -> None:
        self.cluster = cluster
        self.keys = keys
        self.steady_s: float = args.steady
        self.rows: list[dict[str, Any]] = []
        self.memory_samples: list[int] = []  # bytes of the largest server, during all operations
        self._rate: int = args.rate

    def add_row(self, operation: str, figures: Mapping[str, float]) -> None:
        rounded = {name: round(figure, 2) for name, figure in figures.items()}
        print_progress(f"{self.cluster.name}, {self.keys:,} keys, {operation}: {rounded}")
        conditions = {"system": self.cluster.name, "keys": self.keys, "rate": self._rate}
        self.rows.append({"operation": operation, **conditions, **rounded})

    @contextmanager
    def measured(
        self, operation: str, *, grows: bool = True, keeps_routes: bool = False
    ) -> Iterator[dict[str, float]]:
        """Run the load around the ``with`` block, and add a row. The block may add figures to it."""
        cluster, mix = self.cluster, ApplicationMix(self.keys, seed=len(self.rows))
        if not keeps_routes:
            cluster.settle()
        figures: dict[str, float] = {}
        next_request = mix.next_request_of_growth if grows else mix.next_request
        with open_loop(cluster.routes, self._rate, next_request) as seen:
            time.sleep(WARM_UP_S)
            term = cluster.term()
            with _memory_growth(cluster.servers(), figures, self.memory_samples):
                began_s = time.monotonic()
                yield figures
                figures["took_s"] = time.monotonic() - began_s
                time.sleep(AFTERMATH_S)
        waits_ms = [wait_s * 1000 for due_s, wait_s in seen.waits_s if due_s + wait_s >= began_s]
        probes_ms = [wait_s * 1000 for due_s, wait_s in seen.probe_waits_s if due_s >= began_s]
        if errors := {text for _, text in seen.errors}:
            print_progress(f"errors: {sorted(errors)[:3]}")
        figures |= {"p50_ms": percentile(waits_ms, 0.5), "p99_ms": percentile(waits_ms, 0.99)}
        figures |= {"longest_ms": max(*waits_ms, *probes_ms), "errors": len(seen.errors)}
        self.add_row(operation, figures | {"elections": cluster.term() - term})


@contextmanager
def _memory_growth(
    servers: Sequence[psutil.Process], figures: dict[str, float], samples: list[int]
) -> Iterator[None]:
    """Add the most that any of these servers has grown during the block, in percent.

    ``samples`` gets the size of the largest one at each poll.
    """
    before = [*map(memory_bytes, servers)]
    samples.append(max(before))
    peaks, done = before.copy(), threading.Event()

    def watch() -> None:
        while not done.wait(MEMORY_POLL_S):
            sizes = [*map(memory_bytes, servers)]
            samples.append(max(sizes))
            peaks[:] = map(max, peaks, sizes)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(watch)
        try:
            yield
        finally:
            done.set()
    ratios = (peak / old for peak, old in zip(peaks, before, strict=True))
    figures["memory_growth_percent"] = 100 * (max(ratios) - 1)


# ---- Files and nodes -----------------------------------------------------------------------------


def steady(run: Run) -> None:
    """The data keeps its size, so memory must level off: the row has its median in each quarter."""
    with run.measured("steady", grows=False) as figures:
        for quarter in range(1, 5):
            first = len(run.memory_samples)
            time.sleep(run.steady_s / 4)
            sizes = run.memory_samples[first:] or run.memory_samples[-1:]
            figures[f"quarter_{quarter}_mib"] = size_mib = statistics.median(sizes) / 2**20
            print_progress(f"quarter {quarter} of the steady load: {size_mib:.0f} MiB")


def backup(run: Run) -> None:
    with run.measured("backup"):
        run.cluster.backup()


def scheduled_backup(run: Run) -> None:
    with run.measured("scheduled-backup"):
        run.cluster.scheduled_backup()


def replica(run: Run) -> None:
    with ExitStack() as stack, run.measured("replica"):
        stack.enter_context(run.cluster.redis_replica())


def full_sync(run: Run) -> None:
    with run.measured("full-sync"):
        run.cluster.wipe_secondary()


def rolling_restart(run: Run) -> None:
    if isinstance(run.cluster, OperatedKV):  # Redis would need Sentinel
        with run.measured("restart"):
            run.cluster.rolling_restart()


def primary_killed(run: Run) -> None:
    """The clients are at a secondary. The operation ends when the killed node has caught up."""
    if isinstance(run.cluster, OperatedKV):
        primary = run.cluster.route_past_primary()
        with run.measured("kill", keeps_routes=True):
            run.cluster.kill_and_start(primary)
        run.cluster.settle()


def primary_hangs(run: Run) -> None:
    """The clients are at a secondary. The primary is frozen until another node has replaced it."""
    if isinstance(run.cluster, OperatedKV):
        primary = run.cluster.route_past_primary()
        with run.measured("hang", keeps_routes=True):
            run.cluster.hang_and_resume(primary)
        run.cluster.settle()


# ---- Clients -------------------------------------------------------------------------------------


def _connect(stack: ExitStack, port: int, count: int, *commands: Command) -> list[socket.socket]:
    """Open connections as fast as possible, and send the commands on each."""
    socks = []
    for _ in range(count):
        socks.append(stack.enter_context(socket.create_connection((HOST, port), OPERATION_S_MAX)))
        socks[-1].sendall(b"".join(map(encode, commands)))
    return socks


def _await_replies(socks: Sequence[socket.socket], marker: bytes, count: int = 1) -> float:
    """Read until each socket has received ``marker`` that often. Returns the time then."""
    with selectors.DefaultSelector() as selector:
        left, tails = dict.fromkeys(socks, count), dict.fromkeys(socks, b"")
        for sock in socks:
            selector.register(sock, selectors.EVENT_READ, sock)
        while selector.get_map():
            if not (ready := selector.select(OPERATION_S_MAX)):
                raise LoadError(f"a client has not received {marker!r}")
            for sock in (key.data for key, _ in ready):
                if not (data := sock.recv(2**16)):
                    raise LoadError("the server has closed a connection")
                data = tails[sock] + data
                left[sock] -= data.count(marker)
                tails[sock] = data[1 - len(marker) :]
                if left[sock] <= 0:
                    selector.unregister(sock)
    return time.monotonic()


def many_clients(run: Run) -> None:
    """Clients connect and close. Then as many subscribe, and are killed."""
    port = run.cluster.port
    with run.measured("clients"):
        with ExitStack() as stack:
            _await_replies(_connect(stack, port, CLIENTS, ("PING",)), b"PONG")
            time.sleep(1)
        time.sleep(AFTERMATH_S)
        with ExitStack() as stack:
            _await_replies(_connect(stack, port, CLIENTS, ("SUBSCRIBE", "news")), b"news")
            if call(port, "CLIENT", "KILL", "TYPE", "pubsub") != CLIENTS:
                raise LoadError("not all subscribers were killed")


def invalidations(run: Run) -> None:
    """Keys are rewritten in pipelines, which clients of a secondary have cached."""
    names = [f"cached:{number}" for number in range(CACHED_KEYS)]
    port, secondary_port = run.cluster.port, run.cluster.routes.ports[1]
    send_pipelined(port, (("SET", name, "old") for name in names))
    await_true(lambda: call(secondary_port, "EXISTS", names[-1]), "the secondary")
    with ExitStack() as stack, ThreadPoolExecutor(1) as pool:
        commands = ("HELLO", 3), ("CLIENT", "TRACKING", "ON"), ("MGET", *names)
        socks = _connect(stack, secondary_port, CACHING_CLIENTS, *commands)
        _await_replies(socks, b"\nold\r", CACHED_KEYS)
        with run.measured("invalidations") as figures:
            invalidated_s = pool.submit(_await_replies, socks, b"cached:", CACHED_KEYS)
            send_pipelined(port, (("SET", name, "new") for name in names))
            written_s = time.monotonic()
            figures["late_s"] = max(0.0, invalidated_s.result() - written_s)


# ---- Deletions -----------------------------------------------------------------------------------


def unlink(run: Run) -> None:
    commands = add_in_batches("SADD", "large", UNLINKED_ELEMENTS, lambda n: (f"member:{n}",))
    send_pipelined(run.cluster.port, commands)
    time.sleep(AFTERMATH_S)
    with run.measured("unlink"):
        call(run.cluster.port, "UNLINK", "large")


def eviction(run: Run) -> None:
    """The limit is set 1 % below what the nodes hold, and the load adds keys."""
    port, limit = run.cluster.port, 2**40
    for _ in range(8):  # the overhead that KV Store counts depends on the limit
        call(port, "CONFIG", "SET", "maxmemory", limit)
        limit = call(port, "INFO", "memory")["used_memory"]
    call(port, "CONFIG", "SET", "maxmemory", 0)
    with run.measured("eviction") as figures:
        policy = "maxmemory-policy", "allkeys-lru"
        call(port, "CONFIG", "SET", *policy, "maxmemory", limit * 99 // 100)
        time.sleep(EVICTION_S)
        figures["evicted_keys"] = call(port, "INFO", "stats")["evicted_keys"]
    call(port, "CONFIG", "SET", "maxmemory", 0, "maxmemory-policy", "noeviction")
    if not figures["evicted_keys"]:
        raise LoadError("no key was evicted")


def expiry(run: Run) -> None:
    """A third of the keys expire in one millisecond, and one more a second later."""
    port, count = run.cluster.port, ApplicationMix(run.keys).idle_sessions
    began_s = time.monotonic()
    send_pipelined(port, (("EXPIRE", session_key(n), DAY_S) for n in range(count // 10)))
    moment_s = time.time() + 15 * (time.monotonic() - began_s) + 3 * WARM_UP_S
    moment_ms = int(moment_s * 1000)
    # Some may have been evicted.
    count = send_pipelined(port, (("PEXPIREAT", session_key(n), moment_ms) for n in range(count)))
    call(port, "SET", "lock", "1", "PXAT", moment_ms + 1000)
    call(port, "CONFIG", "SET", "notify-keyspace-events", "Kx")
    count += call(port, "INFO", "stats")["expired_keys"]
    if (left_s := moment_s - time.time() - 2 * WARM_UP_S) < 0:
        raise LoadError("setting the TTLs took longer than expected: measure again")
    time.sleep(left_s)
    with ExitStack() as stack, run.measured("expiry") as figures:
        socks = _connect(stack, port, 1, ("SUBSCRIBE", "__keyspace@0__:lock"))
        _await_replies(socks, b"expired")
        figures["late_s"] = time.time() - moment_s - 1
        await_true(lambda: call(port, "INFO", "stats")["expired_keys"] >= count, "the expiry")


def flush(run: Run) -> None:
    with run.measured("flush"):
        call(run.cluster.port, "FLUSHALL", "ASYNC")
        time.sleep(AFTERMATH_S)


# ---- Command line --------------------------------------------------------------------------------

OPERATIONS: Final[Mapping[str, Callable[[Run], None]]] = {
    "steady": steady,
    "backup": backup,
    "scheduled-backup": scheduled_backup,
    "replica": replica,
    "full-sync": full_sync,
    "restart": rolling_restart,
    "kill": primary_killed,
    "hang": primary_hangs,
    "clients": many_clients,
    "invalidations": invalidations,
    "unlink": unlink,
    "eviction": eviction,
    "expiry": expiry,
    "flush": flush,
}
_FAILURES: Final = (LoadError, ManagerError, OSError, psutil.Error, redis.RedisError)


def _start_with_data(run: Run, loaded: Path) -> None:
    """Start the nodes on a copy of the data set, which is loaded first unless ``loaded`` has it."""
    cluster = run.cluster
    cluster.stop()
    shutil.rmtree(cluster.directory, ignore_errors=True)
    if not loaded.exists():
        print_progress(f"{cluster.name}: loading {run.keys:,} keys")
        cluster.start()
        run.add_row("empty", {"memory_mib": max(map(memory_bytes, cluster.servers())) / 2**20})
        cluster.scheduled_backup()  # so that none is due after the next start
        send_pipelined(cluster.port, ApplicationMix(run.keys).data_set())
        cluster.settle()
        if isinstance(cluster, OperatedRedis):
            cluster.scheduled_backup()
        cluster.stop()
        cluster.directory.rename(loaded)
    shutil.copytree(loaded, cluster.directory, copy_function=shutil.copy)
    os.sync()
    began_s = time.monotonic()
    cluster.start()
    took_s, servers = time.monotonic() - began_s, cluster.servers()
    if not any(row["operation"] == "start" for row in run.rows):
        size_mib = max(map(memory_bytes, servers)) / 2**20
        figures = {"took_s": took_s, "cpu_s": max(map(cpu_time_s, servers)), "memory_mib": size_mib}
        figures["disk_mib"] = _files_bytes(cluster.node_directory) / 2**20
        run.add_row("start", figures)


def _files_bytes(directory: Path) -> int:
    """Return the size of a node's files, without the log that is archived for restores."""
    files = (path for path in directory.rglob("*") if path.is_file() and path.suffix != ".kept")
    return sum(path.stat().st_size for path in files)


def _measure(run: Run, operations: Sequence[str], loaded: Path) -> bool:
    """Run the operations. False if one of them could not be measured."""
    has_data, succeeded = False, True
    for name in operations:
        try:
            if not has_data:
                _start_with_data(run, loaded)
            OPERATIONS[name](run)
            has_data = name != "expiry"
        except _FAILURES as error:
            print_progress(f"{run.cluster.name}, {name}: not measured: {error}")
            has_data = succeeded = False
    return succeeded


def main() -> int:
    args = _parse_args()
    require_programs("redis-server")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(files_max, 4 * CLIENTS), files_max))
    rows, succeeded = [], True
    with scratch_directory() as scratch:
        machine, directory = machine_facts(scratch), (args.keep or scratch).resolve()
        for name in args.systems:
            run = Run(SYSTEMS[name](directory / "running"), args.keys, args)
            try:
                succeeded &= _measure(run, args.only, directory / f"{name}-{args.keys}")
            finally:
                run.cluster.stop()
                shutil.rmtree(run.cluster.directory, ignore_errors=True)
            rows += run.rows
    name = "large_data" if args.keys >= LARGE_KEYS else "operations"
    report(name, machine, {"rows": rows}, is_recorded=args.record)
    return 0 if succeeded else 1


def _parse_names(known: Sequence[str], text: str) -> list[str]:
    if unknown := set(text.split(",")) - set(known):
        raise argparse.ArgumentTypeError(f"{min(unknown)} is none of {', '.join(known)}")
    return [name for name in known if name in text.split(",")]


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.operations",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--keys", type=int, default=200_000, metavar="N", help="(default: %(default)s)")
    add("--rate", type=int, default=1000, help="requests a second (default: %(default)s)")
    add("--steady", type=float, default=40, metavar="SECONDS", help="(default: %(default)s)")
    for flag, known in (("--only", [*OPERATIONS]), ("--systems", [*SYSTEMS])):
        parse = partial(_parse_names, known)
        add(flag, type=parse, default=known, metavar="NAME,...", help=f"of {', '.join(known)}")
    add("--keep", type=Path, metavar="DIRECTORY", help="keep the loaded data for today's next runs")
    add_record_option(parser)
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
