"""Whole servers in the test's process, with a network and election timers that the test controls.

A node is a ``kv_store_server.Server`` with its ports, threads and directory, so it starts in
milliseconds. Tests talk to it as clients do. Only this module reaches inside, and only into Raft.

Rule 1: no election happens by itself, however slow the machine is. ``settle`` lets the timeouts pass.
Rule 2: a partition delays messages, as TCP does. The links stay up.
"""

import json
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

import kv_store_server
from kvstore.errors import KVError
from kvstore.node.connections import listener
from kvstore.node.watchdog import dependency_checks
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_request
from kvstore.settings.parsing import parse_settings
from raft.core.messages import AppendEntries, Message
from raft.core.ready import Role
from raft.driver import snapshots
from raft.node import RaftNode
from raft.transport import links
from raft.transport.listener import PeerHandler, PeerListener
from tests.raft.support.ports import find_free_ports
from tests.support.processes.cluster import ANSWER_S, RespConnection, eventually

NODES_MAX: Final = 4
ELECTION_S: Final = 0.5  # how long ``settle`` waits for an election before it forces another
_FLAGS: Final = (
    *("--fsync=no", "--early-failover=no"),
    *("--heartbeat-interval=0.1", "--election-timeout=200-201"),
)


# Cached, because each dependency check starts a process and always has the same result.
_try_once: Final = cache(dependency_checks.try_dependencies)


class Client(RespConnection):
    """A Redis client that returns ``ClosedError`` as the reply when the connection closes."""

    def __init__(self, address: tuple[str, int]) -> None:
        super().__init__(address)
        # Without TCP_NODELAY, a later request on another connection could arrive first.
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._replies = self.replies()

    def send_all(self, *requests: Sequence[str | bytes]) -> None:
        """Send a pipeline without waiting for its replies."""
        encoded = ([w.encode() if isinstance(w, str) else w for w in each] for each in requests)
        with suppress(ConnectionError):
            self.sock.sendall(b"".join(map(encode_request, encoded)))

    def send(self, *argv: str | bytes) -> None:
        self.send_all(argv)

    def read(self) -> Any:
        """Return the next reply or push message. Fail if the node stays silent."""
        try:
            return next(self._replies)
        except StopIteration, ConnectionError:
            return ClosedError("the node has closed the connection")
        except TimeoutError:
            raise AssertionError("neither a message nor an error has come") from None

    def ask(self, *argv: str | bytes) -> Any:
        self.send(*argv)
        return self.read()

    def ask_all(self, *requests: Sequence[str | bytes]) -> list[Any]:
        self.send_all(*requests)
        return [self.read() for _ in requests]

    def call(self, *argv: str | bytes) -> Any:
        """Like ``ask``, but raise an error reply as an exception."""
        reply: Reply = self.ask(*argv)
        if isinstance(reply, KVError):
            raise reply
        return reply


class ClosedError(KVError):
    """The connection has ended."""


class _Inbox:
    """Wraps a node's Raft message handler, to delay or drop messages as the test directs."""

    def __init__(self, handler: PeerHandler, cluster: LocalCluster) -> None:
        self._handler = handler
        self._cluster = cluster
        self.held: list[Message] = []  # used only on the raft-loop thread

    def __getattr__(self, name: str) -> object:
        return getattr(self._handler, name)

    def on_messages(self, messages: Sequence[Message]) -> None:
        messages, self.held = [*self.held, *messages], []
        cut_off, lost = self._cluster.cut_off, self._cluster.lost_messages
        for message in messages:
            if not isinstance(message, lost):
                if cut_off in (message.sender, message.to):
                    self.held.append(message)
                else:
                    self._handler.on_messages([message])


class _Server(kv_store_server.Server):
    """A server that records a fatal error instead of exiting the test's process."""

    def __init__(self, node: Node) -> None:
        self._owner = node
        super().__init__(parse_settings(node.flags, {}))

    def _open_peer_port(self) -> PeerListener:
        peers = super()._open_peer_port()
        start = peers.start

        def start_behind_inbox(handler: PeerHandler) -> None:
            self.inbox = _Inbox(handler, self._owner.cluster)
            start(self.inbox)

        peers.start = start_behind_inbox
        return peers

    def _request_exit(self, exit_status: int) -> None:
        self._crash(SystemExit(exit_status))

    def _crash(self, error: BaseException) -> None:
        self._owner.cluster.crashes.append(error)


class _MainThread(threading.Thread):
    """Runs a server as ``main`` does, with events in place of signals."""

    def __init__(self, server: _Server) -> None:
        super().__init__(target=server.run, name="main", daemon=True)
        self.is_serving, self.must_stop = threading.Event(), threading.Event()


