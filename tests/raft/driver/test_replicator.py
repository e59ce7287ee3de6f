"""When a leader sends entries and commit indexes: at once to those that a commit needs."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from raft.core.messages import AppendEntries
from raft.driver.replicator import BATCH_S, COMMIT_NOTIFY_DELAY_S, LATE_S, PROMPT_S, Replicator
from tests.raft.support.raft_servers import acknowledge, flush, lead, server

STEP_S = 0.0007  # between two events of a prompt cluster; it divides no timeout


class Links(dict):
    """Links that are up, and keep what is put on them."""

    def __init__(self, names: Iterable[str]) -> None:
        super().__init__({name: SimpleNamespace(is_up=True, has_backlog=False) for name in names})
        self.queued: list[AppendEntries] = []

    def put(self, messages: Iterable[AppendEntries]) -> None:
        self.queued += messages


class Leader:
    """The leader a with its replicator, at a time that the test sets."""

    def __init__(self, voters: str = "abc", witness: str = "") -> None:
        self.core = lead(server("a", voters, witness=witness))
        self.links, self.now_s = Links(voters[1:]), 100.0
        self.replicator = Replicator(
            nullcontext(), self.core, None, self.links, submit_task=None, on_snapshot_due=None
        )
        self.timeout_s: float | None = None

    def iterate(self, after_s: float = 0.0) -> dict[str, AppendEntries]:
        self.now_s += after_s
        self.timeout_s = self.replicator.queue_due_locked(self.now_s)
        sent, self.links.queued = {each.to: each for each in self.links.queued}, []
        return sent

    def sleep(self) -> dict[str, AppendEntries]:
        """Iterate when the replicator has asked for it."""
        assert self.timeout_s is not None
        return self.iterate(self.timeout_s + 1e-9)

    def propose(self, data: bytes = b"x") -> dict[str, AppendEntries]:
        self.core.propose([data])
        sent = self.iterate(STEP_S)
        flush(self.core)
        return sent

    def write(self, fastest_first: str = "bc", took_s: float = STEP_S) -> str:
        """Commit an entry, and return who was sent it."""
        sent = self.propose()
        acknowledge(self.core, *(name for name in fastest_first if name in sent))
        assert self.core.log.commit_index == self.core.log.last_index
        assert not self.iterate(took_s)
        return "".join(sent)


def test_follower_that_the_commit_did_not_need_gets_its_entries_in_one_batch() -> None:
    leader = Leader()

    assert [leader.write() for _ in range(4)] == ["bc", "b", "b", "b"]
    (batch,) = leader.sleep().values()

    assert (batch.to, len(batch.entries), batch.commit_index) == ("c", 3, 5)
    assert leader.now_s == pytest.approx(100 + STEP_S + BATCH_S)


def test_follower_that_commits_need_gets_the_commit_index_once_in_a_batch() -> None:
    leader, commit_indexes = Leader(), []

    for _ in range(10):
        commit_indexes.append(leader.propose()["b"].commit_index)
        acknowledge(leader.core, "b")
        leader.iterate(STEP_S)

    assert commit_indexes == [1] * 8 + [9] * 2


def test_follower_whose_log_is_being_probed_gets_the_real_commit_index() -> None:
    """Otherwise a node that has just started would take itself for caught up."""
    leader = Leader()
    assert [leader.write() for _ in range(2)] == ["bc", "b"]

    leader.core.leadership.on_connected("c")

    assert leader.iterate()["c"].commit_index == leader.core.log.commit_index


def test_of_five_voters_two_are_spares() -> None:
    leader = Leader("abcde")

    assert [leader.write("edcb") for _ in range(2)] == ["bcde", "de"]


@pytest.mark.parametrize(("fastest_first", "sent"), [("bc", "b"), ("cb", "bc")])
def test_witness_may_be_a_spare_but_not_the_full_node_beside_it(
    fastest_first: str, sent: str
) -> None:
    leader = Leader(witness="c")

    assert [leader.write(fastest_first) for _ in range(2)] == ["bc", sent]


def test_spare_that_answers_first_changes_places_with_the_other() -> None:
    leader = Leader()
    leader.write("bc")
    leader.now_s += BATCH_S

    assert [leader.write("cb") for _ in range(2)] == ["bc", "c"]


def test_spare_gets_the_entries_when_the_commit_is_late() -> None:
    leader = Leader()
    leader.write()

    assert [*leader.propose()] == ["b"]
    assert leader.timeout_s == pytest.approx(LATE_S)
    assert [*leader.sleep()] == ["c"]


def test_nothing_is_held_back_while_commits_are_slow() -> None:
    """On slow disks, or far apart, the first answer of all is worth its messages."""
    leader = Leader()

    assert [leader.write(took_s=1.1 * LATE_S) for _ in range(3)] == ["bc"] * 3
    assert [leader.write() for _ in range(2)] == ["bc", "b"]


@pytest.mark.parametrize(
    "make_wanted",
    [
        lambda leader: leader.replicator.serve_promptly("c", leader.now_s),
        lambda leader: leader.core.transfer_leadership_to("c"),
    ],
    ids=["a client waits", "it is to lead"],
)
def test_spare_gets_the_entries_at_once_when(make_wanted: Callable[[Leader], None]) -> None:
    leader = Leader()
    assert [leader.write() for _ in range(2)] == ["bc", "b"]

    make_wanted(leader)

    assert len(leader.iterate()["c"].entries) == 1


def test_follower_whose_clients_have_left_becomes_a_spare_again() -> None:
    leader = Leader()
    leader.replicator.serve_promptly("c", leader.now_s)

    assert [leader.write() for _ in range(2)] == ["bc", "bc"]
    leader.now_s += PROMPT_S
    assert [leader.write() for _ in range(2)] == ["bc", "b"]


def test_spare_answers_a_heartbeat_round_without_waiting_for_its_disk() -> None:
    leader = Leader()
    assert [leader.write() for _ in range(2)] == ["bc", "b"]

    leader.core.leadership.start_round()
    heartbeat = leader.iterate()["c"]

    assert (heartbeat.round, heartbeat.entries) == (leader.core.leadership.round, ())


def test_spare_that_is_more_than_one_append_behind_does_not_wait() -> None:
    leader = Leader()
    leader.write()
    for _ in range(3):
        leader.core.propose([bytes(leader.core.config.append_bytes_max)])
    assert "c" in leader.iterate(BATCH_S)

    acknowledge(leader.core, "c", index=3)

    assert "c" in leader.iterate()


def test_commit_index_gets_its_own_message_sooner_where_clients_are() -> None:
    leader = Leader()
    leader.replicator.serve_promptly("c", leader.now_s)
    leader.write()
    committed_s = leader.now_s

    assert [*leader.sleep()] == ["c"]
    assert leader.now_s - committed_s == pytest.approx(COMMIT_NOTIFY_DELAY_S, abs=1e-6)
    assert [*leader.sleep()] == ["b"]
    assert leader.now_s - committed_s == pytest.approx(BATCH_S, abs=1e-6)
    assert leader.timeout_s is None


@pytest.mark.parametrize("seed", range(20))
def test_every_follower_learns_of_every_commit_by_the_timeouts_alone(seed: int) -> None:
    """Whatever came before, the loop does not go to sleep while something is held back."""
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
            leader.replicator.serve_promptly(rng.choice(followers), leader.now_s - PROMPT_S + 0.02)
        else:
            deliver(leader.propose())
    for _ in range(100):
        if unanswered:
            answer_one()
        elif leader.timeout_s is not None:
            deliver(leader.sleep())

    assert leader.timeout_s is None
    assert known_commits == dict.fromkeys(followers, leader.core.log.last_index)
