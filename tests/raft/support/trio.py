"""In-process clusters of real nodes, each with its own threads, sockets and log files.

``stop`` shuts a node down: its ports refuse connections, so its peers know that it is gone.
``isolate`` simulates a partition: the node's connections stay up, but its messages are dropped.

``Trio`` and ``Server`` replicate the state machine of ``keys.py``. For another state machine,
derive from ``BaseTrio`` and ``BaseServer``.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Self

from raft.core.config import NodeConfig
from raft.core.entries import Entry, EntryKind, HardState
from raft.core.errors import RaftError
from raft.core.membership import Identity, Member, MemberId, Membership, new_id
from raft.core.messages import Message
from raft.core.state_machine import StateMachine
from raft.driver.bootstrap import reconcile_log
from raft.driver.driver import Driver
from raft.driver.inbox import Inbox
from raft.node import RaftNode
from raft.status import NodeStatus
from raft.storage.wal import ReplicationLog
from raft.transport.listener import PeerHandler, PeerListener
from raft.util.clock import REAL_CLOCK
from tests.raft.support.keys import KeysMachine, command
from tests.raft.support.ports import find_free_ports
from tests.raft.support.waits import WAIT_TIMEOUT_S, eventually

# The election timeout spans at least four heartbeats, so that a busy machine causes no election.
QUICK = NodeConfig(0.2, 0.8, 1.2)
# These timeouts never fire during a test. Only a leader's known death causes an election.
ENDLESS = NodeConfig(0.2, 600.0, 900.0, early_failover=False)
PORTS = 40  # two ports for each member, with plenty to spare for members that a test adds


class Network:
    """The set of isolated members. Their messages are dropped, but their connections stay up."""

    def __init__(self) -> None:
        self.cut_off: set[MemberId] = set()


class MessageFilter:
    """Wraps a node's peer handler, and drops messages from or to isolated members."""

    def __init__(self, handler: PeerHandler, network: Network) -> None:
        self._handler = handler
        self._network = network
        self.on_connected = handler.on_connected
        self.on_disconnected = handler.on_disconnected
        self.on_partial_message = handler.on_partial_message

    @property
    def identity(self) -> Identity:
        return self._handler.identity

    def on_messages(self, messages: Sequence[Message]) -> None:
        cut_off = self._network.cut_off
        passing = [m for m in messages if m.sender not in cut_off and m.to not in cut_off]
        if passing:
            self._handler.on_messages(passing)


class FilteringListener(PeerListener):
    """A peer listener that passes incoming messages through a ``MessageFilter``."""

    def __init__(self, server: BaseServer) -> None:
        super().__init__(
            "127.0.0.1",
            server.member.peer_port,
            boot_id=server.boot_id,
            lease_reads=server.config.lease_reads,
            on_fatal=server.fatal.append,
            own_version=server.config.program,
            clock=server.trio.clock,
        )
        self._network = server.trio.network

    def start(self, handler: PeerHandler) -> None:
        super().start(MessageFilter(handler, self._network))


class BaseServer(ABC):
    """One node of a test cluster. Subclasses provide the state machine."""

    def __init__(self, trio: BaseTrio[Any], member: Member, config: NodeConfig) -> None:
        self.member = member
        self.trio = trio
        self.config = config
        self.fatal: list[BaseException] = []
        self.step_downs = 0
        self.cron_commands: list[bytes] = []
        self.is_up = False

    @abstractmethod
    def load_machine(self, directory: Path) -> StateMachine:
        """Load the state machine from this directory."""

    def start(self) -> RaftNode:
        """Start the node. If it has run before, it recovers from its disk."""
        self.boot_id = new_id()
        directory = self.trio.directory / self.member.node_id
        self.disk = ReplicationLog(directory)
        identity = Identity(self.trio.cluster_id, self.member.member_id, self.member.node_id)
        if self.disk.identity is None:
            self.disk.save_identity(identity)
        machine = self.load_machine(directory)
        if reconcile_log(self.disk, machine.position):
            self.disk.close()
            self.disk = ReplicationLog(directory)
        self.node = RaftNode(
            self.config,
            identity,
            self.disk,
            machine,
            FilteringListener(self),
            address=(self.member.host, self.member.peer_port),
            boot_id=self.boot_id,
            on_step_down=self._on_step_down,
            on_fatal=self.fatal.append,
            cron=self._cron,
        )
        self.node.start()
        self.is_up = True
        return self.node

    def stop(self) -> None:
        """Stop the node. To its peers, this looks as if its process had died."""
        if self.is_up:
            self.is_up = False
            self.node.stop()
            self.disk.close()

    def _on_step_down(self) -> None:
        self.step_downs += 1

    def _cron(self) -> Iterator[Sequence[bytes]]:
        due, self.cron_commands = self.cron_commands, []
        yield due

    @property
    def driver(self) -> Driver:
        return self.node.driver

    @property
    def inbox(self) -> Inbox:
        return self.node._inbox

    @property
    def status(self) -> NodeStatus:
        return self.node.status()


