"""The status that a node gives: why nothing is served, and how many more may fail."""

from __future__ import annotations

import pytest

from raft.core.consensus import RaftCore
from raft.requests.tracker import APPLY_LAG_MAX
from raft.status import failures_tolerated, outage_reason
from tests.raft.support.raft_servers import acknowledge, append, elect, flush, lead, server

REFUSED = "Connection refused"


def follower() -> RaftCore:
    """Server a, which hears leader b of the three."""
    core = server()
    core.step(append(1, heartbeat=1))
    flush(core)
    return core


def test_outage_when_a_leader_is_there_then_there_is_none() -> None:
    """One that is gone costs the failure that is tolerated, and nothing else."""
    for core in (lead(), follower()):
        assert outage_reason(core, {}, core.log.commit_index) == ""
        assert outage_reason(core, {"c": REFUSED}, core.log.commit_index) == ""
        assert failures_tolerated(core, {}) == 1
        assert failures_tolerated(core, {"c": REFUSED}) == 0


def test_outage_when_two_of_three_are_gone_then_names_them_and_tolerates_nothing() -> None:
    """The survivor used to say that all was well, and that one more might fail."""
    gone = {"b": REFUSED, "c": "timed out"}
    text = (
        "no majority of the 3 voters can be reached. Missing: b (Connection refused), c (timed out)"
    )

    assert outage_reason(server(), gone, 0) == f"no leader is known: {text}"
    assert failures_tolerated(server(), gone) == 0
    assert outage_reason(lead(), gone, 1) == text, "for as long as it believes to lead"
    assert failures_tolerated(lead(), gone) == 0


def test_outage_when_no_leader_is_elected_yet_then_nothing_is_tolerated() -> None:
    """All are there, and still nobody serves."""
    assert outage_reason(server(), {}, 0) == "no leader is known: one is yet to be elected"
    assert failures_tolerated(server(), {}) == 0


def test_outage_when_this_node_never_heard_of_its_cluster_then_says_so() -> None:
    assert outage_reason(server("d", ""), {}, 0) == "no leader has contacted this node yet"


def test_outage_when_others_are_silent_though_connected_then_the_leader_says_so() -> None:
    """Suspended processes keep their connections; a heartbeat tells."""
    core = lead()
    for _ in range(3 * core.config.heartbeat_ticks):
        core.tick()

    assert outage_reason(core, {}, core.log.commit_index) == "no majority of the voters answers"
    acknowledge(core, "b")
    core.tick()
    assert outage_reason(core, {}, core.log.commit_index) == ""


@pytest.mark.parametrize("state", ["elected", "hands over", "applies"])
def test_outage_when_a_leader_can_not_serve_yet_then_says_why(state: str) -> None:
    """Its clients wait, or are held."""
    core = elect(server()) if state == "elected" else lead()
    applied_index = core.log.commit_index
    if state == "hands over":
        core.transfer_leadership_to("b")
    elif state == "applies":
        applied_index -= APPLY_LAG_MAX + 1

    assert {"elected": "just now", "hands over": "handed over", "applies": "to be applied"}[
        state
    ] in outage_reason(core, {}, applied_index)
