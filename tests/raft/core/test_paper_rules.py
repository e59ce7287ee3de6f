"""Tests of the Raft paper's rules for terms, elections, replication and safety.

``tests/raft/core/test_ready.py`` covers durability and message sizes, and
``tests/raft/core/test_thesis_rules.py`` covers pre-vote, check-quorum and reads. Step-by-step
scenarios are in ``tests/raft/scenarios``.
"""

import random
from itertools import pairwise

import pytest

from raft.core.consensus import RaftCore
from raft.core.entries import Entry, EntryKind, HardState
from raft.core.errors import BusyError, NoLeaderError, NotLeaderError
from raft.core.log import RaftLog
from raft.core.messages import AppendReply, ImpossibleMessageError, VoteReply, VoteRequest
from raft.core.ready import RaftConfig, Role
from tests.raft.support.raft_servers import (
    CONFIG,
    Readers,
    acknowledge,
    answer,
    append,
    appends,
    elect,
    flush,
    lead,
    log_of,
    member,
    put_member,
    replies,
    server,
    terms,
    time_out,
)


def request_vote(term: int, last_index: int = 0, last_term: int = 0, by: str = "b") -> VoteRequest:
    return VoteRequest(by, "a", term, last_index, last_term, False)


def votes_for(core: RaftCore, request: VoteRequest) -> bool:
    (reply,) = replies(core, request)
    assert isinstance(reply, VoteReply)
    return reply.granted


def candidate(name: str = "a", voters: str = "abc") -> RaftCore:
    """Return a candidate in term 1 that has saved its own vote and sent its vote requests."""
    core = server(name, voters)
    time_out(core)
    for voter in core.membership.voters:
        if voter != name and core.role is Role.PRE_CANDIDATE:
            core.step(VoteReply(voter, name, 1, True, True))
    flush(core)
    assert core.role is Role.CANDIDATE
    return core


# ---- Terms (paper 5.1) -------------------------------------------------------------------------


@pytest.mark.parametrize("role", [Role.FOLLOWER, Role.CANDIDATE, Role.LEADER])
def test_server_of_any_role_follows_a_newer_term(role: Role) -> None:
    core = server() if role is Role.FOLLOWER else candidate()
    if role is Role.LEADER:
        core = lead()
    assert core.role is role

    core.step(append(7))

    assert (core.role, core.term, core.leader_id) == (Role.FOLLOWER, 7, "b")


def test_reply_to_a_stale_request_carries_the_current_term() -> None:
    """Without an answer, a stale leader or candidate would stay behind for ever."""
    core = server(term=5)

    assert replies(core, append(4, *log_of(4))) == [AppendReply("a", "b", 5, False, 0, 0)]
    assert replies(core, request_vote(4)) == [VoteReply("a", "b", 5, False, False)]
    assert core.log.last_index == 0


def test_replies_of_an_older_term_are_ignored() -> None:
    core = elect(server(log=log_of(1, 1, 1)))

    core.step(AppendReply("b", "a", core.term - 1, True, core.log.last_index, 9))
    core.step(VoteReply("b", "a", core.term - 1, False, False))

    assert core.leadership.progress["b"].match_index == 0
    assert core.leadership.progress["b"].acked_round == 0
    assert core.role is Role.LEADER


# ---- Leader election (paper 5.2) ---------------------------------------------------------------


def test_leader_sends_heartbeats_to_all_at_each_interval() -> None:
    core = lead()
    acknowledge(core, "b", "c")

    for _ in range(CONFIG.heartbeat_ticks - 1):
        core.tick()
        assert not core.leadership.next_append_for_follower("b")
    core.tick()

    for follower in "bc":
        (heartbeat,) = appends(core, follower)
        assert (heartbeat.entries, heartbeat.round) == ((), core.leadership.round)


def test_election_timeout_is_randomized_again_for_every_election() -> None:
    """Different timeouts resolve a split vote quickly."""
    core = server()
    campaigns = [0]
    for now in range(1, 4000):
        core.tick()
        if flush(core):
            campaigns.append(now)

    pauses = [later - earlier for earlier, later in pairwise(campaigns)]
    assert set(pauses) == set(range(CONFIG.election_ticks_min, CONFIG.election_ticks_max + 1))


