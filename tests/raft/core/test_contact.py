"""A server detects within a second that it is partitioned, and raises no false alarms.

Time is simulated, with the default timeouts (see ``tests/raft/support/timed_cluster.py``).
"""

from collections.abc import Callable
from typing import Any

import pytest

from tests.raft.support.timed_cluster import TimedCluster

EITHER_MODE = pytest.mark.parametrize("early_failover", [True, False])


def cut_off(cluster: TimedCluster) -> str:
    return "".join(name for name, core in cluster.cores.items() if core.detector.contact.is_cut_off)


def ever_cut_off(cluster: TimedCluster, seconds: float) -> set[str]:
    """Let time pass, and return the servers that found themselves cut off at any tick."""
    found: set[str] = set()
    end_ms = cluster.now_ms + 1000 * seconds
    while cluster.now_ms < end_ms:
        cluster.run(0.01)
        found.update(cut_off(cluster))
    return found


def run_asking(cluster: TimedCluster, name: str, seconds: int) -> None:
    for _ in range(seconds):
        cluster[name].detector.is_asked = True
        cluster.run(1)


def split_off_two(cluster: TimedCluster) -> None:
    cluster.cut("a", "cde")
    cluster.cut("b", "cde")


CUTS: dict[str, tuple[dict[str, Any], Callable[[TimedCluster], object], str]] = {
    "leader": ({}, lambda c: c.cut("a"), "a"),
    "follower": ({}, lambda c: c.cut("b"), "b"),
    "learner": ({"learners": "d", "clients": "d"}, lambda c: c.cut("d"), "d"),
    "from the leader": ({}, lambda c: c.cut("b", "a"), "b"),
    "from the leader, with a witness": ({"witness": "c"}, lambda c: c.cut("b", "a"), "b"),
    "to the leader only": ({}, lambda c: c.cuts.add(("b", "a")), "b"),
    "from the leader only": ({}, lambda c: c.cuts.add(("a", "b")), "b"),
    "leader that can't send": ({}, lambda c: c.cuts.update({("a", "b"), ("a", "c")}), "a"),
    "leader and follower": ({"voters": "abcde"}, split_off_two, "ab"),
}


@pytest.mark.slow
@EITHER_MODE
@pytest.mark.parametrize("has_writes", [False, True])
@pytest.mark.parametrize("case", CUTS)
def test_only_the_partitioned_nodes_detect_isolation_within_a_second(
    case, has_writes, early_failover
):
    setup, cut, names = CUTS[case]
    cluster = TimedCluster(**setup, early_failover=early_failover)
    cluster.has_writes = has_writes

    cut(cluster)

    # Allow one extra tick of 0.01 s, because a concurrent election shifts the ticks.
    waited_s = round(cluster.seconds_until(lambda: cut_off(cluster) == names) - 0.01, 2)
    assert waited_s <= 0.8 + 0.2 * len(names[1:])
    assert ever_cut_off(cluster, 1.5) == {*names}
    cluster.cuts.clear()
    assert cluster.seconds_until(lambda: not cut_off(cluster)) <= 2.5


@EITHER_MODE
@pytest.mark.parametrize("seconds", [0.5, 0.8, 1.2, 9])
@pytest.mark.parametrize("setup", [{}, {"voters": "abcde"}, {"delay_ms": 100}], ids=str)
@pytest.mark.parametrize("name", "ab")
@pytest.mark.slow
def test_no_node_reports_a_partition_just_because_one_node_freezes(
    name, setup, seconds, early_failover
):
    cluster = TimedCluster(**setup, clients="bc", early_failover=early_failover)

    cluster.frozen = name
    during = ever_cut_off(cluster, seconds)
    cluster.frozen = ""

    assert during | ever_cut_off(cluster, 2) == set()


def test_follower_does_not_report_a_partition_while_it_can_reach_the_leader():
    cluster = TimedCluster("abcde")

    cluster.cut("b", "cde")

    assert ever_cut_off(cluster, 3) == set()


def test_node_with_a_lagging_event_loop_does_not_consider_itself_partitioned():
    cluster = TimedCluster(early_failover=False)
    cluster.report("b", is_loop_late=True)

    cluster.cuts = {("a", "b"), ("c", "b")}

    assert "b" not in ever_cut_off(cluster, 3)


def test_node_reports_no_partition_if_its_peers_announced_they_are_busy():
    cluster = TimedCluster(clients="a")
    for name in "bc":
        cluster.report(name, is_in_long_work=True)
    cluster.run(0.3)

    cluster.frozen = "bc"

    assert ever_cut_off(cluster, 2) == set()


def test_busy_leader_does_not_mistake_growing_delays_for_a_partition():
    cluster = TimedCluster(clients="a")
    cluster.report("a", is_busy=True)
    cluster.freeze("bc", 0.6)
    cluster.run(1)

    cluster.frozen = "bc"

    assert ever_cut_off(cluster, 0.9) == set()


def test_earlier_hang_of_a_peer_does_not_slow_down_partition_detection():
    cluster = TimedCluster(clients="a")
    cluster.report("a", is_busy=True)
    cluster.freeze("b", 4)
    cluster.run(3)

    cluster.cut("a")

    cluster.seconds_until(lambda: cluster["a"].detector.is_silent("b"))
    assert cut_off(cluster) == "a"


def test_busy_leader_does_not_mistake_repeatedly_stalled_followers_for_a_partition():
    cluster = TimedCluster(clients="a")
    cluster.report("a", is_busy=True)
    for _ in range(2):
        cluster.freeze("bc", 1.5)
        cluster.run(0.2)

    cluster.frozen = "bc"

    assert ever_cut_off(cluster, 1.5) == set()


@pytest.mark.parametrize("others", ["a", "ac"])
def test_health_checks_let_an_idle_node_detect_a_partition(others):
    cluster = TimedCluster(clients="")
    cluster.pings.clear()
    run_asking(cluster, "b", 3)
    assert len(cluster.pings) == 3 * 2 * 2

    cluster.cut("b", others)
    run_asking(cluster, "b", 2)

    assert cut_off(cluster) == "b"
