"""Tests of what the Raft thesis adds: pre-vote, leader stickiness, check-quorum, linearizable
reads.

This project adds a shorter election timeout for when the leader's process is known to be dead. The
paper's rules are in ``tests/raft/core/test_paper_rules.py``, and membership changes in
``tests/raft/core/test_membership_changes.py``.
"""

from typing import Any

import pytest

from raft.core.consensus import RaftCore
from raft.core.election_timer import DEAD_LEADER_ATTEMPTS_MAX
from raft.core.messages import AppendEntries, AppendReply, VoteReply, VoteRequest
from raft.core.ready import RaftConfig, Role
from tests.raft.support.raft_servers import (
    CONFIG,
    Readers,
    acknowledge,
    appends,
    elect,
    flush,
    lead,
    log_of,
    replies,
    server,
    time_out,
)


def heartbeat(
    term: int = 1, *, sender: str = "b", to: str = "a", last: tuple[int, int] = (0, 0)
) -> AppendEntries:
    return AppendEntries(sender, to, term, *last, (), 0, 1)


def pre_vote(term: int, last_index: int = 0, last_term: int = 0, by: str = "c") -> VoteRequest:
    return VoteRequest(by, "a", term, last_index, last_term, True)


def tick(core: RaftCore, count: int) -> None:
    for _ in range(count):
        core.tick()


def follower_of_b(voters: str = "abc", name: str = "a", learners: str = "") -> RaftCore:
    core = server(name, voters, learners=learners, log=log_of(1))
    core.step(AppendEntries("b", name, 1, 1, 1, (), 0, 1))
    flush(core)
    return core


# ---- Pre-vote (thesis 9.6) ---------------------------------------------------------------------


def test_granting_a_pre_vote_changes_nothing() -> None:
    """The term, vote, role and election timer stay, so several servers can get a pre-vote."""
    core, undisturbed = server(), server()
    tick(core, 9)
    tick(undisturbed, 9)

    granted = [replies(core, pre_vote(1, by=by)) for by in "bc"]

    assert granted == [[VoteReply("a", by, 1, True, True)] for by in "bc"]
    assert (core.term, core.voted_for, core.role) == (0, None, Role.FOLLOWER)
    while core.role is Role.FOLLOWER:
        core.tick()
        undisturbed.tick()
    assert undisturbed.role is Role.PRE_CANDIDATE


@pytest.mark.parametrize(
    ("last_index", "last_term", "granted"),
    [(2, 2, True), (1, 3, True), (1, 2, False), (9, 1, False)],
)
def test_pre_vote_is_denied_to_a_log_that_is_less_up_to_date(
    last_index: int, last_term: int, granted: bool
) -> None:
    """An election that can't be won must not raise the term."""
    core = server(log=log_of(1, 2))

    assert replies(core, pre_vote(3, last_index, last_term)) == [
        VoteReply("a", "c", 3 if granted else 2, granted, True)
    ]


@pytest.mark.parametrize("term", [3, 4])
def test_pre_vote_of_an_older_term_is_rejected_with_the_current_term(term: int) -> None:
    core = server(term=4)

    (reply,) = replies(core, pre_vote(term))

    assert reply == VoteReply("a", "c", 4, False, True)
    asking = server("c", term=2)
    time_out(asking)
    asking.step(reply)
    assert (asking.role, asking.term) == (Role.FOLLOWER, 4)


def test_pre_candidate_refused_by_a_majority_becomes_a_follower_again() -> None:
    core = server(term=3)
    time_out(core)

    for voter in "bc":
        core.step(VoteReply(voter, "a", 3, False, True))

    assert (core.role, core.term) == (Role.FOLLOWER, 3)


@pytest.mark.parametrize("role", [Role.FOLLOWER, Role.CANDIDATE])
def test_late_pre_vote_elects_no_one(role: Role) -> None:
    core = server(voters="abcde")
    if role is Role.CANDIDATE:
        time_out(core)
        for voter in "bc":
            core.step(VoteReply(voter, "a", 1, True, True))
        flush(core)

    for voter in "bcde":
        core.step(VoteReply(voter, "a", core.term, True, True))
        core.step(VoteReply(voter, "a", core.term + 1, True, True))

    assert core.role is role


