"""Runs the real ``raft/requests/tracker.py`` on simulated servers, with stubs around it.

A client may send a write to any server, which forwards it to the leader. Without a session, only
the servers ensure that the write is executed once, although messages are lost, late and duplicated.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from kvstore.protocol.replies import Argv
from kvstore.store.state.entry_payload import (
    NO_ENVELOPE,
    encode_batch,
    encode_payload,
    with_timestamp,
)
from kvstore.store.state.internal_entries import purge_request
from kvstore.version import OLDEST_PEER
from raft.core.chunks import ChunkAssembler, ChunkOutcome
from raft.core.entries import Entry
from raft.core.messages import (
    CommitSubscription,
    DiskSpace,
    Message,
    Proposal,
    ProposalReply,
    ReadIndexReply,
)
from raft.core.ready import Role
from raft.core.version import CHUNKS_PROTOCOL
from raft.requests.pending import PendingRequest
from raft.requests.tracker import RequestTracker
from raft.util.clock import Clock

if TYPE_CHECKING:
    from tests.simulated.consensus.cluster import SimCluster, SimServer

# One simulated tick is as long as ten ticks of a real node.
NODE_TICKS = 10


class SimLinks:
    """Stands in for a node's peer links, as far as ``RequestTracker`` uses them."""

    def __init__(self, cluster: SimCluster, server: SimServer) -> None:
        self._cluster = cluster
        self._server = server

    def put(self, messages: Iterable[Message]) -> None:
        for message in messages:
            self._cluster.counts[f"sent: {type(message).__name__}"] += 1
            self._cluster.send(self._server, message)


class SimMachine:
    """Stands in for a node's state machine, as far as ``RequestTracker`` uses it."""

    protocol = CHUNKS_PROTOCOL
    stamped = staticmethod(with_timestamp)

    def __init__(self, server: SimServer) -> None:
        self._server = server

    @staticmethod
    def stamp(now_ms: int) -> bytes:
        return encode_payload(now_ms, purge_request(()))

    @staticmethod
    def is_urgent(command: bytes) -> bool:
        return False

    @property
    def level(self) -> int:
        return self._server.store.cluster_level.level

    @property
    def parts(self) -> ChunkAssembler:
        return self._server.store.parts


