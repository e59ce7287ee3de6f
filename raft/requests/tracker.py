"""Routes this node's reads and writes, whichever node leads, and completes them.

``raft/requests/pending_writes.py`` tracks the writes, ``raft/requests/read_index.py`` the reads.
This module routes them. On the leader, a write goes into the log, and a read waits for a round of
heartbeats. On a follower, a write is forwarded to the leader, and a read asks the leader for its
read index. The leader also accepts here the writes that followers forward to it.

A request with ``forward_to_leader`` survives a leader change: a read restarts, and a write can go
to the next leader if it was definitely not executed. Other requests fail.

Call it with the node's lock held.
"""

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

# A node counts as far behind with this many committed entries still to apply. Applying them takes
# 0.2 s if each holds one small command, and seconds if each holds many commands.
APPLY_LAG_MAX: Final = 20_000
FORWARDING_LAG_TICKS_MAX: Final = 30
# A request's deadline grows with its size, assuming this rate for the trip to the leader and back.
SLOW_BYTES_PER_S: Final = 1024 * 1024
# A placeholder in ``read_round`` for a read that the leader can't start yet, for example just after
# its election. No heartbeat round ever reaches this number, so the read waits until ``tick``
# restarts it.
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
        """The tracker appends the callbacks of completed requests to ``callbacks``.

        It then calls ``wake`` to wake the event loop, which runs them without the node's lock.
        """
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
        self._has_had_requests = False  # Set by each request, and cleared by ``take_has_requests``.
        self._leaderless_since_s: float | None = clock.now_s()  # None while a leader is known
        self.reads = PendingReads()
        rng = random.Random(boot_id)
        self.read_index_client = ReadIndexClient(core, rng.getrandbits(62))
        self.writes = PendingWrites()
        self._chunked_writes = ChunkedWrites(
            core.config, rng, self._write_unchunked, self.deadline_s
        )
        # The log up to this index may hold a command that makes later writes fail, such as a
        # permission change (``StateMachine.may_refuse_others``). Until this index is applied, a
        # write's success is not certain. So asynchronous replication acknowledges no new write
        # early until then.
        self._refusing_index = 0
        # Applied writes that can't be acknowledged until the previous leader's lease has expired.
        self._held_for_lease: list[PendingRequest] = []
        self.forwarder = Forwarder(core, self.writes, int(boot_id, 16))
        # This process's random id. The leader logs it before each batch of writes that this node
        # forwards, so that this node can recognize its own writes in the log.
        self._boot = bytes.fromhex(boot_id)
        self._proposal_receiver = ProposalReceiver(core)
        self.proposals: deque[Proposal] = deque()  # forwarded by followers, not yet appended
        self.forwarded_bytes = 0  # the total size of the commands accepted from followers
        # Set by the application. While it returns True, the leader appends neither its queued
        # writes nor those that followers have forwarded. A new write that bypasses the queue is
        # still appended.
        self.should_hold_writes: Callable[[], bool] = lambda: False
        self.commit_subscriber = CommitSubscriber(core)
        # The disk space available to writes, as this node computes it and as the leader reported
        # it. Any thread may read these fields.
        self.disk_space = self.leader_disk_space = DiskSpace.PLENTY

    @property
    def is_empty(self) -> bool:
        """Whether no request is pending."""
        return self.writes.is_empty and not (self.reads.waiting or self._chunked_writes.waiting)

    @property
    def is_refusing(self) -> bool:
        """Whether this follower refuses requests because it can't keep up with a live leader.

        This needs no lock.
        """
        return self._config.refuse_when_stalled and self._core.is_log_stalled

    @property
    def awaits_level(self) -> bool:
        """Whether requests must wait until the state machine has reached ``level_min``.

        Either this node has yet to apply the entry that raised the level, or the leader has yet to
        propose it. No command of a caller may get into the log before that entry. This needs no
        lock.
        """
        return self._machine.level < self._config.level_min

    @property
    def has_requests(self) -> bool:
        """Whether a request is pending, or has come since the last ``take_has_requests`` call."""
        return self._has_had_requests or not self.is_empty

    def take_has_requests(self) -> bool:
        """Return whether a request is pending or has arrived since the last call of this method."""
        has_requests, self._has_had_requests = self.has_requests, False
        return has_requests

    @property
    def leaderless_s(self) -> float:
        """For how many seconds this node has been without a usable leader; 0 if it has one."""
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
        # Earlier leaders may have logged an entry, such as a permission change, that makes new
        # writes fail. So asynchronous replication must not acknowledge writes early until the
        # present log is applied.
        self._refusing_index = self._core.log.last_index
        if has_stepped_down:
            # Writes that were not committed when this node stepped down have an unknown outcome.
            # Judge that by the commit index at that moment, not by the current one. The current one
            # may come from the next leader, whose entries may have replaced ours at the same
            # indexes.
            lost = OutcomeUnknownError("this node lost the leadership")
            self._finish_failed(self.writes.on_step_down(self._core.led_commit_index, lost))
        for pending in self._chunked_writes.take_all():
            if pending.forward_to_leader:
                pending.was_held, pending.deadline_s = True, self.deadline_s()
                self.writes.add(pending)
            else:
                self._finish_failed(with_error([pending], self._core.not_leader_error()))
        # Reads that may be forwarded start over with the new leader. The other reads fail.
        self.read_index_client.clear()
        self._restart_reads(self.reads.take())

    def on_new_leader_link(self) -> None:
        """Recover from messages that were lost when the connection to the leader broke.

        Ask the leader which forwarded writes it has accepted, and resend our
        ``CommitSubscription``.
        """
        self.forwarder.resync()
        self.commit_subscriber.resync()

    def tick(self, ticks: int, now_s: float) -> None:
        """Fail the requests that are past their deadline, and advance the timers for resending.

        If a split command has stopped arriving, a leader also proposes to discard its buffered
        chunks.
        """
        self.read_index_client.tick(ticks)
        self.forwarder.tick(ticks)
        self.commit_subscriber.tick(ticks)
        self.complete_applied_writes()
        self._restart_reads(self.reads.take(lambda reader: reader.read_round == _NOT_BEGUN))
        leads = self._core.role is Role.LEADER
        begun = self._machine.parts.progress() if leads else {}
        if drops := self._chunked_writes.abort_markers_for_stalled(begun, ticks):
            # Propose to discard the chunks of stalled long writes. If that fails, the writes time
            # out again, and a later tick retries.
            with suppress(RaftError):
                self._core.propose(drops)
        text = "no majority has confirmed it in time"
        # On a follower, a request that times out gets an error that redirects it to the leader.
        error = NoLeaderError(text) if leads else self._core.not_leader_error()
        self._finish_failed(
            with_error(self.reads.take(lambda reader: reader.deadline_s <= now_s), error)
        )
        self._finish_failed(self.writes.fail_timed_out(now_s, OutcomeUnknownError(text), error))
        if self.is_refusing:
            # Writes that were already forwarded keep waiting, because the leader may execute them.
            self._finish_failed(with_error(self.reads.take(), error))
            self._finish_failed(self.writes.reject_queued(error, math.inf))

    def finish(self, done: Sequence[PendingRequest]) -> None:
        """Complete successful requests. Their ``on_done`` callbacks run later, on raft-loop."""
        core = self._core
        for pending in done:
            # Assert that a read completes in the same role and term in which it began; otherwise it
            # could be stale. This always holds, because a change of role or term immediately
            # cancels or restarts every pending read.
            is_read = pending.next_index == 0
            assert not is_read or (core.role is Role.LEADER) == (pending.cluster_ms is None)
            assert not is_read or pending.term == core.term
            self._callbacks.append(pending.finish)
        if done:
            self._wake()

    def _finish_failed(self, failed: Sequence[PendingRequest]) -> None:
        """Complete requests whose ``error`` is set. Their callbacks run later, on raft-loop."""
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
        """Raise NotLeaderError or NoLeaderError unless this node is a leader ready for requests."""
        if self._is_closed:
            raise NoLeaderError("the node is stopping")
        if self._hash_check.halt_reason:
            raise NoLeaderError(self._hash_check.halt_reason)
        if not self._core.is_serving_leader:
            raise self._core.not_leader_error()
        if self._lease.must_wait():
            raise NoLeaderError("the last leader's lease has not run out; try again")
        if self.awaits_level:
            raise NoLeaderError("the leader has yet to apply its log; try again")

    def _check_can_serve(self) -> None:
        """Raise NotLeaderError or NoLeaderError if this node can't serve, even via a leader."""
        if self._is_closed:
            raise NoLeaderError("the node is stopping")
        # These nodes have no correct, current state to answer from: one whose state differs from
        # the majority's, one that is too old to apply the log, and a witness.
        if self._hash_check.halt_reason or self._applier.halt_reason or self._core.is_witness:
            raise self._core.not_leader_error()
        if self.is_refusing:
            raise self._core.not_leader_error()

    def deadline_s(self, size_bytes: int = 0) -> float:
        """The deadline for a request that starts now and writes ``size_bytes``."""
        # Allow two election timeouts, so that a forwarded request can outlast an election. On a
        # leader, a request reaches this deadline only if a disk hangs, because a leader without a
        # majority steps down much sooner.
        now_s, timeout_s = self._clock.now_s(), 2 * self._config.election_timeout_max_s
        if self._leaderless_since_s is not None:
            # While there is no leader, count the timeout from the start of the outage, so that
            # requests fail quickly in a long one. But give each request at least a tenth of the
            # timeout.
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
        """Append a write to the log or queue it for a leader, without splitting it into chunks."""
        is_next = not (pending.forward_to_leader and self.writes.queued)
        if (
            self._core.role is Role.LEADER
            and is_next
            and pending.only_in_term in (0, self._core.term)
        ):
            try:
                self._propose(pending)
            except BusyError, NoLeaderError:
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
        if self.awaits_level:
            return False
        if core.role is not Role.LEADER:
            return core.serving_id is not None and self.forwarder.is_open
        is_ready = self._cluster_clock.is_synchronized and not self._lease.must_wait()
        return is_ready and core.leadership.transferee is None and not core.leadership.is_full

    @property
    def _may_forward(self) -> bool:
        """Whether this follower may forward its queued writes to the leader now."""
        core = self._core
        # Don't forward while this node is far behind in applying, or has stopped receiving commits.
        # It could not learn the writes' results in time. A write that times out in the queue is
        # known not to have run, whereas a forwarded one has an unknown outcome.
        is_behind = core.leaders_commit_index - self._applier.applied_index > APPLY_LAG_MAX
        is_lagging = core.lagging_ticks > FORWARDING_LAG_TICKS_MAX
        if self.awaits_level:
            return False
        return core.is_term_durable and not (is_behind or is_lagging)

    def writable_leader(self) -> WritableLeader | None:
        """Return the leader that a write would go to now, or None if the write would have to wait.

        The leader may be this node. This is for an application that sends its own requests to the
        leader with ``peers.send``.

        Call this repeatedly until such a request is answered. The calls keep this node pinging the
        leader, so that a failure is noticed quickly.

        Raises NotLeaderError or NoLeaderError if a write would be refused.
        """
        core, self._has_had_requests = self._core, True
        self._check_can_serve()
        is_open = self._has_writable_leader if core.role is Role.LEADER else self._may_forward
        if core.serving_id is None or not is_open:
            return None
        return WritableLeader(core.serving_id, core.term)

    def _propose(self, pending: PendingRequest) -> None:
        self._check_writable(pending.commands)
        commands = pending.commands
        if pending.needs_timestamp:
            commands = self._with_timestamps(commands)
        if pending.ack_before_apply and not self._is_success_certain(commands):
            pending.ack_before_apply = False
        self.writes.record_appended(pending, self._core.propose(commands), self._core.term)
        if self._config.async_replication:
            self._track_refusing_commands(commands)

    def _is_success_certain(self, commands: Sequence[bytes]) -> bool:
        """Whether the state machine is sure to accept ``commands`` when it applies them.

        Only then may a write be acknowledged early, before it is applied. The answer is False if
        the present state may refuse the commands. It is also False while the log has an unapplied
        entry that could matter, such as a permission change.
        """
        # Read the applied index before calling ``may_refuse``. In the other order, a permission
        # change could be applied in between. ``may_refuse`` would not have seen the change yet, and
        # the index would no longer show it as pending.
        is_applied = self._applier.applied_index >= self._refusing_index
        return is_applied and not any(map(self._machine.may_refuse, commands))

    def _track_refusing_commands(self, commands: Sequence[bytes]) -> None:
        """Suspend early acknowledgements if one of these new commands could make later writes fail.

        A permission change is an example. Until it is applied, writes are acknowledged only once
        their result is known, even with asynchronous replication.
        """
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
        """Tell the followers if disk space is short, so that they can refuse writes too."""
        me, term = self._core.member_id, self._core.term
        self._links.put(
            DiskSpaceReport(me, member_id, term, self.disk_space) for member_id in self._links
        )

    def _check_writable(self, commands: Sequence[bytes] = ()) -> None:
        """Raise a RaftError unless this node leads and may append ``commands`` now.

        When the disk is full, only commands for which ``StateMachine.is_urgent`` is true are
        allowed.
        """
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
        # Backpressure: accept no writes from followers while this leader is behind in applying. A
        # follower's clients wait only for the follower to apply their writes. Without this check,
        # they could keep writing faster than the leader can apply.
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
        """Append the commands that a follower has forwarded. Raises RaftError if it can't now.

        ``mark`` is a label that is logged before the commands, so that the follower can find them.
        """
        self._check_writable(commands)
        if self._core.membership.get(proposal.sender) is None:
            raise NoLeaderError("the sender is not a member")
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
            # A previous leader whose lease is still valid may answer reads that miss these writes.
            # So they are acknowledged only after that lease has expired.
            self._held_for_lease += done
            self.complete_applied_writes()
        if self.reads.waiting:
            self.complete_ready_reads()
        if self.proposals:
            # A leader that is behind in applying postpones the writes that followers forward. It
            # has just made progress, so wake the event loop to try them again.
            self._wake()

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
        """Start a linearizable read on this leader, for a client or the follower ``asked_by``.

        With ``reader.needs_timestamp``, the current time is logged first. Data that the read finds
        expired then stays expired under any later leader.

        Raises NotLeaderError or NoLeaderError, and with ``needs_timestamp`` also BusyError or
        NoSpaceError.
        """
        self._has_had_requests = True
        self.check_leading()
        core = self._core
        reader.term = core.term  # the term may have changed while the caller waited for the lock
        if reader.needs_timestamp:
            reader.last_index = self._propose_timestamp()
        # With asynchronous replication, a write may be acknowledged before it is committed. A read
        # must see such a write, so the read waits until the whole log is applied.
        least = core.log.last_index if self._config.async_replication else core.read_index()
        reader.last_index = max(reader.last_index, least)
        if asked_by is not None:
            core.leadership.await_commit(asked_by, reader.last_index)
        # Confirm the leadership with a round of heartbeats. Two cases need no heartbeats:
        #
        # - The lease is valid.
        # - The read comes from a follower, and that follower and this leader are a majority. Its
        #   request then serves as the confirmation. See rule 2 in raft/requests/follower_reads.py.
        needs_round = not self._lease.is_valid() and (
            asked_by is None or not core.membership.has_quorum((core.member_id, asked_by))
        )
        reader.read_round = core.leadership.round_for_read() if needs_round else 0
        self.reads.add(reader)

    def _propose_timestamp(self) -> int:
        """Append a command that only records the current time, and return its index.

        Return 0 if the state machine does not use time.
        """
        if not self._cluster_clock.is_synchronized:
            raise NoLeaderError("the leader has yet to apply its log; try again")
        self._check_writable()
        stamp = self._machine.stamp(self._cluster_clock.now_ms())
        return 0 if stamp is None else self._core.propose([stamp])

    def start_linearizable_read(self, reader: PendingRequest) -> None:
        """Start or restart a read: locally on the leader, or by a ReadIndex request on a follower.

        On a leader that is not ready yet, for example just after its election, the read waits.

        Raises NotLeaderError or NoLeaderError if this node refuses requests, for example because it
        is stopping. On the leader it may also raise BusyError or NoSpaceError, like ``read``.
        """
        core, self._has_had_requests = self._core, True
        self._check_can_serve()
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
        """Complete the reads whose read index is confirmed and applied."""
        if self.reads.waiting:
            confirmed_round = self._core.leadership.confirmed_round
            self.finish(self.reads.take_ready(confirmed_round, self._applier.applied_index))