def _sigwait(signals: object) -> int:
    thread = threading.current_thread()
    assert isinstance(thread, _MainThread)
    thread.is_serving.set()
    thread.must_stop.wait()
    return signal.SIGTERM


class Node:
    """A cluster member: its flags, its directory and, while it runs, its server."""

    def __init__(self, cluster: LocalCluster, number: int, flags: Sequence[str]) -> None:
        self.cluster = cluster
        self.name = f"node{number + 1}"
        self.address = ("127.0.0.1", cluster.ports[number])
        self.directory = cluster.directory / self.name
        self.flags = [
            *(f"--node-id={self.name}", f"--data-dir={self.directory}", *_FLAGS, *flags),
            *(f"--port={self.address[1]}", f"--peer-port={cluster.ports[NODES_MAX + number]}"),
            f"--cluster-secret-file={cluster.secret_file}",
            f"--join=127.0.0.1:{cluster.ports[0]}",
            *["--primary"] * (number == 0),
        ]
        self.is_running = False

    def __repr__(self) -> str:
        return self.name

    @property
    def raft(self) -> RaftNode:
        return self.server._node

    def start(self) -> None:
        self.server = _Server(self)
        self._main = _MainThread(self.server)
        self._main.start()
        assert self._main.is_serving.wait(ANSWER_S)
        self.is_running = True

    def stop(self) -> None:
        """Stop as on SIGTERM: hand over the leadership and save the state."""
        self.is_running = False
        self._main.must_stop.set()
        self._main.join(ANSWER_S)
        assert not self._main.is_alive(), f"{self} does not stop"

    def crash(self) -> None:
        """Stop as on SIGKILL: tell the peers nothing and save nothing."""
        self.raft.abort()
        self.raft.transfer_leadership = lambda target: None
        service = self.server._service
        for client in list(service.clients.values()):
            # The dying node may still answer a proxy, and a proxy does not resume a connection that
            # was closed on purpose.
            client.socket.disconnect("it has crashed", on_purpose=False)
        self.server._clients.await_clients = service.pop_acks.drain = lambda: None
        self.stop()

    def connect(self) -> Client:
        """Open a connection that is closed together with the cluster."""
        return self.cluster.closing.enter_context(Client(self.address))

    def ask(self, *argv: str | bytes) -> Any:
        """Send a request on a new connection. Return its reply, even if that is an error."""
        with Client(self.address) as client:
            return client.ask(*argv)

    def call(self, *argv: str | bytes) -> Any:
        """Send a request on a new connection. Return its reply, or raise it if it is an error."""
        with Client(self.address) as client:
            return client.call(*argv)

    def status(self) -> dict[str, Any]:
        """Return the node's STATUS, or an empty dict if the node closes the connection."""
        reply = self.ask("STATUS")
        return json.loads(reply) if isinstance(reply, bytes) else {}

    def info(self, section: str) -> dict[str, str]:
        rows = (line.partition(":") for line in self.call("INFO", section).decode().splitlines())
        return {name: value for name, colon, value in rows if colon}

    def time_out(self, *, campaigns: bool = True) -> None:
        """Let an election timeout pass: a follower forgets its leader, and a lone leader resigns."""
        driver = self.raft.driver
        with driver.core_lock:
            driver.core.may_campaign &= campaigns  # the node's own timer resets this flag
            was_leader = driver.core.role is Role.LEADER
            for _ in range(driver.core.config.election_ticks_max * (1 + was_leader)):
                driver.core.tick()
                if was_leader and driver.core.role is not Role.LEADER:
                    break

    def compact_log(self) -> None:
        """Save the state of this primary, and drop the log so far, even if clients can't write."""
        raft = self.raft

        def append() -> int:
            return raft.propose([raft.driver.machine.stamp(raft.stamp_ms())]).last_index

        def is_compacted() -> bool:
            # Followers may commit entries before this node writes them, so the entries may end up
            # in one segment. Each attempt therefore appends an entry to begin a new segment.
            last_index = append()
            raft.save_state()
            raft.driver.compact_log(last_index)
            return raft.disk.first_index >= wanted_index

        with patch.object(raft.disk, "_segment_bytes_max", 1):
            append()
            wanted_index = append()
            eventually(is_compacted, "the log is compacted")

    @contextmanager
    def misapplying(self, right: bytes, wrong: bytes) -> Iterator[None]:
        """Replace ``right`` with ``wrong`` in the entries that this node applies, like bad RAM."""
        machine = self.raft.driver.machine
        apply = machine.apply
        with patch.object(
            machine,
            "apply",
            lambda entries: apply([e._replace(data=e.data.replace(right, wrong)) for e in entries]),
        ):
            yield


