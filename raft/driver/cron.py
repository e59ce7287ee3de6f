"""What a node does ten times a second. It runs on the thread ``raft-applier``.

The leader proposes what its state machine wants by itself, such as ending what has expired. That may
be much, so it comes in lots. The next one is made when the one before it has been applied: so no lot is
long, and none is made while the others can't keep up.

All nodes compare their states (``raft/apply/hash_check.py``). At each heartbeat the leader asks for the hash
of the state after one entry. A node whose state differs from the majority's stops serving.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final

from raft.core.errors import BusyError, NoLeaderError
from raft.core.messages import HashReport, Room
from raft.core.ready import Role
from raft.driver.driver import Driver

log = logging.getLogger(__name__)

INTERVAL_S: Final = 0.1
LOT_INTERVAL_S: Final = 0.005  # between two looks whether a lot has been applied


class Upkeep:
    """Proposes for the state machine, and compares states."""

    def __init__(
        self, driver: Driver, due_commands: Callable[[], Iterable[Sequence[bytes]]]
    ) -> None:
        """``due_commands`` is asked where this node leads: what is to be proposed now, lot by lot?"""
        self._driver = driver
        self._core = driver.core
        self._due_commands = due_commands
        self._next_audit_s = 0.0
        self._lots: Iterator[Sequence[bytes]] | None = None  # that are left; None: ask for new ones
        # The term and the index of the last entry of the lot that was proposed.
        self._proposed = (0, 0)

    def __call__(self) -> float:
        """See to all of it once. Returns after how many seconds it is due again."""
        if not self._is_waiting():
            self._propose_lot()
        self._compare_states()
        return INTERVAL_S if self._lots is None else LOT_INTERVAL_S

    def _is_waiting(self) -> bool:
        """Whether a lot is under way. If this node's leadership has ended, it may be lost."""
        term, index = self._proposed
        leads_on = self._core.role is Role.LEADER and self._core.term == term
        return leads_on and self._driver.applied_index < index

    def _propose_lot(self) -> None:
        if self._core.role is not Role.LEADER:
            self._lots = None
            return
        if self._lots is None:
            self._lots = iter(self._due_commands())
        commands = next(self._lots, ())
        if not (commands and self._propose(commands)):
            self._lots = None

    def _propose(self, commands: Sequence[bytes]) -> bool:
        core = self._core
        with self._driver.changing:
            if core.role is Role.LEADER and self._driver.callers.room is not Room.NONE:
                with suppress(NoLeaderError, BusyError):  # due the next time, too
                    self._proposed = core.term, core.propose(commands) + len(commands) - 1
                    return True
        return False

    def _compare_states(self) -> None:
        """Ask the others for the hash of their state, or answer the leader's question."""
        driver, audit = self._driver, self._driver.audit
        # In this order: if the index in question was applied by then, the hash there is known.
        question, applied_index = audit.question, driver.applied_index
        hash_there = driver.machine.hash_at(question.applied_index) if question else None
        hash_here = driver.machine.hash_at(applied_index)
        with driver.lock:
            reports: list[HashReport] = []
            if self._core.role is not Role.LEADER:
                if question is audit.question:
                    reports = audit.answer(applied_index, hash_there)
            elif hash_here is not None and time.monotonic() >= self._next_audit_s:
                self._next_audit_s = time.monotonic() + driver.config.heartbeat_interval_s
                reports = audit.ask(self._core.term, driver.links, applied_index, hash_here)
            driver.links.put(reports)
        if reports:
            driver.loop.wake()
