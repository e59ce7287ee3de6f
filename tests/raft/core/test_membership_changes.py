"""Tests of membership changes (thesis chapter 4): members join, are promoted, move and leave.

See also ``scenarios/learner*.txt`` and ``scenarios/removal*.txt``.
"""

from dataclasses import replace

import pytest

from raft.core.consensus import RaftCore
from raft.core.entries import Entry, EntryKind
from raft.core.errors import BusyError
from raft.core.membership import VOTERS_MAX, Member, Membership, Snapshot
from raft.core.messages import (
    AppendEntries,
    AppendReply,
    DiskSpace,
    SnapshotOutcome,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from raft.core.ready import Role, SnapshotDue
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
    membership,
    put_member,
    remove_member,
    replies,
    server,
    time_out,
)


def tick(core: RaftCore, count: int) -> None:
    for _ in range(count):
        core.tick()


def tick_heard(core: RaftCore, count: int, *heard: str) -> None:
    """Tick ``count`` times, while the followers in ``heard`` acknowledge the whole log."""
    for _ in range(count):
        core.tick()
        flush(core)
        acknowledge(core, *heard)


def change(index: int, term: int, members: Membership) -> Entry:
    return Entry(index, term, EntryKind.MEMBERSHIP, members.encode())


def decoded(entry: Entry) -> Membership:
    assert entry.kind is EntryKind.MEMBERSHIP
    return Membership.decode(entry.data)


def leader_with_learner() -> RaftCore:
    """Return the leader of voters a, b and c, just after it has added the empty learner d."""
    core = lead()
    put_member(core, member("d", voter=False))
    flush(core)
    for follower in "bc":
        appends(core, follower)
    acknowledge(core, "b", "c")
    return core


# ---- Learners (thesis 4.2.1) -------------------------------------------------------------------


@pytest.mark.parametrize(("voters", "learners"), [("bc", "a"), ("bc", "")])
def test_learner_and_non_member_never_campaign(voters: str, learners: str) -> None:
    """A server without a vote can't become the leader, whatever the others would answer."""
    core = server(voters=voters, learners=learners)

    tick(core, CONFIG.election_ticks_max * 5)
    for voter in "bc":
        core.step(VoteReply(voter, "a", 1, True, True))

    assert (core.role, core.term) == (Role.FOLLOWER, 0)


def test_learner_without_a_leader_probes_the_voters_with_pre_votes() -> None:
    """If the learner was removed meanwhile, the pre-vote prompts the leader to tell it so."""
    asking, fresh = server("d", learners="d"), server("d", "")

    tick(asking, CONFIG.election_ticks_max)
    tick(fresh, CONFIG.election_ticks_max)  # a server without a membership has nobody to ask

    assert flush(asking) == [VoteRequest("d", to, 1, 0, 0, True) for to in "abc"]
    assert flush(fresh) == []


def test_votes_of_learners_and_non_members_are_not_counted() -> None:
    core = server(learners="d")
    assert {message.to for message in time_out(core)} == {"b", "c"}

    for voter in "dz":
        core.step(VoteReply(voter, "a", 1, True, True))
    assert (core.role, core.term) == (Role.PRE_CANDIDATE, 0)
    replies(core, VoteReply("b", "a", 1, True, True))
    for voter in "dz":
        core.step(VoteReply(voter, "a", 1, True, False))

    assert core.role is Role.CANDIDATE


def test_server_accepts_vote_requests_and_appends_from_unknown_members() -> None:
    """The server may not yet have the membership that includes the sender (thesis 4.1)."""
    fresh = server("z", "")

    assert replies(fresh, VoteRequest("q", "z", 1, 0, 0, False)) == [
        VoteReply("z", "q", 1, True, False)
    ]
    fresh.step(AppendEntries("q", "z", 1, 0, 0, tuple(log_of(1)), 1, 1))

    assert (fresh.leader_id, fresh.log.commit_index) == ("q", 1)


def test_learner_is_not_promoted_during_a_leadership_transfer() -> None:
    core = leader_with_learner()
    core.transfer_leadership_to("b")
    acknowledge(core, "b", "c", "d")

    core.tick()
    assert core.membership == membership("abc", "d")
    for _ in range(CONFIG.election_ticks_min):  # b does not take over
        acknowledge(core, "b", "c", "d")
        core.tick()

    assert core.membership == membership("abcd")


