"""Clusters for fault injection under client load: KV Store, and Redis with Sentinel.

Both have three nodes on this host. Redis is set up like the example with three boxes in the
documentation of Sentinel: one master, two replicas, three Sentinels, and ``min-replicas-to-write
1``.
Without that setting, a master that was replaced accepts writes for ten more seconds, and loses them
all. A master counts as down after 5 seconds.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from benchmarks.harness.systems import (
    HOST,
    NODES,
    ROOT,
    ProxyProcess,
    discard_report,
    primary_of,
    processes_of,
    start_kv_cluster,
    start_redis,
    wait_until,
)
from benchmarks.harness.workload import LoadError
from cluster_manager import ClusterManager
from kvstore.manager.ports import find_free_ports
from kvstore.settings.address import Address

SERVICE: Final = "mymaster"


class Security(NamedTuple):
    """The folder with a cluster's TLS files, as ``kv-cluster certs`` names them, and its password."""

    directory: Path

    @property
    def authority(self) -> Path:
        return self.directory / "ca.pem"

    @property
    def certificate(self) -> Path:
        return self.directory / "node.pem"

    @property
    def key(self) -> Path:
        return self.directory / "node-key.pem"

    @property
    def password_file(self) -> Path:
        return self.directory / "password"

    @property
    def password(self) -> str:
        return self.password_file.read_text()


class FailingCluster(ABC):
    """The interface through which faults are injected into a cluster."""

    name: str
    clients: Sequence[str]  # the kinds that can use it
    nodes: Sequence[Address]  # that may fail
    sentinels: Sequence[Address]  # where clients ask for the primary

    def __init__(self, security: Security | None = None, tree: Path = ROOT) -> None:
        self.security = security
        self.tree = tree  # the checkout of KV Store's nodes, proxies and library

    @property
    def client_options(self) -> dict[str, Any]:
        """What redis-py needs to log in at a node."""
        if (files := self.security) is None:
            return {}
        return {"ssl": True, "ssl_ca_certs": str(files.authority), "password": files.password}

    def addresses_for_client(self, kind: str, number: int) -> Sequence[Address]:
        """Return a client's addresses, rotated by its number. A plain client gets only the first."""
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
    def transfer_leadership(self) -> None:
        """Make another node the primary."""

    @abstractmethod
    def restart_stopped_nodes(self) -> None:
        """Start the nodes that have exited, and wait until all take part."""

    @abstractmethod
    def restart_in_turn(self) -> None:
        """Restart one node after the other. The primary comes last, and first hands over."""

    @abstractmethod
    def stop(self) -> None: ...


class ThisStore(FailingCluster):
    """This project's cluster with its default settings."""

    name = "KV Store"
    clients: Sequence[str] = ("plain", "sentinel", "cluster")

    def start(self, directory: Path) -> None:
        flags = []
        if files := self.security:
            flags += f"--tls-cert={files.certificate}", f"--tls-key={files.key}"
            flags += f"--tls-ca={files.authority}", f"--password-file={files.password_file}"
        self._manager: ClusterManager = start_kv_cluster(directory, flags=flags, tree=self.tree)
        self.nodes = self.sentinels = self._manager.addresses

    def primary(self) -> Address:
        return primary_of(self._manager).address

    def process(self, node: Address) -> psutil.Process:
        names = {each.address: each.node_id for each in self._manager.nodes}
        return processes_of(self._manager)[names[node]]

    def transfer_leadership(self) -> None:
        self._manager.failover(report=discard_report)

    def restart_stopped_nodes(self) -> None:
        self._manager.start(report=discard_report)

    def restart_in_turn(self) -> None:
        self._manager.restart(report=discard_report)

    def stop(self) -> None:
        self._manager.stop(report=discard_report)


class WithLearner(ThisStore):
    """KV Store, plus a learner that serves this machine's clients and never fails."""

    clients: Sequence[str] = (*ThisStore.clients, "learner")

    def start(self, directory: Path) -> None:
        super().start(directory)
        try:
            self._manager.add("learner", learner=True, report=discard_report)
        except BaseException:
            self.stop()
            raise
        self.learner = self._manager.node("learner").address

    def addresses_for_client(self, kind: str, number: int) -> Sequence[Address]:
        return [self.learner] if kind == "learner" else super().addresses_for_client(kind, number)


