"""Routes this node's reads and writes, whichever node leads, and completes them.

``raft/requests/pending_writes.py`` tracks the writes, ``raft/requests/read_index.py`` the reads.
This module routes them: into this leader's log, to a remote leader, or to a heartbeat round. It
also accepts the proposals that followers forward to this leader.

A request with ``forward_to_leader`` survives a leader change. Its read restarts, and its write goes
to the next leader if it was definitely not executed. Other requests fail.

Call it with the node's lock held.
"""

from __future__ import annotations

import math
import random
import sys
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from raft.apply.applier import Applier
from raft.apply.cluster_clock import ClusterClock
from raft.apply.hash_check import HashCheck
from raft.core import chunks
from raft.core.config import NodeConfig
from raft.core.consensus import RaftCore
from raft.core.entries import Entry, EntryChunk
from raft.core.errors import (
    BusyError,
    NoLeaderError,
    NoSpaceError,
    OutcomeUnknownError,
    OutdatedError,
    RaftError,
)
from raft.core.membership import MemberId
from raft.core.messages import DiskSpace, DiskSpaceReport, Proposal, ProposalReply, ReadIndexReply
from raft.core.ready import Role
from raft.core.state_machine import StateMachine
from raft.core.version import CHUNKS_PROTOCOL
from raft.requests.chunked_writes import ChunkedWrites
from raft.requests.commit_subscription import CommitSubscriber
from raft.requests.follower_reads import ReadIndexClient
from raft.requests.forwarding import Forwarder, ProposalReceiver
from raft.requests.pending import PendingRequest, with_error
from raft.requests.pending_writes import PendingWrites
from raft.requests.read_index import Lease, PendingReads
from raft.storage.disk_health import DiskHealth
from raft.transport.links import PeerLinks
from raft.util.clock import Clock

# To apply this many entries takes 0.2 s if each is one small command, and seconds if they are batches.
APPLY_LAG_MAX: Final = 20_000
FORWARDING_LAG_TICKS_MAX: Final = 30
# Large values may travel as slowly as this, to the leader and back.
SLOW_BYTES_PER_S: Final = 1024 * 1024
# The read_round of a read that this leader could not start yet. No round has this number.
_NOT_BEGUN: Final = sys.maxsize


class WritableLeader(NamedTuple):
    """A leader that takes writes, and its term."""

    member_id: MemberId
    term: int