class SimRequestTracker:
    """Drives the real ``RequestTracker`` of one simulated server."""

    def __init__(self, cluster: SimCluster, server: SimServer) -> None:
        self._cluster = cluster
        self._server = server
        self._calls: deque[Callable[[], object]] = deque()
        self.full_until = 0.0  # The disk counts as full until this time.
        # The latest proposal received that was a follower's first in its term.
        self._first_proposal: Proposal | None = None
        self.boot = cluster.rng.getrandbits(64)
        needed: dict[str, Any] = {
            "config": SimpleNamespace(
                async_replication=False,
                level_min=OLDEST_PEER.level,
                refuse_when_stalled=True,
                election_timeout_max_s=cluster.config.election_ticks_max,
            ),
            "machine": SimMachine(server),
            "links": SimLinks(cluster, server),
            "applier": server,
            "disk_health": SimpleNamespace(write_rejection=_disk_alarm),
        }
        self.node = RequestTracker(
            core=server.core,
            cluster_clock=server.cluster_clock,
            lease=server.lease,
            hash_check=server.hash_check,
            boot_id=f"{self.boot:016x}",
            callbacks=self._calls,
            wake=lambda: None,
            clock=Clock(lambda: cluster.now),
            **needed,
        )

    # ---- Client requests ----

    @property
    def may_write(self) -> bool:
        """Whether the cluster has reached this server's level, so that it may send any command."""
        return bool(self._server.store.cluster_level.level == self._server.program.level)

    def write(self, commands: Sequence[Argv], on_done: Callable[[PendingRequest], None]) -> None:
        """Propose each command as its own entry. After a RaftError, none will be executed."""
        self.propose(
            lambda now_ms: [encode_batch(now_ms, [(NO_ENVELOPE, a)]) for a in commands],
            on_done,
        )

    def propose(
        self, encode: Callable[[int], list[bytes]], on_done: Callable[[PendingRequest], None]
    ) -> None:
        """Propose the payloads that ``encode`` returns for the current timestamp."""
        server, clock = self._server, self._server.cluster_clock
        knows_time = server.core.role is Role.LEADER and clock.is_synchronized
        payloads = encode(clock.now_ms() if knows_time else 0)
        self._cluster.ledger.on_written(payloads)
        pending = self._pending(on_done, payloads, needs_timestamp=not knows_time)
        pending.preserve_order = self._cluster.chance(self._cluster.habits.preserve_order)
        self.node.write(pending)

    def read(self, on_done: Callable[[PendingRequest], None], *, needs_timestamp: bool) -> None:
        """Start a linearizable read, like ``RaftNode.read_later``."""
        self.node.start_linearizable_read(
            self._pending(on_done, (), needs_timestamp=needs_timestamp)
        )

    def _pending(
        self,
        on_done: Callable[[PendingRequest], None],
        payloads: Sequence[bytes],
        *,
        needs_timestamp: bool,
    ) -> PendingRequest:
        core = self._server.core
        deadline = self._cluster.now + 2 * core.config.election_ticks_max
        return PendingRequest(
            core.term,
            deadline,
            on_done,
            payloads,
            forward_to_leader=True,
            needs_timestamp=needs_timestamp,
        )

    # ---- What the driver does ----

    def move(self) -> None:
        """Send the queued writes, and any ReadIndex request that is due."""
        self._duplicate_old_proposal()
        if not self._cluster.chance(self._cluster.fault_rates.late):
            self.node.flush_writes()
        if (question := self.node.read_index_client.next_request()) is not None:
            self._cluster.send(self._server, question)

    def _duplicate_old_proposal(self) -> None:
        """Give a re-elected leader a late duplicate of a proposal from its earlier term.

        The network's random delays almost never span two terms of the same leader. The duplicate is
        a follower's first proposal, because its number is also the one that the new term expects.
        """
        core, proposal = self._server.core, self._first_proposal
        if proposal is not None and core.role is Role.LEADER and proposal.term < core.term:
            self._first_proposal = None
            self._cluster.counts["proposals from an earlier term"] += 1
            self.node.proposals.append(proposal)

    def on_message(
        self, message: ReadIndexReply | Proposal | ProposalReply | CommitSubscription
    ) -> None:
        match message:
            case ReadIndexReply():
                self.node.on_read_index_reply(message)
            case Proposal():
                self.node.proposals.append(message)
                if message.number == 1:
                    self._first_proposal = message
            case ProposalReply():
                self.node.on_proposal_reply(message)
            case CommitSubscription():
                self._server.core.leadership.subscribe(message)

    def answer(self) -> None:
        """Notify the callers whose requests have finished."""
        self.node.complete_ready_reads()
        while self._calls:
            self._calls.popleft()()

    def on_applied(self, entry: Entry, result: object) -> None:
        """Report an applied entry and its result to the tracker."""
        writes = self.node.writes
        waiting_bytes = writes.queued_bytes
        self.node.on_applied([entry], [result])
        if isinstance(result, ChunkOutcome):
            self._cluster.counts[f"parts: {result.name}"] += 1
        self._cluster.counts["writes for the next leader"] += writes.queued_bytes > waiting_bytes

    def tick(self) -> None:
        self.node.disk_space = (
            DiskSpace.NONE if self._cluster.now < self.full_until else DiskSpace.PLENTY
        )
        self.node.tick(NODE_TICKS, self._cluster.now)


def _disk_alarm(disk_space: DiskSpace) -> str:
    return "the disk is full" if disk_space is DiskSpace.NONE else ""