def test_learner_with_an_incomplete_log_is_not_promoted() -> None:
    """A catch-up round ends only when the learner has all entries that existed at its start.

    Source: thesis 4.2.1.
    """
    core = leader_with_learner()
    before = core.log.last_index

    acknowledge(core, "d", index=before - 1)
    core.tick()

    assert not core.membership.is_voter("d")
    assert core.log.last_index == before


def test_learner_that_died_after_catching_up_is_not_promoted() -> None:
    """The learner caught up while another change was pending, and has been silent since."""
    core = leader_with_learner()
    put_member(core, member("e", voter=False))  # this pending change blocks d's promotion
    flush(core)
    acknowledge(core, "d")
    for _ in range(CONFIG.election_ticks_min + 1):
        acknowledge(core, "b", "c", index=core.log.commit_index)
        core.tick()

    acknowledge(core, "b", "c")
    tick(core, 3)  # d is caught up, but now silent

    assert not core.membership.is_voter("d")


def test_permanent_learner_is_neither_promoted_nor_dropped() -> None:
    config = replace(CONFIG, learner_ticks_max=50, catch_up_ticks_max=200)
    core = lead(server(config=config))
    put_member(core, member("d", voter=False, stays_learner=True))
    flush(core)
    acknowledge(core, "b", "c", "d")

    tick_heard(core, CONFIG.election_ticks_max * 3, "b", "c", "d")
    tick_heard(core, config.catch_up_ticks_max + 1, "b", "c")

    assert core.membership == membership("abc").with_member(
        member("d", voter=False, stays_learner=True)
    )


SHORT_LEARNER_TIMEOUT = replace(CONFIG, learner_ticks_max=50)


def leader_with_silent_learner(learner: Member) -> RaftCore:
    """Return a leader whose learner has been silent for one tick less than the timeout."""
    core = lead(server(config=SHORT_LEARNER_TIMEOUT))
    put_member(core, learner)
    flush(core)
    acknowledge(core, "b", "c")
    tick_heard(core, SHORT_LEARNER_TIMEOUT.learner_ticks_max - 1, "b", "c")
    return core


@pytest.mark.parametrize("sign", ["an append reply", "a snapshot reply"])
def test_lagging_learner_is_not_removed_while_it_still_replies(sign: str) -> None:
    """Catching up can take long if the state is large."""
    core = leader_with_silent_learner(member("d", voter=False))
    if sign == "an append reply":
        acknowledge(core, "d", index=0)
    else:
        core.step(SnapshotReply("d", "a", core.term, 1, 9, SnapshotOutcome.MORE))

    tick_heard(core, SHORT_LEARNER_TIMEOUT.learner_ticks_max - 1, "b", "c")

    assert core.membership.get("d") is not None
    assert core.take_log_events() == []


def test_learner_that_replies_but_never_catches_up_is_eventually_dropped() -> None:
    """Such a learner would cost the leader work forever (thesis 4.2.1)."""
    timeout_ticks = 200
    core = lead(server(config=replace(SHORT_LEARNER_TIMEOUT, catch_up_ticks_max=timeout_ticks)))
    put_member(core, member("d", voter=False))
    flush(core)
    acknowledge(core, "b", "c")

    for tick_count in range(timeout_ticks):
        assert core.membership.get("d") is not None, tick_count
        acknowledge(core, "d", index=0)
        tick_heard(core, 1, "b", "c")

    assert core.membership == membership("abc")
    [notice] = core.take_log_events()
    assert "learner d is dropped: it can't catch up" in notice


CATCH_UP_TICKS = 200


def send_long_snapshot(core: RaftCore) -> None:
    """Have the learner d install a snapshot, which takes longer than the catch-up timeout."""
    core.leadership.progress["d"].become_snapshot()
    core.leadership.snapshot_started("d")
    for _ in range(CATCH_UP_TICKS + 1):
        core.step(SnapshotReply("d", "a", core.term, 1, 9, SnapshotOutcome.MORE))
        tick_heard(core, 1, "b", "c")
    core.leadership.snapshot_ended("d", 1)
    tick_heard(core, 1, "b", "c")


def leader_after_long_snapshot() -> RaftCore:
    core = lead(server(config=replace(CONFIG, catch_up_ticks_max=CATCH_UP_TICKS)))
    put_member(core, member("d", voter=False))
    flush(core)
    acknowledge(core, "b", "c")
    send_long_snapshot(core)
    return core


def test_learner_whose_first_snapshot_takes_long_is_promoted() -> None:
    core = leader_after_long_snapshot()

    tick_heard(core, 3, "b", "c", "d")

    assert core.membership.is_voter("d")


