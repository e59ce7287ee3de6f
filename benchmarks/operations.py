"""Measures what operators do with a cluster: load, restarts, lost disks, failovers, backups.

    python -m benchmarks.operations --keys 100000
    python -m benchmarks.operations --only restart,backup

It starts three nodes with their default settings on this machine, fills them with N keys, and then
runs ``MEASUREMENTS`` one after the other. With a million keys it takes about ten minutes.

Nodes, clients and this program share the machine's cores and its disk, so they slow each other down
as they would not on three machines. Latencies include the time for which the load generator itself
had to wait for a core.
"""

from __future__ import annotations

import argparse
import json
import random
import shutil
import socket
import subprocess
import sys
import time
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

import psutil

from benchmarks.harness.background_writers import ClosedLoop, OpenLoop, Write, make_key, make_value
from benchmarks.harness.report import add_record_option, machine_facts, print_progress, report
from benchmarks.harness.systems import (
    NODES,
    ROOT,
    cpu_time_s,
    discard_report,
    primary_of,
    processes_of,
    scratch_directory,
    wait_until,
)
from benchmarks.harness.workload import LoadError, percentile
from cluster_manager import ClusterManager, ManagerError, verify
from kvstore.client import KVStoreClient
from kvstore.errors import KVError
from kvstore.manager.local_node_registry import LocalNode
from kvstore.manager.node_client import query_node
from kvstore.protocol.resp import encode_request

KEYS = 1_000_000
WARM_UP_S = 3.0
# Nodes that start together save their state together a minute later. In between they save nothing.
ALONE_S = 30.0
SAVING_S = 40.0
# A save is due when half of it is full. The open loop fills that in about eight seconds.
SAVING_LOG = "1MiB"
FAILOVERS = 20
STOPS = 5
SETTLE_S = 1.0  # between two failovers
COMMAND_S_MAX = 10.0
LAG_WRITES = 500
LAG_PAUSE_S = 0.01  # between two writes, so that the cluster is idle
LAG_S_MAX = 10.0
SAVE_INTERVAL_S = 61.0  # after this time everything from before is saved
IDLE_S = 60.0
CHECKED_KEYS = 1000

Rows = dict[str, str]  # of the table: what was measured, and the figure


# ---- The cluster ---------------------------------------------------------------------------------


class Cluster:
    """Three nodes with N keys. Every measurement leaves them like that."""

    def __init__(self, directory: Path, keys: int) -> None:
        self.directory = directory
        self.keys = keys
        self._server_args: tuple[str, ...] = ()
        self.manager = self._manager(NODES)

    def _manager(self, nodes: int | None) -> ClusterManager:
        return ClusterManager(nodes, None, self.directory / "cluster", self._server_args)

    def start(self, *server_args: str) -> None:
        """Return when all nodes run with these flags, vote, and have applied what was committed."""
        if server_args != self._server_args:
            self.stop()
            self._server_args = server_args
            self.manager = self._manager(None)
        self.manager.start(report=discard_report)

    def stop(self) -> None:
        self.manager.stop(report=discard_report)

    @property
    def addresses(self) -> list[str]:
        return [f"{host}:{port}" for host, port in self.manager.addresses]

    def primary(self) -> LocalNode:
        return primary_of(self.manager)

    def secondaries(self) -> list[LocalNode]:
        primary = self.primary()
        return [node for node in self.manager.nodes if node != primary]

    def processes(self) -> dict[str, psutil.Process]:
        return processes_of(self.manager)


def _status_number(node: LocalNode, name: str) -> int:
    """A number in the node's STATUS. Raises OSError if the node does not answer."""
    return int(str(query_node(node.address, "STATUS")[name]))


def _serves(node: LocalNode, committed: int) -> bool:
    """Whether the node votes, follows a primary, and has applied what was committed."""
    status = query_node(node.address, "STATUS")
    return status["role"] == "SECONDARY" and int(str(status["applied_index"])) >= committed


def _roles(manager: ClusterManager) -> list[object]:
    """Return the role that each node reports. Raises OSError if one does not answer."""
    return [query_node(node.address, "STATUS")["role"] for node in manager.nodes]


def _pause(seconds: float, what: str) -> tuple[float, float]:
    """Wait. Returns the beginning and the end of the time."""
    begin_s = time.monotonic()
    print_progress(f"{what} for {seconds:.0f} s")
    time.sleep(seconds)
    return begin_s, time.monotonic()


# ---- Load and restarts ---------------------------------------------------------------------------


