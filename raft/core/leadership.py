"""The leader's volatile state for one term: follower progress and heartbeats (paper 5.3).

The core makes a new ``Leadership`` when it wins an election, and drops it when it steps down. So no
state can leak from one term into the next.

For each follower the leader keeps a ``Progress``: up to where the two logs are known to be equal
(matchIndex in the paper), and which entry to send next (nextIndex). A follower is in one of three
states:

    PROBE       The leader does not know yet where the logs agree. It sends one append and waits
                for the answer. Each refusal says how far to go back.
    REPLICATE   The logs agree. New entries are sent at once, unless an earlier append is still
                unanswered. If that answer is *late*, further appends are pipelined.
    SNAPSHOT    The follower needs entries that the leader's log has dropped. The driver sends it a
                snapshot instead; meanwhile it gets heartbeats only.

A witness (a voter that stores the log but no state) has no snapshot to send. As leader, it leaves
such a follower in PROBE, marked as *stranded*, and probes it again with each heartbeat.

``raft/core/replication_policy.py`` decides when to call ``next_append_for_follower``. All entries
accumulated by then share one message, and one write to the follower's disk.

Heartbeats come in numbered *rounds*. The leader sends the number, and the follower's answer repeats
it. If a majority has answered round N, this server was still the leader when round N began.
Linearizable reads rely on that (``raft/requests/read_index.py``). Once per heartbeat interval, a
round goes to all followers. A round for reads goes only to as many followers as a majority needs,
because there may be thousands of such rounds a second.

Only the core and its driver use this module. No I/O.
"""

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

# How many appends with entries may be unanswered at one follower. While one is in flight, new
# entries accumulate for the next. With a higher limit, most messages would carry a single entry.
INFLIGHT_MESSAGES_MAX = 1
# The limit on unanswered appends while pipelining. The leader pipelines to a follower that replies
# late, because of distance or a slow disk. The follower thus gets new entries without waiting for
# its own disk.
PIPELINED_MESSAGES_MAX = 4096
# A follower can ask the leader to send it each new commit index without the usual delay. Such a
# subscription lasts this long. See raft/requests/commit_subscription.py.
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

    Invariants: match_index < next_index. Unless the state is SNAPSHOT, the entry at next_index has
    not been compacted: it is in the log, or is the next one to be appended.
    """

    def __init__(self, next_index: int, now_ticks: int) -> None:
        self.state = ProgressState.PROBE
        # The follower's disk holds our log up to here. This never goes back.
        self.match_index = 0
        self.next_index = next_index
        # In the state PROBE: an append is in flight, so the next one must wait for the reply or for
        # the next heartbeat.
        self.probe_sent = False
        # In the state SNAPSHOT: True until the driver has begun to send the snapshot.
        self.snapshot_due = False
        # True if the follower needs entries that this leader has dropped, and this leader is a
        # witness. A witness stores only the log, so it has no snapshot to send instead.
        self.is_stranded = False
        # The tick at which this follower was last sent TimeoutNow by a witness. A witness has no
        # data, so if it wins an election, it asks the followers in turn to take over.
        self.asked_ticks = -math.inf
        # The highest commit index that the follower was sent.
        self.sent_commit = 0
        # A client of the follower waits for the entries up to this index. So the leader tells the
        # follower at once when any of those entries commits. The value is infinite while the
        # follower has subscribed to all commits.
        #
        # The initial value is the index of this term's first entry. When that entry commits, the
        # follower learns whether the writes that it forwarded to earlier leaders have survived.
        self.awaited_index: float = next_index
        self.subscribed_until_ticks = 0
        # True if the last commit reached a majority without this follower. Such a *spare* gets its
        # entries with a delay, in larger batches (raft/core/replication_policy.py).
        self.is_spare = False
        # ``sent_s`` is when entries were last sent to the follower. Until ``delay_end_s``, new
        # entries may be delayed, to send them as one batch.
        self.sent_s = self.delay_end_s = -math.inf
        # The heartbeat round in which match_index last grew. It is needed when the follower rejects
        # an index that it had acknowledged. A rejection from an earlier round is only a delayed
        # message. A rejection from a later round means that the follower has lost entries: an old
        # copy of its directory was restored, or its disk did not honor a sync.
        self.matched_round = 0
        self.has_lost_entries = False
        # Heartbeats are sent in numbered rounds. For this follower, ``due_round`` is the round to
        # send, ``sent_round`` the last one sent, and ``acked_round`` the last one answered.
        self.due_round = 0
        self.sent_round = 0
        self.acked_round = 0
        # The follower's free disk space, from its last reply.
        self.disk_space = DiskSpace.PLENTY
        # When the follower last answered, as a value of ``Leadership.now_ticks``.
        self.heard_ticks = now_ticks
        # A learner catches up in rounds (raft/core/learners.py). The current round began at
        # ``catch_up_since_ticks``. It ends when the learner has the entry at ``catch_up_index``.
        self.catch_up_index = next_index - 1
        self.catch_up_since_ticks = now_ticks
        # The start of a learner's time limit for catching up. It is reset after the learner's first
        # snapshot, so that the time for the transfer does not count.
        self.followed_since_ticks = now_ticks
        self.has_installed_snapshot = False
        # The unanswered appends: for each, the index of its last entry and its size in bytes.
        self.inflight: deque[tuple[int, int]] = deque()
        self._inflight_bytes = 0

    def may_send_entries(self, last_index: int) -> bool:
        """Whether the follower lacks entries, and no unanswered append keeps us from sending.

        ``last_index`` is the end of the leader's log.
        """
        if self.next_index > last_index:
            return False
        if self.state is ProgressState.REPLICATE:
            return len(self.inflight) < INFLIGHT_MESSAGES_MAX
        return self.state is ProgressState.PROBE and not self.probe_sent

    def may_pipeline_entries(self, last_index: int) -> bool:
        """Whether another append with entries may be sent while earlier ones are unanswered."""
        is_within_limits = (
            0 < len(self.inflight) < PIPELINED_MESSAGES_MAX
            and self._inflight_bytes < PIPELINED_BYTES_MAX
        )
        return is_within_limits and self.next_index <= last_index

    def needs_empty_append(self, commit_index: int) -> bool:
        """Whether an append without entries is due, as a heartbeat or to carry a new commit index.

        The commit index is first capped at the last entry sent to the follower, because the
        follower can't commit entries that it does not have.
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
        """Enter the PROBE state at ``next_index``, and forget the appends in flight.

        The probe never starts at or below match_index.
        """
        self.state = ProgressState.PROBE
        self.next_index = max(next_index, self.match_index + 1)
        self.probe_sent = False
        self.snapshot_due = False
        self.sent_commit = min(self.sent_commit, self.match_index)
        self.inflight.clear()
        self._inflight_bytes = 0

    @property
    def is_receiving_snapshot(self) -> bool:
        """Whether the driver has begun to send this follower a snapshot, and has not finished."""
        return self.state is ProgressState.SNAPSHOT and not self.snapshot_due

    def become_snapshot(self) -> None:
        """Enter the SNAPSHOT state: our log no longer holds ``next_index``."""
        self.probe_from(self.next_index)
        self.state = ProgressState.SNAPSHOT
        self.snapshot_due = True


