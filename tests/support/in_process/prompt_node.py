"""An in-process server whose Raft node commits at once, for tests of what clients see."""

import select
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvstore.node.connections.listener import TCPServer
from kvstore.node.feeds.blocking.blocked_client import BlockedClient
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.node.server_commands import replicated_config
from kvstore.node.service.service import Service
from kvstore.protocol.resp import encode_request
from kvstore.settings.parsing import parse_settings
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.internal_entries import purge_request
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from raft.core.config import NodeConfig
from raft.core.entries import Entry, EntryKind
from raft.core.errors import NoLeaderError, OutcomeUnknownError
from raft.core.membership import Identity, Member, Membership, Snapshot
from raft.core.ready import Role
from raft.internal import InternalApi
from raft.node import RaftNode
from raft.requests.pending import PendingRequest
from raft.requests.tracker import WritableLeader
from raft.status import Availability, NodeStatus
from raft.storage.wal import ReplicationLog
from raft.transport.listener import PeerListener
from raft.util.clock import REAL_CLOCK, Clock
from tests.raft.support.clock import SteppedClock, step_loop
from tests.support.processes.cluster import WAIT_TIMEOUT_S
from tests.support.states import write


class PromptInternalApi(InternalApi):
    def __init__(self, node: PromptNode) -> None:
        super().__init__(node.driver)
        self._node = node

    @property
    def has_caught_up_once(self) -> bool:
        return self._node.has_caught_up

    def writable_leader(self) -> WritableLeader | None:
        return WritableLeader(self._node.identity.member_id, self._node.term)

    def availability(self) -> Availability:
        return Availability.SERVING if self._node.is_leader else Availability.ELECTING


