"""Starts, fills, loads, checks and stops each of the three systems.

Rule 1: each system has three nodes, on 127.0.0.1 and free ports, with their data in a directory of
its own.
Rule 2: every system syncs each write to disk on a majority before it answers. Redis has no such
mode; ``appendfsync always`` with ``WAIT 1`` after each write comes nearest.
Rule 3: a run counts only if its replies, or the data afterwards, show that its work was done.
Rule 4: a process is stopped by the handle or the manager that started it, never by its name.
"""

import argparse
import base64
import http.client
import json
import math
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol

import psutil
import redis

from benchmarks.harness.everyday_loads import WAIT, EtcdApplication, RedisApplication
from benchmarks.harness.session_load import set_in_sessions
from benchmarks.harness.workload import (
    EVERYDAY_OPS,
    IN_SESSION,
    KEY_PREFIX,
    VALUE_BYTES,
    Cost,
    LoadError,
    Sample,
    Workload,
    make_key,
)
from cluster_manager import ClusterManager
from kvstore.manager.local_node_registry import LocalNode
from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.manager.node_client import query_node
from kvstore.manager.ports import find_free_ports
from kvstore.manager.processes import Spawn
from kvstore.settings.address import Address

ROOT = Path(__file__).resolve().parents[2]
DATA = ROOT / "benchmarks" / "data"
MEMORY_FILESYSTEMS = {"tmpfs", "ramfs"}
NODES = 3
HOST = "127.0.0.1"
START_S_MAX = 60.0
STOP_S_MAX = 10.0
# At most so much in each request while filling.
FILL_KEYS = 1000
FILL_BYTES = 2**20
ETCD_FILL_KEYS = 100  # etcd takes at most 128 operations in a transaction
TRIAL_S = 0.3
TOOL_S_MAX = 600
EXPECTED_KEYS = 100  # that the check after a run should find
ALL_OPS = (*EVERYDAY_OPS, "SET")


class System(Protocol):
    """The methods that compare.py calls on each system."""

    name: str  # the name for ``--systems``
    ops: tuple[str, ...]  # the operations to measure

    def missing_dependency(self) -> str | None:
        """Describe a required executable that is not installed; None if all are."""

    def start(self, directory: Path) -> None:
        """Start the nodes, and return when all of them take part."""

    def version(self) -> str: ...

    def prepare(self, keys: int) -> None:
        """Write every key and every session once."""

    def measure(self, workload: Workload, keys: int, seconds: float) -> Sample:
        """Load the system for about ``seconds``. Raises LoadError if the run does not count."""

    def stop(self) -> None: ...


# ---- Where the data is ---------------------------------------------------------------------------


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """A directory on a disk, which is removed in the end."""
    DATA.mkdir(exist_ok=True)
    _require_disk(DATA)
    directory = Path(tempfile.mkdtemp(dir=DATA))
    try:
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def _require_disk(directory: Path) -> None:
    """Exit if ``directory`` is in memory, where fsync costs nothing."""
    mounts = {Path(p.mountpoint): p.fstype for p in psutil.disk_partitions(all=True)}
    nearest = next((d for d in (directory, *directory.parents) if d in mounts), None)
    if nearest and mounts[nearest] in MEMORY_FILESYSTEMS:
        sys.exit(f"{directory} is on {mounts[nearest]}, not on a disk: fsync would cost nothing")


# ---- Processes and ports -------------------------------------------------------------------------


def missing_program(*programs: str) -> str | None:
    absent = [p for p in programs if shutil.which(p) is None]
    return f"{' and '.join(absent)} not found on the PATH" if absent else None


def require_programs(*programs: str) -> None:
    """Exit if one of these executables is not installed."""
    if missing := missing_program(*programs):
        sys.exit(f"{missing}: install what is missing first")


def run_tool(
    argv: Sequence[str],
    standard_input: str = "",
    environment: Mapping[str, str] | None = None,
    cwd: Path = ROOT,
) -> str:
    """The standard output of a program. If it fails, raises LoadError with its output."""
    done = subprocess.run(
        argv,
        cwd=cwd,
        env=environment,
        input=standard_input,
        capture_output=True,
        text=True,
        timeout=TOOL_S_MAX,
    )
    if done.returncode != 0:
        raise LoadError(f"{argv[0]} failed: {(done.stderr or done.stdout).strip()[-500:]}")
    return done.stdout


