"""Raft as a pure state machine: elections, the log, commits.

Read it beside the paper ("In Search of an Understandable Consensus Algorithm", Ongaro and
Ousterhout 2014), figure 2 above all, and Ongaro's thesis of the same year. The headings in this
file name the sections that they follow.

Calls and messages go in, values come out:

    tick()               time has passed      ready()                     write this, then send that
    step(message)        a message arrived    due_appends(links, now_s)   what to send to followers
    propose(payloads)    clients write        entries_to_apply(first)     what is committed
    read_index()         a client reads       leadership.confirmed_round  which reads may go on

Parts of the core with a subject of their own have their own files: ``raft/core/leadership.py`` (the
leader's side of replication), ``raft/core/replication_policy.py``, ``raft/core/log.py``,
``raft/core/election_timer.py``, ``raft/core/learners.py``. On a first reading, skip witnesses,
which vote and store the log but have no state machine (``raft/apply/witness.py``), and early
failover (``raft/core/failure_detector.py``).

Rule 1: the core uses no socket, disk, thread, lock, clock or global random. Time is a count of
ticks or an argument, and randomness comes from the ``random.Random`` passed in. So the core is
deterministic.
Rule 2: a server keeps its promises after a crash. Whatever a message claims (a term, a vote, an
entry) must be on disk before the message is sent. ``ready`` returns both together, and ``advance``
reports that the write is durable. The server counts its own vote, and its own copy of an entry,
only then.
Rule 3: an assertion that fails means a bug of ours or a broken disk. The node must stop.

Read on in ``raft/driver/driver.py``, which does what the core decides.
"""

import random
from collections.abc import Container, Iterable, Mapping, Sequence

