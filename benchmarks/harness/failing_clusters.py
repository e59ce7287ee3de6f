"""Clusters whose primary fails while programs use them: this store, and Redis with Sentinel.

Both have three nodes on this host. Redis is set up like the example with three boxes in the
documentation of Sentinel: one master, two replicas, three Sentinels, and ``min-replicas-to-write 1``.
Without that setting, a master that was replaced accepts writes for ten more seconds, and loses them
all. A master counts as down after 5 seconds.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import psutil
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from benchmarks.harness.systems import (
    HOST,
    NODES,
    primary_of,
    processes_of,
    silent,
    start_kv_cluster,
    wait_until,
)
from benchmarks.harness.workload import LoadError
from cluster_manager import ClusterManager
from kvstore.manager.ports import free_ports
from kvstore.settings.address import Address

SERVICE: Final = "mymaster"


class FailingCluster(ABC):
    """What the faults need of a cluster."""

    name: str
    clients: Sequence[str]  # the kinds that can use it
    nodes: Sequence[Address]  # that may fail
    sentinels: Sequence[Address]  # where clients ask for the primary

    def known_to(self, kind: str, number: int) -> Sequence[Address]:
        """The addresses that a client has: a plain one only the first. Each begins elsewhere."""
        known = self.sentinels if kind == "sentinel" else self.nodes
        first = number % len(known)
        return [*known[first:], *known[:first]][: 1 if kind == "plain" else None]

    @abstractmethod
    def start(self, directory: Path) -> None:
        """Return when all nodes take part. If that fails, nothing is left running."""

    @abstractmethod
    def primary(self) -> Address:
        """The node that is primary now. Raises LoadError if there is none."""

    @abstractmethod
    def process(self, node: Address) -> psutil.Process: ...

    @abstractmethod
    def hand_over(self) -> None:
        """Make another node the primary."""

    @abstractmethod
    def revive(self) -> None:
        """Start the nodes that have ended, and wait until all take part."""

    @abstractmethod
    def stop(self) -> None: ...


class ThisStore(FailingCluster):
    """This project's cluster with its default settings."""

    name = "this store"
    clients: Sequence[str] = ("plain", "sentinel", "cluster")

    def start(self, directory: Path) -> None:
        self._manager: ClusterManager = start_kv_cluster(directory)
        self.nodes = self.sentinels = self._manager.addresses

    def primary(self) -> Address:
        return primary_of(self._manager).address

    def process(self, node: Address) -> psutil.Process:
        names = {each.address: each.node_id for each in self._manager.nodes}
        return processes_of(self._manager)[names[node]]

    def hand_over(self) -> None:
        self._manager.failover(report=silent)

    def revive(self) -> None:
        self._manager.start(report=silent)

    def stop(self) -> None:
        self._manager.stop(report=silent)


class WithLearner(ThisStore):
    """The same, with a learner that serves the programs of this machine, and never fails."""

    clients: Sequence[str] = (*ThisStore.clients, "learner")

    def start(self, directory: Path) -> None:
        super().start(directory)
        try:
            self._manager.add("learner", learner=True, report=silent)
        except BaseException:
            self.stop()
            raise
        self.learner = self._manager.node("learner").address

    def known_to(self, kind: str, number: int) -> Sequence[Address]:
        return [self.learner] if kind == "learner" else super().known_to(kind, number)


class LastNodeLeads(ThisStore):
    """The same, but when all nodes take part, the last one is the primary.

    So the other two can be nodes that never fail, however often the primary does.
    """

    def start(self, directory: Path) -> None:
        super().start(directory)
        self._lead()

    def revive(self) -> None:
        super().revive()
        self._lead()

    def _lead(self) -> None:
        self._manager.failover(self._manager.nodes[-1].node_id, report=silent)


class RedisWithSentinel(FailingCluster):
    """A Redis master, two replicas and three Sentinels."""

    name = "Redis with Sentinel"
    clients: Sequence[str] = ("plain", "sentinel")

    def start(self, directory: Path) -> None:
        ports = free_ports(2 * NODES)
        self.nodes = [Address(HOST, port) for port in ports[:NODES]]
        self.sentinels = [Address(HOST, port) for port in ports[NODES:]]
        self._directory = directory
        self._processes: dict[Address, psutil.Popen] = {}
        try:
            self._start()
        except BaseException:
            self.stop()
            raise

    def _start(self) -> None:
        master, *replicas = self.nodes
        safety = ("appendonly yes", "min-replicas-to-write 1", "min-replicas-max-lag 10")
        self._spawn(master, *safety)
        for replica in replicas:
            self._spawn(replica, *safety, f"replicaof {HOST} {master.port}")
        wait_until(lambda: _replicas(master) == len(replicas), "Redis")
        for sentinel in self.sentinels:
            self._spawn(
                sentinel,
                f"sentinel monitor {SERVICE} {HOST} {master.port} 2",
                f"sentinel down-after-milliseconds {SERVICE} 5000",
                f"sentinel failover-timeout {SERVICE} 60000",
                f"sentinel parallel-syncs {SERVICE} 1",
            )
        wait_until(self._is_whole, self.name)

    def _spawn(self, server: Address, *settings: str) -> None:
        """Start a server, with the file that it had before if there are no settings."""
        directory = self._directory / str(server.port)
        file = directory / "redis.conf"  # Redis and the Sentinels change it themselves
        if settings:
            directory.mkdir(parents=True)
            own = (f"bind {HOST}", f"port {server.port}", f'dir "{directory}"', "logfile log")
            file.write_text("\n".join([*own, *settings, ""]))
        mode = ["--sentinel"] if server in self.sentinels else []
        self._processes[server] = psutil.Popen(["redis-server", str(file), *mode])

    def _is_whole(self) -> bool:
        """Whether all Sentinels know each other and the same master, and it has all replicas."""
        masters = [_ask(each, "SENTINEL MASTER", SERVICE) for each in self.sentinels]
        return (
            all(master["num-other-sentinels"] == NODES - 1 for master in masters)
            and not any(master["is_sdown"] for master in masters)
            and len({master["port"] for master in masters}) == 1
            and _replicas(self.primary()) == NODES - 1
        )

    def primary(self) -> Address:
        return Address(*_ask(self.sentinels[0], "SENTINEL GET-MASTER-ADDR-BY-NAME", SERVICE))

    def process(self, node: Address) -> psutil.Process:
        return self._processes[node]

    def hand_over(self) -> None:
        old = self.primary()
        _ask(self.sentinels[0], "SENTINEL FAILOVER", SERVICE)
        wait_until(lambda: self.primary() != old, self.name)

    def revive(self) -> None:
        for node in self.nodes:
            if self._processes[node].poll() is not None:
                self._spawn(node)
        wait_until(self._is_whole, self.name)

    def stop(self) -> None:
        for process in self._processes.values():
            process.kill()
            process.wait()


def _ask(server: Address, *words: str) -> Any:
    """Redis' answer. Raises LoadError."""
    try:
        with redis.Redis(*server, retry=Retry(NoBackoff(), 0), decode_responses=True) as client:
            return client.execute_command(*words)
    except redis.RedisError as error:
        raise LoadError(f"Redis at {server}: {error!r}") from error


def _replicas(master: Address) -> int:
    """How many replicas get each change from ``master``."""
    found = _ask(master, "INFO", "replication")
    return sum(found.get(f"slave{n}", {}).get("state") == "online" for n in range(NODES - 1))
