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
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from raft.apply.applier import Applier
from raft.apply.cluster_clock import ClusterClock
from raft.apply.hash_check import StateAudit
from raft.core import chunks
from raft.core.config import NodeConfig
from raft.core.consensus import RaftCore
from raft.core.entries import Entry, Part
from raft.core.errors import (
    BusyError,
    NoLeaderError,
    NoSpaceError,
    OutcomeUnknownError,
    OutdatedError,
    RaftError,
)
from raft.core.membership import MemberId
from raft.core.messages import Proposal, ProposalReply, ReadIndexReply, Room, RoomReport
from raft.core.ready import Role
from raft.core.state_machine import StateMachine
from raft.core.version import PARTS_PROTOCOL
from raft.requests.chunked_writes import LongWrites
from raft.requests.follower_reads import Questions
from raft.requests.forwarding import Forwarding, Intake
from raft.requests.pending import Pending, ended
from raft.requests.pending_writes import Writes
from raft.requests.read_index import Lease, Reads
from raft.storage.disk_health import DiskHealth
from raft.transport.links import PeerLinks

# To apply this many entries takes some 0.2 s.
APPLY_LAG_MAX: Final = 20_000
# Large values may travel as slowly as this, to the leader and back.
SLOW_BYTES_PER_S: Final = 1024 * 1024
# The read_round of a read that this leader could not start yet. No round has this number.
_NOT_BEGUN: Final = sys.maxsize