class PromptNode(RaftNode):
    """A Raft node without peers that commits and applies each proposal immediately.

    It subclasses the real node so that mypy checks the overrides. ``serving`` initializes it.
    """

    clock = REAL_CLOCK  # used until ``assemble`` runs
    is_leader = has_leader = True
    has_caught_up = True

    def __init__(self) -> None:
        self.machine: StoreMachine
        self.entries: list[bytes] = []  # the payloads that a real node would have in its log
        self.refusals = 0  # this many calls of ``propose_later`` will raise NoLeaderError
        self.read_errors: list[NoLeaderError] = []  # each fails one call of ``read_later``
        self.loses_leadership = False  # if set, proposals are logged but never committed
        # If set, ``propose_later`` reports an unknown outcome once ``may_go_on`` is set.
        self.disk_hangs = False
        self.hangs = threading.Event()  # set once a proposal hangs
        self._applying = threading.Lock()
        self.may_go_on = threading.Event()
        self._soon = deque[Callable[[], object]]()

    def assemble(self, disk: ReplicationLog, machine: StoreMachine, listener: PeerListener) -> None:
        """Run the real node's constructor with these components, and start the event loop."""
        super().__init__(
            NodeConfig(),
            Identity("c", "m", "node1"),
            disk,
            machine,
            listener,
            address=listener.address,
            boot_id="b" * 16,
            on_step_down=lambda: None,
            on_fatal=lambda error: None,
        )
        self.machine = machine
        self.internal = PromptInternalApi(self)
        self.cluster_clock.become_authoritative(())
        self.loop.on_iteration = self.run_iteration
        self.loop.start()

    @property
    def store(self) -> KeyValueStore:
        return self.machine.store

    def limit_log_cache(self, bytes_max: int) -> None:
        """Do nothing, because this node has no log cache."""

    def propose_later(
        self, commands: Sequence[bytes], on_done: Callable[[PendingRequest], None], **options: Any
    ) -> None:
        if self.refusals:
            self.refusals -= 1
            raise NoLeaderError
        pending = self._pending(len(commands), on_done)
        if self.disk_hangs:
            pending.error = OutcomeUnknownError("the disk hung")
            threading.Thread(target=self._hang, args=(pending,), daemon=True).start()
            return
        if self.loses_leadership:
            self.entries += commands
            pending.error = OutcomeUnknownError("leadership was lost")
        else:
            self._apply(commands, pending)
        if self._soon:  # callbacks that are already queued must run before the reply
            self.call_soon(pending.finish)
        else:
            pending.finish()

    def _hang(self, pending: PendingRequest) -> None:
        self.hangs.set()
        self.may_go_on.wait()
        pending.finish()

    def run_iteration(self) -> None:
        while self._soon:
            self._soon[0]()
            self._soon.popleft()  # only now, so that other threads see that a call is in progress
        self.loop.run_steps()
        if self._soon:
            self.loop.schedule_iteration()

    def call_soon(self, call: Callable[[], object]) -> None:
        self._soon.append(call)
        self.loop.schedule_iteration()

    def propose(self, commands: Sequence[bytes], **options: Any) -> PendingRequest:
        if self.loses_leadership:
            self.entries += commands
            raise OutcomeUnknownError("leadership was lost")
        pending = self._pending(len(commands))
        self._apply(commands, pending)
        if self._soon:
            made = threading.Event()
            self.call_soon(made.set)
            made.wait(WAIT_TIMEOUT_S)
        if pending.error is not None:
            raise pending.error
        return pending

    def _pending(
        self, last: int, on_done: Callable[[PendingRequest], None] = lambda _: None
    ) -> PendingRequest:
        pending = PendingRequest(self._core.term, 0.0, on_done)
        pending.last_index = last
        return pending

    def _apply(self, payloads: Sequence[bytes], pending: PendingRequest) -> None:
        with self._applying:
            self.entries += payloads
            for payload in payloads:
                entry = Entry(self.store.applied_index + 1, 1, EntryKind.COMMAND, payload)
                while not (results := self.machine.apply([entry])):
                    pass  # a long entry takes several calls to apply
                pending.results += results
            pending.commands, pending.last_index = payloads, self.store.applied_index

    def save_state(self) -> None:
        with self._applying:
            position = Snapshot(self.store.applied_index, 1, Membership(), 0)
            self.machine.begin_save(position)()

    def read_later(
        self,
        on_done: Callable[[PendingRequest], None],
        *,
        forward_to_leader: bool = False,
        needs_timestamp: bool = False,
    ) -> None:
        if needs_timestamp:
            self.propose([encode_payload(self.stamp_ms(), purge_request(()))])
        pending = self._pending(0, on_done)
        pending.error = self.read_errors.pop() if self.read_errors else None
        pending.finish()

    def wait_until_applied(self) -> int:
        return self._core.term

    def get_term_if_applied(self) -> int | None:
        return self._core.term

    def call_when_applied(self, on_done: Callable[[PendingRequest], None]) -> None:
        self._pending(0, on_done).finish()

    def read_barrier(
        self, *, forward_to_leader: bool = False, needs_timestamp: bool = False
    ) -> PendingRequest:
        if needs_timestamp:
            self.propose([encode_payload(self.stamp_ms(), purge_request(()))])
        return self._pending(0)

    def wait_for_leader(self, timeout_s: float) -> Member | None:
        return None

    def check_leading(self) -> None:
        """Do nothing: the check always passes."""

    def status(self) -> NodeStatus:
        role = Role.LEADER if self.is_leader else Role.FOLLOWER
        return NodeStatus(
            self.identity, is_serving=self.is_leader, role=role, is_voter=True, has_caught_up=True
        )


