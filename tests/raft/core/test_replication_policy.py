"""Tests of when a leader sends entries and commit indexes to each follower.

Followers that the quorum needs get entries at once. The others (spares) get them in delayed
batches.
"""

import math
import random
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from raft.core.leadership import SUBSCRIPTION_TICKS
from raft.core.messages import AppendEntries, CommitSubscription
from raft.core.replication_policy import DELAY_S, LATE_S
from tests.raft.support.raft_servers import acknowledge, flush, lead, server

STEP_S = 0.0007  # the time between two events in a fast cluster; no timeout is a multiple


class Leader:
    """Leader a with its replication policy, on a clock that the test controls."""

    def __init__(self, voters: str = "abc", witness: str = "") -> None:
        self.core = lead(server("a", voters, witness=witness))
        self.links = {name: SimpleNamespace(is_up=True, has_backlog=False) for name in voters[1:]}
        self.now_s, self.next_s = 100.0, math.inf
        self.notified = ""
        self.busy_s = self.busy_share = 0.0

    def iterate(self, after_s: float = 0.0) -> dict[str, AppendEntries]:
        self.now_s += after_s
        self.busy_s += self.busy_share * after_s
        sent, self.next_s = self.core.due_appends(self.links, self.now_s, self.busy_s)
        return sent

    def sleep(self) -> dict[str, AppendEntries]:
        """Advance the clock to the wake-up time that the policy asked for, and run an iteration."""
        assert self.now_s < self.next_s < math.inf
        self.now_s = self.next_s
        return self.iterate()

    def subscribe(self, name: str, *, is_for_all: bool = False) -> None:
        self.core.leadership.subscribe(CommitSubscription(name, "a", self.core.term, is_for_all))

    def tick(self, count: int) -> None:
        """Let ticks pass, and send the heartbeats that they cause."""
        for _ in range(count):
            self.core.leadership.tick()
        self.iterate()

    def propose(self, data: bytes = b"x") -> dict[str, AppendEntries]:
        self.core.propose([data])
        sent = self.iterate(STEP_S)
        flush(self.core)
        return sent

    def write(self, fastest_first: str = "bc", took_s: float = STEP_S) -> str:
        """Commit an entry, and return the followers that it was sent to.

        ``notified`` is set to the followers that were then sent the commit index.
        """
        sent = self.propose()
        acknowledge(self.core, *(name for name in fastest_first if name in sent))
        assert self.core.log.commit_index == self.core.log.last_index
        self.notified = "".join(self.iterate(took_s))
        return "".join(sent)


def test_follower_not_needed_for_the_quorum_gets_its_entries_in_one_delayed_batch() -> None:
    leader = Leader()

    assert [leader.write() for _ in range(4)] == ["bc", "b", "b", "b"]
    assert not leader.notified
    (append,) = leader.sleep().values()

    assert (append.to, len(append.entries), append.commit_index) == ("c", 3, 5)
    assert leader.now_s == pytest.approx(100 + STEP_S + DELAY_S)


def test_leader_sends_a_new_commit_index_at_intervals_rather_than_per_write() -> None:
    leader, commit_indexes = Leader(), []

    for _ in range(10):
        commit_indexes.append(leader.propose()["b"].commit_index)
        acknowledge(leader.core, "b")
        leader.iterate(STEP_S)

    assert commit_indexes == [1] * 8 + [9] * 2


def test_reconnected_follower_gets_the_current_commit_index_without_delay() -> None:
    """With a stale commit index, a restarted node would wrongly consider itself caught up."""
    leader = Leader()
    assert [leader.write() for _ in range(2)] == ["bc", "b"]

    leader.core.leadership.on_connected("c")

    assert leader.iterate()["c"].commit_index == leader.core.log.commit_index


def test_leader_of_five_nodes_sends_entries_first_to_the_two_fastest_followers() -> None:
    leader = Leader("abcde")

    assert [leader.write("edcb") for _ in range(2)] == ["bcde", "de"]


@pytest.mark.parametrize(("fastest_first", "sent"), [("bc", "b"), ("cb", "bc")])
def test_leader_may_delay_appends_to_a_witness_but_not_to_the_only_data_follower(
    fastest_first: str, sent: str
) -> None:
    leader = Leader(witness="c")

    assert [leader.write(fastest_first) for _ in range(2)] == ["bc", sent]


def test_follower_that_replies_first_gets_the_next_entries_first() -> None:
    leader = Leader()
    leader.write("bc")
    leader.now_s += DELAY_S

    assert [leader.write("cb") for _ in range(2)] == ["bc", "c"]


def test_leader_falls_back_to_the_slower_follower_if_a_commit_is_late() -> None:
    leader = Leader()
    leader.write()

    assert [*leader.propose()] == ["b"]
    assert leader.next_s - leader.now_s == pytest.approx(LATE_S)
    assert [*leader.sleep()] == ["c"]


@pytest.mark.parametrize(
    ("took_s", "busy_share", "has_spare"),
    [
        pytest.param(0.004, 0.4, True, id="a slow machine"),
        pytest.param(0.004, 0.1, False, id="a slow disk, or a distant node"),
        pytest.param(0.012, 0.4, False, id="both"),
    ],
)
def test_slow_disk_or_network_makes_the_leader_replicate_to_all_followers(
    took_s, busy_share, has_spare
):
    leader = Leader()
    leader.busy_share = busy_share

    assert ("b" in [leader.write(took_s=took_s) for _ in range(6)]) is has_spare