class ClientsNodeLeads(ThisStore):
    """KV Store, with the node that has the clients as the primary before each fault.

    ``kvstore.redis`` stays at the node that it has moved to, so later faults could miss it.
    """

    clients: Sequence[str] = ("kvstore.redis",)

    def addresses_for_client(self, kind: str, number: int) -> Sequence[Address]:
        return super().addresses_for_client(kind, self.nodes.index(self.primary()))

    def restart_stopped_nodes(self) -> None:
        super().restart_stopped_nodes()
        names = {each.address: each.node_id for each in self._manager.nodes}
        self._manager.failover(names[self._clients_node()], report=discard_report)

    def _clients_node(self) -> Address:
        return max(self.nodes, key=self._count_clients)

    def _count_clients(self, node: Address) -> int:
        return sum(
            each.status == psutil.CONN_ESTABLISHED and each.laddr.port == node.port
            for each in self.process(node).net_connections()
        )


class WithProxy(ClientsNodeLeads):
    """KV Store, plus a kv-proxy that never fails. The node that it uses is the primary."""

    clients: Sequence[str] = ("kv-proxy",)
    proxy_flags: Sequence[str] = ()

    def start(self, directory: Path) -> None:
        super().start(directory)
        self._log = directory / "proxy.log"
        flags, password = [*self.proxy_flags], None
        if files := self.security:
            flags.append(f"--tls-ca={files.authority}")
            password = files.password
        try:
            primary_first = super().addresses_for_client("kv-proxy", 0)
            self.proxy = ProxyProcess(
                primary_first, self._log, flags=flags, password=password, tree=self.tree
            )
        except BaseException:
            super().stop()
            raise

    def addresses_for_client(self, kind: str, number: int) -> Sequence[Address]:
        return [self.proxy.address]

    def _clients_node(self) -> Address:
        """The node that the proxy's log names last. Its probes can outnumber a few clients."""
        *_, last = re.findall(r"(?:using node|moved from=\S+ to)=(\S+)", self._log.read_text())
        return next(node for node in self.nodes if str(node) == last)

    def stop(self) -> None:
        self.proxy.stop()
        super().stop()


class WithPool(WithProxy):
    """KV Store, plus a ``kv-proxy --pool``."""

    proxy_flags = ("--pool",)