def test_stepping_down_within_a_term_keeps_the_vote() -> None:
    """A server that forgot its vote could vote twice, and a term could have two leaders."""
    core = candidate()
    core.step(append(1, sender="c"))
    flush(core)
    assert (core.role, core.voted_for) == (Role.FOLLOWER, "a")
    leader = lead()
    leader.step_down_permanently()

    assert leader.voted_for == "a"
    assert not votes_for(leader, request_vote(leader.term, 9, leader.term))


def test_election_timer_resets_on_a_granted_vote_but_not_on_a_refused_one() -> None:
    """Source: paper figure 2."""

    def ticks_left(request: VoteRequest) -> int:
        core = server(log=log_of(1))
        for _ in range(CONFIG.election_ticks_min - 1):
            core.tick()
        replies(core, request)
        for ticks in range(1, 100):
            core.tick()
            if core.role is not Role.FOLLOWER:
                return ticks
        raise AssertionError("never campaigned")

    undisturbed = ticks_left(request_vote(1))  # refused: the candidate's log is too short
    granted = ticks_left(request_vote(2, 1, 1))

    assert granted == undisturbed + CONFIG.election_ticks_min - 1


def test_election_timer_resets_only_on_appends_from_the_current_leader() -> None:
    """A stale leader must not keep the others from an election (paper figure 2)."""
    core = server(term=2)
    for _ in range(CONFIG.election_ticks_max * 3):
        core.tick()
        replies(core, append(2))
    assert (core.role, core.leader_id) == (Role.FOLLOWER, "b")

    for _ in range(CONFIG.election_ticks_max):
        core.tick()
        replies(core, append(1, sender="c"))

    assert core.role is Role.PRE_CANDIDATE


