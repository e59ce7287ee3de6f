"""What a leader proposes by itself: lot by lot, and never too much at a time."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest

from raft.core.messages import Room
from raft.core.ready import Role
from raft.driver.cron import INTERVAL_S, LOT_INTERVAL_S, Upkeep


class Leader(SimpleNamespace):
    """The parts of a driver that are asked, with a log of its own."""

    def __init__(self) -> None:
        self.log: list[bytes] = []
        self.applied_index = 0
        self.changing = nullcontext()
        self.callers = SimpleNamespace(room=Room.PLENTY)
        self.core = SimpleNamespace(role=Role.LEADER, term=1, propose=self.propose)

    def propose(self, commands: Sequence[bytes]) -> int:
        self.log += commands
        return len(self.log) - len(commands) + 1


@pytest.fixture
def leader(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(Upkeep, "_compare_states", lambda _: None)
    return Leader()


def due() -> Iterator[Sequence[bytes]]:
    yield [b"a", b"b"]
    yield [b"c"]


def test_lot_is_proposed_when_the_one_before_it_has_been_applied(leader: Any) -> None:
    upkeep = Upkeep(leader, due)

    waits_s = [upkeep(), upkeep()]
    assert leader.log == [b"a", b"b"]
    leader.applied_index = 2
    waits_s.append(upkeep())
    assert leader.log == [b"a", b"b", b"c"]
    assert waits_s == [LOT_INTERVAL_S] * 3

    leader.applied_index = 3
    assert upkeep() == INTERVAL_S, "nothing is left"


def test_lot_that_was_lost_with_its_term_then_the_next_leader_begins_anew(leader: Any) -> None:
    """Its log may never be as long again."""
    upkeep = Upkeep(leader, due)
    upkeep()
    leader.core.role = Role.FOLLOWER
    leader.core.term = 2
    assert upkeep() == INTERVAL_S

    leader.core.role, leader.log = Role.LEADER, []
    upkeep()

    assert leader.log == [b"a", b"b"]


def test_leader_that_lost_its_majority_then_looks_less_often_again(leader: Any) -> None:
    """It may stay in its term for days."""
    upkeep = Upkeep(leader, due)
    upkeep()
    leader.core.role = Role.FOLLOWER

    assert upkeep() == INTERVAL_S
