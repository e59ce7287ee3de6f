"""Decides whether this node is eligible to lead.

- If its disk hangs, it transfers the leadership, or steps down if that fails. Until then the
  followers commit without its disk.
- If its disk is almost full, it rejects writes that need space. If another voter has free space, it
  transfers the leadership to that voter.
- It does not campaign while its disk hangs, it is far behind in applying or it installs a snapshot.
  Nor does it campaign if it can't apply the log or has a corrupt state.

``raft/storage/disk_health.py`` monitors the disk. Called by the thread ``raft-timer``, with the
node's lock held.
"""

import logging
from functools import partial

from raft.core.errors import BusyError
from raft.core.ready import Role
from raft.core.transfer_policy import TRANSFER_RETRY_S
from raft.driver.driver import Driver
from raft.requests.tracker import APPLY_LAG_MAX

log = logging.getLogger(__name__)


class LeaderEligibility:
    """Keeps a node with a bad disk or a lagging or corrupt state from leading."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._core = driver.core
        self._disk_health = driver.disk_health
        # The earliest time at which a full disk may trigger another leadership transfer.
        self._next_transfer_s = 0.0

    def on_disk_space_change(self) -> None:
        """React to a change in free disk space without waiting for the next tick.

        The thread ``raft-log-writer`` calls this, without the lock.
        """
        with self._driver.core_lock:
            self.tick_locked(0)

    def tick_locked(self, ticks: int) -> None:
        """Re-evaluate eligibility after ``ticks`` have passed."""
        core, disk_health, applier = self._core, self._disk_health, self._driver.applier
        changed = disk_health.tick(
            ticks, core.config.election_ticks_min, is_writing=core.is_writing
        )
        core.disk_space = disk_health.disk_space
        self._transfer_if_disk_full_locked()
        self._update_disk_space_locked()
        # A node with many committed entries still to apply should not lead, because it could answer
        # no client until it has applied them.
        is_behind = core.log.commit_index - applier.applied_index > APPLY_LAG_MAX
        core.may_campaign = not (
            disk_health.is_hung
            or is_behind
            or self._driver.snapshotter.is_installing
            or applier.halt_reason
            or self._driver.hash_check.halt_reason
        )
        has_other_voters = core.membership.voters != (core.member_id,)
        if disk_health.is_hung and core.role is Role.LEADER and has_other_voters:
            core.resign()
        if changed and disk_health.is_hung:
            self._log_later(
                logging.ERROR,
                f"{disk_health.hang_cause}: this node does not lead until it can write",
            )
        elif changed:
            self._log_later(logging.WARNING, "the disk answers again")

    def _log_later(self, level: int, text: str) -> None:
        self._driver.callbacks.append(partial(log.log, level, "%s", text))

    def _update_disk_space_locked(self) -> None:
        core, tracker = self._core, self._driver.tracker
        refused = tracker.disk_space_alarm
        # Updating ``tracker.disk_space`` to "full" makes writes fail at once. Skip the update
        # during a leadership transfer, so that writes wait for the next leader instead, which may
        # have space.
        if core.leadership.transferee is None:
            tracker.disk_space = (
                core.leadership.effective_disk_space(core.disk_space)
                if core.role is Role.LEADER
                else core.disk_space
            )
        if (refuses := tracker.disk_space_alarm) != refused and core.role is Role.LEADER:
            tracker.broadcast_disk_space()
            self._log_later(
                logging.WARNING, refuses or "disk space is available again: writes are accepted"
            )

    def _transfer_if_disk_full_locked(self) -> None:
        """If this leader's disk is almost full, transfer leadership to a voter with free space."""
        core = self._core
        voters = core.leadership.voters_with_disk_space(core.disk_space)
        if not voters or self._driver.clock.now_s() < self._next_transfer_s:
            return
        try:
            core.transfer_leadership_to(*voters, lagging=self._driver.lagging_voters_locked())
        except BusyError:
            return  # no transfer is possible now; the next tick tries again
        self._next_transfer_s = self._driver.clock.now_s() + TRANSFER_RETRY_S
        transferee = core.leadership.transferee or ""
        member = core.membership.get(transferee)
        name = member.node_id if member else transferee
        text = f"the disk is almost full: the leadership goes to node={name}, whose disk has space"
        self._log_later(logging.WARNING, text)