def test_learner_that_repeatedly_needs_a_snapshot_is_removed() -> None:
    core = leader_after_long_snapshot()
    assert core.membership.get("d") is not None

    send_long_snapshot(core)

    assert core.membership.get("d") is None


def test_unresponsive_learner_is_not_removed_during_another_membership_change() -> None:
    """Only one membership change may be pending at a time (thesis 4.1)."""
    core = leader_with_silent_learner(member("d", voter=False))
    put_member(core, member("b")._replace(port=1))

    core.tick()
    assert core.membership.get("d") is not None
    flush(core)
    acknowledge(core, "b", "c")
    core.tick()

    assert core.membership.get("d") is None
    [notice] = core.take_log_events()
    assert "If 127.0.0.1 with peer port 8000 is not its address" in notice


# ---- Changes, one at a time (thesis 4.1) -------------------------------------------------------


def test_membership_takes_effect_when_it_is_appended() -> None:
    """Neither the leader nor a follower waits for the entry to be committed."""
    leader = lead()
    put_member(leader, member("d", voter=False))
    assert leader.membership == membership("abc", "d")
    assert "d" in leader.leadership.progress

    follower = server("b")
    (message,) = appends(leader, "b")
    prefix = leader.log.entries(1, 1 << 20) or ()
    follower.step(AppendEntries("a", "b", 1, 0, 0, prefix, 0, 1))

    assert message.entries == prefix[1:]
    assert follower.membership == membership("abc", "d")


def test_membership_is_rolled_back_when_its_entry_is_truncated() -> None:
    core = server()
    entry = Entry(1, 1, EntryKind.MEMBERSHIP, membership("abc", "d").encode())
    core.step(AppendEntries("b", "a", 1, 0, 0, (entry,), 0, 1))
    assert core.membership == membership("abc", "d")

    other = Entry(1, 2, EntryKind.NOOP, b"")
    core.step(AppendEntries("c", "a", 2, 0, 0, (other,), 0, 1))

    assert core.membership == membership("abc")


def test_new_leader_must_commit_an_entry_before_it_changes_the_membership() -> None:
    """Without this rule, two leaders could use disjoint majorities (thesis 4.1)."""
    core = elect(server())
    with pytest.raises(BusyError):
        put_member(core, member("d", voter=False))

    acknowledge(core, "b")

    assert put_member(core, member("d", voter=False)) == 2


def test_only_one_membership_change_may_be_pending_at_a_time() -> None:
    core = lead()
    put_member(core, member("d", voter=False))
    flush(core)
    with pytest.raises(BusyError):
        put_member(core, member("e", voter=False))

    acknowledge(core, "b")

    assert put_member(core, member("e", voter=False)) == 3


def test_new_leader_promotes_a_learner_that_an_earlier_leader_added() -> None:
    """The promotion raises the quorum at once, from two of three voters to three of four."""
    core = lead(server(learners="d"))

    core.tick()
    assert core.membership == membership("abcd")
    flush(core)
    acknowledge(core, "b")
    assert core.log.commit_index == core.log.last_index - 1
    acknowledge(core, "d")

    assert core.log.commit_index == core.log.last_index


def test_member_can_change_its_address() -> None:
    core = lead()
    moved = member("b")._replace(host="10.0.0.2", port=1, peer_port=2)

    index = put_member(core, moved)

    assert core.membership.get("b") == moved
    assert core.membership.voters == ("a", "b", "c")
    (entry,) = core.log.entries(index, 1 << 20) or ()
    assert decoded(entry) == core.membership


# ---- Refused changes -----------------------------------------------------------------------------


def test_new_member_is_refused_if_its_name_or_address_is_taken() -> None:
    members = membership("abc")

    assert "the name a is taken" in members.reason_not_to_add(member("x")._replace(node_id="a"))
    assert "the address 127.0.0.1:7000 is taken" in members.reason_not_to_add(member("x"))
    assert members.reason_not_to_add(member("x")._replace(port=1)) == ""


def test_two_members_cannot_have_the_same_address() -> None:
    """A member that moves does not conflict with its own name or address."""
    alone = Membership((member("a"), member("b")._replace(port=1)))

    assert alone.reason_not_to_add(member("a")._replace(peer_port=9)) == ""
    assert "is taken by b" in alone.reason_not_to_add(member("a")._replace(port=1))


