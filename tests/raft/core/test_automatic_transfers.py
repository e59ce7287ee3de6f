"""Tests of the leadership transfers that a leader starts by itself.

The causes are a hung disk, slowness, a cut link or a preferred leader. Time is simulated, with the
default timeouts (see ``tests/raft/support/timed_cluster.py``).
"""

from typing import Any

import pytest

from raft.core.consensus import RaftCore
from raft.core.messages import DiskSpace
from raft.core.ready import Role
from raft.core.transfer_policy import (
    HELPED_MS,
    PAUSE_S_MIN,
    PREFERRED_MS,
    SICK_MS,
    TRANSFER_RETRY_S,
)
from tests.raft.support.timed_cluster import TimedCluster

pytestmark = pytest.mark.slow

SLOW_MS = 100  # the added network delay in each direction
SICK_S, PREFERRED_S = SICK_MS // 1000, PREFERRED_MS // 1000


def wait(cluster: TimedCluster, seconds: int) -> None:
    """Let a long time pass cheaply: the servers tick only in the first and the last second."""
    cluster.run(1)
    cluster.skip(seconds - 2)
    cluster.run(1)


# ---- A hung disk ---------------------------------------------------------------------------------


def with_hung_leader() -> TimedCluster:
    cluster = TimedCluster()
    cluster.has_writes, cluster.hung_disks = True, "a"
    cluster.run(1)
    assert cluster["a"].is_writing
    return cluster


def test_leader_with_a_hung_disk_transfers_leadership_without_waiting_for_the_disk() -> None:
    cluster = with_hung_leader()
    cluster.report("a", unfit_peers={"b"})
    cluster.run(0.1)

    cluster["a"].resign()

    assert cluster.seconds_until_replaced() <= 0.1
    assert cluster.leader == "c"
    assert cluster["a"].is_writing


def test_leader_steps_down_if_its_leadership_transfer_stalls_for_a_second() -> None:
    """The driver calls ``resign`` at every tick, and that must not extend the transfer."""
    cluster = with_hung_leader()
    cluster["b"].may_campaign = cluster["c"].may_campaign = False

    def has_stepped_down() -> bool:
        cluster["a"].resign()
        return cluster["a"].role is not Role.LEADER

    assert 0.9 <= cluster.seconds_until(has_stepped_down) <= 1.1
    assert cluster.events == ["leadership transfer timed out: stepping down"]


def test_resigning_leader_steps_down_at_once_if_no_voter_can_take_over() -> None:
    cluster = with_hung_leader()
    cluster.report("a", unfit_peers={"b", "c"})
    cluster.run(0.1)

    cluster["a"].resign()

    assert cluster["a"].role is Role.FOLLOWER


# ---- A slow leader -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "setup", [{}, {"voters": "abcde"}, {"witness": "b", "clients": "c"}, {"learners": "d"}], ids=str
)
def test_slow_leader_transfers_leadership_within_five_seconds(setup: dict[str, Any]) -> None:
    cluster = TimedCluster(**setup)
    cluster.has_writes = True

    cluster.slow_ms["a"] = SLOW_MS

    assert 3 <= cluster.seconds_until_replaced() <= 5
    assert cluster.events == [
        f"the leadership goes to node={cluster.leader}: a majority finds this node slow"
    ]


def test_slow_leader_steps_down_if_the_leadership_transfer_fails() -> None:
    cluster = TimedCluster()
    cluster["b"].may_campaign = cluster["c"].may_campaign = False

    cluster.slow_ms["a"] = SLOW_MS

    assert cluster.seconds_until(lambda: cluster.leader is None) <= 6


def test_leader_that_is_slow_from_load_keeps_leadership() -> None:
    """Under the same load, the next leader would be just as slow."""
    cluster = TimedCluster()
    cluster.report("a", is_busy=True)
    cluster.slow_ms["a"] = SLOW_MS
    cluster.run(6)
    assert cluster["b"].detector.slow_peers == set()

    cluster.report("a", is_busy=False)
    cluster.slow_ms.clear()
    cluster.run(6)

    assert cluster.is_undisturbed