class LocalCluster:
    """The nodes of a test, and their network. ``local_cluster`` starts one."""

    def __init__(self, directory: Path, flags: Sequence[str], closing: ExitStack) -> None:
        self.directory = directory
        self.closing = closing
        self.ports = find_free_ports(2 * NODES_MAX)
        self.secret_file = directory / "secret"
        self.secret_file.touch(0o600)
        self.secret_file.write_text("the secret of the nodes of this test")
        self._flags = flags
        self.nodes: list[Node] = []
        self.crashes: list[BaseException] = []  # errors that would have ended a real process
        self.cut_off = ""  # the member id of the partitioned node, if any
        self.lost_messages: tuple[type, ...] = ()  # message types that are dropped

    def add_node(self, *flags: str) -> Node:
        """Start one more node, and wait until it is ready. It votes, unless it has ``--learner``."""
        node = Node(self, len(self.nodes), [*self._flags, *flags])
        node.start()
        self.nodes.append(node)
        self.settle()
        return node

    @property
    def reachable(self) -> list[Node]:
        running = (node for node in self.nodes if node.is_running)
        return [node for node in running if node.raft.identity.member_id != self.cut_off]

    @property
    def serving(self) -> list[Node]:
        return [node for node in self.reachable if not node.raft.halt_reason]

    def settle(self) -> Node:
        """Wait until the serving nodes are ready and follow one primary. Return the primary."""
        election_s = time.monotonic() + ELECTION_S / 10

        def primary() -> Node | None:
            nonlocal election_s
            leader = next((node for node in self.serving if node.raft.is_leader), None)
            if leader is None:
                if time.monotonic() > election_s:
                    candidate = max(self.serving, key=lambda node: node.raft.disk.last_index)
                    for node in self.reachable:
                        if node is not candidate:
                            node.time_out(campaigns=False)
                    candidate.time_out()
                    election_s = time.monotonic() + ELECTION_S
                return None
            is_settled = all(self._follows(node, leader) for node in self.serving)
            return leader if is_settled and leader.raft.is_leader else None

        return self.eventually(primary, "all nodes follow one primary")

    def _follows(self, node: Node, leader: Node) -> bool:
        status = node.status()
        voters_count = sum("--learner" not in each.flags for each in self.nodes)
        return bool(
            status.get("ready")
            and (status["term"], status["voters"]) == (leader.raft.term, voters_count)
            and status["level"] == status["program_level"]
            and status["applied_index"] >= leader.raft.disk.last_index
        )

    def eventually[T](self, condition: Callable[[], T | None], what: str) -> T:
        """Wait for ``condition``. A failure shows the status of each node."""

        def describe() -> str:
            return "\n".join(map(str, [*self.crashes, *(n.status() for n in self.reachable)]))

        return eventually(condition, what, ANSWER_S, describe)

    @contextmanager
    def partition(self, node: Node, *, loses_entries: bool = False) -> Iterator[None]:
        """Isolate a node during the block. ``loses_entries`` drops its delayed AppendEntries."""
        self.cut_off = node.raft.identity.member_id
        yield

        def heal() -> None:
            inbox = node.server.inbox
            if loses_entries:
                inbox.held = [each for each in inbox.held if not isinstance(each, AppendEntries)]
            self.cut_off = ""
            for each in self.reachable:
                each.raft.call_soon(partial(each.server.inbox.on_messages, ()))

        node.raft.call_soon(heal)
        self.eventually(lambda: not self.cut_off, "the partition heals")

    def crash_all(self) -> None:
        """Crash all running nodes at the same moment."""
        running = [node for node in self.nodes if node.is_running]
        for node in running:
            node.raft.abort()
        for node in running:
            node.crash()


@contextmanager
def local_cluster(directory: Path, *flags: str, nodes: int = 3) -> Iterator[LocalCluster]:
    """Yield a cluster led by its first node. Fail on exit if a node had a fatal error."""
    signals = SimpleNamespace(sigwait=_sigwait, sigpending=set)
    with ExitStack() as stack:
        stack.enter_context(patch.object(kv_store_server, "signal", signals))
        stack.enter_context(patch.object(kv_store_server, "gc", SimpleNamespace(freeze=tuple)))
        stack.enter_context(patch.object(kv_store_server, "PAUSE_S", 0.02))
        stack.enter_context(patch.object(listener, "POLL_INTERVAL_S", 0.02))
        stack.enter_context(patch.object(links, "BACKOFF_S_MAX", links.BACKOFF_S_MIN))
        stack.enter_context(patch.object(snapshots, "RETRY_S", 0.0))
        stack.enter_context(patch.object(dependency_checks, "try_dependencies", _try_once))
        cluster = LocalCluster(directory, flags, ExitStack())
        stack.callback(cluster.crash_all)
        stack.enter_context(cluster.closing)
        for _ in range(nodes):
            cluster.add_node()
        yield cluster
        assert not cluster.crashes