def test_eighth_voter_is_refused() -> None:
    full = Membership(tuple(member(f"n{i}")._replace(port=i) for i in range(VOTERS_MAX)))

    assert "at most 7 voters" in full.reason_not_to_add(member("x", voter=False))
    assert full.reason_not_to_add(member("x", voter=False, stays_learner=True)) == ""
    assert full.reason_not_to_add(member("n1")._replace(port=99)) == ""


def test_removing_a_non_member_or_the_only_voter_is_refused() -> None:
    members = membership("a", "d")

    assert "no member x" in members.reason_not_to_remove("x")
    assert "only voter" in members.reason_not_to_remove("a")
    assert members.reason_not_to_remove("d") == ""


def test_membership_is_decoded_from_both_the_current_and_the_older_format() -> None:
    members = membership("a", "d").with_member(member("e", voter=False, stays_learner=True))
    older = members.encode().replace(b'"stays_learner": false, ', b"")

    assert Membership.decode(members.encode()) == members
    assert Membership.decode(older) == members


# ---- Removal (thesis 4.2.2) --------------------------------------------------------------------


@pytest.mark.parametrize(("removed", "left"), [("c", "ab"), ("a", "bc")])
def test_removed_member_leaves_the_quorum_as_soon_as_the_entry_is_appended(
    removed: str, left: str
) -> None:
    """Both remaining voters are needed for a commit, even if the leader removed itself."""
    core = lead()
    index = remove_member(core, removed)
    flush(core)
    assert core.membership == membership(left)

    acknowledge(core, "c" if removed == "c" else "b")
    assert (core.log.commit_index, core.role) == (index - 1, Role.LEADER)
    acknowledge(core, "b" if removed == "c" else "c")

    assert core.log.commit_index == index


def test_leader_that_removes_itself_steps_down_when_that_is_committed() -> None:
    """The leader must stay until then, as it may be the only server that can commit the entry."""
    core = lead()
    remove_member(core, "a")
    flush(core)
    core.propose([b"still leading"])
    flush(core)
    tick_heard(core, CONFIG.heartbeat_ticks)
    assert core.role is Role.LEADER and not core.is_removed

    acknowledge(core, "b", "c")

    assert (core.role, core.leader_id, core.is_removed) == (Role.FOLLOWER, None, True)
    assert flush(core) == [TimeoutNow("a", "b", core.term)], "its heir need not wait"
    tick(core, CONFIG.election_ticks_max * 3)
    assert flush(core) == []


def test_leader_that_removes_itself_no_longer_counts_itself_in_the_quorum() -> None:
    """Only the remaining voters count for check-quorum and reads (thesis 4.2.2, 6.2, 6.4)."""
    core = lead(server(voters="ab"))
    remove_member(core, "a")
    reads = Readers(core)
    reads.add("r")
    assert reads.take() == []  # the leader alone can no longer confirm a read

    tick(core, CONFIG.election_ticks_min)

    assert core.role is not Role.LEADER


@pytest.mark.parametrize(
    ("own", "others", "left"),
    [
        (DiskSpace.PLENTY, (DiskSpace.PLENTY, DiskSpace.NONE), DiskSpace.PLENTY),
        (DiskSpace.PLENTY, (DiskSpace.LOW, DiskSpace.LOW), DiskSpace.LOW),
        (DiskSpace.PLENTY, (DiskSpace.NONE, DiskSpace.LOW), DiskSpace.LOW),
        (DiskSpace.PLENTY, (DiskSpace.NONE, DiskSpace.NONE), DiskSpace.NONE),
        (DiskSpace.LOW, (DiskSpace.PLENTY, DiskSpace.PLENTY), DiskSpace.LOW),
        (DiskSpace.NONE, (DiskSpace.PLENTY, DiskSpace.PLENTY), DiskSpace.NONE),
    ],
)
def test_cluster_is_out_of_disk_space_if_the_leader_or_a_majority_is(
    own: DiskSpace, others: tuple[DiskSpace, DiskSpace], left: DiskSpace
) -> None:
    """Followers report their free disk space in every append reply."""
    core = lead()
    core.disk_space = own

    for follower, disk_space in zip("bc", others, strict=True):
        core.step(
            AppendReply(
                follower, "a", core.term, True, 1, core.leadership.round, disk_space=disk_space
            )
        )

    assert core.leadership.effective_disk_space(core.disk_space) is left


