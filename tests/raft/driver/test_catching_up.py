"""When a node that has started counts as caught up. It does not depend on when anybody asks."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import pytest

from raft.core.entries import Entry
from raft.driver.driver import Driver, cluster_commit_index
from tests.raft.support.raft_servers import acknowledge, append, elect, flush, log_of, server
from tests.raft.support.trio import ENDLESS, Trio


def test_commit_index_of_a_new_leader_counts_once_an_entry_of_its_term_is_committed() -> None:
    """Source: paper 8."""
    core = elect(server())
    assert cluster_commit_index(core) == 0

    acknowledge(core, "b")

    assert cluster_commit_index(core) == core.log.last_index


def test_follower_does_not_trust_the_commit_index_of_a_new_leader() -> None:
    """After a restart of all nodes it is that of the leader's saved state, with a log to replay."""
    core = server()
    core.step(append(2, *log_of(1, 1, 2), commit=1))
    flush(core)
    assert cluster_commit_index(core) == 0

    core.step(append(2, after=(3, 2), commit=9))

    assert cluster_commit_index(core) == 9


@pytest.mark.proof
def test_node_when_it_never_has_applied_the_newest_entry_then_it_still_catches_up(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """So it is under load, and for a state machine that asks while it applies an entry."""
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
