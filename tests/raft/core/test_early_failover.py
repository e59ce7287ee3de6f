"""Tests of the failure detector: a silent leader is replaced within a second, a working one is not.

Time is simulated, with the default timeouts (see ``tests/raft/support/timed_cluster.py``).
"""

from typing import Any

import pytest

from raft.core.failure_detector import PADDING, failures_tolerated_despite
from raft.core.messages import Ping
from raft.core.peer_health import PeerHealth
from tests.raft.support.raft_servers import membership
from tests.raft.support.timed_cluster import TimedCluster

# The earliest that an election timeout can fire after a fault: the minimum timeout minus one
# heartbeat interval.
TIMER_S_MIN = 3


def stall_unnoticed(cluster: TimedCluster, seconds: float) -> None:
    """Stall the leader after it has announced long work, so that no election starts."""
    cluster.report("a", is_in_long_work=True)
    cluster.run(0.2)
    cluster.freeze("a", seconds)
    cluster.report("a", is_in_long_work=False)
    cluster.run(1)


# ---- A silent leader -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    "setup",
    [
        {"clients": "b"},
        {"clients": "c"},
        {"voters": "abcde"},
        {"witness": "c"},
        {"witness": "b", "clients": "c"},
        {"learners": "d", "clients": "d"},
    ],
    ids=str,
)
def test_silent_leader_is_replaced_in_under_a_second(
    setup: dict[str, Any],
) -> None:
    """It is enough that one server has client requests: the others then start pinging too."""
    cluster = TimedCluster(**setup)

    cluster.cut("a")

    assert 0.3 <= cluster.seconds_until_replaced() <= 0.7
    assert cluster.term == 2


@pytest.mark.parametrize("setup", [{"clients": ""}, {"early_failover": False}], ids=str)
def test_leader_is_replaced_only_after_the_election_timeout_without_early_failover(
    setup: dict[str, Any],
) -> None:
    """Early failover is off in an idle cluster, and if the setting disables it."""
    cluster = TimedCluster(**setup)
    cluster.run(2)
    assert cluster.is_undisturbed

    cluster.cut("a")

    assert cluster.seconds_until_replaced() >= TIMER_S_MIN


@pytest.mark.parametrize("lost", [("ba", "ca"), ("ab", "ac")], ids=["receives", "sends"])
def test_leader_behind_a_one_way_partition_is_replaced(lost: tuple[str, ...]) -> None:
    """A leader that can send but not receive must not block elections with its appends."""
    cluster = TimedCluster()
    cluster.has_writes = True

    cluster.cuts = {(sender, to) for sender, to in lost}

    assert cluster.seconds_until_replaced() <= 1.5


def test_followers_accept_the_leader_again_if_it_recovers_before_an_election() -> None:
    cluster = TimedCluster()
    cluster["b"].may_campaign = cluster["c"].may_campaign = False
    cluster.freeze("a", 1.5)
    assert cluster["b"].leader_id is None

    cluster.run(0.1)

    assert cluster["b"].leader_id == cluster["c"].leader_id == "a"


@pytest.mark.parametrize("voters", ["abc", "abcde"])
@pytest.mark.parametrize("candidate", "bc")
def test_leader_that_recovers_just_too_late_is_replaced_before_the_election_timeout(
    voters: str, candidate: str
) -> None:
    """The other voters follow the old leader again, but the candidate's higher term deposes it."""
    cluster = TimedCluster(voters)
    cluster.has_writes, cluster.hung_disks = True, candidate
    others = [cluster[name] for name in voters if name not in ("a", candidate)]
    for core in others:
        core.may_campaign = False
    cluster.cut("a")
    cluster.seconds_until(lambda: cluster[candidate].term == 2)
    cluster.cuts = {("a", candidate), (candidate, "a")}
    cluster.seconds_until(lambda: all(core.leader_id == "a" for core in others))

    for core in others:
        core.may_campaign = True
    cluster.cuts, cluster.hung_disks = set(), ""

    assert cluster.seconds_until(lambda: cluster.leader is not None) <= 1.5


def test_leader_that_steps_down_is_replaced_before_the_election_timeout() -> None:
    cluster = TimedCluster()

    cluster["a"].step_down_temporarily()

    assert cluster.seconds_until_replaced() <= 0.5


def test_leader_detects_that_it_is_cut_off_from_the_majority() -> None:
    cluster = TimedCluster(clients="a")
    cluster.cut("b")
    cluster.run(2)
    assert not cluster["a"].detector.is_cut_off

    cluster.cut("c")

    assert 0.3 <= cluster.seconds_until(lambda: cluster["a"].detector.is_cut_off) <= 0.5


