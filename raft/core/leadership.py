"""The leader's volatile state for one term: follower progress and heartbeats (paper 5.3).

The core makes a new ``Leadership`` when it wins an election, and drops it when it steps down. So
nothing of one leadership can show in the next.

For each follower the leader keeps a ``Progress``: up to where the two logs are known to be equal
(matchIndex in the paper), and which entry to send next (nextIndex). A follower is in one of three
states:

    PROBE       The leader does not know yet where the logs agree. It sends one append and waits
                for the answer. Each refusal says how far to go back.
    REPLICATE   The logs agree. Entries are sent as soon as there are any, unless an append with
                others still waits for its answer. If that answer is *late*, they are pipelined.
    SNAPSHOT    The follower needs entries that the leader's log has dropped. The driver sends it a
                snapshot instead; meanwhile it gets heartbeats only.

A witness has no state to send. It leaves such a follower in PROBE, *stranded*, and asks at each
heartbeat whether the logs meet by now.

``raft/core/replication_policy.py`` decides when to call ``next_append_for_follower``. All entries
accumulated by then share one message, and one write to the follower's disk.

Heartbeats come in *rounds*: a number goes to every follower, and its answer repeats it. If a
majority has answered round N, this server was still the leader when round N began. Reads rest on
that (``raft/requests/read_index.py``). Every heartbeat interval all followers take part in a round.
A round for reads asks no more of them than it needs, because there may be thousands of such rounds
a second.

Only the core and its driver use this module. No I/O.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from enum import Enum
from operator import attrgetter
from typing import Final

from raft.core.entries import Entry
from raft.core.limits import PIPELINED_BYTES_MAX
from raft.core.log import RaftLog, entry_bytes
from raft.core.membership import Member, MemberId, Membership
from raft.core.messages import (
    AppendEntries,
    AppendReply,
    CommitSubscription,
    DiskSpace,
    ImpossibleMessageError,
)
from raft.core.ready import DiskReadNeeded, RaftConfig, SnapshotDue

# Appends with entries that may wait for their answer at one follower. While one waits, entries
# gather for the next. With sixteen, most messages carried a single entry under load.
INFLIGHT_MESSAGES_MAX = 1
# The limits when the answer is late: the follower is far away, or its disk is slow. It applies what
# the others have committed from memory, and acknowledges only what its disk has.
PIPELINED_MESSAGES_MAX = 4096
# How long a follower's subscription to commits lasts: see raft/requests/commit_subscription.py.
SUBSCRIPTION_TICKS = 300


# ---- One follower ------------------------------------------------------------------------------
_match_index: Final = attrgetter("match_index")


class ProgressState(Enum):
    """The replication state of a follower: see the module docstring."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Progress:
    """The leader's view of one follower's replication progress.

    Invariants: match_index < next_index. The log holds next_index, or will, or the state is
    SNAPSHOT.
    """

    def __init__(self, next_index: int, now_ticks: int) -> None:
        self.state = ProgressState.PROBE
        # The follower's disk holds our log up to here. This never goes back.
        self.match_index = 0
        # The next entry to send.
        self.next_index = next_index
        # PROBE: a message is in flight, so wait for its reply or for the next heartbeat.
        self.probe_sent = False
        # SNAPSHOT: the driver has not begun to send the snapshot yet.
        self.snapshot_due = False
        # This leader is a witness, and its log does not reach back to the follower's.
        self.is_stranded = False
        # When this witness last asked it to take over.
        self.asked_ticks = -math.inf
        # The highest commit index that the follower was sent.
        self.sent_commit = 0
        # Somebody there waits for the commits up to this index; for all, while it is subscribed. The
        # first commit of a term settles the writes that it forwarded to earlier leaders.
        self.awaited_index: float = next_index
        self.subscribed_until_ticks = 0
        # For raft/core/replication_policy.py: whether the last commit did not need this follower,
        # when it was last sent entries, and when its delay ends.
        self.is_spare = False
        self.sent_s = self.delay_end_s = -math.inf
        # The newest round when match_index last grew. A follower that rejects a later append which
        # starts no higher than match_index has lost data: an old copy of its directory was
        # restored, or its disk lied.
        self.matched_round = 0
        self.has_lost_entries = False
        # The newest round that it is asked to answer, that was sent, and that was answered.
        self.due_round = 0
        self.sent_round = 0
        self.acked_round = 0
        # Its free disk space, from its last reply.
        self.disk_space = DiskSpace.PLENTY
        # When it last answered, in ticks of this server.
        self.heard_ticks = now_ticks
        # For learners, see raft/core/learners.py: where the present round of catching up ends, when it
        # began, and since when this follower gets the log: after its first snapshot, if it needs one.
        self.catch_up_index = next_index - 1
        self.catch_up_since_ticks = now_ticks
        self.followed_since_ticks = now_ticks
        self.has_installed_snapshot = False
        self.inflight: deque[tuple[int, int]] = deque()  # last index and bytes of each append
        self._inflight_bytes = 0

    def may_send_entries(self, last_index: int) -> bool:
        """Whether an append with entries may go out now, if our log ends at ``last_index``."""
        if self.next_index > last_index:
            return False
        if self.state is ProgressState.REPLICATE:
            return len(self.inflight) < INFLIGHT_MESSAGES_MAX
        return self.state is ProgressState.PROBE and not self.probe_sent

    def may_pipeline_entries(self, last_index: int) -> bool:
        """Like ``may_send_entries``, if the answer to the appends in flight is late."""
        is_within_limits = (
            0 < len(self.inflight) < PIPELINED_MESSAGES_MAX
            and self._inflight_bytes < PIPELINED_BYTES_MAX
        )
        return is_within_limits and self.next_index <= last_index

    def needs_empty_append(self, commit_index: int) -> bool:
        """Whether an append without entries is due: for a new round, or a new commit index.

        A commit index counts only as far as the follower has the entries.
        """
        if self.sent_round < self.due_round:
            return True
        known = self.next_index - 1
        return self.state is ProgressState.REPLICATE and min(commit_index, known) > self.sent_commit

    def record_sent(self, prev_index: int, entries: Sequence[Entry], commit_index: int) -> None:
        """Record that an append with these entries after ``prev_index`` is in flight."""
        last_index = prev_index + len(entries)
        self.sent_commit = max(self.sent_commit, min(commit_index, last_index))
        if self.state is ProgressState.PROBE:
            self.probe_sent = True
        elif entries:
            self.next_index = last_index + 1
            size_bytes = sum(map(entry_bytes, entries))
            self.inflight.append((last_index, size_bytes))
            self._inflight_bytes += size_bytes

    def record_match(self, index: int, current_round: int) -> bool:
        """Record that the follower has everything up to ``index``. True if match_index advanced.

        Answers may arrive out of order, so an older one must not take match_index back.
        """
        while self.inflight and self.inflight[0][0] <= index:
            self._inflight_bytes -= self.inflight.popleft()[1]
        advanced = index > self.match_index
        if advanced:
            self.matched_round = current_round
        self.match_index = max(self.match_index, index)
        self.next_index = max(self.next_index, index + 1)
        if self.state is ProgressState.PROBE and index + 1 >= self.next_index:
            self.state = ProgressState.REPLICATE
            self.probe_sent = self.is_stranded = False
        return advanced

    def probe_from(self, next_index: int) -> None:
        """Forget what is in flight, and search from ``next_index``, but never below match_index."""
        self.state = ProgressState.PROBE
        self.next_index = max(next_index, self.match_index + 1)
        self.probe_sent = False
        self.snapshot_due = False
        self.sent_commit = min(self.sent_commit, self.match_index)
        self.inflight.clear()
        self._inflight_bytes = 0

    @property
    def is_receiving_snapshot(self) -> bool:
        """Whether the driver is sending a snapshot to this follower."""
        return self.state is ProgressState.SNAPSHOT and not self.snapshot_due

    def become_snapshot(self) -> None:
        """Enter the SNAPSHOT state: our log no longer holds ``next_index``."""
        self.probe_from(self.next_index)
        self.state = ProgressState.SNAPSHOT
        self.snapshot_due = True