def test_pre_vote_granted_for_an_earlier_term_is_not_counted() -> None:
    core = server(term=3)
    time_out(core)

    replies(core, VoteReply("b", "a", 3, True, True))

    assert core.role is Role.PRE_CANDIDATE


def test_pre_candidate_may_still_vote() -> None:
    """A pre-candidate has not voted for itself yet."""
    core = server(term=3)
    time_out(core)

    (reply,) = replies(core, VoteRequest("b", "a", 3, 0, 0, False))

    assert reply == VoteReply("a", "b", 3, True, False)


# ---- Leader stickiness (thesis 4.2.3) ----------------------------------------------------------


@pytest.mark.parametrize("is_pre_vote", [True, False])
def test_follower_ignores_vote_requests_while_it_hears_from_its_leader(is_pre_vote: bool) -> None:
    """Within the minimum election timeout, the follower neither replies nor adopts the term."""
    core = follower_of_b()
    request = VoteRequest("c", "a", 7, 5, 5, is_pre_vote)
    tick(core, CONFIG.election_ticks_min - 1)
    assert replies(core, request) == []
    assert core.term == 1

    core.tick()

    assert replies(core, request) == [VoteReply("a", "c", 7, True, is_pre_vote)]


def test_leader_is_not_disturbed_by_a_vote_request() -> None:
    """If another server had won an election, the followers' replies would tell this leader."""
    core = lead()

    assert replies(core, VoteRequest("b", "a", 9, 9, 9, False)) == []
    assert replies(core, pre_vote(9, 9, 9)) == []

    assert (core.role, core.term) == (Role.LEADER, 1)


def test_server_that_may_not_campaign_still_votes_once_its_leader_is_silent() -> None:
    """The server can't lead, but the others need its vote to replace a dead leader.

    Source: thesis 4.2.3 (stickiness ends with the minimum timeout).
    """
    for core in (follower_of_b(), follower_of_b("bc", learners="a")):
        core.step_down_permanently()
        core.step(AppendEntries("b", "a", 1, 1, 1, (), 0, 1))
        flush(core)

        for ticks in range(1, 200):
            core.tick()
            if ticks >= CONFIG.election_ticks_max:
                assert replies(core, pre_vote(2, 1, 1)), f"deaf {ticks} ticks after the last word"

        assert core.leader_id is None
        assert core.role is Role.FOLLOWER


# ---- Check-quorum (thesis 6.2) -----------------------------------------------------------------


def test_leader_without_a_quorum_steps_down_within_the_minimum_election_timeout() -> None:
    """Clients must not keep waiting on a partitioned leader."""
    core = lead()

    tick(core, CONFIG.election_ticks_min - 1)
    assert core.role is Role.LEADER
    core.tick()

    assert (core.role, core.term, core.voted_for) == (Role.FOLLOWER, 1, "a")
    assert core.leader_id is None
    tick(core, CONFIG.election_ticks_min - 1)  # stepping down restarts the election timer
    assert flush(core) == []


each_quorum = pytest.mark.parametrize(
    ("voters", "learners", "answering", "is_majority"),
    [
        ("a", "", "", True),  # a single voter is its own majority
        ("abc", "", "b", True),
        ("abcde", "", "b", False),
        ("abcde", "", "be", True),
        ("abc", "de", "de", False),  # replies from learners do not count
    ],
)


@each_quorum
def test_leader_keeps_leadership_only_while_a_majority_answers(
    voters: str, learners: str, answering: str, is_majority: bool
) -> None:
    """Any reply in the leader's term counts, even a rejection. Source: thesis 6.2, 4.2.1."""
    core = elect(server(voters=voters, learners=learners))

    for _ in range(CONFIG.election_ticks_max * 2):
        for follower in answering:
            core.step(AppendReply(follower, "a", core.term, False, 0, 0, 99, 0, 0))
        core.tick()
        if core.role is not Role.LEADER:
            break

    assert (core.role is Role.LEADER) is is_majority


def test_leader_that_steps_down_permanently_never_runs_for_election_again() -> None:
    """The server still replicates the log as a follower."""
    core = lead()

    core.step_down_permanently()
    tick(core, CONFIG.election_ticks_max * 3)

    assert (core.role, core.leader_id) == (Role.FOLLOWER, None)
    assert flush(core) == []