# ---- No needless election ------------------------------------------------------------------------


@pytest.mark.parametrize(("voters", "minority"), [("abc", "b"), ("abcde", "bc"), ("abc", "bd")])
def test_minority_that_suspects_the_leader_cannot_depose_it(voters: str, minority: str) -> None:
    """In the cases with three voters, d is a learner, whose suspicion does not count."""
    cluster = TimedCluster(voters, learners="" if "d" in voters else "d", clients=minority)

    cluster.cut("a", minority)
    cluster.run(2)

    assert all(cluster[name].detector.suspects_leader for name in minority)
    assert all(core.leader_id == "a" for core in cluster.cores.values())
    assert cluster.is_undisturbed


def test_pause_of_all_servers_causes_no_election() -> None:
    """A server must not count the time in which it was frozen as the leader's silence."""
    cluster = TimedCluster()

    cluster.freeze("abc", 2.5)
    cluster.run(1)

    assert cluster.is_undisturbed


@pytest.mark.parametrize("working", ["a", "bc"])
def test_stall_causes_no_election_if_a_node_warned_that_it_would_be_busy(working: str) -> None:
    """A busy leader can't answer pings, and a busy follower can't read the answers."""
    cluster = TimedCluster()
    for name in working:
        cluster.report(name, is_in_long_work=True)
    cluster.run(0.2)

    cluster.freeze("a", 2.5)
    cluster.run(1)

    assert cluster.is_undisturbed


@pytest.mark.parametrize("is_busy", [True, False])
def test_leader_under_high_load_is_not_replaced_for_a_two_second_stall(is_busy: bool) -> None:
    cluster = TimedCluster()
    cluster.report("a", is_busy=is_busy)
    stall_unnoticed(cluster, 0.7)

    cluster.freeze("a", 2)

    assert cluster.is_undisturbed is is_busy


def test_one_slow_follower_link_does_not_delay_the_failover_of_a_busy_leader() -> None:
    """Late replies to only one follower point to that follower's link, not to the leader's load."""
    cluster = TimedCluster()
    cluster.report("a", is_busy=True)
    cluster.slow_ms["c"] = 1000
    cluster.run(0.5)
    cluster.slow_ms.clear()
    cluster.run(3)

    cluster.frozen = "a"

    assert cluster.seconds_until_replaced() <= 2


