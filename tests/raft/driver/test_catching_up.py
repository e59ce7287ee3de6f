"""Tests of when a freshly started node counts as caught up."""

from collections.abc import Callable, Sequence

import pytest

from raft.apply.backlog import PROMPT_ROUND_S, Backlog
from raft.core.entries import Entry
from raft.driver.driver import Driver, cluster_commit_index
from tests.raft.support.raft_servers import acknowledge, append, elect, flush, log_of, server
from tests.raft.support.trio import ENDLESS, Trio


def test_new_leader_trusts_its_commit_index_only_after_a_commit_in_its_term() -> None:
    """Source: paper 8."""
    core = elect(server())
    assert cluster_commit_index(core) == 0

    acknowledge(core, "b")

    assert cluster_commit_index(core) == core.log.last_index


def test_follower_is_not_caught_up_until_the_new_leader_has_committed() -> None:
    """After a full restart, a new leader's commit index is only that of its snapshot."""
    core = server()
    core.step(append(2, *log_of(1, 1, 2), commit=1))
    flush(core)
    assert cluster_commit_index(core) == 0

    core.step(append(2, after=(3, 2), commit=9))

    assert cluster_commit_index(core) == 9


@pytest.mark.proof
def test_node_still_counts_as_caught_up_while_it_applies_a_new_entry(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Under constant load, a node is nearly always in the middle of applying an entry."""
    monkeypatch.setattr(Driver, "has_caught_up", False)
    trio = make_trio(ENDLESS)
    leader, answers = trio.leader(), []
    trio.await_applied(leader.set("k", "first"))

    for each in trio.servers:

        def apply(entries: Sequence[Entry], each=each, real=each.machine.apply):  # type: ignore[no-untyped-def]
            answers.append(each.node.internal.has_caught_up_once)
            return real(entries)

        monkeypatch.setattr(each.machine, "apply", apply)
    trio.await_applied(leader.set("k", "second"))

    assert answers == [True] * 3


def read_wait_s(backlog_count: int, commits_per_s: int, applies_per_s: int) -> float:
    """Return how many seconds a read would wait at the moment the node counts as caught up."""
    backlog = Backlog()
    for step in range(100_000):
        now_s = step / 100
        commit_index = 1 + backlog_count + int(commits_per_s * now_s)
        applied_index = min(commit_index, 1 + int(applies_per_s * now_s))
        backlog.update(commit_index, applied_index, now_s)
        if backlog.is_applied:
            return (commit_index - applied_index) / applies_per_s
    raise AssertionError("the node never counts as caught up")


@pytest.mark.parametrize("commits_per_s", [0, 500, 4000, 4600])
@pytest.mark.parametrize("backlog_count", [0, 10, 19_000, 100_000])
def test_node_counts_as_caught_up_only_when_its_remaining_lag_is_short(
    backlog_count: int, commits_per_s: int
) -> None:
    assert read_wait_s(backlog_count, commits_per_s, 5000) <= PROMPT_ROUND_S


def test_node_under_constant_heavy_load_eventually_counts_as_caught_up() -> None:
    """A rolling restart waits for each node to catch up, and must not hang under full load."""
    assert read_wait_s(10_000, 5000, 5000) == pytest.approx(2, abs=0.01)


def test_node_that_catches_up_at_an_uneven_pace_still_counts_as_lagging() -> None:
    backlog = Backlog()

    for round_number, now_s in enumerate((0.0, 4.0, 9.0, 11.0)):
        backlog.update(1000 * (round_number + 1), 1000 * round_number, now_s)

    assert not backlog.is_applied


def test_node_is_not_caught_up_until_it_knows_the_clusters_commit_index() -> None:
    backlog = Backlog()

    backlog.update(0, 100, 0.0)

    assert not backlog.is_applied