def wait_until(ready: Callable[[], bool], what: str) -> None:
    """Return as soon as ``ready`` is true. Raises LoadError after START_S_MAX."""
    deadline = time.monotonic() + START_S_MAX
    while time.monotonic() < deadline:
        try:
            if ready():
                return
        except OSError, LoadError:
            pass  # it does not listen yet
        time.sleep(0.05)
    raise LoadError(f"{what} did not come up within {START_S_MAX:.0f} s")


def start_redis(*arguments: str, log: Path, is_own_session: bool = False) -> psutil.Popen:
    """Start redis-server with these arguments."""
    with log.open("ab") as output:
        return psutil.Popen(
            ["redis-server", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=is_own_session,
        )


class Processes:
    """Child processes, each with a log file in its directory."""

    def __init__(self) -> None:
        self._children: list[subprocess.Popen[bytes] | psutil.Popen] = []

    def spawn(self, argv: Sequence[str], log: Path, cwd: Path | None = None) -> None:
        with log.open("wb") as output:
            child = subprocess.Popen(
                argv, stdout=output, stderr=output, stdin=subprocess.DEVNULL, cwd=cwd
            )
        self._children.append(child)

    def spawn_redis(self, directory: Path, port: int, *flags: str) -> None:
        """Start a Redis without save points, whose snapshots could come in the middle of a measurement."""
        directory.mkdir(parents=True, exist_ok=True)
        own = "--bind", HOST, "--port", str(port), "--dir", str(directory), "--save", ""
        self._children.append(start_redis(*own, *flags, log=directory / "redis.log"))

    def running(self) -> list[psutil.Process]:
        """The processes, in the order in which they were started."""
        return [psutil.Process(child.pid) for child in self._children]

    def stop(self) -> None:
        for child in self._children:
            with suppress(psutil.NoSuchProcess):
                child.terminate()
        for child in self._children:
            try:
                child.wait(STOP_S_MAX)
            except subprocess.TimeoutExpired, psutil.TimeoutExpired:
                child.kill()
                child.wait()
        self._children.clear()


# ---- RESP servers: KV Store and Redis ----------------------------------------------------------


@contextmanager
def _load_errors() -> Iterator[None]:
    """Turn errors of the Redis client into LoadErrors."""
    try:
        yield
    except redis.RedisError as error:
        raise LoadError(f"the Redis client failed: {error!r}") from error


def fill_by_resp(port: int, keys: int, value: bytes = b"." * VALUE_BYTES) -> None:
    step = max(1, min(FILL_KEYS, FILL_BYTES // len(value)))
    with _load_errors(), redis.Redis(host=HOST, port=port) as client:
        for first in range(0, keys, step):
            numbers = range(first, min(first + step, keys))
            client.execute_command(
                "MSET", *(part for n in numbers for part in (make_key(n), value))
            )


def check_by_resp(
    port: int, keys: int, value: bytes, requests: float, prefix: str = KEY_PREFIX
) -> None:
    """Raise LoadError if too few values begin with ``value`` after ``requests`` SETs of random keys.

    n random requests miss a share of exp(-n/k) of k keys. The check reads enough keys to find
    EXPECTED_KEYS of the rest, and is content with half of them, so that bad luck cannot fail it.
    """
    expected = 1 - math.exp(-requests / keys)
    numbers = random.sample(range(keys), min(math.ceil(EXPECTED_KEYS / expected), keys))
    with _load_errors(), redis.Redis(host=HOST, port=port) as client:
        held = client.execute_command("MGET", *(make_key(number, prefix) for number in numbers))
    found = sum(stored.startswith(value) for stored in held if stored) / len(numbers)
    if found < expected / 2:
        raise LoadError(f"{found:.0%} of the keys were written, {expected:.0%} were sent")


class RedisBenchmark:
    """redis-benchmark, for a given time instead of a given number of requests."""

    def __init__(self) -> None:
        self._rps: dict[Workload, float] = {}  # requests per second, from the last run

    def run(
        self,
        port: int,
        workload: Workload,
        keys: int,
        seconds: float,
        processes: Sequence[psutil.Process] = (),
    ) -> tuple[Sample, list[float]]:
        """Run for about ``seconds``. Before the first run of a workload come short trials.

        Also returns the processor time that each of ``processes`` used for a request, in
        microseconds.
        """
        value = random_value(workload)
        if workload not in self._rps:
            self._rps[workload] = self._estimate_rps(port, workload, keys, value)
        requests = max(workload.in_flight, int(self._rps[workload] * seconds))

        before_s = [cpu_time_s(process) for process in processes]
        sample = redis_benchmark(port, workload, keys, requests, value)
        after_s = [cpu_time_s(process) for process in processes]

        self._rps[workload] = sample.rps
        if workload.op != "GET":
            check_by_resp(port, keys, value.encode(), requests)
        used = zip(before_s, after_s, strict=True)
        return sample, [(after - before) / requests * 1e6 for before, after in used]

    @staticmethod
    def _estimate_rps(port: int, workload: Workload, keys: int, value: str) -> float:
        """The requests per second, from trials that grow until one takes long enough."""
        requests = 2 * workload.in_flight
        while True:
            rps = redis_benchmark(port, workload, keys, requests, value).rps
            if requests / rps >= TRIAL_S:
                return rps
            requests *= 4


def redis_benchmark(
    port: int, workload: Workload, keys: int, requests: int, value: str = ""
) -> Sample:
    """Send that many requests. Raises LoadError if one is answered with an error."""
    if workload == IN_SESSION:
        return set_in_sessions(port, workload.connections, requests, keys, value.encode())
    # An argument has at most 128 KiB, so a value comes by standard input (-x).
    command = ["-x", "SET"] if workload.op == "SET" else [workload.op]
    args = [*command, f"{KEY_PREFIX}__rand_int__"]
    return run_redis_benchmark(
        port,
        args,
        workload.connections,
        requests,
        keys,
        pipeline=workload.pipeline,
        value=value,
        reconnects=workload.reconnects,
    )


def run_redis_benchmark(
    port: int,
    args: Sequence[str],
    connections: int,
    requests: int,
    keys: int,
    *,
    pipeline: int = 1,
    value: str = "",
    reconnects: bool = False,
) -> Sample:
    """Run redis-benchmark with any request. __rand_int__ stands for a number below ``keys``."""
    output = run_tool(
        [
            "redis-benchmark",
            *("-h", HOST, "-p", str(port), "--csv", "-e"),
            *("-c", str(connections), "-P", str(pipeline), "-k", str(int(not reconnects))),
            *("-n", str(requests), "-r", str(keys)),
            *args,
        ],
        value,
    )
    # With -e it prints error replies to the same output as the table.
    lines = [line for line in output.splitlines() if line.startswith('"')]
    if "Error from server" in output or len(lines) != 2:
        raise LoadError(f"redis-benchmark: {output.strip()[-500:]}")
    # The first cell repeats the request, and does not escape its quotes.
    heads = lines[0].strip('"').split('","')
    row = dict(zip(heads, lines[1].strip('"').rsplit('","', len(heads) - 1), strict=True))
    return Sample(float(row["rps"]), float(row["p50_latency_ms"]), float(row["p99_latency_ms"]))


def cpu_time_s(process: psutil.Process) -> float:
    """The processor time that a process has used, in the kernel too."""
    times = process.cpu_times()
    return times.user + times.system


def random_value(workload: Workload) -> str:
    """A new value for each run, so that the check after the run finds only this run's writes."""
    return random.randbytes(workload.value_bytes // 2).hex()


# ---- This cluster --------------------------------------------------------------------------------


def source_tree(text: str) -> Path:
    """Parse a command-line argument that names a checkout of this project."""
    path = Path(text).resolve()
    if not (path / SERVER_SCRIPT.name).is_file():
        raise argparse.ArgumentTypeError(
            f"{text!r} is no folder with {SERVER_SCRIPT.name}. For a revision: "
            f"git worktree add ../before REVISION"
        )
    return path


def checkout(name: str, directory: Path) -> Path:
    """Return the checkout in the folder ``name``, or else export that revision to ``directory``."""
    if Path(name, SERVER_SCRIPT.name).is_file():
        return Path(name).resolve()
    directory.mkdir()
    archive = str(directory / "revision.tar")
    try:
        run_tool(("git", "archive", "--output", archive, "--end-of-options", name))
    except LoadError:
        raise LoadError(
            f"{name!r} is neither a folder with {SERVER_SCRIPT.name} nor a revision of this "
            "repository. A shallow clone needs: git fetch --unshallow"
        ) from None
    run_tool(("tar", "-x", "-f", archive, "-C", str(directory)))
    return directory


def start_kv_cluster(
    directory: Path,
    nodes: int = NODES,
    flags: Sequence[str] = (),
    tree: Path = ROOT,
    spawn: Spawn = psutil.Popen,
) -> ClusterManager:
    """Start nodes with the code of ``tree``, and wait until they vote."""
    server_script = tree / SERVER_SCRIPT.name
    manager = ClusterManager(
        nodes, None, directory, flags, spawn=spawn, server_script=server_script
    )
    manager.start(report=discard_report)
    return manager


def primary_of(manager: ClusterManager) -> LocalNode:
    """The node that is primary now. Raises LoadError if there is none."""
    name = manager.status().primary
    if name is None:
        raise LoadError("the cluster has no primary")
    return manager.node(name)


def processes_of(manager: ClusterManager) -> dict[str, psutil.Process]:
    """The process of each node. Raises LoadError if one does not run."""
    pids = {row.node_id: row.pid for row in manager.status().nodes}
    if not all(pids.values()):  # psutil takes None for this process
        raise LoadError(f"a node does not run: {pids}")
    return {node_id: psutil.Process(pid) for node_id, pid in pids.items()}


def discard_report(_: str) -> None:
    """Discard a progress report of the manager."""


class ProxyProcess:
    """A running kv-proxy with the code of ``tree``. It uses the first of the nodes."""

    def __init__(
        self,
        nodes: Sequence[Address],
        log: Path,
        *,
        flags: Sequence[str] = (),
        password: str | None = None,
        tree: Path = ROOT,
    ) -> None:
        """Return when a request through it succeeds. If that fails, nothing is left running."""
        self.address = Address(HOST, *find_free_ports(1))
        self._password = password
        self._processes = Processes()
        flags = (f"--port={self.address.port}", f"--endpoints={','.join(map(str, nodes))}", *flags)
        self._processes.spawn([sys.executable, "-m", "kvstore.proxy", *flags], log, tree)
        try:
            wait_until(self._serves, "kv-proxy")
        except BaseException:
            self.stop()
            raise

    def _serves(self) -> bool:
        with _load_errors(), redis.Redis(*self.address, password=self._password) as client:
            return client.dbsize() is not None

    @property
    def process(self) -> psutil.Process:
        return self._processes.running()[0]

    def memory_mib(self) -> float:
        """Its resident memory."""
        return self.process.memory_info().rss / 2**20

    def stop(self) -> None:
        self._processes.stop()


class KVCluster:
    """This project's cluster with its default settings."""

    name = "kv"
    ops: tuple[str, ...] = ALL_OPS
    flags: tuple[str, ...] = ()

    def __init__(self, nodes: int = NODES, tree: Path = ROOT, spawn: Spawn = psutil.Popen) -> None:
        self._nodes = nodes
        self._tree = tree
        self._spawn = spawn
        self._manager: ClusterManager | None = None
        self._load = RedisBenchmark()

    @property
    def manager(self) -> ClusterManager:
        assert self._manager is not None, "not started"
        return self._manager

    @property
    def port(self) -> int:
        """The primary's port."""
        return primary_of(self.manager).port

    def servers(self) -> list[psutil.Process]:
        """The process of each node, the primary's first."""
        processes = processes_of(self.manager)
        return [processes.pop(primary_of(self.manager).node_id), *processes.values()]

    def missing_dependency(self) -> str | None:
        return missing_program("redis-benchmark")

    def start(self, directory: Path) -> None:
        self._manager = start_kv_cluster(
            directory, self._nodes, self.flags, self._tree, self._spawn
        )

    def version(self) -> str:
        return str(query_node(self.manager.addresses[0], "STATUS")["version"])

    def fill(self, keys: int, value_bytes: int = VALUE_BYTES) -> None:
        fill_by_resp(self.port, keys, b"." * value_bytes)

    def prepare(self, keys: int) -> None:
        self.fill(keys)
        RedisApplication().prepare(self.port)

    def measure(self, workload: Workload, keys: int, seconds: float) -> Sample:
        return RedisApplication().measure(self.port, workload, keys, seconds)

    def measure_cost(self, workload: Workload, keys: int, seconds: float) -> Cost:
        """Run redis-benchmark, and add the processor time and the memory that it took."""
        servers = self.servers()
        sample, (primary_us, *others_us) = self._load.run(
            self.port, workload, keys, seconds, servers
        )
        secondary_us = statistics.fmean(others_us) if others_us else 0.0
        return Cost(*sample, primary_us, secondary_us, servers[0].memory_info().rss / 2**20)

    def stop(self) -> None:
        if self._manager is not None:
            self._manager.stop(report=discard_report)


class KVLeaseCluster(KVCluster):
    """KV Store with ``--read-mode lease``: reads need no quorum round, but trust the clocks."""

    name = "kv-lease"
    ops: tuple[str, ...] = ("session",)
    flags: tuple[str, ...] = ("--read-mode", "lease")


class KVSecondary(KVCluster):
    """KV Store through a secondary, as used by clients that know any one node."""

    name = "kv-secondary"
    ops: tuple[str, ...] = ("session",)

    def measure(self, workload: Workload, keys: int, seconds: float) -> Sample:
        primary = primary_of(self.manager)
        secondary = next(node for node in self.manager.nodes if node.node_id != primary.node_id)
        return RedisApplication().measure(secondary.port, workload, keys, seconds)


class KVLearner(KVCluster):
    """KV Store through a learner, as used by clients with one on their own machine."""

    name = "kv-learner"
    ops: tuple[str, ...] = ("session",)

    def start(self, directory: Path) -> None:
        super().start(directory)
        self.manager.add("learner", learner=True, report=discard_report)

    def ports(self) -> dict[str, int]:
        """The ports of the primary, a secondary and the learner, by these words."""
        primary, learner = self.port, self.manager.node("learner").port
        secondary = next(n.port for n in self.manager.nodes if n.port not in (primary, learner))
        return {"primary": primary, "secondary": secondary, "learner": learner}

    def measure(self, workload: Workload, keys: int, seconds: float) -> Sample:
        return RedisApplication().measure(self.ports()["learner"], workload, keys, seconds)


# ---- Redis ---------------------------------------------------------------------------------------


class RedisReplicas:
    """A Redis primary and two replicas. Each write is synced, and waits for one replica.

    GET is weaker than a linearizable read, because the primary does not ask whether it still is
    one. No Redis command makes it stronger.
    """

    name = "redis"
    ops: tuple[str, ...] = ALL_OPS
    fsync = "always"
    application = RedisApplication(WAIT)

    def __init__(self) -> None:
        self._ports: list[int] = []
        self._processes = Processes()

    @property
    def port(self) -> int:
        """The primary's port."""
        return self._ports[0]

    def servers(self) -> list[psutil.Process]:
        """The process of each server, the primary's first."""
        return self._processes.running()

    def missing_dependency(self) -> str | None:
        return missing_program("redis-server", "redis-benchmark")

    def start(self, directory: Path) -> None:
        self._ports = find_free_ports(NODES)
        for port in self._ports:
            flags = ["--appendonly", "yes", "--appendfsync", self.fsync]
            flags += "--auto-aof-rewrite-percentage", "0"  # no rewrite during a measurement
            flags += "--repl-diskless-sync-delay", "0"
            if port != self._ports[0]:
                flags += "--replicaof", HOST, str(self._ports[0])
            self._processes.spawn_redis(directory / str(port), port, *flags)
        wait_until(self._replicas_online, "Redis")

    def _replicas_online(self) -> bool:
        with _load_errors(), redis.Redis(host=HOST, port=self._ports[0]) as client:
            replication = client.execute_command("INFO", "replication")
        return all(
            replication.get(f"slave{n}", {}).get("state") == "online" for n in range(NODES - 1)
        )

    def version(self) -> str:
        with _load_errors(), redis.Redis(host=HOST, port=self._ports[0]) as client:
            return str(client.execute_command("INFO", "server")["redis_version"])

    def fill(self, keys: int) -> None:
        fill_by_resp(self._ports[0], keys)

    def prepare(self, keys: int) -> None:
        self.fill(keys)
        self.application.prepare(self.port)

    def measure(self, workload: Workload, keys: int, seconds: float) -> Sample:
        return self.application.measure(self.port, workload, keys, seconds)

    def stop(self) -> None:
        self._processes.stop()


class RedisEverysec(RedisReplicas):
    """Redis as most people run it: a sync each second, and nobody waits for a replica.

    It is fast because a SET that was answered is in the memory of one machine.
    """

    name = "redis-everysec"
    fsync = "everysec"
    application = RedisApplication()


# ---- etcd ----------------------------------------------------------------------------------------


class EtcdCluster:
    """etcd with its default settings. Pipelined requests are streams on one gRPC connection."""

    name = "etcd"
    ops: tuple[str, ...] = ALL_OPS

    def __init__(self) -> None:
        self._ports: list[int] = []  # for clients
        self.port = 0  # the leader's
        self._processes = Processes()

    def missing_dependency(self) -> str | None:
        return missing_program("etcd")

    def start(self, directory: Path) -> None:
        directory.mkdir(parents=True)
        ports = find_free_ports(2 * NODES)
        self._ports = ports[:NODES]
        peers = [f"http://{HOST}:{port}" for port in ports[NODES:]]
        for number, (port, peer) in enumerate(zip(self._ports, peers, strict=True)):
            client = f"http://{HOST}:{port}"
            self._processes.spawn(
                [
                    *("etcd", "--name", f"n{number}", "--data-dir", str(directory / f"n{number}")),
                    *("--listen-client-urls", client, "--advertise-client-urls", client),
                    *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
                    "--initial-cluster",
                    ",".join(f"n{n}={url}" for n, url in enumerate(peers)),
                    *("--logger", "zap", "--log-level", "error"),
                ],
                directory / f"n{number}.log",
            )
        wait_until(self._find_leader, "etcd")

    def _find_leader(self) -> bool:
        for port in self._ports:
            status = self._request(port, "maintenance/status", {})
            if status.get("leader", "0") == status["header"]["member_id"]:
                self.port = port
        return self.port != 0

    @staticmethod
    def _request(port: int, method: str, body: Mapping[str, object]) -> dict[str, dict[str, str]]:
        """Send one request to the JSON gateway, which is handy but too slow for load."""
        connection = http.client.HTTPConnection(HOST, port, timeout=START_S_MAX)
        try:
            connection.request("POST", f"/v3/{method}", json.dumps(body))
            answer: dict[str, dict[str, str]] = json.load(connection.getresponse())
        finally:
            connection.close()
        if "error" in answer:
            raise LoadError(f"etcd: {answer['error']}")
        return answer

    def version(self) -> str:
        return str(self._request(self.port, "maintenance/status", {})["version"])

    def prepare(self, keys: int) -> None:
        value = base64.b64encode(b"." * VALUE_BYTES).decode()
        for first in range(0, keys, ETCD_FILL_KEYS):
            puts = [
                {"requestPut": {"key": base64.b64encode(make_key(n)).decode(), "value": value}}
                for n in range(first, min(first + ETCD_FILL_KEYS, keys))
            ]
            self._request(self.port, "kv/txn", {"success": puts})
        EtcdApplication().prepare(self.port)

    def measure(self, workload: Workload, keys: int, seconds: float) -> Sample:
        self._find_leader()
        return EtcdApplication().measure(self.port, workload, keys, seconds)

    def stop(self) -> None:
        self._processes.stop()


SYSTEMS: tuple[type[System], ...] = (
    KVCluster,
    KVSecondary,
    KVLearner,
    KVLeaseCluster,
    EtcdCluster,
    RedisReplicas,
    RedisEverysec,
)