def measure_load(cluster: Cluster) -> Rows:
    """Load the keys in random order, with the bulk loader of ``example_client.py``."""
    print_progress(f"writing a file of {cluster.keys:,} records")
    path = cluster.directory / "load.jsonl"
    with path.open("w") as file:
        for number in random.sample(range(cluster.keys), cluster.keys):
            file.write(json.dumps({"key": make_key(number), "value": make_value(number)}) + "\n")
    loader = [sys.executable, "example_client.py", f"--nodes={','.join(cluster.addresses)}"]
    begin_s = time.monotonic()
    done = subprocess.run([*loader, f"--load={path}"], cwd=ROOT, stdout=sys.stderr)
    seconds = time.monotonic() - begin_s
    if done.returncode:
        raise LoadError("the loader failed")
    path.unlink()
    cluster.start()  # returns when the secondaries have all keys
    memory_mb = [process.memory_info().rss / 1e6 for process in cluster.processes().values()]
    return {
        "load, pipelined": f"{cluster.keys / seconds:,.0f} keys/s",
        "memory of a node after it": f"{min(memory_mb):.0f} to {max(memory_mb):.0f} MB",
    }


def measure_restart(cluster: Cluster) -> Rows:
    manager, node = cluster.manager, cluster.secondaries()[0]
    committed = _status_number(cluster.primary(), "commit_index")
    print_progress(f"{node.node_id} is killed and started again")
    begin_s = time.monotonic()
    manager.kill_node(node.node_id)
    manager.start_node(node.node_id)
    wait_until(lambda: _serves(node, committed), node.node_id)
    one_s = time.monotonic() - begin_s

    print_progress("all are killed and started again")
    for node in manager.nodes:
        manager.kill_node(node.node_id)
    begin_s = time.monotonic()
    for node in manager.nodes:
        manager.start_node(node.node_id)
    wait_until(lambda: "PRIMARY" in _roles(manager), "a primary")
    return {
        "one node: `kill -9` until it serves again": f"{one_s:.1f} s",
        "all nodes: start until one leads": f"{time.monotonic() - begin_s:.1f} s",
    }


# ---- Latency -------------------------------------------------------------------------------------


def format_latency(writes: Sequence[Write], begin_s: float, end_s: float) -> str:
    """The p99 and the longest latency of the writes that were due in a period."""
    latencies_ms = [w.latency_s * 1000 for w in writes if begin_s <= w.due_s < end_s]
    if not latencies_ms:
        raise LoadError("nothing was written meanwhile")
    return f"{percentile(latencies_ms, 0.99):.1f} ms ({max(latencies_ms):.0f} ms)"


def measure_write_latency(cluster: Cluster) -> Rows:
    cluster.stop()
    cluster.start()  # all at once, so that they save at the same time: see ALONE_S
    with OpenLoop(cluster.primary().port, cluster.keys) as load:
        _pause(WARM_UP_S, "warming up")
        alone = _pause(ALONE_S, "writing at a fixed rate")
        rejoin = _wipe_and_rejoin(cluster)
        writes = load.finish()

    cluster.start("--max-log", SAVING_LOG)
    with OpenLoop(cluster.primary().port, cluster.keys) as load:
        _pause(WARM_UP_S, "warming up, with a short log")
        saving = _pause(SAVING_S, "writing at a fixed rate")
        saving_writes = load.finish()

    return {
        "a node that has lost its disk: start until it votes": f"{rejoin[1] - rejoin[0]:.1f} s",
        "SET, p99 (longest): alone": format_latency(writes, *alone),
        "SET, p99 (longest): while that node catches up": format_latency(writes, *rejoin),
        "SET, p99 (longest): while nodes save their state": format_latency(saving_writes, *saving),
    }


def _wipe_and_rejoin(cluster: Cluster) -> tuple[float, float]:
    """Delete a secondary's data and start it: when that began, and when it had caught up."""
    node, primary = cluster.secondaries()[0], cluster.primary()
    cluster.manager.kill_node(node.node_id)
    shutil.rmtree(node.directory)
    print_progress(f"{node.node_id} starts with an empty directory")
    begin_s = time.monotonic()
    cluster.manager.start_node(node.node_id)
    # The target must be fixed: under load no secondary is ever level with the primary.
    wait_until(lambda: _serves(node, 0), node.node_id)
    committed = _status_number(primary, "commit_index")
    wait_until(lambda: _serves(node, committed), node.node_id)
    return begin_s, time.monotonic()


# ---- Leadership transfer -------------------------------------------------------------------------


