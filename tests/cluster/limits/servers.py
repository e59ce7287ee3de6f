"""Wrappers that let the limits tests control KV Store and Redis in the same way.

Only ``Store`` uses a node's internals: to fake its disk and clock, and to wait for pending work.
"""

import errno
import json
import re
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest.mock import Mock, patch

from kvstore.errors import KVError
from kvstore.protocol.resp import error_text
from kvstore.store.state import batch_sessions, sessions
from kvstore.store.state.internal_entries import due_payloads
from raft.driver.leader_eligibility import LeaderEligibility
from raft.storage.disk import RecoverableDiskError
from raft.storage.disk_health import DiskHealth
from tests.compatibility.redis_replies.servers import Address, redis_server
from tests.raft.support.ports import find_free_ports
from tests.support.in_process.local_cluster import Client, LocalCluster, Node, local_cluster
from tests.support.processes.cluster import eventually
from tests.support.processes.proxy import ProxyProcess

Request = Sequence[str | bytes]

_DISK_BYTES: Final = 1 << 40
_YEAR_MS: Final = 365 * 24 * 3600 * 1000
_TIMESTAMP: Final = re.compile(rb"\b\d{13}(-\d+)?\b")  # Milliseconds, or a stream id.
_TIMESTAMP_MIN: Final = 10**12


def normalized(reply: Any) -> object:
    """Return the reply with timestamps masked and errors turned into text."""
    if isinstance(reply, KVError):
        return f"-{error_text(reply)}"
    if isinstance(reply, list):
        return [normalized(each) for each in reply]
    if isinstance(reply, int):
        return min(reply, _TIMESTAMP_MIN)
    return _TIMESTAMP.sub(b"(time)", reply) if isinstance(reply, bytes) else reply


class Value(NamedTuple):
    is_volatile: bool
    content: object


Data = dict[bytes, Value]


class Server:
    """A server under test, with an admin connection that was opened before any limit."""

    def __init__(self, address: Address, operator: Client) -> None:
        self.address = address
        self.operator = operator
        self.operators = [operator]  # One admin connection per node.

    def call_all(self, *requests: Request) -> list[Any]:
        """Send a pipeline on the admin connection, and return the replies. Fail on any error."""
        replies = self.operator.ask_all(*requests)
        for request, reply in zip(requests, replies, strict=True):
            assert not isinstance(reply, KVError), f"{request!r:.200}: {reply}"
        return replies

    def reset(self, *setup: Request) -> None:
        """Flush all data, create one key so that the data is never empty, and run ``setup``."""
        self.call_all(["FLUSHALL"], ["FUNCTION", "FLUSH"], ["SET", "other", "1"], *setup)

    def configure_each_node(self, name: str, value: str) -> None:
        for operator in self.operators:
            operator.call("CONFIG", "SET", name, value)

    def info(self, section: str) -> dict[str, str]:
        return info_fields(self.operator.call("INFO", section))

    def data(self) -> Data:
        """Return the contents of database 0, in a form that can be compared between runs."""
        keys = self.operator.call("KEYS", "*")
        replies = self.call_all(*((name, key) for key in keys for name in ("TYPE", "TTL", "DUMP")))
        return {
            key: Value(ttl >= 0, self._stream(key) if kind == "stream" else dump)
            for key, kind, ttl, dump in zip(keys, *[iter(replies)] * 3, strict=False)
        }

    def _stream(self, key: bytes) -> object:
        return normalized(self.operator.call("XINFO", "STREAM", key, "FULL", "COUNT", "0"))

    def state_hash(self) -> str:
        """Return a hash of the whole state, or "" if the server has no such hash."""
        return ""

    def waiting_count(self) -> int:
        """Return the number of blocked or paused clients."""
        raise NotImplementedError

    def unpause(self) -> None:
        self.operator.call("CLIENT", "UNPAUSE")

    def settle(self) -> None:
        """Wait until every node has applied all that was acknowledged."""


def info_fields(text: bytes) -> dict[str, str]:
    rows = (line.partition(":") for line in text.decode().splitlines())
    return {name: value for name, colon, value in rows if colon}


class Redis(Server):
    """A real Redis. A MONITOR connection controls it, since CLIENT PAUSE ALL stops all others."""

    def __init__(self, address: Address, operator: Client, monitor: Client) -> None:
        super().__init__(address, operator)
        self._monitor = monitor
        monitor.call("MONITOR")
        operator.call("CONFIG", "SET", "repl-diskless-sync-delay", "0", "hz", "100")

    def _ask_unpaused(self, *request: str) -> Any:
        reply = self._monitor.ask(*request)
        while isinstance(reply, str) and reply != "OK":  # Skip MONITOR's output.
            reply = self._monitor.read()
        return reply

    def waiting_count(self) -> int:
        return int(info_fields(self._ask_unpaused("INFO", "clients"))["blocked_clients"])

    def unpause(self) -> None:
        assert self._ask_unpaused("CLIENT", "UNPAUSE") == "OK"


@contextmanager
def running_redis(directory: Path) -> Iterator[Redis]:
    with redis_server(directory) as address, Client(address) as operator, Client(address) as other:
        yield Redis(address, operator, other)