class BaseTrio[S: "BaseServer"]:
    """An in-process cluster of voters, three by default."""

    server_type: type[S]

    def __init__(self, directory: Path, config: NodeConfig, count: int = 3) -> None:
        self.directory = directory
        self.network = Network()
        self.clock = REAL_CLOCK  # the clock for nodes that start from now on
        self.cluster_id = new_id()
        self._ports = iter(find_free_ports(PORTS))
        members = [self.new_member(f"n{number}", voter=True) for number in range(1, count + 1)]
        bootstrap = Entry(1, 1, EntryKind.MEMBERSHIP, Membership(tuple(members)).encode())
        for member in members:
            disk = ReplicationLog(directory / member.node_id)
            disk.save_identity(Identity(self.cluster_id, member.member_id, member.node_id))
            disk.append(HardState(1, None), [bootstrap])
            disk.close()
        self.servers = [self.server_type(self, member, config) for member in members]

    def new_member(self, node_id: str, *, voter: bool = False) -> Member:
        port, peer_port = next(self._ports), next(self._ports)
        return Member(new_id(), node_id, "127.0.0.1", port, peer_port, voter)

    def move(self, server: S) -> S:
        """Stop the server, and give it new ports for its next start."""
        server.stop()
        elsewhere = self.new_member("elsewhere")
        server.member = server.member._replace(port=elsewhere.port, peer_port=elsewhere.peer_port)
        return server

    def start(self) -> Self:
        for server in self.servers:
            server.start()
        return self

    def stop(self) -> None:
        for server in self.servers:
            server.stop()

    def elect(self, server: S) -> S:
        """Make this server the leader, by a leadership transfer if another server was elected."""

        def leads() -> bool:
            for other in self.others(server):
                if other.node.is_leader:
                    with suppress(RaftError):  # the transfer may be refused for now, so retry
                        other.node.transfer_leadership(server.member.member_id)
            return server.node.is_leader

        eventually(leads, f"{server.member.node_id} leads")
        return self.leader()

    def leader(self, among: Sequence[S] = (), within_s: float = WAIT_TIMEOUT_S) -> S:
        """Wait for a leader that has committed in its term and that all running nodes follow.

        A node that does not follow it yet could be a candidate in a later term, and depose it.
        """

        def leads() -> S | None:
            running = [server for server in among or self.servers if server.is_up]
            for server in running:
                if server.node.is_leader:
                    try:
                        server.node.read_barrier()
                    except RaftError:
                        continue
                    followed = [other.node.status().leader for other in running]
                    if all(primary == server.node.status().leader for primary in followed):
                        return server
            return None

        return eventually(leads, "one leads", within_s)

    def others(self, server: S) -> list[S]:
        return [other for other in self.servers if other is not server]

    def isolate(self, server: S) -> None:
        """Drop all messages from and to this server, but keep its connections up."""
        self.network.cut_off.add(server.member.member_id)

    def heal(self) -> None:
        self.network.cut_off.clear()

    def await_applied(self, index: int, servers: Sequence[S] = ()) -> None:
        """Wait until ``servers`` (by default, all running ones) have applied ``index``."""
        for server in servers or self.servers:
            if server.is_up:
                eventually(
                    lambda server=server: server.fatal or server.status.applied_index >= index,  # type: ignore[misc]
                    f"{server.member.node_id} has applied {index}",
                )
                assert server.status.applied_index >= index, server.fatal


class Server(BaseServer):
    """A node that runs the key-value state machine of ``keys.py``."""

    def load_machine(self, directory: Path) -> KeysMachine:
        self.machine = KeysMachine(directory)
        return self.machine

    def set(self, key: str, value: str) -> int:
        """Set a key through this node, and return the log index of the write."""
        done = self.node.propose([command("SET", key, value)])
        assert list(done.results) == ["OK"]
        return done.last_index

    def get(self, key: str) -> bytes | None:
        """Do a linearizable read through this node."""
        self.node.read_barrier()
        return self.holds(key)

    def holds(self, key: str) -> bytes | None:
        """Return the key's value in this node's local state, which may be stale."""
        return self.machine.get(key)


class Trio(BaseTrio[Server]):
    """A cluster whose nodes run the key-value state machine of ``keys.py``."""

    server_type = Server


@contextmanager
def making[T: "BaseTrio[Any]"](trio_type: type[T], directory: Path) -> Iterator[Callable[..., T]]:
    """Yield a factory for running clusters. On exit, stop them and check for fatal errors.

    The first node is made the leader. With ``elected=False`` it is isolated instead, so that the
    other nodes elect no leader before their election timeout.
    """
    made: list[T] = []

    def make(config: NodeConfig = QUICK, count: int = 3, *, elected: bool = True) -> T:
        trio = trio_type(directory, config, count)
        made.append(trio)
        if not elected:
            trio.isolate(trio.servers[0])
        trio.start()
        if elected:
            trio.elect(trio.servers[0])
        return trio

    try:
        yield make
    finally:
        for trio in made:
            trio.stop()
    for trio in made:
        for server in trio.servers:
            assert not server.fatal, server.fatal