def measure_leadership_transfer(cluster: Cluster) -> Rows:
    return {
        "longest pause of a client at a `FAILOVER`": _longest_client_pause(
            cluster, _fail_over, FAILOVERS
        ),
        "longest pause when the primary gets SIGTERM": _longest_client_pause(
            cluster, _stop_primary, STOPS
        ),
    }


def _longest_client_pause(
    cluster: Cluster, change: Callable[[Cluster, int], tuple[float, float]], times: int
) -> str:
    """The longest time without an answer while the primary changes that often."""
    with ClosedLoop(cluster.addresses, cluster.keys) as load:
        _pause(WARM_UP_S, "clients write in a loop")
        periods = [change(cluster, number) for number in range(1, times + 1)]
        seen = load.finish()
    if seen.errors:
        raise LoadError(f"clients got errors: {seen.errors}")
    pauses_s = [_longest_s(at_s, *period) for at_s in seen.answered_s for period in periods]
    return f"{max(pauses_s) * 1000:.0f} ms"


def _longest_s(times_s: Sequence[float], begin_s: float, end_s: float) -> float:
    """The longest pause between two answers that overlaps with a period."""
    first, last = bisect_left(times_s, begin_s), bisect_right(times_s, end_s)
    if first == 0 or last == len(times_s):
        raise LoadError("a client had no answer before it, or none after it")
    return max(after - before for before, after in pairwise(times_s[first - 1 : last + 1]))


def _fail_over(cluster: Cluster, number: int) -> tuple[float, float]:
    """Have another node lead. Returns the time from the command until the clients have settled."""
    primary = cluster.primary()
    begin_s = time.monotonic()
    query_node(primary.address, "FAILOVER", COMMAND_S_MAX)
    took_s = time.monotonic() - begin_s
    print_progress(f"FAILOVER {number} of {FAILOVERS}: answered after {took_s * 1000:.0f} ms")
    time.sleep(SETTLE_S)
    return begin_s, time.monotonic()


def _stop_primary(cluster: Cluster, number: int) -> tuple[float, float]:
    """Stop the primary with SIGTERM, and start it again when the clients have settled."""
    primary = cluster.primary()
    process = cluster.processes()[primary.node_id]
    begin_s = time.monotonic()
    process.terminate()
    wait_until(lambda: _has_exited(process), f"the exit of {primary.node_id}")
    took_s = time.monotonic() - begin_s
    print_progress(f"SIGTERM {number} of {STOPS}: {primary.node_id} exited after {took_s:.1f} s")
    time.sleep(SETTLE_S)
    end_s = time.monotonic()
    cluster.start()
    return begin_s, end_s


def _has_exited(process: psutil.Process) -> bool:
    # A process that we have started and not reaped yet is a zombie.
    return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE


# ---- Replication lag -----------------------------------------------------------------------------


def measure_lag(cluster: Cluster) -> Rows:
    with ExitStack() as stack:

        def connect(node: LocalNode) -> socket.socket:
            connection = stack.enter_context(socket.create_connection(node.address))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return connection

        primary = connect(cluster.primary())
        secondaries = [connect(node) for node in cluster.secondaries()]
        for secondary in secondaries:
            _expect(b"+OK", _exchange(secondary, b"READONLY"))
        print_progress(f"{LAG_WRITES} writes, each looked for on the secondaries")
        names = [f"lag:{number}".encode() for number in range(LAG_WRITES)]
        lags_ms: list[float] = []
        for name in names:
            _expect(b"+OK", _exchange(primary, b"SET", name, name))
            lags_ms.append(_lag_ms(secondaries, name))
            time.sleep(LAG_PAUSE_S)
        _expect(b":", _exchange(primary, b"DEL", *names))
    return {
        "OK of a SET until both secondaries show it, p99": f"{percentile(lags_ms, 0.99):.1f} ms"
    }


def _exchange(connection: socket.socket, *args: bytes) -> bytes:
    """Send one request and return its reply, which is short enough for one read."""
    connection.sendall(encode_request(args))
    return connection.recv(4096)


def _expect(beginning: bytes, reply: bytes) -> None:
    if not reply.startswith(beginning):
        raise LoadError(f"unexpected reply: {reply!r}")


def _lag_ms(secondaries: Sequence[socket.socket], name: bytes) -> float:
    """The time until all secondaries show the key."""
    begin_s = time.perf_counter()
    for secondary in secondaries:
        while name not in _exchange(secondary, b"GET", name):
            if time.perf_counter() > begin_s + LAG_S_MAX:
                raise LoadError(f"{name!r} does not come to the secondaries")
    return (time.perf_counter() - begin_s) * 1000