@pytest.mark.parametrize(("slow", "found"), [("abc", ""), ("b", "b")])
def test_leader_stays_in_office_unless_it_is_slower_than_its_followers(
    slow: str, found: str
) -> None:
    cluster = TimedCluster()

    cluster.slow_ms = dict.fromkeys(slow, SLOW_MS)
    cluster.run(8)

    assert cluster.is_undisturbed
    assert cluster["a"].detector.slow_peers == {*found}
    assert cluster["b"].detector.slow_peers == set()


def test_leader_keeps_leadership_if_only_a_minority_finds_it_slow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = TimedCluster()
    # Make c consider the leader's latency normal, so that only b finds the leader slow.
    monkeypatch.setattr(cluster["c"].detector.peers["a"], "late_seconds", lambda *_: set())

    cluster.slow_ms["a"] = SLOW_MS
    cluster.run(6)

    assert cluster["b"].detector.slow_peers == {"a"}
    assert cluster.is_undisturbed


def test_leader_with_constantly_high_latency_keeps_leadership() -> None:
    cluster = TimedCluster(clients="")
    cluster.slow_ms["a"], cluster.clients = SLOW_MS, "b"

    cluster.run(6)

    assert cluster.is_undisturbed


def test_leader_keeps_leadership_after_two_short_stalls() -> None:
    """A stall counts as one slow second, however many pings it delays."""
    cluster = TimedCluster(suspicion_ticks_min=100)

    for _ in range(2):
        cluster.freeze("a", 0.8)
        cluster.run(1)

    assert cluster.is_undisturbed


# ---- A cut link ----------------------------------------------------------------------------------


@pytest.mark.parametrize("clients", "abc")
def test_leader_cut_off_from_one_voter_transfers_to_a_fully_connected_voter(
    clients: str,
) -> None:
    """The transfer must also happen if only the cut-off voter has client requests."""
    cluster = TimedCluster(clients=clients)
    cluster.run(2)

    cluster.cut("a", "b")

    assert 3 <= cluster.seconds_until_replaced() <= 4
    cluster.run(6)
    assert [core.leader_id for core in cluster.cores.values()] == ["c"] * 3
    assert cluster.term == 2


@pytest.mark.parametrize(
    ("setup", "cut_from"),
    [({}, "ac"), ({"witness": "b"}, "a"), ({"early_failover": False}, "a")],
    ids=["dead voter", "witness", "switched off"],
)
def test_broken_link_causes_no_needless_leadership_transfer(
    setup: dict[str, Any], cut_from: str
) -> None:
    cluster = TimedCluster(clients="a", **setup)

    cluster.cut("b", cut_from)
    cluster.run(7)

    assert cluster.is_undisturbed


def test_leader_with_a_broken_link_stays_leader_if_nobody_can_take_over() -> None:
    cluster = TimedCluster()
    cluster["c"].may_campaign = False

    cluster.cut("a", "b")
    cluster.run(7)

    assert (cluster.leader, cluster["a"].leadership.transferee) == ("a", None)
    assert len(cluster.events) == 1


# ---- Backoff between transfers -------------------------------------------------------------------


def cut_leader_from_b(cluster: TimedCluster) -> None:
    cluster.cuts.clear()
    cluster.cut(cluster.leader or "", "b")