def test_leader_that_keeps_committing_is_not_deposed_for_missed_pings(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = TimedCluster()
    cluster.has_writes = True

    monkeypatch.setattr(cluster["a"], "take_immediate_messages", list)
    cluster.run(2.5)

    assert cluster.is_undisturbed


def test_leader_is_not_deposed_while_its_large_message_is_still_arriving() -> None:
    cluster = TimedCluster()

    for _ in range(12):
        cluster.freeze("a", 0.2)
        cluster["b"].on_partial_message("a")

    assert cluster.is_undisturbed


def test_failure_detector_waits_ten_round_trips_for_a_distant_leader() -> None:
    cluster = TimedCluster(delay_ms=100)

    cluster.cut("a")

    assert 2 <= cluster.seconds_until(lambda: bool(cluster.events)) <= 2.5
    assert cluster["b"].detector.network_delay_ms == 200


def test_failover_is_fast_again_after_a_slow_link_has_healed() -> None:
    cluster = TimedCluster()
    cluster.slow_ms["c"] = 300
    cluster.run(10)
    cluster.slow_ms["c"] = 0
    cluster.run(2)

    cluster.cut("a")

    assert cluster.seconds_until(lambda: bool(cluster.events)) <= 1.2


@pytest.mark.parametrize("is_busy", [False, True])
def test_slow_replies_of_a_busy_leader_are_not_blamed_on_the_network(is_busy: bool) -> None:
    cluster = TimedCluster(early_failover=False)
    cluster.report("a", is_busy=is_busy)
    before_ms = cluster["b"].detector.network_delay_ms

    cluster.slow_ms["a"] = 20
    cluster.run(11)

    assert (cluster["b"].detector.network_delay_ms >= before_ms + 20) is not is_busy


@pytest.mark.parametrize(
    ("stall_s", "calm_s", "wait_s"),
    [
        (0.1, 0, 0.5),
        (0.2, 0, 0.6),
        (0.4, 0, 0.6),
        (0.8, 0, 1.0),
        pytest.param(0.3, 120, 0.5, marks=pytest.mark.slow),
        (3.5, 0, 0.3),
    ],
)
def test_failure_detector_waits_longer_for_a_leader_that_was_recently_slow(
    stall_s: float, calm_s: int, wait_s: float
) -> None:
    cluster = TimedCluster()
    stall_unnoticed(cluster, stall_s)
    cluster.run(calm_s)

    cluster.cut("a")

    assert wait_s <= cluster.seconds_until(lambda: bool(cluster.events)) <= wait_s + 0.25


def test_failure_detector_starts_with_a_timeout_of_one_second() -> None:
    cluster = TimedCluster(clients="")
    cluster.clients = "b"
    cluster.run(0.3)

    cluster.cut("a")

    assert 1 <= cluster.seconds_until_replaced() <= 1.5


@pytest.mark.parametrize("wait_s", [0.7, 2])
def test_failure_detector_timeout_is_never_below_the_configured_minimum(wait_s: float) -> None:
    cluster = TimedCluster(suspicion_ticks_min=round(100 * wait_s))

    cluster.cut("a")

    assert wait_s <= cluster.seconds_until_replaced() <= wait_s + 0.4


def test_overloaded_followers_do_not_replace_a_leader_that_stalls_briefly() -> None:
    """The leader's replies may be waiting unread in an overloaded follower's socket."""
    cluster = TimedCluster()
    for name in "bc":
        cluster.report(name, is_loop_late=True)

    cluster.freeze("a", 0.8)

    assert cluster.is_undisturbed


@pytest.mark.slow
@pytest.mark.parametrize("is_busy", [False, True])
@pytest.mark.parametrize("hang_s", [1.5, 3.5, 6])
def test_failover_stays_fast_when_successive_leaders_hang(hang_s: float, is_busy: bool) -> None:
    cluster = TimedCluster(clients="abc")
    for name in "abc":
        cluster.report(name, is_busy=is_busy)

    for _ in range(5):
        cluster.frozen = cluster.leader or ""
        assert cluster.seconds_until_replaced() <= 0.7
        cluster.freeze(cluster.frozen, hang_s)
        cluster.run(2)


@pytest.mark.slow
def test_cluster_learns_to_tolerate_a_leader_that_often_stalls_briefly() -> None:
    cluster = TimedCluster(clients="abc")

    for _ in range(8):
        cluster.freeze(cluster.leader or "", 0.7)
        cluster.run(1)

    assert cluster.term <= 4


# ---- Pings ---------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("frozen", ["a", "c"])
@pytest.mark.parametrize("clients", ["b", ""])
def test_round_trip_estimate_ignores_pings_that_span_a_process_freeze(
    frozen: str, clients: str
) -> None:
    cluster = TimedCluster(early_failover=False)
    detectors = [core.detector for core in cluster.cores.values()]

    for _ in range(2):
        cluster.clients = "b"
        cluster.freeze(frozen, 1)
        cluster.clients = clients
        cluster.freeze(frozen, 7)
        for _ in range(12):
            cluster.run(1)

            assert max(p.median_ms or 0 for d in detectors for p in d.peers.values()) <= 2
            assert not any(d.slow_peers or d.network_delay_ms > 2 for d in detectors)


def test_round_trip_estimate_tracks_a_link_that_becomes_very_slow() -> None:
    cluster = TimedCluster(early_failover=False)

    cluster.slow_ms["c"] = 600
    cluster.run(8)

    assert cluster["b"].detector.peers["c"].median_ms == 1202
    assert cluster["b"].detector.slow_peers == {"c"}


def test_round_trip_estimate_counts_ping_replies_that_arrive_in_bursts() -> None:
    peer = PeerHealth()

    for sent_ms in range(0, 6000, 100):
        peer.on_report(Ping("a", "b", 1, sent_ms, 0, is_answer=True), (sent_ms // 2000 + 1) * 2000)

    assert (peer.median_ms or 0) >= 900


@pytest.mark.slow
def test_failure_detector_sends_nothing_while_the_cluster_is_idle() -> None:
    """Once client requests stop, the servers must not keep each other pinging."""
    cluster = TimedCluster(clients="")
    assert cluster.pings == []
    cluster.clients = "b"
    cluster.run(4)
    assert {ping.sender for ping in cluster.pings if not ping.is_answer} == {*"abc"}
    cluster.clients = ""
    cluster.run(8)

    cluster.pings.clear()
    cluster.run(5)

    assert cluster.pings == []


def test_pings_go_only_to_voters() -> None:
    cluster = TimedCluster(learners="d")

    assert {ping.to for ping in cluster.pings if not ping.is_answer} == {*"abc"}
    assert {ping.padding for ping in cluster.pings} == {b"", PADDING}


def test_unanswered_ping_is_resent_after_a_reconnect() -> None:
    cluster = TimedCluster()
    detector = cluster["b"].detector
    cluster.cut("a", "b")
    cluster.run(0.2)
    cluster.skip(1)

    assert [ping.to for ping in detector.on_connected("a")] == ["a"]
    assert detector.on_connected("c") == []


def test_health_check_with_a_higher_term_does_not_depose_the_leader() -> None:
    """The sender of a ping may not have saved its term to disk yet."""
    cluster = TimedCluster()

    for name in "ab":
        cluster[name].on_ping(Ping("c", name, 9, 0, is_leader=True), cluster.now_ms)
    cluster.run(0.5)

    assert cluster.is_undisturbed


# ---- A follower's log ----------------------------------------------------------------------------


def test_follower_with_a_hung_disk_still_advances_its_commit_index() -> None:
    cluster = TimedCluster()
    synced_index = cluster["c"].log.last_index
    cluster.has_writes, cluster.hung_disks = True, "c"

    cluster.run(3)

    assert cluster["c"].log.commit_index == cluster["a"].log.commit_index > synced_index + 20
    assert cluster["a"].leadership.progress["c"].match_index == synced_index
    assert not cluster["c"].is_log_stalled


def test_follower_with_a_hung_disk_notices_that_its_log_is_stuck() -> None:
    cluster = TimedCluster()
    cluster.has_writes, cluster.hung_disks, cluster.pipelines = True, "c", False

    assert 2 <= cluster.seconds_until(lambda: cluster["c"].is_log_stalled) <= 2.6
    assert not cluster["b"].is_log_stalled
    cluster.hung_disks = ""
    assert cluster.seconds_until(lambda: not cluster["c"].is_log_stalled) <= 0.3


def test_follower_that_cannot_save_a_new_term_reports_itself_as_stalled() -> None:
    cluster = TimedCluster(clients="")
    cluster.hung_disks = "c"

    cluster["a"].transfer_leadership_to("b")

    assert cluster.seconds_until(lambda: cluster["c"].is_log_stalled) <= 2.5


def test_follower_does_not_report_itself_as_stalled_while_the_leader_is_unreachable() -> None:
    """Other servers could not serve the requests either, so they wait for the next leader."""
    cluster = TimedCluster(early_failover=False)
    cluster.has_writes, cluster.hung_disks, cluster.pipelines = True, "c", False
    cluster.run(0.5)
    assert cluster["c"].lagging_ticks

    cluster.cut("a")
    cluster.run(2.5)

    assert not cluster["c"].is_log_stalled


# ---- Cut links -----------------------------------------------------------------------------------


def test_leader_detects_a_cut_link_between_two_followers() -> None:
    cluster = TimedCluster()
    detector = cluster["a"].detector

    cluster.cut("b", "c")

    assert 3 <= cluster.seconds_until(lambda: bool(detector.cut_links)) <= 6
    assert detector.cut_links == [{"b", "c"}]
    cluster.cuts.clear()
    assert cluster.seconds_until(lambda: not detector.cut_links) <= 0.5
    assert cluster.is_undisturbed


def test_leader_ignores_a_report_of_a_broken_link_from_a_node_to_itself() -> None:
    """Peers report links by voter position, so a peer with an old membership can name itself."""
    cluster = TimedCluster(clients="")

    cluster["a"].on_ping(Ping("b", "a", 1, 0, unreachable_bits=0b010), cluster.now_ms)
    cluster.run(4)

    assert cluster["a"].detector.cut_links == []


@pytest.mark.parametrize(
    ("voters", "witness", "alive", "cuts", "tolerated"),
    [
        ("abc", "", "abc", [], 1),
        ("abc", "", "ab", [], 0),
        ("abc", "", "abc", ["bc"], 0),
        ("abc", "c", "abc", [], 1),
        ("abc", "c", "abc", ["bc"], 0),
        ("abcde", "", "abcde", [], 2),
        ("abcde", "", "abcde", ["bc"], 2),
        ("abcde", "", "abcde", ["bc", "bd"], 1),
        ("abcde", "e", "abcde", ["bc"], 1),
        ("abcde", "", "abcd", ["bc"], 1),
        ("a", "", "a", [], 0),
    ],
)
def test_reported_fault_tolerance_takes_broken_links_into_account(
    voters: str, witness: str, alive: str, cuts: list[str], tolerated: int
) -> None:
    members = membership(voters, witness=witness)

    assert failures_tolerated_despite([*map(frozenset, cuts)], alive, members) == tolerated