# ---- Idleness ------------------------------------------------------------------------------------


def measure_idle_processor(cluster: Cluster) -> Rows:
    processes = cluster.processes()
    _pause(SAVE_INTERVAL_S, "waiting for what was written to be saved")

    before_s = {node_id: cpu_time_s(process) for node_id, process in processes.items()}
    begin_s, end_s = _pause(IDLE_S, "leaving the nodes alone")
    seconds = end_s - begin_s
    percent = [(cpu_time_s(p) - before_s[n]) / seconds * 100 for n, p in processes.items()]
    found = f"{min(percent):.2f} to {max(percent):.2f} % of a core"
    return {"processor time of an idle node": found}


# ---- Backup --------------------------------------------------------------------------------------


def measure_backup(cluster: Cluster) -> Rows:
    path = cluster.directory / "backup.kv"
    with OpenLoop(cluster.primary().port, cluster.keys) as load:
        _pause(WARM_UP_S, "warming up")
        begin_s = time.monotonic()
        cluster.manager.backup(path, report=print_progress)
        end_s = time.monotonic()
        writes = load.finish()
    print_progress("checking the backup")
    verified_s = time.monotonic()
    verify(path)
    verify_s = time.monotonic() - verified_s
    with KVStoreClient(cluster.addresses) as client:
        keys = client.dbsize()
    cluster.stop()  # it would take the restored cluster's share of the machine
    return {
        "SET, p99 (longest): during a backup": format_latency(writes, begin_s, end_s),
        "backup": f"{end_s - begin_s:.1f} s, {path.stat().st_size / 2**20:.0f} MiB",
        "check of a backup": f"{verify_s:.1f} s",
        "restore, until three nodes vote": f"{_restore(path, cluster, keys):.1f} s",
    }


def _restore(path: Path, cluster: Cluster, keys: int) -> float:
    """The seconds that the restore took. Raises LoadError if a key is missing."""
    restored = ClusterManager(NODES, None, cluster.directory / "restored", ())
    try:
        begin_s = time.monotonic()
        restored.restore(path, report=print_progress)
        seconds = time.monotonic() - begin_s
        with KVStoreClient([f"{host}:{port}" for host, port in restored.addresses]) as client:
            some = random.sample(range(cluster.keys), min(CHECKED_KEYS, cluster.keys))
            is_whole = client.dbsize() == keys
            if not is_whole or client.mget([make_key(n) for n in some]) != [
                make_value(n) for n in some
            ]:
                raise LoadError("the restored cluster does not hold what was backed up")
    finally:
        restored.stop(report=discard_report)
    return seconds


# ---- Command line --------------------------------------------------------------------------------

LOAD = "load"
MEASUREMENTS: Mapping[str, Callable[[Cluster], Rows]] = {
    LOAD: measure_load,
    "restart": measure_restart,
    "latency": measure_write_latency,
    "hand-over": measure_leadership_transfer,
    "lag": measure_lag,
    "idle-processor": measure_idle_processor,
    "backup": measure_backup,
}


def main() -> int:
    args = _parse_args()
    rows: Rows = {}
    failed = False
    with scratch_directory() as directory:
        machine = machine_facts(directory)
        cluster = Cluster(directory, args.keys)
        try:
            for name in args.only:
                print_progress(f"---- {name}")
                try:
                    cluster.start()
                    rows |= MEASUREMENTS[name](cluster)
                except (LoadError, ManagerError, KVError, OSError, psutil.Error) as error:
                    rows[name] = f"not measured: {error}"
                    failed = True
        finally:
            cluster.stop()
    report("operations", machine, {"rows": rows}, is_recorded=args.record)
    return 1 if failed else 0


def _parse_args() -> argparse.Namespace:
    def parse_measurements(text: str) -> list[str]:
        chosen = text.split(",")
        if unknown := set(chosen) - MEASUREMENTS.keys():
            known = ", ".join(MEASUREMENTS)
            raise argparse.ArgumentTypeError(f"{', '.join(sorted(unknown))} is none of {known}")
        # The other measurements need the keys.
        return [name for name in MEASUREMENTS if name == LOAD or name in chosen]

    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--keys", type=int, default=KEYS, metavar="N")
    parser.add_argument(
        "--only",
        type=parse_measurements,
        default=list(MEASUREMENTS),
        metavar="NAME,...",
        help=f"which of {', '.join(MEASUREMENTS)}; {LOAD} is always done",
    )
    add_record_option(parser)
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