def test_slow_commits_make_the_leader_replicate_to_all_followers_immediately() -> None:
    """With slow disks or links, the extra messages pay off: the fastest reply commits."""
    leader = Leader()

    assert [leader.write(took_s=1.1 * LATE_S) for _ in range(3)] == ["bc"] * 3
    assert [leader.write() for _ in range(2)] == ["bc", "b"]


@pytest.mark.parametrize(
    "make_wanted",
    [
        lambda leader: leader.subscribe("c"),
        lambda leader: leader.subscribe("b", is_for_all=True),
        lambda leader: leader.core.leadership.await_commit("c", leader.core.read_index()),
        lambda leader: leader.core.transfer_leadership_to("c"),
    ],
    ids=["it subscribes", "another waits for all", "it reads", "it is to lead"],
)
def test_follower_with_waiting_clients_gets_new_entries_immediately(
    make_wanted: Callable[[Leader], None],
) -> None:
    leader = Leader()
    assert [leader.write() for _ in range(2)] == ["bc", "b"]

    make_wanted(leader)

    assert len(leader.iterate()["c"].entries) == 1


def test_follower_stops_getting_commits_immediately_unless_it_keeps_asking() -> None:
    leader = Leader()
    leader.subscribe("c")

    leader.tick(SUBSCRIPTION_TICKS - 1)
    assert [(leader.write(), leader.notified) for _ in range(2)] == [("bc", "c")] * 2
    leader.tick(1)
    assert [(leader.write(), leader.notified) for _ in range(2)] == [("b", "")] * 2


def test_heartbeat_does_not_carry_entries_that_are_waiting_to_be_batched() -> None:
    leader = Leader()
    assert [leader.write() for _ in range(2)] == ["bc", "b"]

    leader.core.leadership.start_round()
    heartbeat = leader.iterate()["c"]

    assert (heartbeat.round, heartbeat.entries) == (leader.core.leadership.round, ())


def test_follower_that_is_far_behind_gets_entries_without_delay() -> None:
    leader = Leader()
    leader.write()
    for _ in range(3):
        leader.core.propose([bytes(leader.core.config.append_bytes_max)])
    assert "c" in leader.iterate(DELAY_S)

    acknowledge(leader.core, "c", index=3)

    assert "c" in leader.iterate()


def test_followers_with_waiting_clients_learn_of_a_commit_first() -> None:
    leader = Leader()
    leader.subscribe("c")
    leader.propose()

    acknowledge(leader.core, "b", "c")

    assert leader.core.leadership.has_awaited_commit
    assert {name: each.commit_index for name, each in leader.iterate().items()} == {"c": 2}
    assert not leader.core.leadership.has_awaited_commit
    assert leader.next_s - leader.now_s == pytest.approx(DELAY_S)
    assert [*leader.sleep()] == ["b"]
    assert leader.next_s == math.inf


def test_new_commit_index_travels_in_the_same_message_as_pending_entries() -> None:
    leader = Leader()
    leader.subscribe("b")
    leader.propose()
    leader.core.propose([b"next"])

    acknowledge(leader.core, "b", index=2)

    append = leader.iterate()["b"]
    assert (append.commit_index, len(append.entries)) == (2, 1)
    assert not leader.iterate()


def test_follower_with_a_pending_read_gets_priority_only_until_that_read_can_run() -> None:
    leader = Leader()
    assert [leader.write() for _ in range(2)] == ["bc", "b"]

    leader.core.leadership.await_commit("c", leader.core.log.last_index + 1)

    assert [(leader.write(), leader.notified) for _ in range(2)] == [("bc", "c"), ("b", "")]


def test_follower_with_waiting_clients_learns_of_commits_even_if_it_replies_late() -> None:
    leader = Leader()
    leader.subscribe("c")
    assert [leader.write("b") for _ in range(2)] == ["bc", "b"]

    assert leader.notified == "c"
    assert leader.core.leadership.progress["c"].sent_commit == leader.core.log.last_index


def test_leader_sends_no_more_entries_over_a_congested_link() -> None:
    leader = Leader()
    leader.subscribe("c")
    leader.write("b")
    leader.links["c"].has_backlog = True

    assert (leader.write("b"), leader.notified) == ("b", "")
    assert "c" not in leader.iterate(LATE_S)


@pytest.mark.parametrize("seed", range(20))
def test_all_followers_eventually_learn_the_latest_commit_index(
    seed: int,
) -> None:
    """After any sequence of events, the leader must not go idle while it holds a message back."""
    rng, voters = random.Random(seed), "abcde"[: 3 + seed % 3]
    leader, followers, known_commits, unanswered = Leader(voters), voters[1:], {}, []

    def deliver(sent: dict[str, AppendEntries]) -> None:
        for name, append in sent.items():
            last_index = append.prev_index + len(append.entries)
            known_commits[name] = min(append.commit_index, last_index)
            if append.entries:
                unanswered.append((name, last_index))

    def answer_one() -> None:
        name, index = unanswered.pop(rng.randrange(len(unanswered)))
        acknowledge(leader.core, name, index=index)
        deliver(leader.iterate(rng.choice([0, STEP_S])))

    for _ in range(60):
        if unanswered and rng.random() < 0.7:
            answer_one()
        elif rng.random() < 0.05:
            leader.core.leadership.await_commit(rng.choice(followers), leader.core.log.last_index)
        else:
            deliver(leader.propose())
    for _ in range(100):
        if unanswered:
            answer_one()
        elif leader.next_s < math.inf:
            deliver(leader.sleep())

    assert leader.next_s == math.inf
    assert known_commits == dict.fromkeys(followers, leader.core.log.last_index)
