"""Tests of the witness, a voter that keeps the log but no data, and leads only to hand over."""

import threading
from functools import partial
from pathlib import Path
from typing import cast

import pytest

from raft.apply.applier import Applier
from raft.apply.cluster_clock import ClusterClock
from raft.apply.hash_check import HashCheck
from raft.apply.witness import POSITION_BYTES_MAX, WitnessMachine
from raft.core.consensus import RaftCore
from raft.core.entries import Entry, EntryKind
from raft.core.errors import BusyError, NoLeaderError
from raft.core.membership import Identity, Membership
from raft.core.messages import (
    AppendReply,
    ClockReport,
    DiskSpace,
    HashReport,
    Message,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from raft.core.ready import Role
from raft.driver.bootstrap import open_log
from raft.status import failures_tolerated, outage_reason, stranded_voters
from raft.storage.wal import ReplicationLog
from raft.storage.wal_format import WitnessRoleMismatchError
from raft.util.clock import REAL_CLOCK
from tests.raft.support.raft_servers import (
    CONFIG,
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
    remove_member,
    replies,
    server,
)

MEMBERS = membership("abw", witness="w")
REFUSED = "Connection refused"


def one_of_three(name: str, entries: int = 3) -> RaftCore:
    """Return a server of the cluster that consists of a, b and the witness w."""
    return server(name, "abw", witness="w", log=log_of(*[1] * entries))


def handed_to(messages: list[Message]) -> list[str]:
    return [message.to for message in messages if isinstance(message, TimeoutNow)]


def tick(core: RaftCore, *answering: str, times: int) -> list[Message]:
    """Tick while these followers reply, and return the messages that the server then sends."""
    for _ in range(times):
        core.tick()
        for follower in answering:
            acknowledge(core, follower, index=core.leadership.progress[follower].match_index)
    return flush(core)


# ---- Voting and handing over ----


@pytest.mark.parametrize(("last_index", "is_granted"), [(2, False), (3, True)])
def test_witness_votes_only_for_a_candidate_with_an_up_to_date_log(
    last_index: int, is_granted: bool
) -> None:
    request = VoteRequest("b", "w", 2, last_index, 1, pre_vote=False, transfer=False)

    assert replies(one_of_three("w"), request) == [VoteReply("w", "b", 2, is_granted, False)]


def test_witness_leader_refuses_writes_reads_and_membership_changes() -> None:
    core = lead(one_of_three("w"))

    for call in (partial(core.propose, [b"x"]), core.read_index, partial(remove_member, core, "b")):
        with pytest.raises(NoLeaderError):
            call()


def test_witness_hands_over_leadership_as_soon_as_a_follower_catches_up() -> None:
    core = elect(one_of_three("w"))
    appends(core, "b")
    acknowledge(core, "b", index=3)
    assert handed_to(flush(core)) == []

    acknowledge(core, "b")

    assert handed_to(flush(core)) == ["b"]


def test_elected_witness_hands_over_leadership_even_before_anything_is_committed() -> None:
    core = elect(server("w", "abcdw", witness="w"))

    acknowledge(core, "b")

    assert core.log.commit_index == 0
    assert handed_to(flush(core)) == ["b"]


def test_elected_witness_offers_the_leadership_to_each_follower_in_turn() -> None:
    core = elect(one_of_three("w"))
    acknowledge(core, "a", "b")

    assert handed_to(tick(core, "a", "b", times=2 * CONFIG.vote_ticks)) == ["a", "b", "a"]


def test_witness_hands_over_leadership_even_while_it_is_being_removed() -> None:
    without = Entry(2, 1, EntryKind.MEMBERSHIP, MEMBERS.full.encode())
    core = elect(server("w", "abw", witness="w", log=[*log_of(1), without]))
    assert core.membership.witness_id is None

    acknowledge(core, "b")

    assert not core.is_serving_leader
    assert handed_to(flush(core)) == ["b"]


def test_witness_campaigns_after_the_other_voters_when_the_leader_dies() -> None:
    """The witness is named "a" here, so in the order of ids it would campaign first."""
    ticks = {}
    for name in "ac":
        core = server(name, "abc", witness="a")
        core.step(append(1, heartbeat=1))
        core.on_leader_died("b")
        ticks[name] = core._timer.timeout_ticks

    assert ticks["c"] < ticks["a"]


def test_leadership_is_never_transferred_to_a_witness() -> None:
    core = elect(one_of_three("a"))
    core.step(AppendReply("w", "a", core.term, True, 4, 0, disk_space=DiskSpace.PLENTY))
    core.step(AppendReply("b", "a", core.term, True, 0, 0, disk_space=DiskSpace.PLENTY))
    assert core.leadership.voters_with_disk_space(DiskSpace.NONE) == []
    tick(core, "w", times=CONFIG.election_ticks_min)  # b stays silent

    for target in (None, "w"):
        with pytest.raises(BusyError, match="no other voter"):
            core.transfer_leadership_to(target)


def test_clients_are_never_redirected_to_a_witness_even_while_it_leads() -> None:
    follower, witness = one_of_three("a"), lead(one_of_three("w"))
    answer(follower, append(2, after=(3, 1), heartbeat=1, sender="w"))

    for core in (follower, witness):
        assert core.leader_id == "w"
        assert core.leader is None
        assert isinstance(core.not_leader_error(), NoLeaderError)
        assert "takes over" in outage_reason(core, {}, 0)
        assert failures_tolerated(core, {}) == 0


def apply_all(core: RaftCore, clock: ClusterClock, directory: Path) -> None:
    applier = Applier(
        threading.Lock(),
        core,
        cast(ReplicationLog, None),
        WitnessMachine(directory),
        clock,
        REAL_CLOCK,
        on_applied=lambda entries, results: None,
        on_restored=lambda index: None,
        on_halt=lambda why: None,
        on_save_overdue=lambda: None,
    )
    applier.apply_committed(may_take_long=True)
    assert applier.applied_index == core.log.last_index


def test_witness_never_acts_as_the_time_source_of_the_cluster(tmp_path: Path) -> None:
    """A witness applies no entries, so it does not know cluster time's offset from Unix time."""
    clock = ClusterClock("w", 0, 0)

    apply_all(lead(one_of_three("w")), clock, tmp_path)

    assert not clock.is_synchronized


def test_leader_ignores_the_witness_clock_when_estimating_cluster_time(tmp_path: Path) -> None:
    """After a power loss the witness's clock may be far behind, which would revive expired keys."""
    clock = ClusterClock("a", 0, 0, steady=lambda: 0.0, wall=lambda: 9000)
    clock.on_report(ClockReport("w", "a", 1, 0, 1000, False))

    apply_all(lead(one_of_three("a")), clock, tmp_path)

    assert clock.now_ms() == 9000


# ---- The witness's log ----


def with_stranded_follower() -> RaftCore:
    """Return a leading witness whose log begins at index 6, while b's log ends at index 2."""
    core = one_of_three("w", entries=8)
    core.step(append(1, after=(8, 1), commit=8, sender="a"))
    core.compacted_to(6)
    core = elect(core)
    (probe,) = appends(core, "b")
    core.step(AppendReply("b", "w", core.term, False, 0, 0, probe.prev_index, 2, 1))
    return core


def test_witness_tells_the_operator_which_node_to_start_to_end_an_outage() -> None:
    core = with_stranded_follower()

    assert core.leadership.next_append_for_follower("b") is None
    assert stranded_voters(core) == ["b"]
    assert outage_reason(core, {"a": REFUSED}, 0) == (
        "b lacks writes that the witness no longer has in its log: start a"
    )


def test_lagging_follower_tells_the_operator_which_node_to_start_to_end_an_outage() -> None:
    core = one_of_three("a", entries=2)

    answer(core, append(2, after=(5, 1), heartbeat=1, sender="w"))

    assert outage_reason(core, {"b": REFUSED}, 0).endswith("in its log: start b")


def test_leading_witness_sends_entries_to_a_follower_that_caught_up_by_snapshot() -> None:
    core = with_stranded_follower()
    for _ in range(CONFIG.heartbeat_ticks):
        core.tick()
    (heartbeat,) = appends(core, "b")

    acknowledge(core, "b", index=heartbeat.prev_index)

    assert stranded_voters(core) == []
    assert [entry.index for entry in appends(core, "b")[0].entries] == [6, 7, 8, 9]


def test_witness_compacts_its_log_only_while_a_data_node_leads() -> None:
    core = one_of_three("w")
    alone = core.may_compact_log
    core.step(append(1, after=(3, 1), sender="a"))
    following = core.may_compact_log

    assert (alone, following, elect(core).may_compact_log) == (False, True, False)
    assert one_of_three("a").may_compact_log


def test_witness_refuses_a_snapshot_that_contains_data(tmp_path: Path) -> None:
    writer = WitnessMachine(tmp_path).receive_snapshot()

    with pytest.raises(OSError, match="takes no state"):
        writer.write(bytes(POSITION_BYTES_MAX + 1))


@pytest.mark.parametrize("is_witness", [False, True])
def test_data_directory_cannot_switch_between_witness_and_data_node(
    tmp_path: Path, is_witness: bool
) -> None:
    identity = Identity("c", "m", "node3")
    disk = open_log(tmp_path, 1 << 20, is_witness=is_witness)
    disk.save_identity(identity)
    disk.close()

    with pytest.raises(
        WitnessRoleMismatchError, match="belongs to a witness" if is_witness else "a full node:"
    ):
        open_log(tmp_path, 1 << 20, is_witness=not is_witness)

    disk = open_log(tmp_path, 1 << 20, is_witness=is_witness)
    disk.close()
    assert disk.identity == identity


# ---- The members ----


def test_cluster_may_have_at_most_one_witness() -> None:
    assert "only one" in MEMBERS.reason_not_to_add(member("v", witness=True)._replace(port=1))
    assert "has the data" in MEMBERS.without_member("b").reason_not_to_remove("a")
    assert MEMBERS.without_member("b").reason_not_to_remove("w") == ""


def test_membership_without_a_witness_is_encoded_in_the_older_format() -> None:
    assert b"witness" not in MEMBERS.full.encode()
    assert Membership.decode(MEMBERS.encode()) == MEMBERS


def test_last_voter_with_all_the_data_cannot_be_removed() -> None:
    core = elect(one_of_three("a"))
    acknowledge(core, "w")
    acknowledge(core, "b", index=1)  # b is alive, but far behind

    with pytest.raises(BusyError, match="has all the data"):
        remove_member(core, "a")

    acknowledge(core, "b")
    remove_member(core, "a")


def test_cluster_with_a_witness_tolerates_no_failure_while_a_replica_needs_a_snapshot() -> None:
    core = lead(one_of_three("a"))
    assert core.failures_tolerated == 1

    core.leadership.progress["b"].become_snapshot()

    assert core.failures_tolerated == 0


def test_witness_gives_no_fault_tolerance_while_the_follower_is_far_behind() -> None:
    """The witness may have compacted the entries that the follower lacks."""
    core = elect(one_of_three("a"))
    for _ in range(2 * CONFIG.election_ticks_min):
        acknowledge(core, "w")
        acknowledge(core, "b", index=1)
        core.tick()

    assert core.role is Role.LEADER
    assert core.failures_tolerated == 0
    acknowledge(core, "b")
    assert core.failures_tolerated == 1


def test_leader_halts_when_the_two_data_nodes_of_a_witness_cluster_diverge() -> None:
    """A witness has no data to hash, so it can't break the tie."""
    hash_check = HashCheck("a")
    hash_check.start_check(1, "bw", 7, 111)

    hash_check.on_report(HashReport("b", "a", 1, 7, 222, False), MEMBERS, leads=True)

    assert "no majority agrees" in hash_check.halt_reason
