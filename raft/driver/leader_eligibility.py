"""Decides whether this node is eligible to lead.

- Its disk hangs: it steps down. Heartbeats would still flow, but clients would wait.
- Its disk is almost full: it rejects writes that need space. If another voter has free space, it
  transfers leadership to that one.
- It is far behind in applying, can't apply the log, or has a corrupt state: it does not campaign.

``raft/storage/disk_health.py`` monitors the disk. Called by the thread ``raft-timer``, with the
node's lock held.
"""

from __future__ import annotations

import logging
import time
from functools import partial
from typing import Final

from raft.core.errors import BusyError
from raft.core.ready import Role
from raft.driver.driver import Driver
from raft.requests.tracker import APPLY_LAG_MAX

log = logging.getLogger(__name__)

# A voter that did not take over is asked again only after this: writes are held up meanwhile.
RELIEF_PAUSE_S: Final = 10.0


class Fitness:
    """Keeps a node with a bad disk or a lagging or corrupt state from leading."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._core = driver.core
        self._disk_health = driver.disk_health
        self._relief_due_s = 0.0  # when another voter may be asked to lead again

    def tick_locked(self, ticks: int) -> None:
        """Re-evaluate eligibility after ``ticks`` have passed."""
        core, disk_health, applier = self._core, self._disk_health, self._driver.applier
        changed = disk_health.tick(
            ticks, core.config.election_ticks_min, is_writing=core.is_writing
        )
        core.room = disk_health.room
        self._relieve_locked()
        self._follow_room_locked()
        # A leader with much to apply would keep its clients waiting for that.
        is_behind = core.log.commit_index - applier.applied_index > APPLY_LAG_MAX
        core.may_campaign = not (
            disk_health.hangs or is_behind or applier.halt or self._driver.audit.trouble
        )
        if changed and disk_health.hangs:
            if core.membership.voters != (core.member_id,):  # else nobody could do better
                core.give_way()
            self._say(logging.ERROR, "the disk hangs: this node does not lead until it answers")
        elif changed:
            self._say(logging.WARNING, "the disk answers again")

    def _say(self, level: int, text: str) -> None:
        self._driver.calls.append(partial(log.log, level, "%s", text))

    def _follow_room_locked(self) -> None:
        core, callers = self._core, self._driver.callers
        refused = callers.room_trouble
        if core.leadership.heir is None:  # else writes are held, and the next leader has space
            callers.room = (
                core.leadership.room(core.room) if core.role is Role.LEADER else core.room
            )
        if (refuses := callers.room_trouble) != refused and core.role is Role.LEADER:
            callers.tell_room()
            self._say(
                logging.WARNING, refuses or "disk space is available again: writes are accepted"
            )

    def _relieve_locked(self) -> None:
        """If this leader's disk is almost full, transfer leadership to a voter with free space."""
        core = self._core
        heir = core.leadership.heir_with_room(core.room)
        if heir is None or core.leadership.heir or time.monotonic() < self._relief_due_s:
            return
        try:
            core.transfer_to(heir, unfit=self._driver.outdated_locked())
        except BusyError:
            return  # not yet, or not now
        self._relief_due_s = time.monotonic() + RELIEF_PAUSE_S
        member = core.membership.get(heir)
        name = member.node_id if member else heir
        text = f"the disk is almost full: the leadership goes to node={name}, whose disk has room"
        self._say(logging.WARNING, text)
