"""Nodes in one process, each with its threads, sockets and disk, whose links a test may cut.

A node dies by ``stop`` (its ports refuse, which is evidence) and is cut off by a ``Network`` that
swallows its messages (its links stay up and silent, which is none).

``Trio`` and ``Server`` replicate the keys of ``keys.py``. For another state machine, derive from
``BaseTrio`` and ``BaseServer``.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Generic, Self, TypeVar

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

S = TypeVar("S", bound="BaseServer")
T = TypeVar("T", bound="BaseTrio[Any]")

# Three missed heartbeats and more, so that a busy machine causes no election by itself.
QUICK = NodeConfig(0.2, 0.8, 1.2)
# No timeout passes while a test waits: only evidence of death causes an election.
ENDLESS = NodeConfig(0.2, 600.0, 900.0, early_failover=False)
PORTS = 40  # two for each member, and more members than the tests of one trio place


class Network:
    """Which messages arrive. Connections stay up whatever is cut."""

    def __init__(self) -> None:
        self.cut_off: set[MemberId] = set()


class MessageFilter:
    """Sits in front of a node and drops what the network does not let through."""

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
    """A listener whose node hears only what the network lets through."""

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
    """One node with its parts, around some state machine."""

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
        """The state machine, as it was saved there."""

    def start(self) -> RaftNode:
        """Start it, from its disk if it ran before."""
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
        """End it; to its peers its process has died."""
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


class BaseTrio(Generic[S]):
    """Voters in one process, with a cluster of their own."""

    server_type: type[S]

    def __init__(self, directory: Path, config: NodeConfig, count: int = 3) -> None:
        self.directory = directory
        self.network = Network()
        self.clock = REAL_CLOCK  # of the nodes that start from now on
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
        """A member on ports of its own."""
        port, peer_port = next(self._ports), next(self._ports)
        return Member(new_id(), node_id, "127.0.0.1", port, peer_port, voter)

    def move(self, server: S) -> S:
        """Stop it; it will start at another address."""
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
        """Have it lead: whoever was elected first hands over to it."""

        def leads() -> bool:
            for other in self.others(server):
                if other.node.is_leader:
                    with suppress(RaftError):  # it can't yet, or has just lost the leadership
                        other.node.transfer_leadership(server.member.member_id)
            return server.node.is_leader

        eventually(leads, f"{server.member.node_id} leads")
        return self.leader()

    def leader(self, among: Sequence[S] = (), within_s: float = WAIT_TIMEOUT_S) -> S:
        """The one that leads, has committed in its term, and is followed by all that run.

        Without the last a candidate of the start, in a later term already, could yet depose it.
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
        """Cut it off, silently."""
        self.network.cut_off.add(server.member.member_id)

    def heal(self) -> None:
        self.network.cut_off.clear()

    def await_applied(self, index: int, servers: Sequence[S] = ()) -> None:
        """Wait until these (default: all that run) have applied ``index``."""
        for server in servers or self.servers:
            if server.is_up:
                eventually(
                    lambda server=server: server.fatal or server.status.applied_index >= index,  # type: ignore[misc]
                    f"{server.member.node_id} has applied {index}",
                )
                assert server.status.applied_index >= index, server.fatal


class Server(BaseServer):
    """A node that holds keys."""

    def load_machine(self, directory: Path) -> KeysMachine:
        self.machine = KeysMachine(directory)
        return self.machine

    def set(self, key: str, value: str) -> int:
        """Write through this node; the index."""
        done = self.node.propose([command("SET", key, value)])
        assert list(done.results) == ["OK"]
        return done.last_index

    def get(self, key: str) -> bytes | None:
        """Read through this node."""
        self.node.read_barrier()
        return self.holds(key)

    def holds(self, key: str) -> bytes | None:
        """The value in its state, as it stands."""
        return self.machine.get(key)


class Trio(BaseTrio[Server]):
    """Voters that hold keys."""

    server_type = Server


@contextmanager
def making(trio_type: type[T], directory: Path) -> Iterator[Callable[..., T]]:
    """Makes running clusters. In the end they are stopped, and no thread may have died.

    The first node leads. If ``elected`` is False, it is cut off instead, so that the others elect
    nobody before their timeout.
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