def test_backoff_between_repeated_automatic_leadership_transfers_doubles() -> None:
    """Each new leader inherits the backoff, which resets after a long time without faults."""
    cluster = TimedCluster(clients="abc")
    cut_leader_from_b(cluster)
    cluster.seconds_until_replaced()

    for pause_s in (PAUSE_S_MIN, 2 * PAUSE_S_MIN, 4 * PAUSE_S_MIN):
        cluster.cuts.clear()
        wait(cluster, pause_s - 6)
        cut_leader_from_b(cluster)
        assert 5.5 <= cluster.seconds_until_replaced() <= 6.5

    cluster.cuts.clear()
    wait(cluster, 8 * PAUSE_S_MIN + HELPED_MS // 1000)
    cut_leader_from_b(cluster)
    cluster.seconds_until_replaced()
    assert [ping.transfer_pause_s for ping in cluster.pings if ping.transfer_pause_s][-1] == (
        PAUSE_S_MIN
    )


@pytest.mark.parametrize("sickness", ["bad disk", "slow"])
def test_leadership_is_not_transferred_to_a_recently_unhealthy_voter(sickness: str) -> None:
    cluster = TimedCluster()
    cluster.report("c", has_bad_disk=sickness == "bad disk")
    cluster.slow_ms["c"] = SLOW_MS * (sickness == "slow")
    cluster.run(5)
    cluster.report("c", has_bad_disk=False)
    cluster.slow_ms.clear()

    cluster.cut("a", "b")
    cluster.run(6)

    assert cluster.is_undisturbed
    cluster.skip(SICK_S)
    cluster.seconds_until_replaced()


# ---- The preferred leader ------------------------------------------------------------------------


@pytest.mark.parametrize("setup", [{}, {"clients": ""}, {"early_failover": False}], ids=str)
def test_preferred_leader_takes_over_after_keeping_up_for_a_minute(
    setup: dict[str, Any],
) -> None:
    cluster = TimedCluster(preferred_leader="c", **setup)

    wait(cluster, PREFERRED_S - 4)

    assert 1.5 <= cluster.seconds_until_replaced() <= 2.5
    assert cluster.events == ["the leadership goes to node=c: it is preferred"]
    wait(cluster, 3 * PREFERRED_S)
    assert (cluster.leader, cluster.term) == ("c", 2)


@pytest.mark.parametrize(
    "setup", [{"witness": "c"}, {"voters": "ab", "learners": "c"}, {"voters": "abd"}], ids=str
)
def test_witness_or_learner_never_takes_over_even_if_configured_as_preferred_leader(
    setup: dict[str, Any],
) -> None:
    cluster = TimedCluster(preferred_leader="c", **setup)

    wait(cluster, 2 * PREFERRED_S)

    assert cluster.is_undisturbed


@pytest.mark.parametrize("fault", ["cut link", "outdated", "bad disk"])
def test_unhealthy_preferred_leader_does_not_take_over(fault: str) -> None:
    cluster = TimedCluster(preferred_leader="c")
    cluster.cut("c", "b" if fault == "cut link" else "c")
    cluster.report("a", unfit_peers=["c"] * (fault == "outdated"))
    cluster.report("c", has_bad_disk=fault == "bad disk")
    cluster.run(3)

    cluster.skip(2 * PREFERRED_S)
    cluster.run(1)

    assert cluster.is_undisturbed


def test_preferred_leader_does_not_take_over_soon_after_it_was_unresponsive() -> None:
    """A flapping machine would keep gaining the leadership and losing it with an outage."""
    cluster = TimedCluster(preferred_leader="c")
    wait(cluster, PREFERRED_S - 10)
    cluster.freeze("c", 2.5)

    wait(cluster, PREFERRED_S - 10)

    assert cluster.is_undisturbed


def test_slow_preferred_leader_loses_leadership_for_ten_minutes() -> None:
    cluster = TimedCluster(preferred_leader="a")
    cluster.slow_ms["a"] = SLOW_MS
    cluster.seconds_until_replaced()
    cluster.slow_ms.clear()

    for _ in range(2):
        wait(cluster, 3 * PREFERRED_S)
    assert cluster.term == 2

    wait(cluster, SICK_S - 5 * PREFERRED_S)
    wait(cluster, PREFERRED_S + 2)
    assert cluster.leader == "a"


# ---- Priorities ----------------------------------------------------------------------------------


def with_priorities(cluster: TimedCluster, **priorities: int) -> TimedCluster:
    for core in cluster.cores.values():
        core.set_priorities(priorities)
    return cluster


@pytest.mark.parametrize("clients", ["", "b"])
def test_leader_hands_over_to_a_higher_priority_at_once_and_for_good(clients) -> None:
    cluster = with_priorities(TimedCluster(clients=clients), a=0, b=0, c=1)

    assert cluster["a"].expects_other_leader
    assert cluster.seconds_until_replaced() <= 0.2
    wait(cluster, 3 * PAUSE_S_MIN)
    assert (cluster.leader, cluster.term) == ("c", 2)
    assert not cluster["c"].expects_other_leader


@pytest.mark.parametrize(
    "priorities", [{"a": 0}, {"b": 1}, {"a": 0, "b": 0, "c": 0}, {"a": 1, "b": 1}], ids=str
)
def test_equal_or_unknown_priorities_cause_no_transfer(priorities) -> None:
    cluster = with_priorities(TimedCluster(), **priorities)

    wait(cluster, 3 * PAUSE_S_MIN)

    assert cluster.is_undisturbed


@pytest.mark.parametrize("fault", ["dead", "full disk", "learner", "witness"])
def test_leader_keeps_leading_if_the_higher_priority_cannot_lead(fault) -> None:
    setups = {"learner": {"voters": "ab", "learners": "c"}, "witness": {"witness": "c"}}
    cluster = TimedCluster(**setups.get(fault, {}))
    cluster.has_writes = True
    cluster.report("a", down_links=["c"] * (fault == "dead"))
    cluster["c"].disk_space = DiskSpace.LOW if fault == "full disk" else DiskSpace.PLENTY
    cluster.run(0.5)

    with_priorities(cluster, a=0, b=0, c=1).run(3)

    assert cluster.is_undisturbed
    assert not cluster["a"].expects_other_leader


def test_failed_transfer_to_a_higher_priority_turns_to_another_voter_at_once() -> None:
    cluster = with_priorities(TimedCluster(), a=0, b=1, c=1)
    cluster["b"].may_campaign = False

    assert 1 <= cluster.seconds_until_replaced() <= 1.3
    assert cluster.leader == "c"


def test_failed_transfer_to_a_higher_priority_is_repeated_only_after_a_pause() -> None:
    cluster = with_priorities(TimedCluster(), a=0, b=1)
    cluster["b"].may_campaign = False
    cluster.run(2)
    assert (cluster.leader, cluster["a"].expects_other_leader) == ("a", False)

    cluster["b"].may_campaign = True

    assert TRANSFER_RETRY_S <= 2 + cluster.seconds_until_replaced() <= TRANSFER_RETRY_S + 0.2


@pytest.mark.parametrize("fault", ["cut link", "slow leader"])
def test_leader_does_not_hand_over_to_a_voter_that_would_hand_back(fault) -> None:
    cluster = with_priorities(TimedCluster(), a=1, b=0, c=int(fault == "cut link"))
    if fault == "cut link":
        cluster.cut("a", "c")
    else:
        cluster.slow_ms["a"] = SLOW_MS

    cluster.run(15)

    assert cluster.is_undisturbed


def test_pause_between_automatic_transfers_does_not_delay_one_to_a_higher_priority() -> None:
    cluster = TimedCluster()
    cluster.slow_ms["a"] = SLOW_MS
    cluster.seconds_until_replaced()
    cluster.slow_ms.clear()
    cluster.run(1)
    leader, other = cluster.leader, "bc".replace(cluster.leader, "")

    with_priorities(cluster, **{leader: 0, other: 1}).run(0.2)

    assert cluster.leader == other


def test_preferred_leader_with_a_lower_priority_does_not_take_over() -> None:
    cluster = with_priorities(TimedCluster(preferred_leader="c"), a=1, c=0)

    wait(cluster, 3 * PREFERRED_S)

    assert cluster.is_undisturbed


# ---- Who may take over ---------------------------------------------------------------------------


def hand_over_for_disk_space(leader: RaftCore) -> None:
    leader.transfer_leadership_to(*leader.leadership.voters_with_disk_space(DiskSpace.LOW))


HANDOVERS = {
    "by command or at a stop": RaftCore.transfer_leadership_to,
    "for a full disk": hand_over_for_disk_space,
    "for a hung disk": RaftCore.resign,
}


@pytest.mark.parametrize("handover", HANDOVERS)
@pytest.mark.parametrize("fault", ["dead", "silent", "silent while idle"])
@pytest.mark.parametrize(("failed", "other"), ["bc", "cb"])
def test_leadership_transfer_skips_a_failed_voter(handover, fault, failed, other) -> None:
    cluster = TimedCluster(clients="" if "idle" in fault else "a")
    cluster.frozen = failed
    cluster.report("a", down_links=[failed] * (fault == "dead"))
    cluster.run(0.5)

    HANDOVERS[handover](cluster["a"])

    assert cluster.seconds_until_replaced() <= (1.2 if "idle" in fault else 0.1)
    assert (cluster.leader, cluster.term) == (other, 2)


@pytest.mark.parametrize("handover", HANDOVERS)
@pytest.mark.parametrize(("low", "high"), ["bc", "cb"])
@pytest.mark.parametrize("is_high_dead", [False, True])
def test_leadership_goes_to_a_low_priority_only_if_no_other_voter_can_take_it(
    handover, low, high, is_high_dead
) -> None:
    cluster = with_priorities(TimedCluster(clients="a"), **{low: 0, high: 1})
    cluster.frozen = high * is_high_dead
    cluster.report("a", down_links=[*cluster.frozen])
    cluster.run(0.5)

    HANDOVERS[handover](cluster["a"])

    assert cluster.seconds_until_replaced() <= 0.1
    assert (cluster.leader, cluster.term) == (low if is_high_dead else high, 2)


@pytest.mark.parametrize(("dead", "transferee"), [("b", None), ("c", "b")])
def test_leadership_transfer_aborts_immediately_if_the_target_dies(dead, transferee) -> None:
    cluster = TimedCluster()
    cluster.frozen = "b"
    cluster["a"].transfer_leadership_to("b")

    cluster.report("a", down_links=[dead])
    cluster.run(0.02)

    assert (cluster.leader, cluster["a"].leadership.transferee) == ("a", transferee)


def test_leadership_transfer_to_a_hung_node_is_aborted_after_a_second() -> None:
    cluster = TimedCluster(clients="")
    cluster.frozen = "b"
    cluster.run(0.5)

    cluster["a"].transfer_leadership_to("b")

    assert cluster.seconds_until(lambda: cluster["a"].leadership.transferee is None) <= 1.1
    cluster.has_writes = True
    cluster.run(1)
    cluster.frozen = ""
    cluster.run(1)
    assert cluster.is_undisturbed


def test_target_of_a_leadership_transfer_takes_over_despite_a_stall() -> None:
    cluster = TimedCluster()
    cluster.has_writes = True
    cluster.run(1)
    cluster.has_writes = False
    cluster.run(0.1)

    cluster["a"].transfer_leadership_to("b")
    cluster.has_writes = True
    cluster.freeze("b", 1.5)

    assert cluster.seconds_until_replaced() <= 0.2
    assert (cluster.leader, cluster.term) == ("b", 2)


@pytest.mark.parametrize("clients", ["", "a"])
def test_leadership_transfer_to_a_high_latency_voter_succeeds(clients) -> None:
    cluster = TimedCluster(clients=clients)
    cluster.slow_ms["b"] = 300
    cluster.run(11)

    cluster["a"].transfer_leadership_to("b")

    assert cluster.seconds_until_replaced() <= 2
    assert (cluster.leader, cluster.term) == ("b", 2)
