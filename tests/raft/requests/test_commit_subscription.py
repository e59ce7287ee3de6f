"""Tests of the subscription with which a follower asks its leader to report commits at once."""

import pytest

from raft.core.consensus import RaftCore
from raft.core.leadership import SUBSCRIPTION_TICKS
from raft.core.messages import AppendEntries, CommitSubscription
from raft.requests.commit_subscription import CommitSubscriber
from tests.raft.support.raft_servers import lead, server


@pytest.fixture
def follower() -> RaftCore:
    core = server("a", "abc")
    core.step(AppendEntries("b", "a", 3, 0, 0, (), 0, 0))
    return core


def test_idle_follower_does_not_ask_to_be_notified_of_commits(follower: RaftCore) -> None:
    subscriber = CommitSubscriber(follower)

    subscriber.resync()

    assert subscriber.next_message() is None


def test_follower_does_not_ask_twice_to_be_notified_of_commits(
    follower: RaftCore,
) -> None:
    subscriber = CommitSubscriber(follower)

    assert subscriber.expect_commits()
    assert subscriber.next_message() == CommitSubscription("a", "b", 3)
    assert not subscriber.expect_commits()
    assert subscriber.next_message() is None


def test_follower_renews_its_request_to_be_notified_of_commits_while_needed(
    follower: RaftCore,
) -> None:
    subscriber, sent_ticks = CommitSubscriber(follower), []

    for now_ticks in range(0, 3 * SUBSCRIPTION_TICKS, 10):
        if now_ticks <= SUBSCRIPTION_TICKS:
            subscriber.expect_commits()
        if subscriber.next_message():
            sent_ticks.append(now_ticks)
        subscriber.tick(10)

    assert sent_ticks == [0, 100, 200, 300]


def test_follower_asks_for_commit_notifications_as_soon_as_a_leader_is_known() -> None:
    core = server("a", "abc")
    subscriber = CommitSubscriber(core)
    subscriber.expect_commits()
    assert subscriber.next_message() is None

    core.step(AppendEntries("c", "a", 4, 0, 0, (), 0, 0))

    assert subscriber.next_message() == CommitSubscription("a", "c", 4)


def test_leader_does_not_ask_itself_to_be_notified_of_commits() -> None:
    assert not CommitSubscriber(lead(server("a", "abc"))).expect_commits()
