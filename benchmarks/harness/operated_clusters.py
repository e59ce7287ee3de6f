"""KV Store and Redis behind one interface, for the operations of ``benchmarks/operations.py``.

Each has three nodes. Redis has two replicas and ``appendfsync always``, and gets no ``WAIT``.
"""

import shutil
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import psutil
import redis

from benchmarks.harness.open_loop import Routes
from benchmarks.harness.systems import (
    HOST,
    NODES,
    Processes,
    discard_report,
    primary_of,
    processes_of,
    run_tool,
)
from benchmarks.harness.workload import LoadError
from cluster_manager import ClusterManager
from kvstore.manager.local_node_registry import LocalNode
from kvstore.manager.node_client import query_node
from kvstore.manager.ports import find_free_ports
from raft.storage.large_files import freed_in_steps

OPERATION_S_MAX: Final = 3600.0
POLL_S: Final = 0.2
DRAIN_S: Final = 0.5  # that a load balancer gives a node's requests before the node stops


def call(port: int, *arguments: str | int) -> Any:
    with redis.Redis(HOST, port, socket_timeout=OPERATION_S_MAX, protocol=2) as client:
        return client.execute_command(*arguments)


def await_true(condition: Callable[[], object], what: str) -> None:
    """Poll until ``condition`` holds. Raises LoadError after OPERATION_S_MAX."""
    deadline_s = time.monotonic() + OPERATION_S_MAX
    while time.monotonic() < deadline_s:
        with suppress(OSError, redis.RedisError):  # it does not listen yet, or is loading
            if condition():
                return
        time.sleep(POLL_S)
    raise LoadError(f"waited {OPERATION_S_MAX:.0f} s in vain for {what}")


def memory_bytes(process: psutil.Process) -> int:
    """A server's resident memory, plus what its child processes do not share with it."""
    total = 0
    with suppress(psutil.Error):
        total = process.memory_info().rss
        for child in process.children(recursive=True):
            total += child.memory_full_info().uss
    return total


def _spawn_redis(
    processes: Processes, directory: Path, port: int, source_port: int, *flags: str
) -> None:
    """Start a Redis, as a replica unless ``source_port`` is its own."""
    source = [] if port == source_port else ["--replicaof", HOST, str(source_port)]
    processes.spawn_redis(directory, port, *flags, *source)


def _is_in_sync(port: int) -> bool:
    return bool(call(port, "INFO", "replication")["master_link_status"] == "up")


class OperatedCluster(ABC):
    """Three nodes in ``directory``. Each operation returns when it is finished."""

    name: str  # for ``--systems``

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.routes = Routes()

    @property
    def port(self) -> int:
        """The primary's port."""
        return int(self.routes.ports[0])

    @contextmanager
    def redis_replica(self) -> Iterator[None]:
        """Attach one more Redis replica, and enter once it is in sync."""
        processes, (port,) = Processes(), find_free_ports(1)
        try:
            _spawn_redis(processes, self.directory / "replica", port, self.port)
            await_true(lambda: _is_in_sync(port), "the replica's full sync")
            yield
        finally:
            processes.stop()
            shutil.rmtree(self.directory / "replica")

    @property
    @abstractmethod
    def node_directory(self) -> Path:
        """The data directory of the primary."""

    @abstractmethod
    def start(self) -> None:
        """Start all nodes, with the data that the directory has."""

    @abstractmethod
    def stop(self) -> None: ...

    @abstractmethod
    def settle(self) -> None:
        """Wait for background work that the last operation has left, and update the routes."""

    @abstractmethod
    def servers(self) -> list[psutil.Process]: ...

    @abstractmethod
    def version(self) -> str: ...

    def term(self) -> int:
        """A number that grows with each election."""
        return 0

    @abstractmethod
    def backup(self) -> None: ...

    @abstractmethod
    def scheduled_backup(self) -> None: ...

    @abstractmethod
    def wipe_secondary(self) -> None:
        """Kill a secondary, delete its data, and start it again."""


