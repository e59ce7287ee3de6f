"""The tools wait as long as a node makes progress, estimate the time left, and report a stall."""

import itertools
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.health.cluster_checks import ClusterStatus, summarize
from kvstore.health.long_steps import STALLED_S, StepProgress, parse_progress
from kvstore.health.reports import MemberReport, NodeReport
from kvstore.manager import processes, remote_cluster
from kvstore.manager.deadline import TimeLeft
from kvstore.manager.defaults import TIMEOUT_S_DEFAULT
from kvstore.manager.pod_cluster import PodCluster
from kvstore.manager.remote_cluster import ClusterOperator
from kvstore.text.progress_reports import ManagerError
from tests.raft.support.clock import SteppedClock

ROUND_S = 10  # the time that passes before each status
# Progress in steps of 2 %, which in total takes longer than any timeout.
SHARES = [count / 50 for count in range(50)]


def cluster(
    *,
    preparing: float | None = None,
    received: float | None = None,
    step: StepProgress | None = None,
    lag: int = 0,
    is_ready: bool = False,
) -> ClusterStatus:
    """Return the status of a cluster in which node2 is copying the data from node1."""
    row = NodeReport("node1", 1, alive=True, term=1, commit_index=1000, applied_index=1000)
    sending = None if preparing is None else StepProgress("preparing", preparing)
    primary = replace(row, role="PRIMARY", progress=sending)
    new = replace(row, node_id="node2", role="LEARNER", progress=step)
    new = replace(new, commit_index=1000 - lag, applied_index=1000 - lag)
    new = replace(new, unready_reason=None if is_ready else "this node is not a voter yet")
    members = [
        MemberReport("node1", "a", "", 1, voter=True),
        MemberReport("node2", "b", "", 2, voter=is_ready, snapshot=received),
    ]
    return summarize([primary, new], primary, members)


def replacement() -> Iterator[ClusterStatus]:
    yield from (cluster(preparing=share, received=0.0) for share in SHARES)
    yield from (cluster(received=share) for share in SHARES[1:])
    for step in ("checking", "loading"):
        yield from (cluster(received=1.0, step=StepProgress(step, share)) for share in SHARES)
    yield from (cluster(lag=lag) for lag in range(500, 0, -10))
    yield cluster(is_ready=True)


class Replay(ClusterOperator):
    """An operator that sees the next of the given statuses at each poll."""

    def __init__(self, statuses: Iterable[ClusterStatus], timeout_s: float | None = None) -> None:
        super().__init__(clock=lambda: self.now_s, timeout_s=timeout_s)
        self.now_s = 0
        self._statuses = iter(statuses)

    def status(self) -> ClusterStatus:
        self.now_s += ROUND_S
        return next(self._statuses)


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remote_cluster, "POLL_S", 0)


def test_manager_shows_the_time_left_in_each_step_while_a_new_node_catches_up() -> None:
    shown: list[str] = []

    assert Replay(replacement()).await_ready(progress=shown.append).healthy
    assert {line for line in shown if "80%" in line} == {
        "node2 waits while the primary prepares a copy of the data: 80%, about 100 s left",
        "node2 is copying the data: 80%, about 100 s left",
        "node2 is checking the copy of the data: 80%, about 100 s left",
        "node2 is loading its data: 80%, about 100 s left",
    }


def test_manager_gives_up_at_an_explicit_timeout_even_if_the_node_makes_progress() -> None:
    operator = Replay(replacement(), timeout_s=95)

    with pytest.raises(ManagerError, match=r"in time: node2 waits .*: 18%, about 7 min left\. "):
        operator.await_ready()