@contextmanager
def serving(
    node: PromptNode,
    directory: Path,
    *flags: str,
    clock: Clock | None = None,
    level: int = PROGRAM.level,
) -> Iterator[TCPServer]:
    """Yield a server on ``node``, started with ``flags``. Fail on exit if a thread has failed.

    The node's store begins at the cluster level ``level``.

    The default ``clock`` is a new ``SteppedClock``. With such a clock the periodic tasks run only
    in its ``advance``, on the caller's thread, followed by an iteration of the event loop.
    """
    clock = clock or SteppedClock()
    failures: list[BaseException] = []
    server = TCPServer("127.0.0.1", 0, clock=clock)
    settings = parse_settings(["--port", "1", *flags], {})
    listener = PeerListener(
        "127.0.0.1", 0, boot_id="b", lease_reads=False, on_fatal=failures.append, clock=clock
    )
    with (
        closing(StateDb(directory)) as db,
        closing(ReplicationLog(directory, fsync=False)) as disk,
        closing(listener),
    ):
        node.assemble(disk, StoreMachine(db, clock), listener)
        agree_on(node.store, level)
        if settings.unix_socket is not None:
            server.open_unix_socket(settings.unix_socket)
        service = Service(settings, node, node.machine)
        replicated_config.start(service)
        server.serve(service, failures.append)
        if isinstance(clock, SteppedClock):
            server.cron.stop()
            clock.on_advance += [server.cron.tick, partial(step_loop, node.loop)]
        yield server
        server.close_clients()
    server.shutdown()
    server.server_close()
    assert not failures


def agree_on(store: KeyValueStore, level: int) -> None:
    """Raise the cluster level of ``store``. A new store has level 1."""
    assert level >= store.cluster_level.level
    write(store, b"LEVEL", b"%d" % level, PROGRAM.version.encode(), stamp_ms=0)


def forward_scripts_to_itself(server: TCPServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make this node forward its scripts as a secondary does, with itself as the primary."""
    service = server.service
    itself = Member(service.node.identity.member_id, "node1", "127.0.0.1", 1, 2, voter=True)
    monkeypatch.setattr(PromptNode, "membership", Membership((itself,)))
    monkeypatch.setattr(service.node._core, "term", 1)  # the term of all its entries
    monkeypatch.setattr(service, "_route_scripts", service.forwarded_scripts.forward)


def connect(server: TCPServer) -> socket.socket:
    """Connect and send a PING in RESP, so that the next requests may take the fast path."""
    client = socket.create_connection(server.socket.getsockname(), timeout=WAIT_TIMEOUT_S)
    client.sendall(encode_request([b"PING"]))
    assert client.recv(100) == b"+PONG\r\n"
    return client


def client_of(server: TCPServer) -> redis.Redis:
    """Return a redis-py client that never retries."""
    _, port = server.socket.getsockname()
    return redis.Redis(
        port=port, decode_responses=True, socket_timeout=WAIT_TIMEOUT_S, retry=Retry(NoBackoff(), 0)
    )


def blocked(server: TCPServer) -> int:
    return len(queued_clients(server))


def queued_clients(server: TCPServer) -> set[BlockedClient]:
    """Return the blocked clients in the wait queues. A client joins after its keys are checked."""
    # Iterate over copies, because other threads change these collections.
    databases = [*server.service.blocked_clients._queues.values()]
    queues = [
        queue for each in databases for key in [*each.by_key.values()] for queue in [*key.values()]
    ]
    return {waiter for queue in queues for waiter in [*queue]}


class RawClient:
    """A client that sends lines and compares the bytes that it receives."""

    def __init__(self, server: TCPServer, protocol: int = 2, *, pings: bool = True) -> None:
        address = server.socket.getsockname()
        self.sock = connect(server) if pings else socket.create_connection(address, WAIT_TIMEOUT_S)
        self.file = self.sock.makefile("rb")
        if protocol == 3:
            self.send_lines("HELLO 3")
            self.sock.recv(1000)

    def send_lines(self, *lines: str) -> None:
        self.sock.sendall(b"".join(encode_request(line.encode().split()) for line in lines))

    def has_reply(self) -> bool:
        """Return whether the socket has unread bytes. Bytes buffered in ``file`` do not count."""
        poll = select.poll()
        poll.register(self.sock, select.POLLIN)
        return bool(poll.poll(0))

    def expect(self, wanted: str) -> None:
        """Assert that the next bytes are ``wanted``, in which a space stands for CR LF."""
        data = wanted.replace(" ", "\r\n").encode() + b"\r\n"
        # Compare line by line, or a shorter reply would fail only at the socket's timeout.
        for line in data.splitlines(keepends=True):
            found = self.file.read(len(line))
            assert found == line, f"{found!r}, not {line!r} of {wanted!r}"
