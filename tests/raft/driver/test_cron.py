"""Tests of a leader's background writes (cron), which it proposes one batch at a time."""

from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest

from raft.core.messages import DiskSpace
from raft.core.ready import Role
from raft.driver.cron import BATCH_POLL_INTERVAL_S, INTERVAL_S, Cron


class Leader(SimpleNamespace):
    """A stub of a leader's driver, which records proposals in a list."""

    def __init__(self) -> None:
        self.log: list[bytes] = []
        self.applied_index = 0
        self.idleness = SimpleNamespace(is_idle=False)
        self.core_lock = nullcontext()
        self.tracker = SimpleNamespace(disk_space=DiskSpace.PLENTY, awaits_level=False)
        self.core = SimpleNamespace(role=Role.LEADER, term=1, propose=self.propose)

    def propose(self, commands: Sequence[bytes]) -> int:
        self.log += commands
        return len(self.log) - len(commands) + 1


@pytest.fixture
def leader(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(Cron, "_run_hash_check", lambda _: None)
    return Leader()


def due() -> Iterator[Sequence[bytes]]:
    yield [b"a", b"b"]
    yield [b"c"]


def test_background_task_waits_for_its_earlier_writes_before_proposing_more(leader: Any) -> None:
    cron = Cron(leader, due)

    waits_s = [cron(), cron()]
    assert leader.log == [b"a", b"b"]
    leader.applied_index = 2
    waits_s.append(cron())
    assert leader.log == [b"a", b"b", b"c"]
    assert waits_s == [BATCH_POLL_INTERVAL_S] * 3

    leader.applied_index = 3
    assert cron() == INTERVAL_S, "nothing is left"


def test_background_task_proposes_its_writes_again_after_a_leader_change(leader: Any) -> None:
    cron = Cron(leader, due)
    cron()
    leader.core.role = Role.FOLLOWER
    leader.core.term = 2
    assert cron() == INTERVAL_S

    leader.core.role, leader.log = Role.LEADER, []
    cron()

    assert leader.log == [b"a", b"b"]


def test_background_task_stops_polling_rapidly_after_the_leader_steps_down(leader: Any) -> None:
    cron = Cron(leader, due)
    cron()
    leader.core.role = Role.FOLLOWER

    assert cron() == INTERVAL_S


@pytest.mark.parametrize("awaits_level", [False, True])
def test_full_disk_stops_background_writes_unless_requests_wait_for_the_level(
    leader: Any, awaits_level: bool
) -> None:
    leader.tracker.disk_space, leader.tracker.awaits_level = DiskSpace.NONE, awaits_level

    Cron(leader, due)()

    assert bool(leader.log) == awaits_level