from raft.core.election_timer import ElectionTimer
from raft.core.entries import Entry, EntryKind, HardState, entry_kind_of
from raft.core.errors import BusyError, NoLeaderError, NotLeaderError
from raft.core.failure_detector import TICKS_AT_ONCE_MAX, FailureDetector, LocalHealth
from raft.core.leadership import Leadership, ProgressState
from raft.core.learners import next_learner_change
from raft.core.log import RaftLog
from raft.core.membership import Member, MemberId, Membership, MembershipLog, Snapshot
from raft.core.messages import (
    AppendEntries,
    AppendReply,
    DiskSpace,
    ImpossibleMessageError,
    Keepalive,
    Message,
    Ping,
    SnapshotChunk,
    SnapshotOutcome,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from raft.core.ready import RaftConfig, Ready, Role
from raft.core.replication_policy import Due, LinkState, ReplicationPolicy
from raft.core.transfer_policy import Transfer, TransferPolicy


class RaftCore:
    """The Raft state machine of one server."""

    def __init__(
        self,
        member_id: MemberId,
        config: RaftConfig,
        log: RaftLog,
        hard_state: HardState,
        memberships: Iterable[tuple[int, Membership]],
        rng: random.Random,
        *,
        commit_index: int = 0,
        is_witness: bool = False,
    ) -> None:
        """Start as a follower, from the log and the hard state that were recovered from disk.

        ``commit_index`` is the last index that the saved state machine has applied. ``memberships``
        holds (index, membership) for the saved state and for each membership entry in the log.
        """
        self.member_id = member_id
        self.config = config
        self.is_witness = is_witness
        # Persistent state (paper figure 2): the term, the vote and the log. ``ready()`` returns
        # their changes for the driver to write to disk.
        assert log.last_term <= hard_state.term, "the log's term is ahead of the hard state"
        self.term, self.voted_for = hard_state
        self.log = log
        self._saved_hard_state = hard_state
        # Volatile state.
        log.commit_to(commit_index)
        self.role = Role.FOLLOWER
        # True if this server leads and is not a witness. A witness may lead too, but it stores only
        # the log, so it has no data to serve.
        self.is_serving_leader = False
        self.leader_id: MemberId | None = None
        self._votes: dict[MemberId, bool] = {}  # the answers in the current campaign, by voter
        # True if this campaign needs the pre-vote of every voter, not just of a majority. That is
        # so right after startup, when a server campaigns without waiting for the election timeout.
        # A leader never grants a pre-vote, so such a campaign can't depose one.
        self._needs_unanimous = False
        self._memberships = MembershipLog(member_id, memberships)
        self.membership = self._memberships.latest
        self._has_vote = self.membership.is_voter(member_id)
        self._timer = ElectionTimer(config, rng)
        if self.membership.voters == (member_id,):
            # The only voter campaigns at once, because no other server can be the leader.
            self._timer.timeout_ticks = 1
        # The driver sets these two fields. It clears ``may_campaign`` if this server should not
        # lead, for example because its disk is bad.
        self.may_campaign = True
        self.disk_space = DiskSpace.PLENTY
        self._log_events: list[str] = []
        self.leadership = Leadership(member_id, config, log, self._log_events)
        self._replication_policy = ReplicationPolicy(log)
        self.leaders_commit_index = 0  # the highest commit index received from a leader
        # The commit index that the leader's last AppendEntries carried. It is 0 while this follower
        # needs a snapshot, because the leader then sends heartbeats without a commit index.
        self.last_append_commit_index = 0
        self.rejected_last_append = False  # True while this log does not match the leader's
        # The commit index at the moment when this server last stopped leading.
        self.led_commit_index = 0
        # The last term in which this server led. That is not saved, so after a restart assume that
        # it led the current term if it voted for itself.
        self._led_term = self.term if self.voted_for == member_id else 0
        # These two fields collect output for the next ``ready()``. ``_log_base`` is the (index,
        # term) of a snapshot that has just replaced the log. It tells the driver to empty the log
        # on disk.
        self._messages: list[Message] = []
        self._log_base: tuple[int, int] | None = None
        # The Ready that the driver is writing to disk, if any.
        self._ready_out: Ready | None = None
        self.truncated_count = 0  # total entries rolled back on this server
        # Messages that are sent without waiting for a disk write, such as pings. That is safe
        # because they promise nothing that a crash could break.
        self.immediate_messages: list[Message] = []
        self.detector = FailureDetector(self)
        self._transfer_policy = TransferPolicy(member_id, self.detector)
        # The last term in which this server stopped following the leader, because the leader did
        # not answer the pings of a majority.
        self._given_up_term = 0
        # A term whose leader a majority can't reach, according to their pings; -1 if none. That
        # leader's appends are ignored, so that they can't hold off a new election.
        self._ignored_term = -1
        # ``lagging_ticks`` is how long this follower has been stuck behind a live leader.
        # ``_lagging_index`` is the follower's commit index at the last check; if that has advanced
        # since, the follower is not stuck.
        self.lagging_ticks = self._lagging_index = 0
        self._is_transferee_notified = False  # whether the intended new leader was sent TimeoutNow

    # ---- Time ----------------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the logical clock by one tick."""
        if self.role is Role.LEADER:
            self._tick_leader()
        elif self._timer.tick():
            # Forget the silent leader even if no campaign follows. This server then grants votes
            # again (thesis 4.2.3).
            self.leader_id = None
            if not self._memberships.may_campaign(self.log.commit_index):
                if not self.is_removed:
                    # This server is not a voter as far as it knows, so it must not campaign. But
                    # its membership may be out of date. So send pre-vote requests anyway, and
                    # ignore the replies. A leader that receives one starts replicating to us, which
                    # brings us the latest membership.
                    self._request_votes(pre_vote=True)
            elif self.may_campaign:
                self._campaign(pre_vote=True)
        elif self._timer.tick_startup() and self.may_campaign and self._has_vote:
            self._campaign(pre_vote=True, unanimous=True)

    def _tick_leader(self) -> None:
        self.leadership.tick()
        if self.leadership.steps_down_after_transfer and self.leadership.transferee is None:
            self._log_events.append("leadership transfer timed out: stepping down")
            self._become_follower(self.term, None)
            return
        if not self.membership.has_quorum(self.leadership.active_members):
            # No majority has answered for an election timeout. Step down, so that clients do not
            # wait for a leader that is cut off (check-quorum, thesis 6.2).
            self._become_follower(self.term, None)
            return
        if self.is_witness:
            self._continue_leader_transfer()
        elif self._may_change_membership:
            self.leadership.expire_non_members(self._memberships.latest_index)
            if (changed := next_learner_change(self.leadership)) is not None:
                self._propose_membership(changed)

    def on_partial_message(self, member_id: MemberId) -> bool:
        """Count a partly received message as a sign of life from its sender.

        A long message may take longer to arrive than an election timeout. Return True if the sender
        is the leader that this server follows.
        """
        self.leadership.mark_active(member_id)
        self.detector.on_partial_message(member_id)
        if self.role is not Role.FOLLOWER or self.leader_id != member_id:
            return False
        self.lagging_ticks = 0
        self._timer.reset_elapsed()
        return True

    def on_leader_died(self, member_id: MemberId) -> None:
        """Handle evidence that this member's process is dead, not merely silent.

        If it was the leader, this server campaigns soon, and grants votes to others again. Wrong
        evidence costs an election, but not safety.
        """
        if self.role is not Role.LEADER and self.leader_id == member_id:
            self.leader_id = None
            others = set(self.membership.full.voters) - {member_id}
            # Servers campaign in the order of their ids. A witness comes last, because if it won,
            # it could only transfer the leadership to another server.
            rank = sum(self.is_witness or other < self.member_id for other in others)
            self._timer.on_leader_died(rank)

    # ---- Early failover ------------------------------------------------------------------------

    def monitor(self, ticks: int, now_ms: int, local: LocalHealth) -> None:
        """Ping the peers, and start an election or a leadership transfer if one is needed.

        Call this even while the log is being written, so that a hung disk does not stop the
        detection of failures.
        """
        # Pings are normally sent only while there are requests. Pretend that there are during a
        # leadership transfer, because only pings can show that the intended new leader has gone
        # silent.
        if self.leadership.transferee is not None:
            local = local._replace(has_requests=True)
        self.immediate_messages += self.detector.tick(ticks, now_ms, local)
        self._give_up_suspected_leader()
        self._count_lagging_ticks(min(ticks, TICKS_AT_ONCE_MAX))
        if not self.is_serving_leader:
            self.detector.transfer_pause_s = 0
        elif self.leadership.transferee is None:
            self.detector.transfer_pause_s = 0
            self._start_due_transfer()
        elif not self.may_take_over(self.leadership.transferee):
            self._pass_over_transferee(self.leadership.transferee)

    def on_ping(self, ping: Ping, now_ms: int) -> None:
        """Process a ping or its answer."""
        self.immediate_messages += self.detector.on_ping(ping, now_ms)
        self._transfer_policy.on_ping(ping)
        self._give_up_suspected_leader()
        if ping.term < self.term or self.role is Role.LEADER or not self.config.early_failover:
            return
        if ping.term > self.term:
            # A leader that we gave up and then followed again can still be deposed, by a candidate
            # that had our pre-vote. Give it up again, or we would ignore all candidates until the
            # election timeout. Any other newer term may be that of a leadership transfer, which an
            # early campaign would disturb.
            if self._given_up_term == self.term and not ping.is_leader:
                self.on_leader_died(ping.sender)
        elif not ping.is_leader:
            # The ping says that its sender is not the leader. If that sender is the leader we were
            # following, it has stepped down and can't lead this term again. React as if it had
            # died.
            self.on_leader_died(ping.sender)
        elif ping.is_answer and self.leader_id is None and self._given_up_term == self.term:
            # The suspected leader has answered before another was elected, so follow it again.
            self._on_leader_contact(ping.sender)

    def _give_up_suspected_leader(self) -> None:
        """Start an election if a majority suspects the leader, and ignore its appends meanwhile.

        A leader that can send but not receive would otherwise end each campaign with its next
        append.
        """
        if not self.detector.majority_suspects_leader:
            self._ignored_term = -1
        elif self._ignored_term != self.term and self.detector.leader_id is not None:
            self._ignored_term = self._given_up_term = self.term
            self._log_events.append("a majority gets no answer from the leader: electing another")
            self.on_leader_died(self.detector.leader_id)

    def _count_lagging_ticks(self, ticks: int) -> None:
        commit_index = self.log.commit_index
        is_behind = any(
            report.is_leader and report.commit_index > commit_index
            for report in self.detector.reports()
        )
        is_stuck = is_behind and commit_index == self._lagging_index
        cannot_follow = self.leader_id is not None and not self.is_term_durable
        self.lagging_ticks = self.lagging_ticks + ticks if is_stuck or cannot_follow else 0
        self._lagging_index = commit_index

    @property
    def is_log_stalled(self) -> bool:
        """Whether this follower has failed for too long to keep up with a live leader.

        Clients are then better served by another server.
        """
        return self.lagging_ticks >= self.config.stalled_log_ticks and self.role is not Role.LEADER

    def _start_due_transfer(self) -> None:
        due = self._transfer_policy.due_transfer(self.leadership, self.may_take_over)
        due = self._due_priority_transfer() or due
        if due is None or not self.committed_in_own_term:
            return
        member = self.membership.get(due.target)
        assert member is not None
        self._log_events.append(f"the leadership goes to node={member.node_id}: {due.reason}")
        self.detector.transfer_pause_s = self._transfer_policy.on_transfer(due, self.term)
        self.immediate_messages += self.detector.pings()
        self._start_transfer([due.target], self.config.own_transfer_ticks)
        self.leadership.steps_down_after_transfer = due.is_leader_sick

    def _due_priority_transfer(self) -> Transfer | None:
        able = [*filter(self.may_take_over, self._list_outranking(self.member_id))]
        return self._transfer_policy.due_priority_transfer(self.leadership, able)

    def set_priorities(self, priorities: Mapping[MemberId, int]) -> None:
        """Replace the members' priorities: see ``transfer_policy.py``. Any thread may call this."""
        self._transfer_policy.priorities = dict(priorities)

    @property
    def expects_other_leader(self) -> bool:
        """Whether this server does not lead, or may be about to hand over for its low priority."""
        is_settled = self.is_serving_leader and self.committed_in_own_term
        return not is_settled or bool(self.leadership.transferee or self._due_priority_transfer())

    def resign(self) -> None:
        """Stop leading soon.

        If a voter can take over, transfer the leadership to it, which saves the cluster an election
        timeout. Otherwise step down at once.
        """
        if self.leadership.steps_down_after_transfer:
            return
        # If a leadership transfer is already running, keep its target as the first choice. That
        # server may have been sent TimeoutNow.
        present = self.leadership.transferee
        transferees = sorted(self.list_transferees(), key=lambda each: each != present)
        if transferees and self.is_serving_leader and self.committed_in_own_term:
            self._start_transfer(transferees, self.config.own_transfer_ticks)
            self.leadership.steps_down_after_transfer = True
        else:
            self.step_down_temporarily()

    def take_immediate_messages(self) -> list[Message]:
        """Return and clear the messages that may be sent without waiting for the disk."""
        messages, self.immediate_messages = self.immediate_messages, []
        return messages

    # ---- Messages ------------------------------------------------------------------------------

    def step(self, message: Message) -> None:
        """Process a message from a peer. Raises ImpossibleMessageError."""
        if message.term > self.term:
            if not self._accept_newer_term(message):
                return
        elif message.term < self.term:
            self._answer_older_term(message)
            return
        match message:
            case AppendEntries():
                if message.term != self._ignored_term:
                    self._on_append(message)
            case AppendReply():
                self._on_append_reply(message)
            case VoteRequest():
                self._on_vote_request(message)
            case VoteReply():
                self._on_vote_reply(message)
            case SnapshotChunk():
                self._on_leader_contact(message.sender)
            case SnapshotReply() | Keepalive():
                self.leadership.mark_active(message.sender)
            case TimeoutNow():
                self._on_timeout_now()
            case _:
                raise TypeError(f"not a message for the core: {message}")

    def _accept_newer_term(self, message: Message) -> bool:
        """Adopt the message's newer term where Raft allows. Return False to ignore the message."""
        match message:
            case VoteRequest() if self._has_live_leader and not message.transfer:
                # Don't vote, and don't adopt the term, so that the candidate can't depose a live
                # leader (thesis 4.2.3). The candidate may have been removed from the cluster
                # without knowing it. In that case, if this server leads, it sends the candidate the
                # log, which contains the removal.
                self.leadership.replicate_to_non_member(message.sender)
                return False
            case VoteRequest(pre_vote=True) | VoteReply(pre_vote=True, granted=True):
                # A pre-vote names a term that has not begun yet, so process it without adopting
                # that term.
                return True
            case AppendEntries() | SnapshotChunk():
                self._become_follower(message.term, message.sender)
            case _:
                self._become_follower(message.term, None)
        return True

    def silent_ticks(self, member_id: MemberId) -> int | None:
        """Return the ticks since this member was last heard from, or None if it is not tracked.

        A leader tracks all its followers. A follower tracks only the leader.
        """
        if self.role is Role.LEADER:
            progress = self.leadership.progress.get(member_id)
            return None if progress is None else self.leadership.now_ticks - progress.heard_ticks
        return self._timer.elapsed_ticks if member_id == self.leader_id else None

    @property
    def _has_live_leader(self) -> bool:
        if self.role is Role.LEADER:
            return True
        return (
            self.leader_id is not None
            and self._timer.elapsed_ticks < self.config.election_ticks_min
        )

    def _answer_older_term(self, message: Message) -> None:
        """Handle a message from an older term.

        An append, a snapshot chunk or a vote request gets a rejection that carries our term. Any
        other message is dropped, because it is out of date.
        """
        match message:
            case AppendEntries() | SnapshotChunk():
                # Reply with our term. Send 0 as the heartbeat number, and do not echo the
                # request's. The old leader may be re-elected in our term before the reply arrives,
                # and heartbeat numbers restart in each term. It could mistake an echoed number for
                # an answer to a new heartbeat, and wrongly confirm a read (thesis 6.4).
                self._messages.append(
                    AppendReply(self.member_id, message.sender, self.term, False, 0, 0)
                )
            case VoteRequest():
                self._answer_vote(message, granted=False)

    # ---- Elections (paper 5.2 and 5.4.1; thesis 9.6) -------------------------------------------

    def _set_role(self, role: Role) -> None:
        self.role, self.is_serving_leader = role, role is Role.LEADER and not self.is_witness

    def _become_follower(self, term: int, leader_id: MemberId | None) -> None:
        assert term >= self.term
        if term > self.term:
            self.term = term
            # The vote is cleared only in a new term. Otherwise this server could vote twice.
            self.voted_for = None
        if self.role is Role.LEADER:
            self._timer.restart()
            self.led_commit_index = self.log.commit_index
            # Drop the leader's state. The driver notices the change of role, and fails or restarts
            # the pending writes and reads.
            self.leadership = Leadership(self.member_id, self.config, self.log, self._log_events)
        self._set_role(Role.FOLLOWER)
        self.leader_id = leader_id
        self._votes = {}

    def _campaign(self, *, pre_vote: bool, transfer: bool = False, unanimous: bool = False) -> None:
        """Ask for votes. With ``pre_vote`` only ask whether an election could be won (thesis 9.6).

        Without pre-vote, a partitioned server would come back with a higher term and depose a
        healthy leader. With ``unanimous``, the election follows only if every voter grants the
        pre-vote. ``transfer`` says that the leader has asked for this election.
        """
        self._votes = {}
        self._needs_unanimous = unanimous
        self.leader_id = None
        if pre_vote:
            self._set_role(Role.PRE_CANDIDATE)
            self._votes[self.member_id] = True
            if self.membership.has_quorum(self._votes):
                self._campaign(pre_vote=False)
                return
        else:
            self._set_role(Role.CANDIDATE)
            self.term += 1
            # The own vote is counted only in ``advance``, once it is on disk.
            self.voted_for = self.member_id
            # A newly started server repeats its pre-vote often. Postpone the next pre-vote, so that
            # the election that begins here has time to finish.
            #
            # Do not reset the election timer here. If messages are delayed and then arrive
            # together, two candidates could reach this line at the same moment. Both would restart
            # their timers, and split the vote again and again.
            self._timer.on_voted()
        self._request_votes(pre_vote=pre_vote, transfer=transfer)

    def _request_votes(self, *, pre_vote: bool, transfer: bool = False) -> None:
        for voter in self.membership.voters:
            if voter != self.member_id:
                self._messages.append(
                    VoteRequest(
                        sender=self.member_id,
                        to=voter,
                        term=self.term + 1 if pre_vote else self.term,
                        last_index=self.log.last_index,
                        last_term=self.log.last_term,
                        pre_vote=pre_vote,
                        transfer=transfer,
                    )
                )

    def _on_vote_request(self, message: VoteRequest) -> None:
        up_to_date = self.log.is_up_to_date(message.last_index, message.last_term)
        if message.pre_vote:
            # Answering a pre-vote changes neither this server's term, nor its vote, nor its timer.
            granted = up_to_date and message.term > self.term and not self._has_live_leader
        else:
            granted = up_to_date and self.voted_for in (None, message.sender)
            granted = granted and self.leader_id is None
            if granted:
                self.voted_for = message.sender
                self._timer.reset_elapsed()
                self._timer.on_voted()
                if message.transfer:
                    self._timer.on_voted_for_successor()
        # After the leader's death, the servers take turns to campaign. We refuse this candidate if
        # its log is behind ours. With two or three voters, the candidate needs every survivor's
        # vote, and so can't win. Then move our own campaign one turn forward.
        if not up_to_date and len(self.membership.voters) - 1 <= self.membership.quorum:
            self._timer.on_candidate_lost()
        self._answer_vote(message, granted=granted)

    def _answer_vote(self, request: VoteRequest, *, granted: bool) -> None:
        term = request.term if granted else self.term
        self._messages.append(
            VoteReply(self.member_id, request.sender, term, granted, request.pre_vote)
        )

    def _on_vote_reply(self, message: VoteReply) -> None:
        if message.pre_vote:
            if self.role is not Role.PRE_CANDIDATE:
                return
            if message.granted and message.term != self.term + 1:
                return
        elif self.role is not Role.CANDIDATE:
            return
        self._count_vote(message.sender, message.granted)

    def _count_vote(self, voter: MemberId, granted: bool) -> None:
        self._votes[voter] = granted  # by voter, so that a repeated answer counts once
        if self._needs_unanimous and not all(map(self._votes.get, self.membership.voters)):
            # This campaign began right after startup, so it needs the pre-vote of every voter. A
            # voter that has not granted the pre-vote may be a live leader. Wait for more replies,
            # or for the next campaign.
            return
        if self.membership.has_quorum(m for m, yes in self._votes.items() if yes):
            if self.role is Role.PRE_CANDIDATE:
                self._campaign(pre_vote=False)
            else:
                self._become_leader()
        elif self.membership.has_quorum(m for m, yes in self._votes.items() if not yes):
            self._become_follower(self.term, None)

    def _become_leader(self) -> None:
        assert self.role is Role.CANDIDATE
        assert self.membership.has_quorum(m for m, granted in self._votes.items() if granted)
        self._set_role(Role.LEADER)
        self._led_term = self.term
        self.leader_id = self.member_id
        self._timer.on_election_won()
        self.leadership = Leadership(
            self.member_id,
            self.config,
            self.log,
            self._log_events,
            self.term,
            is_witness=self.is_witness,
        )
        self.leadership.set_membership(self.membership)
        # A leader can only commit earlier entries together with one of its own term (paper 5.4.2),
        # and reads wait for that too (thesis 6.4). So append one now.
        self._append(EntryKind.NOOP, [b""])

    @property
    def serving_id(self) -> MemberId | None:
        """The id of the leader that serves requests.

        It is None if no leader is known, or if the leader is a witness, which has no data to serve.
        """
        witness_id = self.member_id if self.is_witness else self.membership.witness_id
        return None if self.leader_id == witness_id else self.leader_id

    @property
    def leader(self) -> Member | None:
        """The member that leads and serves requests, or None if there is none."""
        serving_id = self.serving_id
        return None if serving_id is None else self.membership.get(serving_id)

    def not_leader_error(self) -> NotLeaderError | NoLeaderError:
        """Return the error for a request that needs the leader. It names the leader if known."""
        leader = self.leader
        if leader is None or leader.member_id == self.member_id:
            return NoLeaderError()
        return NotLeaderError(leader)

    def step_down_temporarily(self) -> None:
        """Stop leading. This server may be elected again."""
        if self.role is Role.LEADER:
            self._become_follower(self.term, None)

    def step_down_permanently(self) -> None:
        """Stop leading and never campaign again, because the state machine can't be trusted."""
        self.may_campaign = False
        if self.role is not Role.FOLLOWER:
            self._become_follower(self.term, None)

    # ---- Replication, the follower's side (paper 5.3) ------------------------------------------

    def _on_leader_contact(self, sender: MemberId) -> None:
        if self.leader_id not in (None, sender):
            raise ImpossibleMessageError(f"two leaders in term {self.term}")
        if self.role is not Role.FOLLOWER or self.leader_id is None:
            self._become_follower(self.term, sender)
        self._timer.on_leader_contact()

    def _on_append(self, message: AppendEntries) -> None:
        self._on_leader_contact(message.sender)
        self.leaders_commit_index = max(self.leaders_commit_index, message.commit_index)
        self.last_append_commit_index = message.commit_index
        log = self.log
        base = log.first_index - 1
        if message.prev_index >= base and message.prev_term < log.term_at(base):
            raise ImpossibleMessageError(f"a leader whose log differs at {base}, a committed entry")
        self.rejected_last_append = not log.matches(message.prev_index, message.prev_term)
        if self.rejected_last_append:
            index = log.last_index_up_to_term(message.prev_index, message.prev_term)
            self._reject_append(message, index, log.term_at(index))
            return
        self._merge_entries(message.entries)
        # The logs are known to match up to here. Our later entries may differ from the leader's, so
        # they are not committed, whatever the leader's commit index says (paper figure 2).
        last_verified = message.prev_index + len(message.entries)
        self._commit_to(min(message.commit_index, last_verified))
        if message.entries or message.round:
            self._messages.append(
                AppendReply(
                    sender=self.member_id,
                    to=message.sender,
                    term=self.term,
                    success=True,
                    match_index=last_verified,
                    round=message.round,
                    disk_space=self.disk_space,
                )
            )

    def _merge_entries(self, entries: Sequence[Entry]) -> None:
        """Append the entries that are new, and truncate the log only where an entry conflicts.

        An old append may arrive late. Truncating the log after its last entry would remove newer
        entries that this server has already acknowledged.
        """
        for position, entry in enumerate(entries):
            if entry.index > self.log.last_index:
                self._append_entries(entries[position:])
                return
            if not self.log.matches(entry.index, entry.term):
                if entry.index <= self.log.commit_index:
                    text = f"a leader that would replace {entry.index}, a committed entry"
                    raise ImpossibleMessageError(text)
                self._truncate_from(entry.index)
                self._append_entries(entries[position:])
                return

    def _truncate_from(self, index: int) -> None:
        count = self.log.last_index - index + 1
        self.truncated_count += count
        self._log_events.append(f"rolled back entries={count}")
        self.log.truncate_from(index)
        self._memberships.truncate_from(index)
        self._use_latest_membership()

    def _reject_append(self, request: AppendEntries, hint_index: int, hint_term: int) -> None:
        self._messages.append(
            AppendReply(
                sender=self.member_id,
                to=request.sender,
                term=self.term,
                success=False,
                match_index=0,
                round=request.round,
                prev_index=request.prev_index,
                hint_index=hint_index,
                hint_term=hint_term,
                disk_space=self.disk_space,
            )
        )

    # ---- Replication, the leader's side: what is committed (paper 5.3, 5.4.2) ------------------

    def propose(self, payloads: Sequence[bytes], *, mark: bytes = b"") -> int:
        """Append commands to the log, and return the index of the first one.

        If a follower has forwarded the commands, ``mark`` identifies that follower and its batch.
        It gets its own entry just before the commands, so that the follower can find them in the
        log.

        Raises NotLeaderError, NoLeaderError or BusyError; then nothing was appended.
        """
        if not self.is_serving_leader:
            raise self.not_leader_error()
        if self.leadership.transferee is not None:
            raise NoLeaderError("the leadership is being handed over; try again")
        if self.leadership.is_full:
            raise BusyError("too many writes wait for a majority; try again")
        if mark:
            self._append(EntryKind.MARK, [mark])
        return self._append(EntryKind.COMMAND, payloads)

    def _append(self, kind: EntryKind, payloads: Sequence[bytes]) -> int:
        first, term = self.log.last_index + 1, self.term
        entries = [
            Entry(index, term, entry_kind_of(data, kind), data)
            for index, data in enumerate(payloads, first)
        ]
        self.leadership.record_appended(entries)
        self._append_entries(entries)
        return first

    def _append_entries(self, entries: Sequence[Entry]) -> None:
        self.log.append(entries)
        for entry in entries:
            if entry.kind is EntryKind.MEMBERSHIP:
                self._memberships.append(entry.index, Membership.decode(entry.data))
                self._use_latest_membership()

    def due_appends(
        self, links: Mapping[MemberId, LinkState], now_s: float, busy_s: float = 0.0
    ) -> tuple[dict[MemberId, Due], float]:
        """Return what to send to each follower now, and the time at which to call again.

        Call this whenever the leader's state has changed. See ``ReplicationPolicy.due_appends``.
        """
        return self._replication_policy.due_appends(self.leadership, links, now_s, busy_s)

    def _on_append_reply(self, message: AppendReply) -> None:
        self.detector.on_append_reply(message.sender)
        if self.leadership.on_reply(message):
            self._advance_commit()
            self._continue_leader_transfer()
        elif message.sender == self.leadership.transferee and not self._is_transferee_notified:
            self._continue_leader_transfer()

    def _advance_commit(self) -> None:
        """Commit what a majority has on disk."""
        index = self.leadership.majority_index
        # A majority is not enough for an entry of an earlier term: another leader could still
        # replace it. It is committed together with the first entry of this term (paper 5.4.2,
        # figure 8).
        if index >= self.leadership.first_index:
            self._commit_to(index)
            if not self._has_vote and self.membership_is_settled:
                # This leader has removed itself, and had to lead until the removal was committed
                # (thesis 4.2.2). TimeoutNow saves its successor the wait for an election timeout.
                if transferees := self.list_transferees():
                    self._messages.append(TimeoutNow(self.member_id, transferees[0], self.term))
                self._become_follower(self.term, None)

    def _commit_to(self, index: int) -> None:
        if index > self.log.commit_index:
            self.leadership.record_committed(index)
            self.log.commit_to(index)

    # ---- Reads (thesis 6.4) --------------------------------------------------------------------

    def read_index(self) -> int:
        """Return the index that must be applied before a read that arrives now is answered.

        The caller must also confirm that this server is still the leader: see
        ``raft/requests/read_index.py``. Raises NotLeaderError or NoLeaderError.
        """
        if not self.is_serving_leader:
            raise self.not_leader_error()
        # A new leader's commit index may be behind the cluster's. But every entry that earlier
        # leaders committed precedes the first entry of its own term.
        return max(self.log.commit_index, self.leadership.first_index)

    @property
    def committed_in_own_term(self) -> bool:
        """Whether this server leads and has committed an entry of its own term.

        Only then is its commit index known to be up to date.
        """
        return self.role is Role.LEADER and self.log.commit_index >= self.leadership.first_index

    # ---- Changes of membership (thesis 4) ------------------------------------------------------

    def change_membership(self, changed: Membership) -> int:
        """Append a membership in which one member is new, gone or moved; returns the entry's index.

        The change takes effect at once. With one voter more or less, any majority before the change
        and any after it have a server in common, so there can't be two leaders (thesis 4.1).

        A new member starts as a learner, and is promoted automatically when it has caught up
        (``raft/core/learners.py``). A removed member gets the log for a while longer, so that it
        learns of its removal. Its id is never used again.

        Raises NotLeaderError, NoLeaderError or BusyError. These are temporary refusals. Use
        ``Membership.reason_not_to_add`` and ``reason_not_to_remove`` to check that a change is
        valid.
        """
        before = self.membership
        assert changed != before
        assert changed.voters, "without a voter there is no cluster"
        assert set(changed.voters) <= set(before.voters), "a vote is earned by catching up"
        assert len(before.voters) - len(changed.voters) <= 1, "one change at a time"
        return self._propose_membership(changed)

    def _propose_membership(self, changed: Membership) -> int:
        if not self.is_serving_leader:
            raise self.not_leader_error()
        if not self._may_change_membership:
            raise BusyError("another change is in progress; try again")
        # Refuse the change unless a majority of the new voters answers. It takes effect at once, so
        # without that majority it could be neither committed nor undone.
        answering = self.leadership.active_members
        if not changed.has_quorum(answering):
            count = len(set(answering).intersection(changed.voters))
            raise BusyError(
                f"of the {len(changed.voters)} voters after this change only {count} answer now, "
                f"and {changed.quorum} are needed; bring the others back first"
            )
        if changed.witness_id is not None and not self.leadership.has_up_to_date_full_voter(
            changed
        ):
            raise BusyError("no voter that would be left has all the data yet; wait until one has")
        return self._append(EntryKind.MEMBERSHIP, [changed.encode()])

    @property
    def membership_is_settled(self) -> bool:
        """Whether the latest membership change is committed."""
        return self._memberships.latest_index <= self.log.commit_index

    @property
    def _may_change_membership(self) -> bool:
        # Only one change may be uncommitted at a time. A new leader must also first commit an entry
        # of its own term. Otherwise a different change that an earlier leader began could still
        # win, and the majorities of the two changes need not overlap (thesis 4.1).
        may_change = self.committed_in_own_term and self.membership_is_settled
        return may_change and self.leadership.transferee is None

    @property
    def is_removed(self) -> bool:
        """Whether a committed membership change has removed this server from the cluster.

        A server that was added and removed before it received any log can't know that. Its log
        looks as if it were still waiting to be added, so the result is False.
        """
        return not self._has_vote and self._memberships.is_removed(self.log.commit_index)

    @property
    def failures_tolerated(self) -> int:
        """How many more voters may fail. A leader counts only those that answer."""
        if self.role is Role.LEADER:
            return self.leadership.failures_tolerated
        return self.membership.failures_tolerated

    def _use_latest_membership(self) -> None:
        self.membership = self._memberships.latest
        self._has_vote = self.membership.is_voter(self.member_id)
        if self.role is Role.LEADER:
            self.leadership.set_membership(self.membership)

    # ---- Leadership transfer (thesis 3.10) -----------------------------------------------------

    def may_take_over(self, member_id: MemberId) -> bool:
        """Whether this leader may transfer its leadership to the given server now.

        The server must be another voter, and not a witness. It must be responsive and willing to
        campaign, and must not have lost log entries. No voter with a higher priority must be able
        to take over in its place. Every kind of transfer uses this check.
        """
        return self._is_fit_to_lead(member_id) and not self._list_outranking(member_id)

    def _list_outranking(self, member_id: MemberId) -> list[MemberId]:
        """Return the other voters that have a higher priority, and could lead as well otherwise."""
        leadership, is_outranked = self.leadership, self._transfer_policy.is_outranked
        # A witness can't serve, so it must not wait for the best successor.
        if self.is_witness or not is_outranked(member_id, *self.membership.voters):
            return []
        is_self, progress = member_id == self.member_id, leadership.progress
        disk_space = self.disk_space if is_self else progress[member_id].disk_space
        return [
            each
            for each in leadership.full_voters
            if is_outranked(member_id, each)
            and self._is_fit_to_lead(each)
            and progress[each].match_index >= leadership.first_index
            and leadership.is_keeping_up(each)
            # A leader whose disk is fuller than another voter's would hand over again.
            and progress[each].disk_space <= disk_space
        ]

    def _is_fit_to_lead(self, member_id: MemberId) -> bool:
        local = self.detector.local
        return (
            member_id in self.leadership.full_voters
            and not self.leadership.progress[member_id].has_lost_entries
            and member_id not in local.unfit_peers
            and member_id not in local.down_links
            and not self.detector.is_overdue(member_id)
        )

    def list_transferees(
        self, voters: Sequence[MemberId] = (), lagging: Container[MemberId] = ()
    ) -> list[MemberId]:
        """Return the ``voters`` (by default all) that may take over, the most up-to-date log first.

        The servers in ``lagging`` come last. They are behind in applying entries, so even with the
        whole log they could not serve at once.
        """
        progress = self.leadership.progress
        able = filter(self.may_take_over, voters or self.leadership.full_voters)
        return sorted(able, key=lambda each: (each in lagging, -progress[each].match_index))

    def transfer_leadership_to(
        self, *targets: MemberId, lagging: Container[MemberId] = frozenset()
    ) -> None:
        """Transfer the leadership to the best of ``targets``, or of all voters if none is given.

        New proposals are refused during the transfer, so that the whole log can be committed first.
        Raises NotLeaderError, NoLeaderError or BusyError.
        """
        if not self.is_serving_leader:
            raise self.not_leader_error()
        if not self.committed_in_own_term or self.leadership.transferee is not None:
            raise BusyError("a leadership transfer is in progress; try again")
        if not (able := self.list_transferees(targets, lagging)):
            raise BusyError("no other voter can take over now, or not the one that is named")
        self._start_transfer(able, self.config.election_ticks_min)

    def _start_transfer(self, transferees: Sequence[MemberId], ticks_max: int) -> None:
        """Start a transfer to the first of ``transferees``.

        The others are tried in order if the first one dies or falls silent.
        """
        self.leadership.transfer_until_ticks = self.leadership.now_ticks + ticks_max
        self._set_transferee(transferees)

    def _set_transferee(self, transferees: Sequence[MemberId]) -> None:
        self.leadership.transferee, *self.leadership.next_transferees = transferees
        self._is_transferee_notified = False
        self._continue_leader_transfer()

    def _pass_over_transferee(self, transferee: MemberId) -> None:
        """The target of a leadership transfer has failed: try the next suitable voter.

        If there is none, abort the transfer so that writes resume. The exception is a target that
        may still act on a TimeoutNow; then the transfer runs until its deadline.
        """
        leadership = self.leadership
        if others := [*filter(self.may_take_over, leadership.next_transferees)]:
            self._set_transferee(others)
        elif not self._is_transferee_notified or transferee in self.detector.local.down_links:
            # No other voter can take over, so end the leadership transfer and let writes resume.
            #
            # This branch leaves out a silent target that was sent TimeoutNow and is still
            # connected. That server may just be hung, and will campaign when it recovers. It can
            # win only if nothing was written meanwhile, so its transfer runs until the deadline.
            leadership.transfer_until_ticks = leadership.now_ticks

    def _continue_leader_transfer(self) -> None:
        """Send TimeoutNow to the intended new leader once it has the whole, committed log.

        The target must also have answered very recently. A hung target would read TimeoutNow much
        later, when its log is out of date. Its campaign would depose the leader, and still fail.
        """
        if self.is_witness:
            successor = self.leadership.pick_witness_successor(self.list_transferees())
            if successor is not None:
                self._messages.append(TimeoutNow(self.member_id, successor, self.term))
            return
        target = self.leadership.transferee
        if target is None or self.log.commit_index < self.log.last_index:
            return
        progress = self.leadership.progress[target]
        if self.leadership.now_ticks - progress.heard_ticks >= self.config.suspicion_ticks_min:
            # The intended new leader has not answered recently. Send a heartbeat to check that it
            # is alive, unless a heartbeat is already in flight.
            if progress.acked_round >= progress.due_round:
                self.leadership.start_round()
        elif progress.match_index == self.log.last_index:
            # Don't queue TimeoutNow behind a disk write in progress, because the disk may hang.
            # That is safe: the message carries only the term, which a leader already has on disk.
            messages = self.immediate_messages if self.is_writing else self._messages
            messages.append(TimeoutNow(self.member_id, target, self.term))
            self._is_transferee_notified = True

    def _on_timeout_now(self) -> None:
        if self.role is Role.FOLLOWER and self.may_campaign and self._has_vote:
            self._campaign(pre_vote=False, transfer=True)

    # ---- Snapshots (paper section 7) -----------------------------------------------------------

    @property
    def may_compact_log(self) -> bool:
        """Whether entries may be dropped from the front of the log.

        Always True on an ordinary server. A witness (a voter with a log but no state) can't send
        snapshots, so others may need its entries to catch up. It compacts only while an ordinary
        server is the leader.
        """
        return not self.is_witness or self.serving_id is not None

    def compacted_to(self, first_index: int) -> None:
        """Record that the log on disk begins at ``first_index``. A saved state covers the rest."""
        self.log.compact(first_index)
        self._memberships.compact(first_index)
        self.leadership.on_compacted()

    def membership_at(self, index: int) -> tuple[int, Membership]:
        """Return (entry index, membership) for the membership in force at ``index``.

        This is for snapshots, so ``index`` must be committed.
        """
        assert self.log.first_index - 1 <= index <= self.log.commit_index
        return self._memberships.at(index)

    def reply_to_snapshot_chunk(
        self, chunk: SnapshotChunk, received_bytes: int, outcome: SnapshotOutcome
    ) -> None:
        """Queue the reply to a snapshot chunk.

        The reply is sent only after the pending disk writes, so everything that it reports is
        durable by then. A chunk of an older term gets no reply, because its sender has been
        deposed.
        """
        if chunk.term == self.term:
            self._messages.append(
                SnapshotReply(
                    sender=self.member_id,
                    to=chunk.sender,
                    term=self.term,
                    snapshot_id=chunk.snapshot_id,
                    received_bytes=received_bytes,
                    outcome=outcome,
                )
            )

    def restore(self, snapshot: Snapshot) -> None:
        """Adjust the log to a received snapshot, which the driver has already installed durably.

        If the log contains the snapshot's last entry, the log is kept (paper figure 13, step 6).
        Otherwise it is emptied: in memory now, and on disk with the next write. Nothing changes if
        the commit index has already reached the snapshot's index.
        """
        index, term, *_ = snapshot
        if index <= self.log.commit_index:
            return
        if self.log.matches(index, term):
            self._commit_to(index)
            self._memberships.restore(snapshot, index)
        else:
            assert self.role is not Role.LEADER, "a committed entry is missing"
            commit_index = self.log.commit_index
            self.truncated_count += max(0, self.log.last_index - index)
            if self.log.last_index > commit_index and self.log.last_term == self._led_term:
                # The snapshot discards entries that we appended as leader and never saw committed.
                # Tell the operator how many writes may be lost. The next leader may have committed
                # some of them, hence "at most".
                uncommitted = self.log.last_index - commit_index
                self._log_events.append(f"rolled back entries={uncommitted} at most")
            self.log.reset(index, term)
            self._log_base = (index, term)
            self._memberships.truncate_from(index + 1)
            self._memberships.restore(snapshot, commit_index)
        self._use_latest_membership()

    # ---- To the disk, to the state machine -----------------------------------------------------

    @property
    def has_ready(self) -> bool:
        """Whether ``ready`` would return something: changes to write, or messages to send."""
        return self._ready_out is None and (
            bool(self._messages)
            or self.log.has_unwritten
            or self._log_base is not None
            or self._saved_hard_state != (self.term, self.voted_for)
        )

    @property
    def is_writing(self) -> bool:
        """Whether a disk write is in progress: ``ready`` was called, but not yet ``advance``."""
        return self._ready_out is not None

    @property
    def is_term_durable(self) -> bool:
        """Whether the current term is on disk.

        If so, a message that depends on no other persistent state (no vote, no log entry) can be
        sent without waiting for a disk write.
        """
        return self._saved_hard_state.term == self.term

    def ready(self) -> Ready | None:
        """Return what to write to disk and the messages to send afterwards, or None.

        After the write, call ``advance``. Until then this method returns None, and new output
        accumulates.
        """
        if not self.has_ready:
            return None
        is_saved = self._saved_hard_state == (self.term, self.voted_for)
        messages, self._messages = tuple(self._messages), []
        self._ready_out = Ready(
            hard_state=None if is_saved else HardState(self.term, self.voted_for),
            entries=self.log.take_unwritten(),
            messages=messages,
            log_base=self._log_base,
        )
        self._log_base = None
        return self._ready_out

    def advance(self, ready: Ready) -> None:
        """Record that the hard state and the entries in ``ready`` are on disk.

        This server's own vote and its own copy of the entries count from now on.
        """
        assert ready is self._ready_out
        self._ready_out = None
        if ready.hard_state is not None:
            self._saved_hard_state = ready.hard_state
            if self.role is Role.CANDIDATE and ready.hard_state == (self.term, self.member_id):
                self._count_vote(self.member_id, True)
        if ready.entries:
            self.log.stable_to(ready.entries[-1])
            if self.role is Role.LEADER:
                self._advance_commit()
                self._continue_leader_transfer()

    def entries_to_apply(self, first: int, bytes_max: int) -> tuple[Entry, ...] | None:
        """Return committed entries from ``first`` on, or None if they must be read from disk.

        When reading from disk, stop at ``log.stable_index``. Beyond it, the disk may still hold an
        entry that was replaced in memory, even if its replacement is committed.
        """
        commit_index = self.log.commit_index
        if first > commit_index:
            return ()
        entries = self.log.entries(first, bytes_max)
        if entries and entries[-1].index > commit_index:
            return entries[: commit_index - first + 1]
        return entries

    def applied_to(self, index: int) -> None:
        """Record that ``index`` is applied, so that earlier entries may be evicted from memory."""
        assert index <= self.log.commit_index
        self.log.trim(index)

    def take_log_events(self) -> list[str]:
        """Return and clear the messages for the operator's log."""
        notices = self._log_events[:]
        self._log_events.clear()
        return notices

    def check_invariants(self) -> None:
        """Assert the invariants that hold between any two calls."""
        log = self.log
        assert log.first_index - 1 <= log.commit_index <= log.last_index
        assert log.stable_index <= log.last_index
        assert log.last_term <= self.term
        assert self._saved_hard_state.term <= self.term
        if self.role is Role.LEADER:
            assert self.leader_id == self.member_id
            assert self.voted_for == self.member_id
            for progress in self.leadership.progress.values():
                assert progress.match_index < progress.next_index <= log.last_index + 1
                is_held = progress.next_index >= log.first_index
                assert is_held or progress.state is ProgressState.SNAPSHOT
