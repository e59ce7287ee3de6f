"""Tests of early failover with real threads and sockets.

``tests/raft/core/test_early_failover.py`` tests the rules in simulated time.
"""

from collections.abc import Callable
from dataclasses import replace

import pytest

from raft import status
from raft.core import leadership
from raft.core.errors import NotLeaderError
from raft.requests.pending import PendingRequest
from raft.requests.tracker import FORWARDING_LAG_TICKS_MAX
from tests.raft.driver.test_disk_faults import hang
from tests.raft.support.keys import command
from tests.raft.support.trio import ENDLESS, Trio
from tests.raft.support.waits import WAIT_TIMEOUT_S, eventually, in_thread

pytestmark = pytest.mark.proof

EARLY = replace(ENDLESS, early_failover=True)
REFUSING = replace(ENDLESS, refuse_when_stalled=True)


def test_pending_write_speeds_up_the_replacement_of_a_partitioned_leader(
    make_trio: Callable[..., Trio],
) -> None:
    """The election timeout is too long to fire here, so only early failover can elect a leader."""
    trio = make_trio(EARLY)
    old = trio.leader()
    follower = trio.others(old)[0]
    trio.isolate(old)

    in_thread(lambda: follower.node.propose([command("SET", "k", "v")], forward_to_leader=True))

    trio.leader(among=trio.others(old))


def test_partitioned_leader_stops_acknowledging_async_writes(
    make_trio: Callable[..., Trio],
) -> None:
    """The other nodes may have elected a new leader, which would discard those writes."""
    trio = make_trio(replace(EARLY, async_replication=True))
    leader = trio.leader()
    core = leader.driver.core
    leader.set("k", "before")
    trio.isolate(leader)
    in_thread(leader.node.read_barrier)
    eventually(lambda: core.detector.is_cut_off, "it notices")
    done: list[PendingRequest] = []

    for _ in range(2):  # once the second write is synced, any reply to the first was sent
        leader.node.propose_later([command("SET", "k", "v")], done.append, ack_before_apply=True)
        eventually(lambda: core.log.stable_index == core.log.last_index, "its disk has the write")

    assert not leader.driver.tracker.writes.is_empty
    assert done == []


def test_follower_with_a_hung_disk_keeps_applying_entries_for_a_while(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    trio = make_trio(REFUSING)
    leader = trio.leader()
    sick = trio.others(leader)[0]
    trio.await_applied(leader.set("k", "before"))
    hangs, answers = hang(sick, monkeypatch)
    try:
        leader.set("k", "first")
        assert hangs.wait(WAIT_TIMEOUT_S)
        trio.await_applied(leader.set("k", "pipelined"))

        monkeypatch.setattr(leadership, "PIPELINED_MESSAGES_MAX", 0)
        reason = eventually(lambda: leader.set("k", "v") and sick.node.stall_reason, "it stalls")
    finally:
        answers.set()

    assert "can't write its log (the disk hangs)" in str(reason)
    eventually(lambda: not sick.node.stall_reason, "it follows again")


def test_follower_with_a_stalled_disk_can_be_configured_not_to_forward_writes(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A write that was never forwarded can fail with a definite error, and is safe to retry."""
    trio = make_trio(REFUSING)
    leader = trio.leader()
    sick = trio.others(leader)[0]
    core, last_index = sick.driver.core, leader.set("k", "before")
    with sick.driver.lock:
        monkeypatch.setattr(core, "_count_lagging_ticks", lambda _: None)
        core.lagging_ticks = FORWARDING_LAG_TICKS_MAX + 1
    done: list[PendingRequest] = []
    sick.node.propose_later([command("SET", "k", "v")], done.append, forward_to_leader=True)
    with sick.driver.core_lock:
        sick.driver.tracker.flush_writes()

    core.lagging_ticks = core.config.stalled_log_ticks

    assert isinstance(eventually(lambda: done, "it is refused")[0].error, NotLeaderError)
    with pytest.raises(NotLeaderError):
        sick.node.propose_later([command("SET", "k", "w")], done.append, forward_to_leader=True)
    assert leader.set("other", "v") == last_index + 1


def test_follower_with_a_stalled_disk_delays_client_writes_by_default(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """By default, a program does not expect NotLeaderError from a lagging follower."""
    trio = make_trio(ENDLESS)
    sick = trio.others(trio.leader())[0]
    core = sick.driver.core
    with sick.driver.lock:
        monkeypatch.setattr(core, "_count_lagging_ticks", lambda _: None)
        core.lagging_ticks = core.config.stalled_log_ticks
    done: list[PendingRequest] = []

    sick.node.propose_later([command("SET", "k", "v")], done.append, forward_to_leader=True)
    core.lagging_ticks = 0

    assert eventually(lambda: done, "it is answered")[0].error is None


def test_status_shows_that_a_connected_follower_is_lagging(
    make_trio: Callable[..., Trio], monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the follower seemed caught up, a rolling update would go on to stop the next node."""
    trio = make_trio(ENDLESS)
    leader = trio.leader()
    behind = trio.others(leader)[0]
    trio.await_applied(leader.set("k", "before"))
    eventually(lambda: behind.status.has_caught_up, "it has caught up")
    monkeypatch.setattr(status, "CATCH_UP_LAG_MAX", 2)

    with monkeypatch.context() as patch:
        patch.setattr(behind.driver.core.log, "commit_to", lambda _: None)
        for number in range(3):
            leader.set("k", str(number))
        eventually(lambda: not behind.status.has_caught_up, "it says that it is behind")

    leader.set("k", "after")
    eventually(lambda: behind.status.has_caught_up, "it has caught up again")