# ---- The leadership ----------------------------------------------------------------------------


class Leadership:
    """The leader's state for one term. Other servers have an empty one, of term 0.

    Its followers are the other members, and for a while servers that are not (yet, or any more)
    members.
    """

    def __init__(
        self,
        member_id: MemberId,
        config: RaftConfig,
        log: RaftLog,
        log_events: list[str],
        term: int = 0,
        *,
        is_witness: bool = False,
    ) -> None:
        """``log_events`` collects messages for the operator's log."""
        self._member_id = member_id  # of this server
        self._is_witness = is_witness  # this server
        self.config = config
        self.log = log
        self.log_events = log_events
        self.term = term
        self.first_index = log.last_index + 1  # of the first entry of this term
        self.membership = Membership()
        self.progress: dict[MemberId, Progress] = {}
        self._voters: list[Progress] = []  # of the other voters
        self._has_vote = False  # this leader
        self.now_ticks = 0  # since this leadership began
        self.round = 0  # the newest that has begun
        # When the last round for all began, and the newest round at the last tick.
        self._round_began_ticks = 0
        self._round_at_tick = 0
        # How long a round has waited for a majority, and the confirmed round when that began.
        self.unconfirmed_ticks = self._confirmed_at_tick = 0
        # The newest round that has begun for reads, and the newest that a read waits for.
        self._read_round = self._wanted_round = 0
        # Followers that are no members: until when they get the log, and their match_index when
        # that was decided.
        self._non_members: dict[MemberId, tuple[int, int]] = {}
        self._uncommitted: deque[tuple[int, int]] = deque()  # (last index, bytes) by proposal
        self._uncommitted_bytes = 0
        # A follower waits for a commit that the replication policy has not seen yet. Any thread may
        # read it.
        self.has_awaited_commit = False
        self.transferee: MemberId | None = None  # the server that is to lead instead (thesis 3.10)
        self.next_transferees: list[MemberId] = []  # tried in this order if that one fails
        self.transfer_until_ticks = 0
        self.steps_down_after_transfer = False  # even if that fails
        self._next_successor_ticks = 0  # when this witness may ask another server to take over
        # The commit index of one or two election timeouts ago, and the one that takes its place next.
        self._earlier_commits = log.commit_index, log.commit_index

    # ---- Uncommitted entries ----

    def record_appended(self, entries: Sequence[Entry]) -> None:
        """Count newly appended entries as uncommitted."""
        size_bytes = sum(map(entry_bytes, entries))
        self._uncommitted.append((entries[-1].index, size_bytes))
        self._uncommitted_bytes += size_bytes

    def record_committed(self, index: int) -> None:
        """Before the commit index moves to ``index``: note who lacks the entries, and who waits."""
        # Beside a witness, full nodes are no spares: it would have to lead after a failover.
        witness_id = self.membership.witness_id
        for member_id, progress in self.progress.items():
            progress.is_spare = progress.match_index < index and witness_id in (None, member_id)
            if progress.awaited_index > self.log.commit_index:
                self.has_awaited_commit = True
        while self._uncommitted and self._uncommitted[0][0] <= index:
            self._uncommitted_bytes -= self._uncommitted.popleft()[1]

    @property
    def is_full(self) -> bool:
        """Whether the uncommitted entries have reached their size limit."""
        return self._uncommitted_bytes >= self.config.uncommitted_bytes_max

    # ---- Followers where somebody waits ----

    def await_commit(self, member_id: MemberId, index: int) -> None:
        """Record that a read or a write of this follower waits until it has applied ``index``."""
        if (progress := self.progress.get(member_id)) is not None:
            progress.awaited_index = max(progress.awaited_index, index)
            if progress.sent_commit < index <= self.log.commit_index:
                self.has_awaited_commit = True

    def subscribe(self, subscription: CommitSubscription) -> None:
        """Record that somebody waits for every commit, until the subscription expires."""
        for member_id, progress in self.progress.items():
            if subscription.is_for_all or member_id == subscription.sender:
                progress.awaited_index = math.inf
                progress.subscribed_until_ticks = self.now_ticks + SUBSCRIPTION_TICKS

    # ---- The set of followers ----

    def set_membership(self, membership: Membership) -> None:
        """Replicate to these members from now on."""
        self.membership = membership
        for member in membership.members:
            self._non_members.pop(member.member_id, None)
            if member.member_id != self._member_id:
                self._add_follower(member.member_id)
        self._has_vote = membership.is_voter(self._member_id)
        self._voters = [self.progress[v] for v in membership.voters if v != self._member_id]
        for member_id in self.progress:
            if membership.get(member_id) is None and member_id not in self._non_members:
                self._extend_non_member_deadline(member_id)
        self._start_read_round()  # the servers that have not answered may no longer be needed

    def _add_follower(self, member_id: MemberId) -> None:
        if member_id not in self.progress:
            self.progress[member_id] = Progress(self.log.last_index + 1, self.now_ticks)
            self.progress[member_id].due_round = self.round

    def replicate_to_non_member(self, member_id: MemberId) -> None:
        """Replicate to this server for a while, if it is not a member.

        It contacted us, so it either does not know that it was removed, or will be a member soon.
        Only the log can inform it: without the entry that removed it, it would request votes
        forever.
        """
        if self.term and self.membership.get(member_id) is None:
            self._add_follower(member_id)
            self._extend_non_member_deadline(member_id)

    def _extend_non_member_deadline(self, member_id: MemberId) -> None:
        until_ticks = self.now_ticks + 2 * self.config.election_ticks_max
        self._non_members[member_id] = (until_ticks, self.progress[member_id].match_index)

    def expire_non_members(self, membership_index: int) -> None:
        """Stop replicating to non-members that had time to get the entry at ``membership_index``."""
        for member_id, (until_ticks, match_before) in list(self._non_members.items()):
            progress = self.progress[member_id]
            if self.now_ticks < until_ticks or progress.is_receiving_snapshot:
                continue
            if match_before < progress.match_index < membership_index:
                self._extend_non_member_deadline(member_id)  # it is far behind, but gets closer
            else:
                del self._non_members[member_id], self.progress[member_id]

    # ---- Messages to a follower ----

    def start_round(self) -> None:
        """Begin the next round of heartbeats, for all followers."""
        self.round += 1
        self._round_began_ticks = self.now_ticks
        self._include_all_in_round()

    def round_for_read(self) -> int:
        """The round that a read which arrives now has to wait for. It begins now, or soon."""
        # The round has to begin after the read arrived. An answer to an earlier heartbeat would
        # prove that this server led then, and a newer leader may have answered writes since.
        self._wanted_round = self.round + 1
        self._start_read_round()
        return self._wanted_round

    def _start_read_round(self) -> None:
        """Begin a round if reads wait for one, and a majority has answered their last.

        It is only for as many voters as a majority needs: those that answered last.
        """
        if self._wanted_round <= self.round or self.confirmed_round < self._read_round:
            return
        self._read_round = self.round = self.round + 1
        voters = sorted(self._voters, key=attrgetter("acked_round"), reverse=True)
        for progress in voters[: self.membership.quorum - self._has_vote]:
            progress.due_round = self.round

    def _include_all_in_round(self) -> None:
        for progress in self.progress.values():
            progress.due_round = self.round

    def tick(self) -> None:
        """Advance by one tick, and start a heartbeat round if one is due."""
        self.now_ticks += 1
        if not self.now_ticks % self.config.election_ticks_min:
            self._earlier_commits = self._earlier_commits[1], self.log.commit_index
        if self.now_ticks >= self.transfer_until_ticks:
            self.transferee = None  # the transfer timed out: resume (thesis 3.10)
        for progress in self.progress.values():
            if progress.subscribed_until_ticks == self.now_ticks:
                progress.awaited_index = self.log.last_index  # which covers its own requests
        confirmed_round = self.confirmed_round
        is_stuck = self._confirmed_at_tick == confirmed_round < self._round_at_tick
        self.unconfirmed_ticks = self.unconfirmed_ticks + 1 if is_stuck else 0
        self._confirmed_at_tick = confirmed_round
        if self.now_ticks - self._round_began_ticks >= self.config.heartbeat_ticks:
            self.start_round()
        elif confirmed_round < self._round_at_tick:
            self._include_all_in_round()  # the ones that a read round has asked do not answer
        self._round_at_tick = self.round

    def next_append_for_follower(
        self,
        member_id: MemberId,
        *,
        send_commit: bool = True,
        is_late: bool = False,
        is_delaying: bool = False,
    ) -> AppendEntries | DiskReadNeeded | SnapshotDue | None:
        """The next append for this follower, with all entries accumulated for it.

        May instead return what the driver must do first, or None if there is nothing to send.

        ``send_commit``: send a new commit index even without entries. ``is_late``: don't wait for
        the answer to the appends in flight. ``is_delaying``: let work accumulate for this follower,
        so a spare gets no entries, and another follower gets them without a new commit index.
        """
        progress = self.progress.get(member_id)
        if progress is None:
            return None
        is_held_back = is_delaying and progress.is_spare
        send_entries = progress.next_index <= self.log.last_index and not is_held_back
        commit_index = progress.sent_commit if is_delaying else self.log.commit_index
        if send_entries and progress.may_send_entries(self.log.last_index):
            entries = self.log.entries(progress.next_index, self.config.append_bytes_max)
            if entries is None:
                return DiskReadNeeded(progress.next_index, self.log.stable_index)
            return self._append(member_id, progress, entries, commit_index)
        if send_entries and is_late and progress.may_pipeline_entries(self.log.last_index):
            # Only from memory: a follower that catches up from the disk sets its own pace.
            newest = self.log.entries(progress.next_index, self.config.append_bytes_max)
            if newest is not None:
                return self._append(member_id, progress, newest, commit_index)
        if progress.needs_empty_append(self.log.commit_index if send_commit else 0):
            return self._append(member_id, progress, (), self.log.commit_index)
        if progress.snapshot_due:
            return SnapshotDue(progress.next_index)
        return None

    def append_from_disk_entries(
        self, member_id: MemberId, entries: Sequence[Entry]
    ) -> AppendEntries | None:
        """Like ``next_append_for_follower``, with entries that the driver has read from disk.

        None if the follower needs others by now: the term is new, or it has answered meanwhile.
        """
        progress = self.progress.get(member_id)
        if progress is None or not entries or entries[0].index != progress.next_index:
            return None
        last = entries[-1]
        may_send = progress.may_send_entries(self.log.last_index)
        if not may_send or not self.log.matches(last.index, last.term):
            return None
        return self._append(member_id, progress, tuple(entries), self.log.commit_index)

    def _append(
        self, member_id: MemberId, progress: Progress, entries: tuple[Entry, ...], commit_index: int
    ) -> AppendEntries:
        # Entries get an answer anyway, so the round goes along with them.
        is_due = progress.sent_round < (self.round if entries else progress.due_round)
        heartbeat = self.round if is_due else 0
        progress.sent_round = max(progress.sent_round, heartbeat)
        if progress.state is ProgressState.SNAPSHOT:
            # A sign of life, no more: we don't know where the logs agree.
            return AppendEntries(self._member_id, member_id, self.term, 0, 0, (), 0, heartbeat)
        prev_index = progress.next_index - 1
        progress.record_sent(prev_index, entries, commit_index)
        return AppendEntries(
            sender=self._member_id,
            to=member_id,
            term=self.term,
            prev_index=prev_index,
            prev_term=self.log.term_at(prev_index),
            entries=entries,
            commit_index=commit_index,
            round=heartbeat,
        )

    def on_connected(self, member_id: MemberId) -> None:
        """Handle a new connection to this follower: messages in flight on the old one are lost."""
        self.replicate_to_non_member(member_id)
        progress = self.progress.get(member_id)
        if progress is None:
            return
        progress.sent_round = 0  # the message of the present round may be lost too: repeat it
        progress.due_round = self.round
        if progress.state is not ProgressState.SNAPSHOT:  # the driver repeats or ends a snapshot
            next_index = progress.match_index + 1 if progress.match_index else progress.next_index
            self._probe_from(progress, next_index)

    def _probe_from(self, progress: Progress, next_index: int) -> None:
        progress.probe_from(next_index)
        if progress.next_index < self.log.first_index:
            self._on_entries_compacted(progress)

    def _on_entries_compacted(self, progress: Progress) -> None:
        """Handle a follower whose next entry is no longer in the log."""
        if self._is_witness:
            # It may yet install a state that the last leader has sent.
            progress.probe_from(self.log.first_index)
            progress.probe_sent = progress.is_stranded = True
        else:
            progress.become_snapshot()

    # ---- Snapshots (paper section 7) ----

    def on_compacted(self) -> None:
        """After log compaction, schedule a snapshot for each follower that needs dropped entries."""
        first_index = self.log.first_index
        for progress in self.progress.values():
            if progress.next_index < first_index and progress.state is not ProgressState.SNAPSHOT:
                self._on_entries_compacted(progress)

    def snapshot_started(self, member_id: MemberId) -> None:
        """Record that a snapshot is being sent. Meanwhile ``next_append_for_follower`` returns heartbeats."""
        self.progress[member_id].snapshot_due = False

    def snapshot_ended(self, member_id: MemberId, index: int | None) -> None:
        """Record that this follower installed the snapshot at ``index``; None: the transfer failed.

        After a failure the leader probes the follower again, which can take a heartbeat.
        """
        progress = self.progress.get(member_id)
        if progress is None:
            return
        if index is not None:
            assert index <= self.log.commit_index
            progress.record_match(index, self.round)
            if not progress.has_installed_snapshot:
                progress.has_installed_snapshot = True
                progress.followed_since_ticks = self.now_ticks
        if progress.state is ProgressState.SNAPSHOT:
            last = self.log.last_index if index is None else progress.match_index
            self._probe_from(progress, last + 1)
        self.replicate_to_non_member(member_id)

    # ---- Answers of a follower ----

    def mark_active(self, member_id: MemberId) -> None:
        """Record a sign of life from this follower."""
        if progress := self.progress.get(member_id):
            progress.heard_ticks = self.now_ticks

    def on_reply(self, reply: AppendReply) -> bool:
        """Handle the reply to an append. True if the follower's match_index advanced.

        Raises ImpossibleMessageError.
        """
        progress = self.progress.get(reply.sender)
        if progress is None:
            return False
        if reply.match_index > self.log.last_index or reply.round > self.round:
            raise ImpossibleMessageError("an answer to what was not sent")
        progress.heard_ticks = self.now_ticks
        progress.disk_space = reply.disk_space
        progress.acked_round = max(progress.acked_round, reply.round)
        if self._wanted_round > self.round:
            self._start_read_round()
        if reply.success:
            return progress.record_match(reply.match_index, self.round)
        if reply.prev_index <= progress.match_index:
            # The logs are known to agree there. Most often this refusal is older than that
            # knowledge.
            if reply.round > progress.matched_round:
                self._record_lost_entries(reply.sender, progress)
        elif progress.state is ProgressState.REPLICATE or (
            progress.state is ProgressState.PROBE and reply.prev_index == progress.next_index - 1
        ):
            # Back up to the last index at which the logs can match, using the follower's hint.
            agreed = self.log.last_index_up_to_term(reply.hint_index, reply.hint_term)
            self._probe_from(progress, agreed + 1)
        return False

    def _record_lost_entries(self, member_id: MemberId, progress: Progress) -> None:
        """Stop counting on a follower that has lost entries which it acknowledged.

        A server that forgets may vote for a leader that lacks committed entries. So this one gets
        no more entries in this leadership: its match_index stays, and every append is refused.
        """
        if not progress.has_lost_entries and (member := self.membership.get(member_id)) is not None:
            progress.has_lost_entries = True
            self.log_events.append(_lost_entries_message(member))

    @property
    def majority_index(self) -> int:
        """The highest index up to which the disks of a majority hold this leader's log.

        Source: paper figure 2, "a majority of matchIndex[i] >= N".
        """
        return self._majority([*map(_match_index, self._voters)], self.log.stable_index)

    @property
    def confirmed_round(self) -> int:
        """The newest round that a majority has answered."""
        return self._majority([each.acked_round for each in self._voters], self.round)

    def _majority(self, reached: list[int], own: int) -> int:
        """The highest value that a majority of the voters has reached; 0 if there is none."""
        if self._has_vote:
            reached.append(own)
        reached.sort()
        return reached[-self.membership.quorum] if reached else 0

    # ---- Aggregates over all followers ----

    @property
    def active_members(self) -> list[MemberId]:
        """This leader, and the followers that it has heard within the minimum election timeout."""
        oldest = self.now_ticks - self.config.election_ticks_min
        heard = [m for m, progress in self.progress.items() if progress.heard_ticks > oldest]
        return [self._member_id, *heard]

    @property
    def failures_tolerated(self) -> int:
        """How many voters may fail, with a majority left that can take part in a commit now.

        A witness is no majority alone, so one full voter that keeps up is always among those left.
        """
        serving = filter(self._can_acknowledge, self.active_members)
        return max(0, sum(map(self.membership.is_voter, serving)) - self.membership.quorum)

    def _can_acknowledge(self, member_id: MemberId) -> bool:
        if member_id == self._member_id:
            return True
        progress = self.progress[member_id]
        is_full = progress.disk_space is DiskSpace.NONE
        return self.is_keeping_up(member_id) and not (progress.has_lost_entries or is_full)

    def is_keeping_up(self, member_id: MemberId) -> bool:
        """Whether this follower has all that was committed one or two election timeouts ago."""
        progress = self.progress[member_id]
        receives_entries = progress.state is not ProgressState.SNAPSHOT
        # Between two attempts to send a snapshot, its state is PROBE.
        needed_index = max(self._earlier_commits[0], self.log.first_index - 1)
        return receives_entries and progress.match_index >= needed_index

    @property
    def full_voters(self) -> list[MemberId]:
        """The other voters that answer, and have a state."""
        voters = self.membership.full.voters
        return [each for each in self.active_members if each != self._member_id and each in voters]

    def has_up_to_date_full_voter(self, changed: Membership) -> bool:
        """Whether a full voter of ``changed`` has all committed entries. A witness drops them."""
        return any(
            each == self._member_id or self.progress[each].match_index >= self.log.commit_index
            for each in changed.full.voters
        )

    def pick_witness_successor(self, voters: Sequence[MemberId]) -> MemberId | None:
        """On a witness: which of these voters to send TimeoutNow to, if one has the whole log.

        The log need not be committed: that may take a voter that needs a snapshot. If the transfer
        fails, the voters are tried in turn, as one may be ineligible.
        """
        last_index, progress = self.log.last_index, self.progress
        able = [each for each in voters if progress[each].match_index == last_index]
        if not able or self.now_ticks < self._next_successor_ticks:
            return None
        chosen = min(able, key=lambda each: progress[each].asked_ticks)
        progress[chosen].asked_ticks = self.now_ticks
        self._next_successor_ticks = self.now_ticks + self.config.vote_ticks
        return chosen

    def effective_disk_space(self, own: DiskSpace) -> DiskSpace:
        """The disk space available to writes: the worse of the leader's and the majority's."""
        return max(own, self._majority_disk_space(own))

    def _majority_disk_space(self, own: DiskSpace) -> DiskSpace:
        left = {
            member: DiskSpace.NONE - progress.disk_space
            for member, progress in self.progress.items()
        }
        left[self._member_id] = DiskSpace.NONE - own
        return DiskSpace(DiskSpace.NONE - self.membership.majority_index(left))

    def voters_with_disk_space(self, own: DiskSpace) -> list[MemberId]:
        """The voters under which more could be written than under this leader, the roomiest first.

        There are none if a majority's disks are as full as the leader's ``own``.
        """
        if not self.term or own is DiskSpace.PLENTY or self._majority_disk_space(own) >= own:
            return []
        # A follower that has acknowledged nothing yet has not said either what its disk has left.
        known = (each for each in self.full_voters if self.progress[each].match_index)
        roomier = (each for each in known if self.progress[each].disk_space < own)
        return sorted(roomier, key=lambda each: self.progress[each].disk_space)

    @property
    def alarms(self) -> dict[str, str]:
        """Advice for an operator about members that have lost acknowledged entries, by name."""
        return {
            member.node_id: _lost_entries_message(member)
            for member in self.membership.members
            if (progress := self.progress.get(member.member_id)) is not None
            and progress.has_lost_entries
        }


def _lost_entries_message(member: Member) -> str:
    return (
        f"{member.node_id} has lost entries that it had acknowledged, so it gets no more data: "
        "rebuild it with an empty data directory"
    )