# ---- Evidence that the leader's process is dead ------------------------------------------------

FAST = RaftConfig(
    heartbeat_ticks=3,
    election_ticks_min=100,
    election_ticks_max=200,
    dead_leader_ticks=10,
    startup_prevote_ticks=5,
    vote_ticks=20,
)


def follower_with_evidence(member_id: str = "a", leader_id: str = "b") -> RaftCore:
    core = server(member_id, config=FAST)
    core.step(heartbeat(sender=leader_id, to=member_id))
    flush(core)
    core.on_leader_died(leader_id)
    return core


def ticks_between_campaigns(core: RaftCore, count: int) -> list[int]:
    pauses: list[int] = []
    since = 0
    while len(pauses) < count:
        core.tick()
        since += 1
        if flush(core):
            pauses.append(since)
            since = 0
    return pauses


def test_followers_campaign_one_after_the_other_soon_after_the_leaders_death() -> None:
    """All followers learn of the death at once, so random timeouts alone would often collide."""
    first, second = follower_with_evidence("a"), follower_with_evidence("c")
    assert (first.role, first.leader_id) == (Role.FOLLOWER, None)

    [first_pause] = ticks_between_campaigns(first, 1)
    [second_pause] = ticks_between_campaigns(second, 1)

    assert first.role is second.role is Role.PRE_CANDIDATE
    assert 2 <= first_pause <= 5
    assert 10 + 2 <= second_pause <= 10 + 5
    # The dead leader "a" is left out of the order, so "b" campaigns first.
    [pause] = ticks_between_campaigns(follower_with_evidence("b", leader_id="a"), 1)
    assert 2 <= pause <= 5


@pytest.mark.parametrize(
    ("voters", "candidates_last", "rank"),
    [("abc", (1, 1), 0), ("abc", (2, 1), 1), ("abcde", (1, 1), 1)],
)
def test_follower_campaigns_sooner_if_another_candidate_cannot_win(
    voters: str, candidates_last: tuple[int, int], rank: int
) -> None:
    core = server("c", voters, log=log_of(1, 1), config=FAST)
    replies(core, heartbeat(sender="b", to="c", last=(2, 1)))
    core.on_leader_died("b")

    replies(core, VoteRequest("a", "c", 2, *candidates_last, pre_vote=True))

    [pause] = ticks_between_campaigns(core, 1)
    assert 10 * rank + 2 <= pause <= 10 * rank + 5


def test_candidate_backs_off_after_repeated_failed_elections() -> None:
    """The pause grows with each failed election, and ends up as the normal election timeout."""
    first = ticks_between_campaigns(follower_with_evidence("a"), DEAD_LEADER_ATTEMPTS_MAX + 2)
    second = ticks_between_campaigns(follower_with_evidence("c"), DEAD_LEADER_ATTEMPTS_MAX + 2)

    for failed in range(1, DEAD_LEADER_ATTEMPTS_MAX):
        low, high = 20 + (2 << failed), 20 + (5 << failed)
        assert low <= first[failed] <= high
        later = 10 << failed
        assert min(low + later, FAST.election_ticks_min) <= second[failed] <= high + later
    for pause in first[DEAD_LEADER_ATTEMPTS_MAX:] + second[DEAD_LEADER_ATTEMPTS_MAX:]:
        assert FAST.election_ticks_min <= pause <= FAST.election_ticks_max


def test_follower_grants_a_pre_vote_immediately_if_it_knows_the_leader_is_dead() -> None:
    """Leader stickiness (thesis 4.2.3) ends as soon as a follower knows that the leader died."""
    core = follower_with_evidence()
    assert replies(core, pre_vote(2)) == [VoteReply("a", "c", 2, True, True)]

    without = server(config=FAST)
    without.step(heartbeat())
    flush(without)
    without.on_leader_died("c")  # c is not the leader

    assert replies(without, pre_vote(2)) == []
    assert without.leader_id == "b"


def test_leader_does_not_step_down_when_told_that_it_has_died() -> None:
    core = lead()

    core.on_leader_died("a")

    assert (core.role, core.leader_id) == (Role.LEADER, "a")