# ---- The leadership ----------------------------------------------------------------------------


class Leadership:
    """The leader's state for one term.

    On a server that is not the leader, this object is an empty placeholder with term 0.

    The leader replicates to all other members. For a limited time it also replicates to servers
    that were removed or are about to be added.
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
        self._member_id = member_id
        self._is_witness = is_witness
        self.config = config
        self.log = log
        self.log_events = log_events
        self.term = term
        self.first_index = log.last_index + 1  # the index of this term's first entry
        self.membership = Membership()
        self.progress: dict[MemberId, Progress] = {}
        self._voters: list[Progress] = []  # the progress of the other voters
        self._has_vote = False  # False if this leader has removed itself
        self.now_ticks = 0  # ticks since this leadership began
        self.round = 0  # the newest heartbeat round that has begun
        # The tick at which the last heartbeat round to all followers began.
        self._round_began_ticks = 0
        # The number of the newest heartbeat round, as of the last tick.
        self._round_at_tick = 0
        # ``unconfirmed_ticks`` is how long the leader has been waiting for a majority to answer a
        # heartbeat. ``_confirmed_at_tick`` is the newest heartbeat that a majority had answered at
        # the last tick.
        self.unconfirmed_ticks = self._confirmed_at_tick = 0
        # A read waits until a majority has answered a new round of heartbeats. ``_read_round`` is
        # the last round started for that purpose. ``_wanted_round`` is the round that the newest
        # read needs, which may not have started yet.
        self._read_round = self._wanted_round = 0
        # Servers that get the log although they are not members: they were just removed, or are
        # about to be added. The values are (deadline tick, match_index when the deadline was set).
        # The deadline may be extended if the match_index has grown.
        self._non_members: dict[MemberId, tuple[int, int]] = {}
        # For each uncommitted proposal: the index of its last entry, and its size in bytes.
        self._uncommitted: deque[tuple[int, int]] = deque()
        self._uncommitted_bytes = 0
        # True if a new commit index must be sent without delay, because a client of some follower
        # is waiting for the committed entry. ``ReplicationPolicy.due_appends`` resets the flag. Any
        # thread may read it.
        self.has_awaited_commit = False
        self.transferee: MemberId | None = None  # the server that is to lead instead (thesis 3.10)
        # The servers to try next, in order, if the transfer to ``transferee`` fails.
        self.next_transferees: list[MemberId] = []
        self.transfer_until_ticks = 0
        # If True, this server steps down when the transfer ends, even if nobody has taken over.
        self.steps_down_after_transfer = False
        # A witness that leads keeps asking other voters to take over. This is the earliest tick at
        # which it may send the next TimeoutNow.
        self._next_successor_ticks = 0
        # Two samples of the commit index, the older one first. A sample is taken once per election
        # timeout. ``is_keeping_up`` compares a follower's log with the older sample.
        self._earlier_commits = log.commit_index, log.commit_index

    # ---- Uncommitted entries ----

    def record_appended(self, entries: Sequence[Entry]) -> None:
        """Count newly appended entries as uncommitted."""
        size_bytes = sum(map(entry_bytes, entries))
        self._uncommitted.append((entries[-1].index, size_bytes))
        self._uncommitted_bytes += size_bytes

    def record_committed(self, index: int) -> None:
        """Update the followers' progress just before the commit index moves to ``index``.

        A follower that lacks the entry was not needed for the majority. It is marked ``is_spare``,
        and gets its next entries in delayed batches. Also sets ``has_awaited_commit`` if a client
        of some follower is waiting for this commit.
        """
        # A *spare* is a follower that gets its entries in delayed batches. If there is a witness (a
        # voter without data), no other follower may be a spare. A follower that lagged behind the
        # witness could lose the next election to it, and a witness can't serve clients.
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
        """Record that a client of the follower ``member_id`` is waiting for ``index`` to commit.

        Up to that index, the follower is sent entries and the commit index without delay.
        """
        if (progress := self.progress.get(member_id)) is not None:
            progress.awaited_index = max(progress.awaited_index, index)
            if progress.sent_commit < index <= self.log.commit_index:
                self.has_awaited_commit = True

    def subscribe(self, subscription: CommitSubscription) -> None:
        """For the next SUBSCRIPTION_TICKS, tell the requesting follower of each commit at once.

        Normally these notifications are batched. With ``subscription.is_for_all``, every follower
        is told at once.
        """
        for member_id, progress in self.progress.items():
            if subscription.is_for_all or member_id == subscription.sender:
                progress.awaited_index = math.inf
                progress.subscribed_until_ticks = self.now_ticks + SUBSCRIPTION_TICKS

    # ---- The set of followers ----

    def set_membership(self, membership: Membership) -> None:
        """Replicate to the members of ``membership`` from now on.

        A removed member gets the log for a while longer, so that it learns of its removal.
        """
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
        # With fewer voters, the answers to the current heartbeat may now be a majority. If so,
        # start the next heartbeat for the reads that are waiting.
        self._start_read_round()

    def _add_follower(self, member_id: MemberId) -> None:
        if member_id not in self.progress:
            self.progress[member_id] = Progress(self.log.last_index + 1, self.now_ticks)
            self.progress[member_id].due_round = self.round

    def replicate_to_non_member(self, member_id: MemberId) -> None:
        """If ``member_id`` is not a member, replicate the log to it for a while anyway.

        Such a server is about to be added, or was removed without knowing it. The server can learn
        of either change only from the log. A removed server would otherwise request votes forever.
        """
        if self.term and self.membership.get(member_id) is None:
            self._add_follower(member_id)
            self._extend_non_member_deadline(member_id)

    def _extend_non_member_deadline(self, member_id: MemberId) -> None:
        until_ticks = self.now_ticks + 2 * self.config.election_ticks_max
        self._non_members[member_id] = (until_ticks, self.progress[member_id].match_index)

    def expire_non_members(self, membership_index: int) -> None:
        """Stop replicating to non-members whose grace period has ended.

        A removed server is sent the log for a while, so that it learns of its removal.
        ``membership_index`` is the index of the latest membership entry.
        """
        for member_id, (until_ticks, match_before) in list(self._non_members.items()):
            progress = self.progress[member_id]
            if self.now_ticks < until_ticks or progress.is_receiving_snapshot:
                continue
            if match_before < progress.match_index < membership_index:
                # This non-member is catching up, but has not reached the entry that tells it of the
                # membership change. Extend its deadline.
                self._extend_non_member_deadline(member_id)
            else:
                del self._non_members[member_id], self.progress[member_id]

    # ---- Messages to a follower ----

    def start_round(self) -> None:
        """Begin the next round of heartbeats, for all followers."""
        self.round += 1
        self._round_began_ticks = self.now_ticks
        self._include_all_in_round()

    def round_for_read(self) -> int:
        """Return the number of the heartbeat round that a read arriving now must wait for.

        A majority's answer to that round proves that this server still led when the read arrived.
        If earlier reads are still waiting for their round, the new round starts after theirs.
        """
        # The read needs a heartbeat that is sent after the read arrived. An earlier heartbeat is
        # not enough, because a new leader may have been elected after it and acknowledged writes.
        self._wanted_round = self.round + 1
        self._start_read_round()
        return self._wanted_round

    def _start_read_round(self) -> None:
        """Begin a heartbeat round if reads are waiting for one.

        Only one round for reads runs at a time. Its heartbeats go only to as many voters as a
        majority needs, and those that have answered most recently are chosen.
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
        """Advance by one tick, and send a heartbeat if one is due.

        Also times out a leadership transfer, and any follower's ``CommitSubscription``.
        """
        self.now_ticks += 1
        if not self.now_ticks % self.config.election_ticks_min:
            self._earlier_commits = self._earlier_commits[1], self.log.commit_index
        if self.now_ticks >= self.transfer_until_ticks:
            self.transferee = None  # the transfer timed out: resume (thesis 3.10)
        for progress in self.progress.values():
            if progress.subscribed_until_ticks == self.now_ticks:
                # The follower's subscription to commits has expired. Its clients may still be
                # waiting for entries that are already in the log. So the leader still reports the
                # commits of those entries without delay.
                progress.awaited_index = self.log.last_index
        confirmed_round = self.confirmed_round
        is_stuck = self._confirmed_at_tick == confirmed_round < self._round_at_tick
        self.unconfirmed_ticks = self.unconfirmed_ticks + 1 if is_stuck else 0
        self._confirmed_at_tick = confirmed_round
        if self.now_ticks - self._round_began_ticks >= self.config.heartbeat_ticks:
            self.start_round()
        elif confirmed_round < self._round_at_tick:
            # To save messages, a heartbeat for reads is sent to just enough followers for a
            # majority. Some have not answered within a tick, so send it to the other followers too.
            self._include_all_in_round()
        self._round_at_tick = self.round

    def next_append_for_follower(
        self,
        member_id: MemberId,
        *,
        send_commit: bool = True,
        is_late: bool = False,
        is_delaying: bool = False,
    ) -> AppendEntries | DiskReadNeeded | SnapshotDue | None:
        """Return the next append for this follower, or None if there is nothing to send.

        Return DiskReadNeeded if the caller must first read entries from disk, and SnapshotDue if it
        must send a snapshot.

        - ``send_commit``: send a new commit index even if there are no entries.
        - ``is_late``: the follower's reply is overdue, so send more entries without waiting for it.
        - ``is_delaying``: hold back the new commit index, so that the follower later applies a
          larger batch. If the follower is not needed for a majority (``is_spare``), hold back the
          entries too.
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
            # Only entries in memory are pipelined. A follower so far behind that its entries come
            # from disk gets one append at a time.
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
        """Return an append with the entries that the driver has read from disk for this follower.

        Return None if the entries are no longer the right ones, because the term or the follower's
        progress has changed during the read.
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
        # An append doubles as a heartbeat if it carries the current round's number, which the
        # follower echoes. Attach the number if a heartbeat is due. Also attach it to an append with
        # entries, because the follower replies to such an append anyway.
        is_due = progress.sent_round < (self.round if entries else progress.due_round)
        heartbeat = self.round if is_due else 0
        progress.sent_round = max(progress.sent_round, heartbeat)
        if progress.state is ProgressState.SNAPSHOT:
            # The follower is waiting for a snapshot, so there is no ``prev_index`` that it could
            # match. Send a heartbeat without a log position.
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
        # A follower that has restarted can't serve until it hears from the leader. Round 0 has no
        # heartbeat to send it, so begin the term's first round early.
        if not self.round:
            self.start_round()
        # The last heartbeat may have been lost with the old connection, so send it again.
        progress.sent_round = 0
        progress.due_round = self.round
        # Probe the follower's log again, unless it is being sent a snapshot. The driver resends the
        # lost parts of a snapshot itself.
        if progress.state is not ProgressState.SNAPSHOT:
            next_index = progress.match_index + 1 if progress.match_index else progress.next_index
            self._probe_from(progress, next_index)

    def _probe_from(self, progress: Progress, next_index: int) -> None:
        progress.probe_from(next_index)
        if progress.next_index < self.log.first_index:
            self._on_entries_compacted(progress)

    def _on_entries_compacted(self, progress: Progress) -> None:
        """Handle a follower whose next entry is no longer in the log."""
        if self._is_witness:
            # This leader is a witness, which has no state and so no snapshot to send. Keep probing
            # the follower, which may yet install a snapshot from the previous leader.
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
        """Record that the driver has begun to send this follower a snapshot.

        Until ``snapshot_ended`` is called, the follower gets only heartbeats.
        """
        self.progress[member_id].snapshot_due = False

    def snapshot_ended(self, member_id: MemberId, index: int | None) -> None:
        """Record that this follower has installed the snapshot at ``index``.

        An ``index`` of None means that the transfer failed. The leader then probes the follower
        again, which may have to wait for the next heartbeat.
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
            # The follower rejects an index that it has already acknowledged. Usually this is an
            # old, delayed reply. But if its heartbeat number shows that it is newer than the
            # acknowledgement, the follower has lost entries.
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
        """Mark a follower that has lost entries which it had acknowledged, and warn the operator.

        Such a follower is dangerous, because it may vote for a candidate that lacks committed
        entries. It is not repaired in this term: match_index never decreases, so the lost entries
        are not resent.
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
        """The number of the newest heartbeat that a majority of the voters has answered."""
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
        """How many more voters may fail while a majority can still commit.

        Only voters that can acknowledge entries now are counted. The witness (a voter without data)
        is counted too. It is never a majority alone, so the remaining voters always include one
        with the data.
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
        """Whether this follower has all entries that were committed a short while ago.

        That cutoff is sampled, so its age varies between one and two election timeouts. A follower
        that needs a snapshot is not keeping up.
        """
        progress = self.progress[member_id]
        receives_entries = progress.state is not ProgressState.SNAPSHOT
        # A follower that lacks compacted entries needs a snapshot, so it is not keeping up either.
        # ``progress.state`` can miss that, because it is PROBE between two attempts to send one.
        needed_index = max(self._earlier_commits[0], self.log.first_index - 1)
        return receives_entries and progress.match_index >= needed_index

    @property
    def full_voters(self) -> list[MemberId]:
        """The other voters that were heard recently and hold the data, which a witness does not."""
        voters = self.membership.full.voters
        return [each for each in self.active_members if each != self._member_id and each in voters]

    def has_up_to_date_full_voter(self, changed: Membership) -> bool:
        """Whether ``changed``, a proposed membership, has a voter with all committed entries.

        A witness does not count, because it drops old entries and keeps no state.
        """
        return any(
            each == self._member_id or self.progress[each].match_index >= self.log.commit_index
            for each in changed.full.voters
        )

    def pick_witness_successor(self, voters: Sequence[MemberId]) -> MemberId | None:
        """On a witness that leads: return the voter to transfer the leadership to now, or None.

        A witness has no data to serve, so it hands over as soon as a voter has its whole log. It
        does not wait for that log to commit. A commit may be impossible until some follower gets a
        snapshot, which a witness can't send.

        Repeated calls return the suitable voters in turn, since one of them may refuse to campaign.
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
        """Return the worse of two disk space levels: the leader's (``own``) and a majority's.

        A write needs space on the leader, and on a majority of the voters.
        """
        return max(own, self._majority_disk_space(own))

    def _majority_disk_space(self, own: DiskSpace) -> DiskSpace:
        left = {
            member: DiskSpace.NONE - progress.disk_space
            for member, progress in self.progress.items()
        }
        left[self._member_id] = DiskSpace.NONE - own
        return DiskSpace(DiskSpace.NONE - self.membership.majority_index(left))

    def voters_with_disk_space(self, own: DiskSpace) -> list[MemberId]:
        """Return the voters that have more free disk space than this leader, the most space first.

        These are the candidates for a leadership transfer. ``own`` is this leader's disk space.
        Writes need space on a majority, so a transfer helps only if a majority has more space than
        this leader. Otherwise the list is empty.
        """
        if not self.term or own is DiskSpace.PLENTY or self._majority_disk_space(own) >= own:
            return []
        # Leave out followers that have acknowledged nothing yet, because their ``disk_space`` may
        # still be the default instead of a reported value.
        known = (each for each in self.full_voters if self.progress[each].match_index)
        roomier = (each for each in known if self.progress[each].disk_space < own)
        return sorted(roomier, key=lambda each: self.progress[each].disk_space)

    @property
    def alarms(self) -> dict[str, str]:
        """Node name -> warning text, for each member that has lost acknowledged entries."""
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