def test_follower_reports_its_free_disk_space_with_each_reply() -> None:
    core = server()
    core.disk_space = DiskSpace.LOW

    agreed = answer(core, append(1, heartbeat=1))
    refused = answer(core, append(1, after=(9, 1)))

    assert (agreed.disk_space, refused.disk_space) == (DiskSpace.LOW, DiskSpace.LOW)


def test_pending_read_completes_when_the_member_it_waits_for_is_removed() -> None:
    """After the removal, the leader alone is a majority. Source: thesis 4.2.2, 6.4."""
    core = lead(server(voters="ab"))
    reads = Readers(core)
    reads.add("r")
    assert reads.take() == []

    remove_member(core, "b")

    assert reads.take() == [(1, ["r"])]


def test_member_removal_that_would_leave_no_live_majority_is_refused() -> None:
    """The removal would take effect at once, and could then be neither committed nor undone.

    Source: thesis 4.1 (a change takes effect when it is appended).
    """
    core = lead()
    tick_heard(core, CONFIG.election_ticks_min, "b")  # c is dead

    with pytest.raises(BusyError, match="only 1 answer now, and 2 are needed"):
        remove_member(core, "b")

    assert remove_member(core, "c") == core.log.last_index


# ---- Notifying the removed server (thesis 4.2.2) -------------------------------------------------


def leader_that_removed_c() -> RaftCore:
    """Return a leader that has committed the removal of c, and has not heard from c since."""
    core = lead()
    remove_member(core, "c")
    flush(core)
    acknowledge(core, "b")
    return core


def follower_c() -> RaftCore:
    """Return follower c, whose log holds only the no-op of leader a."""
    core = server("c", log=[Entry(1, 1, EntryKind.NOOP, b"")])
    replies(core, AppendEntries("a", "c", 1, 1, 1, (), 1, 1))
    return core


def bring_up_to_date(leader: RaftCore, follower: RaftCore) -> None:
    """Exchange appends and replies until the follower has the leader's log."""
    for _ in range(6):
        for message in appends(leader, follower.member_id):
            for reply in replies(follower, message):
                leader.step(reply)


def test_leader_stops_replicating_to_a_removed_server_after_a_timeout() -> None:
    """A removed server is often gone for good, so the leader must not keep trying."""
    core = leader_that_removed_c()
    tick_heard(core, CONFIG.election_ticks_max * 2 - 1, "b")
    assert "c" in core.leadership.progress

    tick_heard(core, 1, "b")

    assert "c" not in core.leadership.progress
    assert not core.leadership.next_append_for_follower("c")


def test_leader_replicates_to_a_removed_server_until_the_removal_commits() -> None:
    core = lead()
    remove_member(core, "c")
    for _ in range(CONFIG.election_ticks_max * 3):
        acknowledge(core, "b", index=1)
        core.tick()

    assert core.role is Role.LEADER
    assert "c" in core.leadership.progress


def test_removed_server_keeps_getting_entries_while_it_is_catching_up() -> None:
    core = lead(server(log=log_of(*[1] * 8)))
    core.leadership.progress["c"].match_index = 2
    remove_member(core, "c")
    flush(core)
    acknowledge(core, "b")

    for index in (5, 9):
        tick_heard(core, CONFIG.election_ticks_max * 2 - 1, "b")
        acknowledge(core, "c", index=index)
        tick_heard(core, 1, "b")
        assert "c" in core.leadership.progress
    tick_heard(core, CONFIG.election_ticks_max * 2, "b")

    assert "c" not in core.leadership.progress


@pytest.mark.parametrize("sign", ["it campaigns", "it connects"])
def test_removed_server_that_returns_later_learns_of_its_removal(sign: str) -> None:
    """The leader notices the server by its vote request or its new connection (thesis 4.2.3)."""
    leader, removed = leader_that_removed_c(), follower_c()
    tick_heard(leader, CONFIG.election_ticks_max * 2, "b")
    assert "c" not in leader.leadership.progress

    if sign == "it campaigns":
        for request in time_out(removed):
            if request.to == "a":
                assert replies(leader, request) == []
    else:
        leader.leadership.on_connected("c")
    tick(leader, CONFIG.heartbeat_ticks)
    bring_up_to_date(leader, removed)

    assert (leader.role, leader.term) == (Role.LEADER, 1)
    assert removed.is_removed