class OperatedKV(OperatedCluster):
    """This project's cluster, with the default settings and a daily backup."""

    name = "kv"

    @property
    def node_directory(self) -> Path:
        return primary_of(self._manager).directory

    def start(self) -> None:
        flags = ["--backup-every=1d", f"--backup-to={self.directory / 'backups'}"]
        self._manager = ClusterManager(NODES, None, self.directory / "cluster", flags)
        self._manager.start(report=discard_report)
        self.settle()

    def stop(self) -> None:
        ClusterManager(None, None, self.directory / "cluster").stop(report=discard_report)

    def settle(self) -> None:
        self._route(without="")

    def _route(self, without: str) -> None:
        primary = primary_of(self._manager)
        others = (node for node in self._manager.nodes if node.node_id != without)
        self.routes.set([primary.port, *(node.port for node in others if node != primary)])

    def servers(self) -> list[psutil.Process]:
        return [*processes_of(self._manager).values()]

    def _status(self, port: int) -> Mapping[str, object]:
        return query_node((HOST, port), "STATUS", OPERATION_S_MAX)

    def version(self) -> str:
        return str(self._status(self.port)["version"])

    def term(self) -> int:
        return int(str(self._status(self.port)["term"]))

    def backup(self) -> None:
        path, endpoints = self.directory / "manual.kv", f"--endpoints={HOST}:{self.port}"
        path.unlink(missing_ok=True)
        run_tool([sys.executable, "cluster_manager.py", "backup", str(path), endpoints])

    def scheduled_backup(self) -> None:
        """A node that finds no backup makes one, unless it has made one since its start."""
        folder = self.directory / "backups"
        for path in folder.glob("*.backup"):
            with freed_in_steps(path):  # as a node does: in one step, it holds up the log's syncs
                path.unlink()
        await_true(lambda: [*folder.glob("*.backup")], "a scheduled backup")

    def wipe_secondary(self) -> None:
        node = next(each for each in self._manager.nodes if each.port != self.port)
        self._route(without=node.node_id)
        time.sleep(DRAIN_S)
        self._manager.kill_node(node.node_id)
        shutil.rmtree(node.directory)
        self._manager.start_node(node.node_id)
        self._await_ready(node)
        self.settle()

    def route_past_primary(self) -> LocalNode:
        """Send the load to a secondary, which outlives a fault of the primary. Returns the primary."""
        primary = primary_of(self._manager)
        self.routes.set([node.port for node in self._manager.nodes if node != primary])
        return primary

    def kill_and_start(self, node: LocalNode) -> None:
        self._manager.kill_node(node.node_id)
        self._await_successor(node)
        self._manager.start_node(node.node_id)
        self._await_ready(node)

    def hang_and_resume(self, node: LocalNode) -> None:
        process = processes_of(self._manager)[node.node_id]
        process.suspend()
        try:
            self._await_successor(node)
        finally:
            process.resume()
        self._await_ready(node)

    def _await_successor(self, former_primary: LocalNode) -> None:
        def has_successor() -> bool:
            primary = self._status(self.port).get("primary")
            return isinstance(primary, dict) and primary["node_id"] != former_primary.node_id

        await_true(has_successor, "a new primary")

    def _await_ready(self, node: LocalNode) -> None:
        await_true(lambda: self._status(node.port).get("ready"), f"{node.node_id} to be ready")

    def rolling_restart(self) -> None:
        def drain(line: str) -> None:
            if line.startswith("Restarting "):
                self._route(without=line.split()[1])
                time.sleep(DRAIN_S)

        self._manager.restart(report=drain)
        self.settle()


class OperatedRedis(OperatedCluster):
    """A Redis primary with two replicas. Its scheduled backup is the rewrite of its AOF."""

    name = "redis"

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._nodes = {port: Processes() for port in find_free_ports(NODES)}
        self.routes.set([*self._nodes])

    def start(self) -> None:
        for port in self._nodes:
            self._spawn(port)
        self.settle()

    @property
    def node_directory(self) -> Path:
        return self._directory_of(self.port)

    def _directory_of(self, port: int) -> Path:
        return self.directory / f"node{[*self._nodes].index(port)}"

    def _spawn(self, port: int) -> None:
        flags = "--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"
        _spawn_redis(self._nodes[port], self._directory_of(port), port, self.port, *flags)

    def stop(self) -> None:
        for processes in self._nodes.values():
            processes.stop()

    def settle(self) -> None:
        def is_settled(port: int) -> bool:
            state = call(port, "INFO", "persistence")
            work = "loading rdb_bgsave_in_progress aof_rewrite_in_progress aof_rewrite_scheduled"
            return (port == self.port or _is_in_sync(port)) and not any(
                map(state.get, work.split())
            )

        await_true(lambda: all(map(is_settled, self._nodes)), "Redis' background work")
        self.routes.set([*self._nodes])

    def servers(self) -> list[psutil.Process]:
        return [each for processes in self._nodes.values() for each in processes.running()]

    def version(self) -> str:
        return str(call(self.port, "INFO", "server")["redis_version"])

    def backup(self) -> None:
        call(self.port, "BGSAVE")
        self.settle()

    def scheduled_backup(self) -> None:
        call(self.port, "BGREWRITEAOF")
        self.settle()

    def wipe_secondary(self) -> None:
        *others, port = self._nodes
        self.routes.set(others)
        time.sleep(DRAIN_S)
        self._nodes[port].stop()
        shutil.rmtree(self._directory_of(port))
        self._spawn(port)
        self.settle()