@pytest.mark.parametrize(
    ("statuses", "waited_s"),
    [
        pytest.param([cluster()], TIMEOUT_S_DEFAULT, id="in no step"),
        pytest.param([cluster(received=0.0)], STALLED_S, id="the sender is stuck"),
        pytest.param([cluster(step=StepProgress("loading", 0.5))], STALLED_S, id="in a step"),
        pytest.param(
            [cluster(received=0.5), cluster(received=0.1)], STALLED_S, id="it starts over"
        ),
        pytest.param([cluster(received=0.5), cluster(lag=9)], STALLED_S, id="its copy is refused"),
    ],
)
def test_manager_stops_waiting_for_a_node_that_makes_no_progress(
    statuses: list[ClusterStatus], waited_s: float
):
    operator = Replay(itertools.cycle(statuses))

    with pytest.raises(ManagerError, match="not ready in time: node2 "):
        operator.await_ready()

    assert waited_s < operator.now_s <= waited_s + 3 * ROUND_S


def test_manager_keeps_waiting_through_a_long_step_that_reports_no_percentage() -> None:
    statuses = [*[cluster(received=0.0)] * 25, *[cluster()] * 3, cluster(is_ready=True)]

    assert Replay(statuses).await_ready().healthy


def test_kubernetes_hook_stops_waiting_before_its_job_is_killed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pods = PodCluster((), Path("unused"), limit_s=-1)
    monkeypatch.setattr(pods, "status", replacement().__next__)

    with pytest.raises(ManagerError, match="node2 waits while the primary prepares"):
        pods.await_ready()


def test_estimate_of_remaining_time_starts_over_when_progress_goes_backwards() -> None:
    clock = SteppedClock()
    time_left, texts = TimeLeft(clock.now_s), []
    for share in (0.0, 0.0, 0.1, 0.2, 0.2, 0.1, 0.4):
        clock.skip(10)
        texts.append(time_left.text(share).removeprefix(", about "))

    assert texts == ["", "", "", "80 s left", "80 s left", "", "20 s left"]


@pytest.mark.parametrize("share", ["half", -1, 2, float("nan"), None])
def test_manager_ignores_an_invalid_progress_percentage_from_a_node(share: object) -> None:
    assert parse_progress({"step": "loading", "share": share}) == StepProgress("loading")


@pytest.mark.parametrize(
    ("cpu_share", "exits_after_s", "last_line"),
    [
        (0.5, 95, "node1 is still finishing its work, after 90 s."),
        (0.01, 95, "node1 did not stop within 10 s: killed with SIGKILL."),
        (1.0, 999, "node1 did not stop within 300 s: killed with SIGKILL."),
    ],
    ids=["it saves", "it hangs", "it spins"],
)
def test_manager_waits_longer_for_a_busy_node_to_stop_than_for_a_hung_node(
    monkeypatch: pytest.MonkeyPatch, cpu_share: float, exits_after_s: float, last_line: str
) -> None:
    clock, process, lines = SteppedClock(), Mock(), []
    began_s = clock.now_s()
    stopper = processes.NodeProcesses(Mock(), clock.now_s, 10, busy_timeout_s=STALLED_S)

    def find(_: object) -> Mock | None:
        return None if process.kill.called or clock.now_s() > began_s + exits_after_s else process

    monkeypatch.setattr(stopper, "find", find)
    monkeypatch.setattr(processes, "time", Mock(sleep=lambda _: clock.skip(1)))
    monkeypatch.setattr(processes, "_ports_released", lambda _: True)
    monkeypatch.setattr(processes, "_cpu_seconds", lambda p: cpu_share * clock.now_s() if p else 0)

    stopper.terminate([Mock(node_id="node1")], lines.append)

    assert lines[-1] == last_line


def test_manager_keeps_waiting_while_a_restarted_node_is_loading_a_snapshot() -> None:
    def loading_own_state(share: float) -> ClusterStatus:
        status = cluster()
        primary, restarted = status.nodes
        return replace(status, nodes=[primary, replace(restarted, loading=share)])

    own = map(loading_own_state, SHARES)
    snapshot = (cluster(received=1.0, step=StepProgress("loading", share)) for share in SHARES)

    assert Replay([*own, *snapshot, cluster(is_ready=True)]).await_ready().healthy
