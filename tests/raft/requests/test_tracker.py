"""The request tracker on a leader: which writes are acknowledged before they are applied."""

from collections import deque
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from raft.core.config import NodeConfig
from raft.core.ready import Role
from raft.core.state_machine import StateMachine
from raft.requests.pending import PendingRequest
from raft.requests.tracker import RequestTracker
from tests.raft.support.clock import SteppedClock

STOP = b"stop"


class Leader:
    """A ``RequestTracker`` on a mock leader with asynchronous replication."""

    def __init__(self) -> None:
        self.log = SimpleNamespace(last_index=0, commit_index=0)
        self.core: Any = mock.Mock(
            role=Role.LEADER,
            term=1,
            log=self.log,
            propose=self._propose,
            config=NodeConfig().in_ticks(),
        )
        self.applier = SimpleNamespace(applied_index=0, halt_reason="")
        self.machine = SimpleNamespace(may_refuse_others=STOP.__eq__, refuses=False, level=1)
        self.machine.may_refuse = partial(StateMachine.may_refuse, self.machine)
        self.tracker = RequestTracker(
            NodeConfig(0.2, 0.8, 1.2, async_replication=True),
            self.core,
            self.machine,
            mock.Mock(),
            self.applier,  # type: ignore[arg-type]
            mock.Mock(),
            mock.Mock(must_wait=lambda: False),
            mock.Mock(halt_reason=""),
            mock.Mock(),
            boot_id="07",
            callbacks=deque(),
            wake=lambda: None,
            clock=SteppedClock(),
        )

    def _propose(self, commands: list[bytes]) -> int:
        self.log.last_index += len(commands)
        return int(self.log.last_index) + 1 - len(commands)

    def is_done_by_its_disk(self, command: bytes = b"set") -> bool:
        """Submit an ``ack_before_apply`` write. Return whether the local disk write finishes it."""
        pending = PendingRequest(1, 100.0, lambda _: None, [command])
        pending.ack_before_apply = True
        self.tracker.write(pending)
        return pending in self.tracker.writes.on_durable(self.log.last_index)


@pytest.fixture
def leader() -> Leader:
    return Leader()


def test_write_is_not_acknowledged_early_if_a_preceding_entry_could_make_it_fail(
    leader: Leader,
) -> None:
    """A client must not get OK for a write that the state machine later refuses."""
    assert leader.is_done_by_its_disk()
    leader.tracker.write(PendingRequest(1, 100.0, lambda _: None, [STOP]))
    assert not leader.is_done_by_its_disk(), "the stop is in the log"
    leader.machine.refuses, leader.applier.applied_index = True, leader.log.last_index
    assert not leader.is_done_by_its_disk(), "the stop holds"
    leader.machine.refuses = False
    assert leader.is_done_by_its_disk()


def test_write_is_not_acknowledged_early_if_the_state_machine_could_refuse_it(leader):
    leader.machine.may_refuse = b"stale".__eq__

    assert not leader.is_done_by_its_disk(b"stale")
    assert leader.is_done_by_its_disk()


def test_new_leader_acknowledges_no_write_early_until_it_has_applied_its_log(
    leader: Leader,
) -> None:
    leader.log.last_index = 5
    leader.tracker.on_leader_change(has_stepped_down=False)
    assert not leader.is_done_by_its_disk()
    leader.applier.applied_index = 5
    assert leader.is_done_by_its_disk()


def test_leader_delays_forwarded_writes_while_it_has_many_unapplied_entries(leader: Leader) -> None:
    """The leader decides evictions from its applied state, which must not lag far behind."""
    leader.tracker._proposal_receiver = mock.Mock()
    leader.tracker.proposals.append(mock.Mock())

    leader.log.is_applying_behind = True
    leader.tracker.flush_writes()
    assert len(leader.tracker.proposals) == 1
    leader.log.is_applying_behind = False
    leader.tracker.flush_writes()
    assert len(leader.tracker.proposals) == 0