class RedisWithSentinel(FailingCluster):
    """A Redis master, two replicas and three Sentinels."""

    name = "Redis with Sentinel"
    clients: Sequence[str] = ("plain", "sentinel")

    def start(self, directory: Path) -> None:
        ports = find_free_ports(2 * NODES)
        self.nodes = [Address(HOST, port) for port in ports[:NODES]]
        self.sentinels = [Address(HOST, port) for port in ports[NODES:]]
        self._directory = directory
        self._processes: dict[Address, psutil.Popen] = {}
        # They stay connected: TLS handshakes of the benchmark would slow the failover down.
        self._operators = {
            server: self._connect(server) for server in (*self.nodes, *self.sentinels)
        }
        try:
            self._start()
        except BaseException:
            self.stop()
            raise

    def _start(self) -> None:
        master, *replicas = self.nodes
        safety = ("appendonly yes", "min-replicas-to-write 1", "min-replicas-max-lag 10")
        logins: list[str] = []
        sentinel_logins: list[str] = []
        if files := self.security:
            logins += f"requirepass {files.password}", f"masterauth {files.password}"
            sentinel_logins.append(f"sentinel auth-pass {SERVICE} {files.password}")
        self._spawn(master, *safety, *logins)
        for replica in replicas:
            self._spawn(replica, *safety, *logins, f"replicaof {HOST} {master.port}")
        wait_until(lambda: self._count_online_replicas(master) == len(replicas), "Redis")
        for sentinel in self.sentinels:
            self._spawn(
                sentinel,
                f"sentinel monitor {SERVICE} {HOST} {master.port} 2",
                f"sentinel down-after-milliseconds {SERVICE} 5000",
                f"sentinel failover-timeout {SERVICE} 60000",
                f"sentinel parallel-syncs {SERVICE} 1",
                *sentinel_logins,
            )
        wait_until(self._is_healthy, self.name)

    def _spawn(self, server: Address, *settings: str) -> None:
        """Start a server, with the file that it had before if there are no settings."""
        directory = self._directory / str(server.port)
        file = directory / "redis.conf"  # Redis and the Sentinels change it themselves
        if settings:
            directory.mkdir(parents=True)
            own = (
                f"bind {HOST}",
                *self._port_settings(server),
                f'dir "{directory}"',
                "logfile log",
            )
            file.write_text("\n".join([*own, *settings, ""]))
        mode = ["--sentinel"] if server in self.sentinels else []
        # In a session of its own, like KV Store's nodes: Linux shares the processors among sessions.
        # A Sentinel that competes with each client thread stalls, and then pauses for 30 s (TILT).
        self._processes[server] = start_redis(
            str(file), *mode, log=directory / "log", is_own_session=True
        )

    def _port_settings(self, server: Address) -> Sequence[str]:
        if (files := self.security) is None:
            return [f"port {server.port}"]
        return [
            *("port 0", f"tls-port {server.port}", "tls-replication yes", "tls-auth-clients no"),
            *(f'tls-cert-file "{files.certificate}"', f'tls-key-file "{files.key}"'),
            f'tls-ca-cert-file "{files.authority}"',
        ]

    def _is_healthy(self) -> bool:
        """Whether all Sentinels know each other and the same master, and it has all replicas."""
        masters = [self._execute(each, "SENTINEL MASTER", SERVICE) for each in self.sentinels]
        return (
            all(master["num-other-sentinels"] == NODES - 1 for master in masters)
            and not any(master["is_sdown"] for master in masters)
            and len({master["port"] for master in masters}) == 1
            and self._count_online_replicas(self.primary()) == NODES - 1
        )

    def primary(self) -> Address:
        return Address(
            *self._execute(self.sentinels[0], "SENTINEL GET-MASTER-ADDR-BY-NAME", SERVICE)
        )

    def process(self, node: Address) -> psutil.Process:
        return self._processes[node]

    def transfer_leadership(self) -> None:
        old = self.primary()
        self._execute(self.sentinels[0], "SENTINEL FAILOVER", SERVICE)
        wait_until(lambda: self.primary() != old, self.name)

    def restart_stopped_nodes(self) -> None:
        for node in self.nodes:
            if self._processes[node].poll() is not None:
                self._spawn(node)
        wait_until(self._is_healthy, self.name)

    def restart_in_turn(self) -> None:
        primary = self.primary()
        for node in sorted(self.nodes, key=lambda node: node == primary):
            if node == primary:
                wait_until(self._may_fail_over, self.name)
                self.transfer_leadership()
            self._processes[node].terminate()
            self._processes[node].wait()
            self.restart_stopped_nodes()

    def _may_fail_over(self) -> bool:
        """Whether the first Sentinel is connected to all replicas again."""
        replicas = self._execute(self.sentinels[0], "SENTINEL SLAVES", SERVICE)
        return not any(each["is_disconnected"] for each in replicas)

    def stop(self) -> None:
        for operator in self._operators.values():
            operator.close()
        for process in self._processes.values():
            if process.poll() is None:
                process.kill()
                process.wait()

    def _connect(self, server: Address) -> redis.Redis:
        options = self.client_options | ({"password": None} if server in self.sentinels else {})
        return redis.Redis(*server, retry=Retry(NoBackoff(), 0), decode_responses=True, **options)

    def _execute(self, server: Address, *args: str) -> Any:
        """Send a command to Redis and return its reply. Raises LoadError."""
        try:
            return self._operators[server].execute_command(*args)
        except redis.RedisError as error:
            raise LoadError(f"Redis at {server}: {error!r}") from error

    def _count_online_replicas(self, master: Address) -> int:
        found = self._execute(master, "INFO", "replication")
        return sum(found.get(f"slave{n}", {}).get("state") == "online" for n in range(NODES - 1))