class Callers:
    """Tracks pending reads and writes, of local callers and of followers."""

    def __init__(
        self,
        config: NodeConfig,
        core: RaftCore,
        machine: StateMachine,
        links: PeerLinks,
        applier: Applier,
        clock: ClusterClock,
        lease: Lease,
        audit: StateAudit,
        disk_health: DiskHealth,
        *,
        boot_id: str,
        calls: deque[Callable[[], object]],
        wake: Callable[[], None],
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        """Completions are queued in ``callbacks``; raft-loop runs them, unlocked, after ``wake``."""
        self._config = config
        self._core = core
        self._machine = machine
        self._links = links
        self._applier = applier
        self._clock = clock
        self._lease = lease
        self._audit = audit
        self._disk_health = disk_health
        self._calls = calls
        self._wake = wake
        self._now_s = now_s
        self._is_closed = False
        self._leaderless_since_s: float | None = now_s()  # None: a leader is known
        self.reads = Reads()
        rng = random.Random(boot_id)
        self.questions = Questions(core, rng.getrandbits(62))
        self.writes = Writes()
        self._long_writes = LongWrites(core.config, rng, self._write_short, self.deadline_s)
        self.least_basis = 0  # see ``RaftNode.reject_older_than``
        self._refusing_index = 0  # up to here the log may have commands that refuse later ones
        self._withheld: list[
            Pending
        ] = []  # writes that are applied, but may not be acknowledged yet
        self.forwarding = Forwarding(core, self.writes, int(boot_id, 16))
        self._boot = bytes.fromhex(boot_id)  # begins the marks of this node's writes
        self._intake = Intake(core)
        self.proposals: deque[Proposal] = deque()  # that followers have sent
        self.taken_bytes = 0  # of all commands accepted from followers
        # While this returns true, the application is holding back queued and forwarded writes.
        self.holds_back: Callable[[], bool] = lambda: False
        # Followers that wait for a commit index: they have clients to answer.
        self._awaited: dict[MemberId, int] = {}
        # The disk space available to writes: here, and as the leader reported. Any thread may read
        # these.
        self.room = self.leaders_room = Room.PLENTY

    @property
    def is_empty(self) -> bool:
        """Whether no request is pending."""
        return self.writes.is_empty and not (self.reads.waiting or self._long_writes.waiting)

    @property
    def leaderless_s(self) -> float:
        """For how long no leader has been known; 0 if one is."""
        since_s = self._leaderless_since_s
        return 0.0 if since_s is None else self._now_s() - since_s

    # ---- Completing requests -------------------------------------------------------------------

    def close(self, why: str) -> None:
        """Fail all pending requests, and refuse new ones permanently."""
        self._is_closed = True
        self.end_all(why)

    def leader_changed(self, *, has_stepped_down: bool) -> None:
        """Fail, requeue or restart pending requests after a change of role, term or leader."""
        if self._core.serving_id is not None:
            self._leaderless_since_s = None
        elif self._leaderless_since_s is None:
            self._leaderless_since_s = self._now_s()
        self.leaders_room = Room.PLENTY
        # Other leaders may have appended commands that refuse later ones.
        self._refusing_index = self._core.log.last_index
        if has_stepped_down:
            # Not the present commit index: that may be the next leader's, over other entries.
            lost = OutcomeUnknownError("this node lost the leadership")
            self._end(self.writes.step_down(self._core.led_commit_index, lost))
            self._awaited.clear()
        for pending in self._long_writes.take_all():
            if pending.may_follow:
                pending.was_held, pending.deadline_s = True, self.deadline_s()
                self.writes.add(pending)
            else:
                self._end(ended([pending], self._core.not_leader()))
        # Reads for one leadership fail, the others restart.
        self.questions.clear()
        self._begin_anew(self.reads.take())

    @property
    def has_hurried(self) -> bool:
        """Whether ``take_commit_waiters`` is likely to find any. Needs no lock."""
        awaited = self._awaited
        return bool(awaited) and min([*awaited.values()], default=0) <= self._core.log.commit_index

    def take_hurried(self) -> set[MemberId]:
        """Remove and return the followers whose forwarded writes are now committed."""
        if not self._awaited:
            return set()
        commit_index = self._core.log.commit_index
        hurried = {m for m, index in self._awaited.items() if index <= commit_index}
        for member_id in hurried:
            del self._awaited[member_id]
        return hurried

    def tick(self, ticks: int, now_s: float) -> None:
        """Time out overdue requests, and retry unanswered ones."""
        self.questions.tick(ticks)
        self.forwarding.tick(ticks)
        self.answer_writes()
        self._begin_anew(self.reads.take(lambda reader: reader.ticket == _NOT_BEGUN))
        leads = self._core.role is Role.LEADER
        begun = self._machine.parts.progress() if leads else {}
        if drops := self._long_writes.stalled(begun, ticks):
            with suppress(RaftError):  # they come due again
                self._core.propose(drops)
        text = "no majority has confirmed it in time"
        # A follower that does not get so far in time sends its readers to the leader.
        error = NoLeaderError(text) if leads else self._core.not_leader()
        self._end(ended(self.reads.take(lambda reader: reader.deadline_s <= now_s), error))
        self._end(self.writes.late(now_s, OutcomeUnknownError(text), error))

    def finish(self, done: Sequence[Pending]) -> None:
        """Complete successful requests. Continues in each one's ``on_done`` on raft-loop."""
        core = self._core
        for pending in done:
            # A read is answered from this node's state. If role, term or leader change, the node gives
            # up all reads under the same lock, so nothing has changed since the read began.
            is_read = pending.next == 0
            assert not is_read or (core.role is Role.LEADER) == (pending.cluster_ms is None)
            assert not is_read or pending.term == core.term
            self._calls.append(pending.finish)
        if done:
            self._wake()

    def _end(self, failed: Sequence[Pending]) -> None:
        """Complete requests whose ``error`` is set. Continues in their ``on_done`` on raft-loop."""
        if failed:
            self._calls.extend(pending.finish for pending in failed)
            self._wake()

    def end_all(self, why: str) -> None:
        """Fail every pending request. Writes in flight may still be executed elsewhere."""
        error = self._core.not_leader()
        self.questions.clear()
        self._end(ended(self.reads.take(), error))
        withheld, self._withheld = self._withheld, []
        self._end(ended(withheld, OutcomeUnknownError(why)))
        self._end(self.writes.fail(OutcomeUnknownError(why), error))
        self._end(ended(self._long_writes.take_all(), error))

    def check_leading(self) -> None:
        """Raise NotLeaderError or NoLeaderError unless this node leads, and may serve."""
        if self._is_closed:
            raise NoLeaderError("the node is stopping")
        if self._audit.trouble:
            raise NoLeaderError(self._audit.trouble)
        if not self._core.leads:
            raise self._core.not_leader()
        if self._lease.must_wait():
            raise NoLeaderError("the last leader's lease has not run out; try again")

    def _check_able(self) -> None:
        """Raise NotLeaderError or NoLeaderError if this node can answer nobody, whoever leads."""
        if self._is_closed:
            raise NoLeaderError("the node is stopping")
        # Its state does not follow the log.
        if self._audit.trouble or self._applier.halt or self._core.is_witness:
            raise self._core.not_leader()

    def deadline_s(self, size_bytes: int = 0) -> float:
        """The deadline for a request that starts now and writes ``size_bytes``."""
        # A leader without a majority steps down long before this, and a forwardable request has
        # time for an election. For the others, the deadline covers disks that hang.
        now_s, patience_s = self._now_s(), 2 * self._config.election_timeout_max_s
        if self._leaderless_since_s is not None:
            # A request that arrives late in an outage need not wait as long as the first.
            patience_s = max(patience_s / 10, self._leaderless_since_s + patience_s - now_s)
        return now_s + patience_s + size_bytes / SLOW_BYTES_PER_S

    # ---- Writes --------------------------------------------------------------------------------

    def write(self, pending: Pending) -> None:
        """Append the commands to the log, or queue them for a leader.

        Raises what ``RaftNode.propose_later`` raises; then nothing was proposed.
        """
        is_long = max(map(len, pending.commands)) > self._core.config.long_bytes
        if is_long and self._machine.protocol >= PARTS_PROTOCOL:
            self._check_able()
            self._long_writes.add(pending)
        else:
            self._write_short(pending)

    def _write_short(self, pending: Pending) -> None:
        """Like ``write``, with each command as one entry."""
        if self._core.role is Role.LEADER and not (pending.may_follow and self.writes.has_waiting):
            try:
                self._propose(pending)
            except (BusyError, NoLeaderError):
                if not pending.may_follow:
                    raise
            else:
                return
        if not pending.may_follow:
            self.check_leading()
        self._check_able()
        if self.writes.waiting_bytes >= self._core.config.uncommitted_bytes_max:
            raise BusyError("too many writes wait for a leader; try again")
        pending.was_held = not self._has_taker
        self.writes.add(pending)

    @property
    def _has_taker(self) -> bool:
        """Whether there is a leader that takes writes, as far as this node knows."""
        core = self._core
        if core.role is not Role.LEADER:
            return core.serving_id is not None and self.forwarding.is_open
        is_ready = self._clock.is_sure and not self._lease.must_wait()
        return is_ready and core.leadership.heir is None and not core.leadership.is_full

    def _propose(self, pending: Pending) -> None:
        self._check_room()
        if pending.basis < self.least_basis:
            raise OutdatedError("the state has changed; try again")
        commands = pending.commands
        if pending.needs_stamp:
            commands = self._stamped(commands)
        if pending.blind and not self._is_sure_to_be_done:
            pending.blind = False
        self.writes.place(pending, self._core.propose(commands), self._core.term)
        self._note_refusing(commands)

    @property
    def _is_sure_to_be_done(self) -> bool:
        """Whether nothing in the log or the state may refuse a write that comes now."""
        # In this order: when an entry counts as applied, the state has what it says.
        return self._applier.applied_index >= self._refusing_index and not self._machine.refuses

    def _note_refusing(self, commands: Sequence[bytes]) -> None:
        """Record whether ``commands``, just appended, may refuse later ones."""
        if self._config.async_replication and any(map(self._machine.may_refuse_others, commands)):
            self._refusing_index = self._core.log.last_index

    @property
    def room_trouble(self) -> str:
        """Which writes are rejected for lack of disk space; "" if none."""
        leads = self._core.role is Role.LEADER
        return self._disk_health.room_trouble(self.room if leads else self.leaders_room)

    def tell_room(self) -> None:
        """Report the disk space available to writes to the followers, which have clients too."""
        me, term = self._core.member_id, self._core.term
        self._links.put(RoomReport(me, member_id, term, self.room) for member_id in self._links)

    def _check_room(self) -> None:
        """Raise an error unless this leader may take writes now."""
        self.check_leading()
        if self.room is Room.NONE:
            raise NoSpaceError(self.room_trouble)

    def _stamped(self, commands: Sequence[bytes]) -> Sequence[bytes]:
        if not self._clock.is_sure:
            raise NoLeaderError("the leader has yet to apply its log; try again")
        now_ms, stamped = self._clock.now_ms(), self._machine.stamped
        return [
            chunks.with_time(each, now_ms) if isinstance(each, Part) else stamped(each, now_ms)
            for each in commands
        ]

    def move_writes(self) -> None:
        """Propose or forward the queued writes, and accept those forwarded by followers."""
        if self._long_writes.waiting:
            self._end(self._long_writes.move())
        if self.writes.has_waiting:
            self._end(self.writes.outdated(self.least_basis))
            if self._has_taker:
                self._end(self.writes.recall())
        if self._core.role is not Role.LEADER:
            self.proposals.clear()
            # A node that is far behind would answer late. Until it has caught up, its writes wait here.
            if self._core.leaders_commit_index - self._applier.applied_index <= APPLY_LAG_MAX:
                self._links.put(self.forwarding.next_messages())
            return
        if not (self.writes.has_waiting or self.proposals) or self.holds_back():
            return
        while self.writes.has_waiting and self._propose_first():
            pass
        while self.proposals:
            proposal = self.proposals.popleft()
            if reply := self._intake.take(proposal, partial(self._take_on, proposal)):
                self._links.put([reply])

    def _propose_first(self) -> bool:
        """Propose the oldest queued write. False if that is not possible now."""
        pending = self.writes.take_first()
        try:
            self._propose(pending)
        except RaftError as error:
            self.writes.put_back(pending)
            if isinstance(error, NoSpaceError):
                self._end(self.writes.refuse(error, math.inf))
            return False
        return True

    def _take_on(self, proposal: Proposal, mark: bytes, commands: Sequence[bytes]) -> None:
        """Append what a follower has sent. Raises RaftError."""
        self._check_room()
        if self._core.membership.get(proposal.sender) is None:
            raise NoLeaderError("the sender is not a member")
        if proposal.basis < self.least_basis:
            raise OutdatedError("the follower will know as soon as it has applied as much")
        self._core.propose(self._stamped(commands), mark=mark)
        self._note_refusing(commands)
        self._awaited[proposal.sender] = self._core.log.last_index
        self.taken_bytes += sum(map(len, commands))

    def proposal_answered(self, reply: ProposalReply) -> None:
        """Handle the leader's reply to this node's forwarded writes."""
        self._end(self.forwarding.on_reply(reply))

    def applied(self, entries: Sequence[Entry], results: Sequence[object]) -> None:
        """Complete the writes and reads that were waiting for these entries."""
        if done := self.writes.applied(entries, results, self._boot):
            # A leader whose lease still runs may answer reads that do not see them.
            self._withheld += done
            self.answer_writes()
        self.answer_reads()

    def answer_writes(self) -> None:
        """Acknowledge the applied writes, unless an earlier leader's lease may still be valid."""
        if self._withheld and not self._lease.must_wait():
            done, self._withheld = self._withheld, []
            self.finish(done)

    def restored(self, index: int) -> None:
        """Update pending requests after a snapshot has replaced the entries up to ``index``."""
        self._end(self.writes.covered(index, self._core.log.term_at(index)))
        self.answer_reads()

    # ---- Reads ---------------------------------------------------------------------------------

    def read(self, reader: Pending, *, asked_by: MemberId | None = None) -> None:
        """Start a read on this leader, for a client or for the follower ``asked_by``.

        With ``needs_timestamp``, a timestamp is logged first. Raises NotLeaderError, NoLeaderError,
        and in that case also BusyError or NoSpaceError.
        """
        self.check_leading()
        core = self._core
        reader.term = core.term  # it may have changed while the reader waited for the lock
        if reader.needs_stamp:
            reader.last = self._propose_stamp()
        # With asynchronous replication, writes may be done that are not committed yet. A read has
        # to see them all the same.
        least = core.log.last_index if self._config.async_replication else core.read_index()
        reader.last = max(reader.last, least)
        # A follower's request may be as good as a round: see raft/requests/follower_reads.py.
        needs_round = not self._lease.is_valid() and (
            asked_by is None or not core.membership.has_quorum((core.member_id, asked_by))
        )
        reader.ticket = core.leadership.round_for_read() if needs_round else 0
        self.reads.add(reader)

    def _propose_stamp(self) -> int:
        """Append a timestamp command, and return its index."""
        if not self._clock.is_sure:
            raise NoLeaderError("the leader has yet to apply its log; try again")
        self._check_room()
        stamp = self._machine.stamp(self._clock.now_ms())
        return 0 if stamp is None else self._core.propose([stamp])

    def read_anywhere(self, reader: Pending) -> None:
        """Start or restart a read: locally on the leader, or by a ReadIndex request on a follower.

        Raises NotLeaderError if only the leader can serve it. On the leader, raises like ``read``,
        except for NoLeaderError: the read then waits until some node can serve it.
        """
        core = self._core
        self._check_able()
        asks_first = core.leader_id is not None and self._links.program_of(core.leader_id).is_first
        if core.role is not Role.LEADER and asks_first:
            raise core.not_leader()
        reader.term, reader.last, reader.cluster_ms = core.term, 0, None
        if core.role is Role.LEADER:
            with suppress(NoLeaderError):
                self.read(reader)
                return
            reader.ticket = _NOT_BEGUN
        else:
            reader.ticket = self.questions.want(needs_stamp=reader.needs_stamp)
        self.reads.add(reader)

    def _begin_anew(self, readers: Sequence[Pending]) -> None:
        for reader in readers:
            try:
                if not reader.may_follow:
                    raise self._core.not_leader()
                self.read_anywhere(reader)
            except RaftError as error:
                self._end(ended([reader], error))

    def question_answered(self, reply: ReadIndexReply) -> None:
        """Let the reads that this reply covers proceed once its read index is applied."""
        if self.questions.is_answered(reply):
            for reader in self.reads.take(lambda reader: reader.ticket == reply.number):
                reader.ticket, reader.last = 0, reply.read_index
                reader.cluster_ms = reply.cluster_ms
                self.reads.add(reader)

    def answer_reads(self) -> None:
        """Complete the reads whose round is confirmed and whose index is applied."""
        if self.reads.waiting:
            confirmed_round = self._core.leadership.confirmed_round
            self.finish(self.reads.take_due(confirmed_round, self._applier.applied_index))
