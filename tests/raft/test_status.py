"""Tests of a node's status: the reason for an outage, and how many more failures are tolerated."""

import pytest

from raft.core.consensus import RaftCore
from raft.requests.tracker import APPLY_LAG_MAX
from raft.status import failures_tolerated, outage_reason
from tests.raft.support.raft_servers import acknowledge, append, elect, flush, lead, server

REFUSED = "Connection refused"


def follower() -> RaftCore:
    """Return server a as a follower of b, in a cluster of three."""
    core = server()
    core.step(append(1, heartbeat=1))
    flush(core)
    return core


def test_status_reports_no_outage_while_a_leader_has_a_majority() -> None:
    """Losing one of three nodes lowers the number of tolerated failures, but is no outage."""
    for core in (lead(), follower()):
        assert outage_reason(core, {}, core.log.commit_index) == ""
        assert outage_reason(core, {"c": REFUSED}, core.log.commit_index) == ""
        assert failures_tolerated(core, {}) == 1
        assert failures_tolerated(core, {"c": REFUSED}) == 0


def test_status_names_the_missing_voters_when_the_majority_is_lost() -> None:
    gone = {"b": REFUSED, "c": "timed out"}
    text = (
        "no majority of the 3 voters can be reached. Missing: b (Connection refused), c (timed out)"
    )

    assert outage_reason(server(), gone, 0) == f"no leader is known: {text}"
    assert failures_tolerated(server(), gone) == 0
    assert outage_reason(lead(), gone, 1) == text, "for as long as it believes to lead"
    assert failures_tolerated(lead(), gone) == 0


def test_status_reports_an_outage_until_a_leader_is_elected() -> None:
    assert outage_reason(server(), {}, 0) == "no leader is known: one is yet to be elected"
    assert failures_tolerated(server(), {}) == 0


def test_status_says_when_no_leader_has_ever_contacted_the_node() -> None:
    assert outage_reason(server("d", ""), {}, 0) == "no leader has contacted this node yet"


def test_leader_reports_an_outage_when_a_majority_stops_answering() -> None:
    """A suspended process keeps its connections open, so only missed heartbeats reveal it."""
    core = lead()
    for _ in range(3 * core.config.heartbeat_ticks):
        core.tick()

    assert outage_reason(core, {}, core.log.commit_index) == "no majority of the voters answers"
    acknowledge(core, "b")
    core.tick()
    assert outage_reason(core, {}, core.log.commit_index) == ""


@pytest.mark.parametrize("state", ["elected", "hands over", "applies"])
def test_status_explains_why_a_leader_cannot_serve_yet(state: str) -> None:
    core = elect(server()) if state == "elected" else lead()
    applied_index = core.log.commit_index
    if state == "hands over":
        core.transfer_leadership_to("b")
    elif state == "applies":
        applied_index -= APPLY_LAG_MAX + 1

    assert {"elected": "just now", "hands over": "handed over", "applies": "to be applied"}[
        state
    ] in outage_reason(core, {}, applied_index)