def _serialize_checks(health: DiskHealth) -> None:
    """Put a lock around ``check_disk_space``, so that a test can call it too.

    Otherwise the log writer thread could overwrite the test's result with an older measurement.
    """
    check, lock = health.check_disk_space, threading.Lock()

    def check_alone() -> None:
        with lock:
            check()

    health.check_disk_space = check_alone


class Store(Server):
    """A KV Store cluster in this process. Disk faults hit its secondaries, or its only node."""

    def __init__(self, cluster: LocalCluster, http_ports: Sequence[int]) -> None:
        self.nodes, self.http_ports = cluster.nodes, http_ports
        super().__init__(self.nodes[0].address, self.nodes[0].connect())
        self.operators += [node.connect() for node in self.nodes[1:]]
        self._disks = [node.raft.disk for node in self.nodes[1:] or self.nodes]
        self._closing = cluster.closing
        self._proxies: dict[int, ProxyProcess] = {}
        for node in self.nodes:
            _serialize_checks(node.raft.driver.disk_health)
        self.set_free_disk_bytes(_DISK_BYTES)

    def proxy(self, node: int) -> ProxyProcess:
        """Return the kv-proxy for the node with this index, and start it on first use."""
        if node not in self._proxies:
            proxy = ProxyProcess(["{}:{}".format(*self.nodes[node].address)])
            self._proxies[node] = self._closing.enter_context(proxy)
        return self._proxies[node]

    def reset(self, *setup: Request) -> None:
        """Reset the data and wait until the node is idle, so that the state hash is stable."""
        # Clear any expired pause now, or a later CLIENT UNPAUSE would change the state hash.
        super().reset(["CLIENT", "UNPAUSE"], *setup)
        self.operator.call("PING")
        eventually(self._is_idle, "all pops are acknowledged, and the cron has nothing to propose")

    def _is_idle(self) -> bool:
        """Return whether no pop awaits an ack and the primary's cron has nothing to propose."""
        primary = self.nodes[0]
        service, new_master = primary.server._service, primary.server._announcer.due_master()
        with service.machine.lock:
            due = due_payloads(primary.raft, service.store, new_master=new_master)
            return not (due or service.store.deliveries)

    def status(self) -> dict[str, Any]:
        return json.loads(self.operator.call("STATUS"))

    def state_hash(self) -> str:
        return self.status()["state_hash"]

    def waiting_count(self) -> int:
        return sum(len(node.server._service.blocked) for node in self.nodes)

    def settle(self) -> None:
        for node in self.nodes[1:]:
            node.raft.read_barrier(forward_to_leader=True)

    # ---- The disk ----

    def set_free_disk_bytes(self, free_bytes: int = _DISK_BYTES) -> None:
        """Make the disks report this much free space, and wait until all nodes have noticed."""
        for disk in self._disks:
            disk.bytes_total, disk.bytes_free = lambda: _DISK_BYTES, lambda: free_bytes

        def is_known() -> bool:
            for node in reversed(self.nodes):
                driver = node.raft.driver
                driver.disk_health.check_disk_space()
                with driver.core_lock:  # Do the next tick's work now.
                    LeaderEligibility(driver).tick_locked(0)
                self.settle()  # Raft messages tell the other nodes of the disk's state.
            alarms = (node.raft.driver.tracker.disk_space_alarm for node in self.nodes)
            return all(bool(alarm) == (free_bytes < _DISK_BYTES) for alarm in alarms)

        eventually(is_known, "all nodes know the state of the disk")

    @contextmanager
    def failing_log_writes(self) -> Iterator[Mock]:
        """Make every log append fail with ENOSPC. Yield a mock that records the attempts."""
        fail = Mock(side_effect=RecoverableDiskError(errno.ENOSPC, "No space left on device"))
        with ExitStack() as stack:
            for disk in self._disks:
                stack.enter_context(patch.object(disk, "_append_record", fail))
            yield fail

    # ---- Time ----

    def skip(self, duration_ms: int) -> None:
        """Move the primary's cluster time ahead."""
        raft = self.nodes[0].raft
        with raft.driver.core_lock:
            raft.cluster_clock.advance_to(raft.cluster_clock.now_ms() + duration_ms)

    def await_cron(self) -> None:
        """Wait until a whole run of the primary's expiry and eviction has been applied."""
        proposer = self.nodes[0].server._service.proposer
        with patch.object(proposer, "cron_payloads", wraps=proposer.cron_payloads) as cron:
            eventually(lambda: cron.call_count >= 2, "the cron runs")


@contextmanager
def running_store(directory: Path, nodes: int = 1) -> Iterator[Store]:
    """Yield a new cluster. Its sessions never expire, since that would change the state hash."""
    with ExitStack() as stack:
        stack.enter_context(patch.object(sessions, "SESSION_TTL_MS", _YEAR_MS))
        stack.enter_context(patch.object(batch_sessions, "BATCH_SESSION_TTL_MS", _YEAR_MS))
        cluster = stack.enter_context(local_cluster(directory, nodes=0))
        http_ports = find_free_ports(nodes)
        for number, port in enumerate(http_ports):
            cluster.nodes.append(Node(cluster, number, [f"--http-port={port}"]))
            cluster.nodes[-1].start()
            cluster.settle()
        yield Store(cluster, http_ports)