class RequestTracker:
    """Tracks pending reads and writes, of local callers and of followers."""

    def __init__(
        self,
        config: NodeConfig,
        core: RaftCore,
        machine: StateMachine,
        links: PeerLinks,
        applier: Applier,
        cluster_clock: ClusterClock,
        lease: Lease,
        hash_check: HashCheck,
        disk_health: DiskHealth,
        *,
        boot_id: str,
        callbacks: deque[Callable[[], object]],
        wake: Callable[[], None],
        clock: Clock,
    ) -> None:
        """Completions are queued in ``callbacks``; raft-loop runs them, unlocked, after ``wake``."""
        self._config = config
        self._core = core
        self._machine = machine
        self._links = links
        self._applier = applier
        self._cluster_clock = cluster_clock
        self._lease = lease
        self._hash_check = hash_check
        self._disk_health = disk_health
        self._callbacks = callbacks
        self._wake = wake
        self._clock = clock
        self._is_closed = False
        self._has_had_requests = False  # since ``take_has_requests``
        self._leaderless_since_s: float | None = clock.now_s()  # None: a leader is known
        self.reads = PendingReads()
        rng = random.Random(boot_id)
        self.read_index_client = ReadIndexClient(core, rng.getrandbits(62))
        self.writes = PendingWrites()
        self._chunked_writes = ChunkedWrites(
            core.config, rng, self._write_unchunked, self.deadline_s
        )
        self.min_admitted_index = 0  # see ``RaftNode.reject_older_than``
        self._refusing_index = 0  # up to here the log may have commands that refuse later ones
        # Writes that are applied, but may not be acknowledged yet.
        self._held_for_lease: list[PendingRequest] = []
        self.forwarder = Forwarder(core, self.writes, int(boot_id, 16))
        self._boot = bytes.fromhex(boot_id)  # begins the marks of this node's writes
        self._proposal_receiver = ProposalReceiver(core)
        self.proposals: deque[Proposal] = deque()  # that followers have sent
        self.forwarded_bytes = 0  # of all commands accepted from followers
        # While this returns true, the application is holding back queued and forwarded writes.
        self.should_hold_writes: Callable[[], bool] = lambda: False
        self.commit_subscriber = CommitSubscriber(core)
        # The disk space available to writes: here, and as the leader reported. Any thread may read
        # these.
        self.disk_space = self.leader_disk_space = DiskSpace.PLENTY

    @property
    def is_empty(self) -> bool:
        """Whether no request is pending."""
        return self.writes.is_empty and not (self.reads.waiting or self._chunked_writes.waiting)

    @property
    def is_refusing(self) -> bool:
        """Whether requests are refused because this follower's log has stalled. Needs no lock."""
        return self._config.refuse_when_stalled and self._core.is_log_stalled

    @property
    def has_requests(self) -> bool:
        """Whether a request is pending, or has come since the last ``take_has_requests``."""
        return self._has_had_requests or not self.is_empty

    def take_has_requests(self) -> bool:
        """Return ``has_requests``, and forget the requests that have ended."""
        has_requests, self._has_had_requests = self.has_requests, False
        return has_requests

    @property
    def leaderless_s(self) -> float:
        """For how long no leader has been known; 0 if one is."""
        since_s = self._leaderless_since_s
        return 0.0 if since_s is None else self._clock.now_s() - since_s

    # ---- Completing requests -------------------------------------------------------------------

    def close(self, why: str) -> None:
        """Fail all pending requests, and refuse new ones permanently."""
        self._is_closed = True
        self.fail_all(why)

    def on_leader_change(self, *, has_stepped_down: bool) -> None:
        """Fail, requeue or restart pending requests after a change of role, term or leader."""
        if self._core.serving_id is not None:
            self._leaderless_since_s = None
        elif self._leaderless_since_s is None:
            self._leaderless_since_s = self._clock.now_s()
        self.leader_disk_space = DiskSpace.PLENTY
        self.commit_subscriber.resync()
        # Other leaders may have appended commands that refuse later ones.
        self._refusing_index = self._core.log.last_index
        if has_stepped_down:
            # Not the present commit index: that may be the next leader's, over other entries.
            lost = OutcomeUnknownError("this node lost the leadership")
            self._finish_failed(self.writes.on_step_down(self._core.led_commit_index, lost))
        for pending in self._chunked_writes.take_all():
            if pending.forward_to_leader:
                pending.was_held, pending.deadline_s = True, self.deadline_s()
                self.writes.add(pending)
            else:
                self._finish_failed(with_error([pending], self._core.not_leader_error()))
        # Reads for one leadership fail, the others restart.
        self.read_index_client.clear()
        self._restart_reads(self.reads.take())

    def on_new_leader_link(self) -> None:
        """Repeat what may have been lost with the last connection to the leader."""
        self.forwarder.resync()
        self.commit_subscriber.resync()

    def tick(self, ticks: int, now_s: float) -> None:
        """Time out overdue requests, and retry unanswered ones."""
        self.read_index_client.tick(ticks)
        self.forwarder.tick(ticks)
        self.commit_subscriber.tick(ticks)
        self.complete_applied_writes()
        self._restart_reads(self.reads.take(lambda reader: reader.read_round == _NOT_BEGUN))
        leads = self._core.role is Role.LEADER
        begun = self._machine.parts.progress() if leads else {}
        if drops := self._chunked_writes.abort_markers_for_stalled(begun, ticks):
            with suppress(RaftError):  # they come due again
                self._core.propose(drops)
        text = "no majority has confirmed it in time"
        # A follower that does not get so far in time sends its readers to the leader.
        error = NoLeaderError(text) if leads else self._core.not_leader_error()
        self._finish_failed(
            with_error(self.reads.take(lambda reader: reader.deadline_s <= now_s), error)
        )
        self._finish_failed(self.writes.fail_timed_out(now_s, OutcomeUnknownError(text), error))
        if self.is_refusing:
            # Forwarded writes wait on: a definite error is no longer possible for them.
            self._finish_failed(with_error(self.reads.take(), error))
            self._finish_failed(self.writes.reject_queued(error, math.inf))

    def finish(self, done: Sequence[PendingRequest]) -> None:
        """Complete successful requests. Continues in each one's ``on_done`` on raft-loop."""
        core = self._core
        for pending in done:
            # A read is answered from this node's state. If role, term or leader change, the node gives
            # up all reads under the same lock, so nothing has changed since the read began.
            is_read = pending.next_index == 0
            assert not is_read or (core.role is Role.LEADER) == (pending.cluster_ms is None)
            assert not is_read or pending.term == core.term
            self._callbacks.append(pending.finish)
        if done:
            self._wake()

    def _finish_failed(self, failed: Sequence[PendingRequest]) -> None:
        """Complete requests whose ``error`` is set. Continues in their ``on_done`` on raft-loop."""
        if failed:
            self._callbacks.extend(pending.finish for pending in failed)
            self._wake()

    def fail_all(self, why: str) -> None:
        """Fail every pending request. Writes in flight may still be executed elsewhere."""
        error = self._core.not_leader_error()
        self.read_index_client.clear()
        self._finish_failed(with_error(self.reads.take(), error))
        held, self._held_for_lease = self._held_for_lease, []
        self._finish_failed(with_error(held, OutcomeUnknownError(why)))
        self._finish_failed(self.writes.fail_all(OutcomeUnknownError(why), error))
        self._finish_failed(with_error(self._chunked_writes.take_all(), error))

    def check_leading(self) -> None:
        """Raise NotLeaderError or NoLeaderError unless this node leads, and may serve."""
        if self._is_closed:
            raise NoLeaderError("the node is stopping")
        if self._hash_check.halt_reason:
            raise NoLeaderError(self._hash_check.halt_reason)
        if not self._core.is_serving_leader:
            raise self._core.not_leader_error()
        if self._lease.must_wait():
            raise NoLeaderError("the last leader's lease has not run out; try again")

    def _check_can_serve(self) -> None:
        """Raise NotLeaderError or NoLeaderError if this node can answer nobody, whoever leads."""
        if self._is_closed:
            raise NoLeaderError("the node is stopping")
        # Its state does not follow the log.
        if self._hash_check.halt_reason or self._applier.halt_reason or self._core.is_witness:
            raise self._core.not_leader_error()
        if self.is_refusing:
            raise self._core.not_leader_error()

    def deadline_s(self, size_bytes: int = 0) -> float:
        """The deadline for a request that starts now and writes ``size_bytes``."""
        # A leader without a majority steps down long before this, and a forwardable request has
        # time for an election. For the others, the deadline covers disks that hang.
        now_s, timeout_s = self._clock.now_s(), 2 * self._config.election_timeout_max_s
        if self._leaderless_since_s is not None:
            # A request that arrives late in an outage need not wait as long as the first.
            timeout_s = max(timeout_s / 10, self._leaderless_since_s + timeout_s - now_s)
        return now_s + timeout_s + size_bytes / SLOW_BYTES_PER_S

    # ---- Writes --------------------------------------------------------------------------------

    def write(self, pending: PendingRequest) -> None:
        """Append the commands to the log, or queue them for a leader.

        Raises what ``RaftNode.propose_later`` raises; then nothing was proposed.
        """
        self._has_had_requests = True
        is_long = max(map(len, pending.commands)) > self._core.config.chunk_threshold_bytes
        if is_long and self._machine.protocol >= CHUNKS_PROTOCOL:
            self._check_can_serve()
            self._chunked_writes.add(pending)
        else:
            self._write_unchunked(pending)

    def _write_unchunked(self, pending: PendingRequest) -> None:
        """Like ``write``, with each command as one entry."""
        is_next = not (pending.forward_to_leader and self.writes.queued)
        if (
            self._core.role is Role.LEADER
            and is_next
            and pending.only_in_term in (0, self._core.term)
        ):
            try:
                self._propose(pending)
            except (BusyError, NoLeaderError):
                if not pending.forward_to_leader:
                    raise
            else:
                return
        if not pending.forward_to_leader:
            self.check_leading()
        self._check_can_serve()
        if self.writes.queued_bytes >= self._core.config.uncommitted_bytes_max:
            raise BusyError("too many writes wait for a leader; try again")
        pending.was_held = not self._has_writable_leader
        self.writes.add(pending)

    @property
    def _has_writable_leader(self) -> bool:
        """Whether there is a leader that takes writes, as far as this node knows."""
        core = self._core
        if core.role is not Role.LEADER:
            return core.serving_id is not None and self.forwarder.is_open
        is_ready = self._cluster_clock.is_synchronized and not self._lease.must_wait()
        return is_ready and core.leadership.transferee is None and not core.leadership.is_full

    @property
    def _may_forward(self) -> bool:
        """Whether this follower's writes may leave for the leader now."""
        core = self._core
        # A node that is far behind would answer late. Until it has caught up, its writes wait here.
        # So do those of a node whose log may have stalled, which can then get a definite error.
        is_behind = core.leaders_commit_index - self._applier.applied_index > APPLY_LAG_MAX
        is_lagging = core.lagging_ticks > FORWARDING_LAG_TICKS_MAX
        return core.is_term_durable and not (is_behind or is_lagging)

    def writable_leader(self) -> WritableLeader | None:
        """The leader that a write would go to now, perhaps this node; None if it would have to wait.

        This is for requests that the application sends there itself. They count as pending, so
        call it periodically while they wait. Raises NotLeaderError or NoLeaderError if a write
        would be refused.
        """
        core, self._has_had_requests = self._core, True
        self._check_can_serve()
        is_open = self._has_writable_leader if core.role is Role.LEADER else self._may_forward
        if core.serving_id is None or not is_open:
            return None
        return WritableLeader(core.serving_id, core.term)

    def _propose(self, pending: PendingRequest) -> None:
        self._check_writable(pending.commands)
        if pending.admitted_index < self.min_admitted_index:
            raise OutdatedError("the state has changed; try again")
        commands = pending.commands
        if pending.needs_timestamp:
            commands = self._with_timestamps(commands)
        if pending.ack_before_apply and not self._is_success_certain(commands):
            pending.ack_before_apply = False
        self.writes.record_appended(pending, self._core.propose(commands), self._core.term)
        if self._config.async_replication:
            self._track_refusing_commands(commands)

    def _is_success_certain(self, commands: Sequence[bytes]) -> bool:
        """Whether nothing in the log or the state may refuse these commands if they come now."""
        # In this order: when an entry counts as applied, the state has what it says.
        is_applied = self._applier.applied_index >= self._refusing_index
        return is_applied and not any(map(self._machine.may_refuse, commands))

    def _track_refusing_commands(self, commands: Sequence[bytes]) -> None:
        """Record whether ``commands``, just appended, may refuse later ones."""
        if any(map(self._machine.may_refuse_others, commands)):
            self._refusing_index = self._core.log.last_index

    @property
    def disk_space_alarm(self) -> str:
        """Which writes are rejected for lack of disk space; "" if none."""
        leads = self._core.role is Role.LEADER
        return self._disk_health.write_rejection(
            self.disk_space if leads else self.leader_disk_space
        )

    def broadcast_disk_space(self) -> None:
        """Report the disk space available to writes to the followers, which have clients too."""
        me, term = self._core.member_id, self._core.term
        self._links.put(
            DiskSpaceReport(me, member_id, term, self.disk_space) for member_id in self._links
        )

    def _check_writable(self, commands: Sequence[bytes] = ()) -> None:
        """Raise an error unless this leader may take writes now, or at least these."""
        self.check_leading()
        if self.disk_space is DiskSpace.NONE and not (
            commands and all(map(self._is_urgent, commands))
        ):
            raise NoSpaceError(self.disk_space_alarm)

    def _is_urgent(self, command: bytes) -> bool:
        return not isinstance(command, EntryChunk) and self._machine.is_urgent(command)

    def _with_timestamps(self, commands: Sequence[bytes]) -> Sequence[bytes]:
        if not self._cluster_clock.is_synchronized:
            raise NoLeaderError("the leader has yet to apply its log; try again")
        now_ms, stamped = self._cluster_clock.now_ms(), self._machine.stamped
        return [
            chunks.with_timestamp(each, now_ms)
            if isinstance(each, EntryChunk)
            else stamped(each, now_ms)
            for each in commands
        ]

    def flush_writes(self) -> None:
        """Propose or forward the queued writes, and accept those forwarded by followers."""
        if self._chunked_writes.waiting:
            self._finish_failed(self._chunked_writes.advance())
        if self.writes.queued:
            self._finish_failed(self.writes.reject_admitted_before(self.min_admitted_index))
            led_term = self._core.term if self._core.role is Role.LEADER else 0
            self._finish_failed(self.writes.reject_for_other_terms(led_term))
            if self._has_writable_leader:
                self._finish_failed(self.writes.fail_held_writes_for_retry())
        if self._core.role is not Role.LEADER:
            self.proposals.clear()
            if (subscription := self.commit_subscriber.next_message()) is not None:
                self._links.put([subscription])
            if self.forwarder.has_work and self._may_forward:
                self._links.put(self.forwarder.next_messages())
            return
        if not (self.writes.queued or self.proposals) or self.should_hold_writes():
            return
        while self.writes.queued and self._propose_first():
            pass
        # Followers answer their clients without waiting for this node to apply, and would outrun it.
        while self.proposals and not self._core.log.is_applying_behind:
            proposal = self.proposals.popleft()
            if reply := self._proposal_receiver.receive(
                proposal, partial(self._append_forwarded, proposal)
            ):
                self._links.put([reply])

    def _propose_first(self) -> bool:
        """Propose the oldest queued write. False if that is not possible now."""
        pending = self.writes.take_first()
        try:
            self._propose(pending)
        except RaftError as error:
            self.writes.requeue(pending)
            if isinstance(error, NoSpaceError):
                self._finish_failed(self.writes.reject_queued(error, math.inf))
            return False
        return True

    def _append_forwarded(self, proposal: Proposal, mark: bytes, commands: Sequence[bytes]) -> None:
        """Append what a follower has sent. Raises RaftError."""
        self._check_writable(commands)
        if self._core.membership.get(proposal.sender) is None:
            raise NoLeaderError("the sender is not a member")
        if proposal.admitted_index < self.min_admitted_index:
            raise OutdatedError("the follower will know as soon as it has applied as much")
        self._core.propose(self._with_timestamps(commands), mark=mark)
        if self._config.async_replication:
            self._track_refusing_commands(commands)
        self._core.leadership.await_commit(proposal.sender, self._core.log.last_index)
        self.forwarded_bytes += sum(map(len, commands))

    def on_proposal_reply(self, reply: ProposalReply) -> None:
        """Handle the leader's reply to this node's forwarded writes."""
        self._finish_failed(self.forwarder.on_reply(reply))

    def on_applied(self, entries: Sequence[Entry], results: Sequence[object]) -> None:
        """Complete the writes and reads that were waiting for these entries."""
        if done := self.writes.on_applied(entries, results, self._boot):
            # A leader whose lease still runs may answer reads that do not see them.
            self._held_for_lease += done
            self.complete_applied_writes()
        if self.reads.waiting:
            self.complete_ready_reads()
        if self.proposals:
            self._wake()  # ``flush_writes`` may have held them back

    def complete_applied_writes(self) -> None:
        """Acknowledge the applied writes, unless an earlier leader's lease may still be valid."""
        if self._held_for_lease and not self._lease.must_wait():
            done, self._held_for_lease = self._held_for_lease, []
            self.finish(done)

    def on_snapshot_restored(self, index: int) -> None:
        """Update pending requests after a snapshot has replaced the entries up to ``index``."""
        self._finish_failed(self.writes.on_snapshot(index, self._core.log.term_at(index)))
        self.complete_ready_reads()

    # ---- Reads ---------------------------------------------------------------------------------

    def read(self, reader: PendingRequest, *, asked_by: MemberId | None = None) -> None:
        """Start a read on this leader, for a client or for the follower ``asked_by``.

        With ``needs_timestamp``, a timestamp is logged first. Raises NotLeaderError, NoLeaderError,
        and in that case also BusyError or NoSpaceError.
        """
        self._has_had_requests = True
        self.check_leading()
        core = self._core
        reader.term = core.term  # it may have changed while the reader waited for the lock
        if reader.needs_timestamp:
            reader.last_index = self._propose_timestamp()
        # With asynchronous replication, writes may be done that are not committed yet. A read has
        # to see them all the same.
        least = core.log.last_index if self._config.async_replication else core.read_index()
        reader.last_index = max(reader.last_index, least)
        if asked_by is not None:
            core.leadership.await_commit(asked_by, reader.last_index)
        # A follower's request may be as good as a round: see raft/requests/follower_reads.py.
        needs_round = not self._lease.is_valid() and (
            asked_by is None or not core.membership.has_quorum((core.member_id, asked_by))
        )
        reader.read_round = core.leadership.round_for_read() if needs_round else 0
        self.reads.add(reader)

    def _propose_timestamp(self) -> int:
        """Append a timestamp command, and return its index."""
        if not self._cluster_clock.is_synchronized:
            raise NoLeaderError("the leader has yet to apply its log; try again")
        self._check_writable()
        stamp = self._machine.stamp(self._cluster_clock.now_ms())
        return 0 if stamp is None else self._core.propose([stamp])

    def start_linearizable_read(self, reader: PendingRequest) -> None:
        """Start or restart a read: locally on the leader, or by a ReadIndex request on a follower.

        Raises NotLeaderError if only the leader can serve it. On the leader, raises like ``read``,
        except for NoLeaderError: the read then waits until some node can serve it.
        """
        core, self._has_had_requests = self._core, True
        self._check_can_serve()
        asks_first = (
            core.leader_id is not None and self._links.version_of(core.leader_id).is_protocol_1
        )
        if core.role is not Role.LEADER and asks_first:
            raise core.not_leader_error()
        reader.term, reader.last_index, reader.cluster_ms = core.term, 0, None
        if core.role is Role.LEADER:
            with suppress(NoLeaderError):
                self.read(reader)
                return
            reader.read_round = _NOT_BEGUN
        else:
            reader.read_round = self.read_index_client.register_read(
                needs_timestamp=reader.needs_timestamp
            )
        self.reads.add(reader)

    def _restart_reads(self, readers: Sequence[PendingRequest]) -> None:
        for reader in readers:
            try:
                if not reader.forward_to_leader:
                    raise self._core.not_leader_error()
                self.start_linearizable_read(reader)
            except RaftError as error:
                self._finish_failed(with_error([reader], error))

    def on_read_index_reply(self, reply: ReadIndexReply) -> None:
        """Let the reads that this reply covers proceed once its read index is applied."""
        if self.read_index_client.accept_reply(reply):
            for reader in self.reads.take(lambda reader: reader.read_round == reply.number):
                reader.read_round, reader.last_index = 0, reply.read_index
                reader.cluster_ms = reply.cluster_ms
                self.reads.add(reader)

    def advance_reads(self) -> None:
        """Complete the reads that are ready, and ask the leader for the read index of the others."""
        self.complete_ready_reads()
        if (request := self.read_index_client.next_request()) is not None:
            self._links.put([request])

    def complete_ready_reads(self) -> None:
        """Complete the reads whose round is confirmed and whose index is applied."""
        if self.reads.waiting:
            confirmed_round = self._core.leadership.confirmed_round
            self.finish(self.reads.take_ready(confirmed_round, self._applier.applied_index))