def test_heartbeat_stops_a_follower_from_believing_that_the_leader_died() -> None:
    """If the follower kept its shortened timeout, it would campaign between two heartbeats."""
    core = follower_with_evidence()
    core.step(heartbeat())
    flush(core)

    tick(core, FAST.election_ticks_min - 1)

    assert (core.role, core.leader_id) == (Role.FOLLOWER, "b")


# ---- After a start -----------------------------------------------------------------------------


def started(voters: str = "abc", **state: Any) -> RaftCore:
    """Return a server that has just started and has sent its first pre-vote requests."""
    core = server(voters=voters, config=FAST, **state)
    asked = time_out(core)
    assert [type(message) for message in asked] == [VoteRequest] * (len(voters) - 1)
    return core


def test_freshly_restarted_majority_does_not_depose_a_live_leader() -> None:
    """Servers a and b have just restarted, and have not yet heard from c, which still leads."""
    core = started(log=log_of(1))
    for _ in range(FAST.election_ticks_min - 2 * FAST.startup_prevote_ticks):
        core.step(VoteReply("b", "a", 2, True, True))
        assert core.role is Role.PRE_CANDIDATE
        core.tick()
        flush(core)

    core.step(heartbeat(sender="c"))

    assert (core.role, core.term, core.leader_id) == (Role.FOLLOWER, 1, "c")


def test_node_retries_a_failed_pre_vote_quickly_at_startup() -> None:
    """A voter that refused may agree soon, for example once it learns that its leader died."""
    core = started("abcd")
    for voter, granted in (("b", True), ("c", True), ("d", False)):
        core.step(VoteReply(voter, "a", 1 if granted else 0, granted, True))
    assert core.role is Role.PRE_CANDIDATE

    [pause] = ticks_between_campaigns(core, 1)
    assert pause <= 2 * FAST.startup_prevote_ticks
    core.step(VoteReply("d", "a", 1, True, True))
    assert core.role is Role.PRE_CANDIDATE  # pre-votes of the first attempt no longer count
    core.step(VoteReply("b", "a", 1, True, True))
    core.step(VoteReply("c", "a", 1, True, True))

    assert (core.role, core.term) == (Role.CANDIDATE, 1)


def test_freshly_started_server_repeats_its_pre_vote_at_short_intervals() -> None:
    """At startup, links come up one by one. A dead voter delays the election by one timeout."""
    core = server(config=FAST)
    pauses = []
    while core.role is not Role.CANDIDATE:
        pauses += ticks_between_campaigns(core, 1)
        core.step(VoteReply("b", "a", 1, True, True))  # "c" is down

    assert FAST.election_ticks_min <= sum(pauses) <= FAST.election_ticks_max
    short = [pause for pause in pauses if pause <= 2 * FAST.startup_prevote_ticks]
    assert min(short) >= FAST.startup_prevote_ticks
    assert sum(short) >= FAST.election_ticks_min - 2 * FAST.startup_prevote_ticks
    assert len(pauses) - len(short) <= 1
    assert len(set(short)) > 1  # equal pauses would let two servers collide every time


def test_freshly_started_server_does_not_campaign_right_after_voting() -> None:
    """A new campaign would disrupt the election in which the server has just voted."""
    voter = server(config=FAST)
    voter.step(VoteRequest("b", "a", 1, 0, 0, False))
    candidate = started()
    for other in "bc":
        candidate.step(VoteReply(other, "a", 1, True, True))
    assert candidate.role is Role.CANDIDATE

    for core in (voter, candidate):
        flush(core)
        [pause] = ticks_between_campaigns(core, 1)
        assert FAST.vote_ticks < pause <= FAST.vote_ticks + 2 * FAST.startup_prevote_ticks


def test_freshly_started_server_stops_campaigning_once_it_hears_a_leader() -> None:
    core = started()
    core.step(heartbeat())
    flush(core)

    tick(core, FAST.election_ticks_min - 1)

    assert (core.role, core.leader_id) == (Role.FOLLOWER, "b")


def test_former_leader_waits_a_full_election_timeout_before_campaigning() -> None:
    core = lead(started())
    core.step_down_temporarily()

    tick(core, FAST.election_ticks_min - 1)

    assert core.role is Role.FOLLOWER