def test_removed_server_behind_the_compacted_log_is_sent_a_snapshot() -> None:
    core = leader_that_removed_c()
    core.compacted_to(3)
    core.leadership.on_connected("c")
    core.leadership.progress["c"].match_index = 0
    core.leadership.progress["c"].probe_from(1)
    core.leadership.on_connected("c")
    assert core.leadership.next_append_for_follower("c").entries == ()  # the heartbeat
    assert isinstance(core.leadership.next_append_for_follower("c"), SnapshotDue)
    core.leadership.snapshot_started("c")

    tick_heard(core, CONFIG.election_ticks_max * 4, "b")
    assert "c" in core.leadership.progress
    core.leadership.snapshot_ended("c", 2)
    tick_heard(core, CONFIG.election_ticks_max * 2 - 1, "b")
    assert "c" in core.leadership.progress
    tick_heard(core, 1, "b")

    assert "c" not in core.leadership.progress


def test_server_learns_of_its_removal_from_a_snapshot_that_omits_it() -> None:
    core = follower_c()
    core.restore(Snapshot(9, 1, membership("ab"), 7))

    assert core.is_removed


def test_server_not_yet_added_does_not_consider_itself_removed() -> None:
    """The memberships from before a server joined omit it too, but they are not a removal."""
    fresh = server("d", "")
    assert not fresh.is_removed
    founded = change(1, 1, membership("abc"))
    added = change(2, 1, membership("abc", "d"))

    replies(fresh, AppendEntries("a", "d", 1, 0, 0, (founded,), 1, 1))
    assert not fresh.is_removed
    fresh.restore(Snapshot(2, 1, membership("abc"), 1))
    assert not fresh.is_removed
    fresh = server("d", "")
    replies(fresh, AppendEntries("a", "d", 1, 0, 0, (founded, added), 2, 1))

    assert fresh.membership == membership("abc", "d")
    assert not fresh.is_removed


def test_server_does_not_consider_itself_removed_until_the_removal_commits() -> None:
    """An uncommitted removal can be rolled back, as happens here (thesis 4.1)."""
    core = follower_c()
    replies(core, AppendEntries("a", "c", 1, 1, 1, (change(2, 1, membership("ab")),), 1, 1))
    assert core.membership == membership("ab")
    assert not core.is_removed

    noop = Entry(2, 2, EntryKind.NOOP, b"")
    replies(core, AppendEntries("b", "c", 2, 1, 1, (noop,), 2, 1))

    assert core.membership == membership("abc")
    assert not core.is_removed


@pytest.mark.parametrize("by", ["the log", "a state"])
def test_server_whose_addition_was_rolled_back_does_not_consider_itself_removed(by: str) -> None:
    """The addition was never committed, so the server was never a member (thesis 4.1)."""
    core = server("d", "")
    founded = change(1, 1, membership("abc"))
    added = change(2, 1, membership("abc", "d"))
    replies(core, AppendEntries("a", "d", 1, 0, 0, (founded, added), 1, 1))

    if by == "the log":
        noop = Entry(2, 2, EntryKind.NOOP, b"")
        replies(core, AppendEntries("b", "d", 2, 1, 1, (noop,), 2, 1))
    else:
        core.restore(Snapshot(5, 2, membership("abc"), 1))

    assert core.membership == membership("abc")
    assert not core.is_removed


def test_server_remembers_its_removal_after_log_compaction() -> None:
    core = server("c", log=[change(1, 1, membership("abc")), change(2, 1, membership("ab"))])
    replies(core, AppendEntries("a", "c", 1, 2, 1, (), 2, 1))

    core.compacted_to(3)

    assert core.is_removed


def test_leader_does_not_forget_a_member_that_connected_before_being_added() -> None:
    core, follower = lead(), server()
    core.leadership.on_connected("d")
    put_member(core, member("d", voter=False, stays_learner=True))
    flush(core)
    acknowledge(core, "b", "c")
    core.leadership.on_connected("b")
    follower.leadership.on_connected("d")

    tick_heard(core, CONFIG.election_ticks_max * 3, "b", "c", "d")

    assert {"b", "d"} <= core.leadership.progress.keys()
    assert not follower.leadership.progress, "only a leader sends the log"


def test_removed_server_learns_of_its_removal_from_the_next_leader() -> None:
    removed = follower_c()
    log = [Entry(1, 1, EntryKind.NOOP, b""), change(2, 1, membership("ab"))]
    leader = lead(server("b", "abc", log=log, term=1))
    assert "c" not in leader.leadership.progress

    leader.leadership.on_connected("c")
    tick(leader, CONFIG.heartbeat_ticks)
    bring_up_to_date(leader, removed)

    assert removed.is_removed