@pytest.mark.parametrize("size", [2, 3, 4, 5])
def test_candidate_wins_with_the_votes_of_a_majority(size: int) -> None:
    """The candidate's own vote counts toward the majority."""
    core = candidate(voters="abcde"[:size])

    for voter in "bcde"[: size // 2]:
        assert core.role is Role.CANDIDATE
        core.step(VoteReply(voter, "a", 1, True, False))

    assert (core.role, core.term) == (Role.LEADER, 1)


def test_single_node_cluster_elects_itself_after_one_tick() -> None:
    """No other leader can exist, so the node need not wait. It still syncs its vote first."""
    core = server(voters="a", log=log_of(3))

    core.tick()
    assert (core.role, core.term) == (Role.CANDIDATE, 4)
    flush(core)

    assert core.role is Role.LEADER


def test_votes_are_counted_by_voter_not_by_message() -> None:
    """The network may deliver a vote twice."""
    core = candidate(voters="abcde")

    for _ in range(5):
        core.step(VoteReply("b", "a", 1, True, False))
    assert (core.role, core.term) == (Role.CANDIDATE, 1)
    core.step(VoteReply("c", "a", 1, True, False))

    assert core.role is Role.LEADER


def test_candidate_refused_by_a_majority_is_a_follower_again() -> None:
    core = candidate()

    core.step(VoteReply("b", "a", 1, False, False))
    assert core.role is Role.CANDIDATE
    core.step(VoteReply("c", "a", 1, False, False))

    assert (core.role, core.term) == (Role.FOLLOWER, 1)


def test_candidate_that_hears_the_leader_of_its_term_follows_it() -> None:
    """A vote that arrives after another server has won must not elect the candidate."""
    core = candidate()

    answer(core, append(1, *log_of(1), sender="c"))
    core.step(VoteReply("b", "a", 1, True, False))

    assert (core.role, core.leader_id, core.log.last_index) == (Role.FOLLOWER, "c", 1)


def test_append_from_a_second_leader_in_the_same_term_is_rejected() -> None:
    """Each term has at most one leader (paper figure 3)."""
    follower, leader = server(), lead()
    follower.step(append(1, sender="b"))

    for core in (follower, leader):
        with pytest.raises(ImpossibleMessageError, match="two leaders"):
            core.step(append(1, *log_of(1), sender="c"))

    assert (follower.leader_id, follower.log.last_index) == ("b", 0)
    assert leader.role is Role.LEADER


def test_leader_rejects_an_acknowledgement_of_something_it_never_sent() -> None:
    """Such an acknowledgement must neither advance the commit index nor confirm a read."""
    core = lead()
    core.propose([b"x"])
    reads = Readers(core)
    reads.add("r")

    for match_index, round_ in ((core.log.last_index + 1, 0), (0, core.leadership.round + 1)):
        with pytest.raises(ImpossibleMessageError, match="not sent"):
            core.step(AppendReply("b", "a", core.term, True, match_index, round_))

    assert core.log.commit_index < core.log.last_index
    assert reads.take() == []


# ---- Log replication (paper 5.3) ---------------------------------------------------------------


@pytest.mark.parametrize("size", [2, 3, 4, 5])
def test_entry_is_committed_once_a_majority_holds_it(size: int) -> None:
    """The leader's own copy counts toward the majority."""
    core = elect(server(voters="abcde"[:size]))
    index = core.propose([b"x"])
    flush(core)

    for follower in "bcde"[: size // 2]:
        assert core.log.commit_index == 0
        acknowledge(core, follower)

    assert core.log.commit_index == index


def test_only_committed_entries_are_handed_to_the_state_machine() -> None:
    """Entries after the commit index must not be applied (paper figure 2)."""
    core = server()
    answer(core, append(1, *log_of(1, 1, 1), commit=2))

    assert core.entries_to_apply(1, 1 << 20) == tuple(log_of(1, 1))
    core.applied_to(2)
    assert core.entries_to_apply(3, 1 << 20) == ()
    with pytest.raises(AssertionError):
        core.applied_to(3)


def test_restarted_server_applies_nothing_until_it_learns_the_commit_index() -> None:
    """The commit index is not persisted, and an uncommitted entry on disk may still be replaced.

    Source: paper figure 2 (state).
    """
    entries = log_of(1, 1, 1)
    log = RaftLog(3, [(1, 1)], entries[2:])
    core = RaftCore("a", CONFIG, log, HardState(1, None), [], random.Random(1))

    assert core.entries_to_apply(1, 1 << 20) == ()
    core.step(append(1, after=(3, 1), commit=1, heartbeat=1))
    assert core.entries_to_apply(1, 1 << 20) is None  # None means: read the entry from disk


def test_follower_refuses_leader_only_operations_and_names_the_leader() -> None:
    core = server()
    for request in (
        lambda: core.propose([b"x"]),
        core.read_index,
        lambda: core.transfer_leadership_to("b"),
        lambda: put_member(core, member("d", voter=False)),
    ):
        with pytest.raises(NoLeaderError):
            request()
    core.step(append(1, sender="b"))

    with pytest.raises(NotLeaderError) as refused:
        core.propose([b"x"])

    assert refused.value.leader == member("b")
    assert core.log.last_index == 0


@pytest.mark.parametrize(
    ("prev", "hint"),
    [
        ((7, 3), (5, 3)),  # past the follower's log: the hint is its last entry
        ((5, 5), (5, 3)),  # the follower's term there is older: the hint is that entry
        ((5, 2), (2, 1)),  # the follower's terms are newer: the hint skips those entries
        ((3, 1), (2, 1)),
    ],
)
def test_follower_rejects_a_mismatching_append_with_a_conflict_hint(
    prev: tuple[int, int], hint: tuple[int, int]
) -> None:
    """The hint is an (index, term) at which the logs may match. It lets the leader skip terms."""
    core = server(log=log_of(1, 1, 3, 3, 3), term=5)

    reply = answer(core, append(5, Entry(prev[0] + 1, 5, EntryKind.NOOP, b""), after=prev))

    assert (reply.success, reply.prev_index) == (False, prev[0])
    assert (reply.hint_index, reply.hint_term) == hint
    assert core.log.last_index == 5


def test_follower_truncates_its_log_from_the_first_conflicting_entry() -> None:
    """Source: paper 5.3, figure 2 (AppendEntries, receiver 3 and 4)."""
    core = server(log=log_of(1, 1, 2, 2))
    new = Entry(3, 4, EntryKind.COMMAND, b"new")

    reply = answer(core, append(4, log_of(1, 1)[1], new, after=(1, 1)))

    assert (reply.success, reply.match_index) == (True, 3)
    assert terms(core) == [1, 1, 4]
    assert core.truncated_count == 2


@pytest.mark.parametrize(
    ("after", "entries", "leader_commit", "expected"),
    [
        ((2, 1), 0, 9, 2),  # a heartbeat proves a match only up to its previous index
        ((1, 1), 1, 9, 2),
        ((4, 1), 0, 3, 3),
        ((4, 1), 0, 0, 1),  # the commit index never decreases
    ],
)
def test_follower_commits_only_entries_known_to_match_the_leader(
    after: tuple[int, int], entries: int, leader_commit: int, expected: int
) -> None:
    """The commit index rises to min(leaderCommit, index of last new entry) (paper figure 2)."""
    log = log_of(1, 1, 1, 1)
    core = server(log=log)
    answer(core, append(2, after=(1, 1), commit=1, heartbeat=1))

    new = log[after[0] : after[0] + entries]
    answer(core, append(2, *new, after=after, commit=leader_commit, heartbeat=1))

    assert core.log.commit_index == expected


def test_committed_entry_is_never_replaced() -> None:
    """Only a broken leader would try this, so the follower rejects the append (paper figure 3)."""
    core = server()
    answer(core, append(1, *log_of(1), commit=1))

    with pytest.raises(ImpossibleMessageError, match="replace 1, a committed entry"):
        core.step(append(2, Entry(1, 2, EntryKind.NOOP, b"")))

    assert terms(core) == [1]


def test_match_index_never_goes_back() -> None:
    """Replies can be reordered, but entries that a follower has acknowledged stay on its disk."""
    core = lead()
    index = core.propose([b"x", b"y"]) + 1
    appends(core, "b")

    acknowledge(core, "b", index=index)
    acknowledge(core, "b", index=1)

    assert core.leadership.progress["b"].match_index == index
    assert core.leadership.progress["b"].next_index == index + 1


def test_stale_append_rejection_does_not_lower_next_index() -> None:
    """The follower sent this rejection before it acknowledged the same entries."""
    core = lead()
    match_index = core.leadership.progress["b"].match_index

    core.step(AppendReply("b", "a", core.term, False, 0, 0, match_index, 0, 0))

    assert core.leadership.progress["b"].next_index == match_index + 1
    assert appends(core, "b") == []


def test_leader_raises_an_alarm_for_a_follower_that_lost_acknowledged_entries() -> None:
    """A follower loses entries if an old copy of its directory is restored, or its disk lies.

    Its match index must not go back, because entries were committed on its acknowledgement.
    """
    core = lead()
    match_index = core.leadership.progress["b"].match_index
    refusal = AppendReply("b", "a", core.term, False, 0, core.leadership.round, match_index, 0, 0)
    core.step(refusal)
    # This rejection may be older than b's acknowledgement, so it proves nothing.
    assert (core.take_log_events(), core.leadership.alarms) == ([], {})

    for _ in range(core.config.heartbeat_ticks):
        core.tick()
    core.step(refusal._replace(round=core.leadership.round))
    core.step(refusal._replace(round=core.leadership.round))

    [trouble] = core.leadership.alarms.values()
    assert "b has lost entries that it had acknowledged" in trouble
    assert core.take_log_events() == [trouble]
    assert core.leadership.progress["b"].match_index == match_index
    acknowledge(core, "c")
    assert core.role is Role.LEADER


def lose_acknowledged_entries(leader: RaftCore, follower: str) -> None:
    """Have the follower reject, in a new heartbeat round, an index that it has acknowledged."""
    for _ in range(leader.config.heartbeat_ticks):
        leader.tick()
    index, round_ = leader.log.last_index, leader.leadership.round
    leader.step(AppendReply(follower, "a", leader.term, False, 0, round_, index, 0, 0))


def test_leadership_is_not_transferred_to_a_follower_that_lost_acknowledged_entries() -> None:
    core = lead()
    assert core.list_transferees() == ["b", "c"]

    lose_acknowledged_entries(core, "b")

    assert core.list_transferees() == ["c"]
    with pytest.raises(BusyError, match="can take over"):
        core.transfer_leadership_to("b")


def test_follower_that_lost_acknowledged_entries_adds_no_fault_tolerance() -> None:
    core = lead()
    assert core.failures_tolerated == 1

    lose_acknowledged_entries(core, "b")

    assert core.failures_tolerated == 0


def test_reply_of_a_non_member_is_ignored() -> None:
    core = lead()

    core.step(AppendReply("z", "a", core.term, True, 1, 1))

    assert "z" not in core.leadership.progress


def test_leader_backtracks_by_whole_terms_after_a_rejected_append() -> None:
    """Repairing hundreds of conflicting entries takes only a few messages (paper 5.3)."""
    leader = elect(server("a", log=log_of(*[1] * 3, *[4] * 300)))
    follower = server("b", log=log_of(*[1] * 3, *[2] * 200, *[3] * 200))

    rounds = 0
    while leader.leadership.progress["b"].match_index < leader.log.last_index:
        rounds += 1
        (message,) = appends(leader, "b")
        leader.step(answer(follower, message))

    assert rounds <= 4
    assert terms(follower) == terms(leader)


FIGURE_7 = {
    "a": [1, 1, 1, 4, 4, 5, 5, 6, 6],
    "b": [1, 1, 1, 4],
    "c": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
    "d": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
    "e": [1, 1, 1, 4, 4, 4, 4],
    "f": [1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
}


@pytest.mark.parametrize("case", FIGURE_7)
def test_leader_repairs_every_follower_log_of_raft_paper_figure_7(case: str) -> None:
    """Source: paper figure 7."""
    leader_log = log_of(1, 1, 1, 4, 4, 5, 5, 6, 6, 6)
    leader = elect(server("a", "abc", log=leader_log, term=7))
    follower = server("b", "abc", log=log_of(*FIGURE_7[case]), term=7)

    for _ in range(10):
        for message in appends(leader, "b"):
            for reply in replies(follower, message):
                leader.step(reply)

    assert terms(follower) == [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 8]
    assert leader.leadership.progress["b"].match_index == 11


# ---- Safety (paper 5.4) ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("last_index", "last_term", "granted"),
    [(2, 2, True), (3, 2, True), (1, 2, False), (1, 3, True), (9, 1, False)],
)
def test_vote_is_denied_to_a_log_that_is_less_up_to_date(
    last_index: int, last_term: int, granted: bool
) -> None:
    """This rule ensures that every leader has all committed entries (paper 5.4.1)."""
    core = server(log=log_of(1, 2))

    assert votes_for(core, request_vote(4, last_index, last_term)) is granted
    assert core.term == 4


def test_leader_does_not_commit_entries_of_older_terms_by_counting_replicas() -> None:
    """An entry of an older term can still be replaced, even if a majority has it.

    Source: paper 5.4.2, figure 8.
    """
    core = elect(server(log=log_of(1, 2), term=3))

    acknowledge(core, "b", "c", index=2)
    assert core.log.commit_index == 0
    acknowledge(core, "b", index=3)

    assert core.log.commit_index == 3


def test_heartbeat_interval_must_be_shorter_than_the_election_timeout() -> None:
    """Source: paper 5.6."""
    with pytest.raises(ValueError, match="heartbeat"):
        RaftConfig(heartbeat_ticks=10, election_ticks_min=10, election_ticks_max=20)
