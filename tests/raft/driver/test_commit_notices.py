"""Tests that followers learn of commits without a timer. The nodes' clock is frozen to prove it."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.raft.support.clock import SteppedClock
from tests.raft.support.trio import ENDLESS, Server, Trio

pytestmark = pytest.mark.slow


@pytest.fixture
def trio(tmp_path: Path) -> Iterator[Trio]:
    trio, clock = Trio(tmp_path, ENDLESS), SteppedClock()
    trio.clock = clock

    def is_led() -> bool:
        statuses = [server.status for server in trio.servers]
        return all(each.has_caught_up and each.leader == statuses[0].leader for each in statuses)

    try:
        trio.start()
        clock.advance_until(is_led, "one of them leads")
        yield trio
    finally:
        trio.stop()
    assert not [error for server in trio.servers for error in server.fatal]


def write_and_await(leader: Server, *followers: Server) -> None:
    """Write twice, because the leader delays appends to a follower only from the second write."""
    for value in "12":
        leader.trio.await_applied(leader.set("k", value), followers)


def test_follower_read_sees_the_latest_write_without_waiting_for_a_heartbeat(trio: Trio) -> None:
    leader = trio.leader()

    for number, follower in enumerate(2 * trio.others(leader)):
        leader.set("k", str(number))
        follower.node.read_barrier(forward_to_leader=True)

        assert follower.holds("k") == b"%d" % number


def test_waiting_follower_still_learns_of_commits_immediately_after_a_leader_change(
    trio: Trio,
) -> None:
    leader = trio.leader()
    waiting, other = trio.others(leader)

    waiting.node.peers.expect_commits()
    write_and_await(leader, waiting)
    write_and_await(trio.elect(other), waiting)


def test_follower_can_ask_the_leader_to_send_commits_to_everyone_immediately(trio: Trio) -> None:
    leader = trio.leader()

    trio.others(leader)[0].node.replicate_promptly()

    write_and_await(leader, *trio.others(leader))