def test_node_that_is_not_allowed_to_lead_starts_no_election_at_startup() -> None:
    learner = server("d", learners="d", config=FAST)
    unfit = server(config=FAST)
    unfit.may_campaign = False

    for core in (learner, unfit):
        tick(core, FAST.election_ticks_min - 1)
        assert (core.role, flush(core)) == (Role.FOLLOWER, [])


# ---- Linearizable reads (thesis 6.4) -----------------------------------------------------------


def test_read_waits_until_the_leader_commits_an_entry_of_its_term() -> None:
    """Until then, the leader may not know the cluster's commit index (thesis 6.4, step 1)."""
    core = elect(server(log=log_of(1), term=1))
    reads = Readers(core)
    reads.add("r")
    acknowledge(core, "b", index=1)
    assert core.leadership.confirmed_round == 1  # leadership is confirmed, but the read must wait
    assert reads.take() == []

    acknowledge(core, "b")  # commits the leader's no-op
    assert core.committed_in_own_term

    assert reads.take() == [(2, ["r"])]


def test_read_waits_for_a_heartbeat_round_that_started_after_it_arrived() -> None:
    """Replies to an earlier round prove only that the server led before the read arrived."""
    core = lead()
    tick(core, CONFIG.heartbeat_ticks)
    earlier = core.leadership.round

    reads = Readers(core)
    reads.add("r")
    core.step(AppendReply("b", "a", 1, True, 1, earlier))
    core.step(AppendReply("c", "a", 1, True, 1, earlier))
    assert reads.take() == []
    (message,) = appends(core, "b")
    core.step(AppendReply("b", "a", 1, True, 1, message.round))

    assert reads.take() == [(1, ["r"])]


def test_read_index_is_the_commit_index_at_the_reads_arrival() -> None:
    """A read need not see later commits. Source: thesis 6.4 (steps 2, 4 and 5)."""
    core = lead()
    reads = Readers(core)
    reads.add("r")
    core.propose([b"x"])
    flush(core)

    acknowledge(core, "b")

    assert core.log.commit_index == 2
    assert reads.take() == [(1, ["r"])]
    assert reads.take() == []


def test_reads_that_arrive_during_a_heartbeat_round_share_the_next_round() -> None:
    """One round answers many reads, but only those that arrived before it began (thesis 6.4)."""
    core = lead()
    reads = Readers(core)
    reads.add("first")
    running = core.leadership.round
    reads.add("second")
    reads.add("third")

    core.step(AppendReply("b", "a", 1, True, 1, running))
    assert reads.take() == [(1, ["first"])]
    acknowledge(core, "b")

    assert reads.take() == [(1, ["second", "third"])]


@each_quorum
def test_read_needs_the_answers_of_a_majority_of_the_voters(
    voters: str, learners: str, answering: str, is_majority: bool
) -> None:
    """Only a majority of the voters proves that no other leader was elected (thesis 6.4)."""
    core = lead(server(voters=voters, learners=learners))
    reads = Readers(core)
    reads.add("r")

    acknowledge(core, *answering)

    assert bool(reads.take()) is is_majority


def test_reply_to_a_stale_append_does_not_confirm_a_read() -> None:
    """The rejection carries the new term, although it answers an append of an old term."""
    follower = server("b", term=5)
    (refusal,) = replies(follower, AppendEntries("a", "b", 1, 7, 1, (), 7, 50))
    core = lead(server(term=4))  # the sender of that append, re-elected in term 5
    reads = Readers(core)
    reads.add("r")

    core.step(refusal)

    assert reads.take() == []
    assert core.leadership.progress["b"].next_index == core.log.last_index + 1


@pytest.mark.parametrize("end", ["newer term", "check-quorum", "step_down"])
def test_reelected_leader_does_not_reuse_read_confirmations_of_its_earlier_term(end: str) -> None:
    core = lead(server(log=log_of(1)))
    core.leadership.round_for_read()
    acknowledge(core, "b")
    assert core.leadership.confirmed_round == 1

    if end == "newer term":
        core.step(heartbeat(core.term + 1))
    elif end == "check-quorum":
        tick(core, CONFIG.election_ticks_min)
    else:
        core.step_down_permanently()
        core.may_campaign = True
    assert (core.role, core.leadership.confirmed_round) == (Role.FOLLOWER, 0)
    flush(core)
    elect(core)

    assert core.leadership.round_for_read() > core.leadership.confirmed_round
