"""Monitors this node's disk for low space, refused writes and hangs.

``raft/driver/leader_eligibility.py`` acts on the findings. Each section's heading names the thread
that runs its methods, and whether the node's lock is held.
"""

from __future__ import annotations

import logging
from typing import Final

from raft.core.messages import Room
from raft.core.state_machine import StateMachine
from raft.storage.disk import DISK_FAULTS, DiskRefusesError
from raft.storage.wal import ReplicationLog

log = logging.getLogger(__name__)

# Below the reserve, the application may reject writes that need space. Below the floor, nothing is
# written, so that everything already accepted still fits. A warning comes long before. On a small
# disk each limit is a share of the total: in a container, /dev/shm has 64 MiB.
DISK_WARNING_BYTES: Final = 256 * 1024 * 1024
DISK_RESERVE_BYTES: Final = 64 * 1024 * 1024
DISK_FLOOR_BYTES: Final = 32 * 1024 * 1024
DISK_WARNING_SHARE: Final = 1 / 2
DISK_RESERVE_SHARE: Final = 1 / 4
DISK_FLOOR_SHARE: Final = 1 / 8
# Hysteresis: a low disk recovers only at this many times the reserve. Otherwise two nodes at the
# limit would pass the leadership back and forth.
RECOVERY_FACTOR: Final = 1.25


class DiskHealth:
    """The observed health of this node's disk."""

    def __init__(self, disk: ReplicationLog, machine: StateMachine) -> None:
        self._disk = disk
        self._machine = machine
        self.room = Room.PLENTY  # at the last check; any thread may read it
        self._free_bytes = self._warning_bytes = DISK_WARNING_BYTES
        self._refusal = ""  # why the disk takes nothing now
        self.hangs = False
        # How many ticks the current write has taken. A paused process counts none.
        self._writing_ticks = 0
        self._writes_done = self._writes_watched = 0

    @property
    def trouble(self) -> str:
        """A description of the disk's problem; "" if it has none."""
        if self._refusal:
            return f"{self._refusal}: free some space or repair the disk. The node then continues by itself"
        if self.hangs:
            return "the disk hangs"
        if self.room is not Room.PLENTY:
            return "the disk is almost full"
        if self._free_bytes < self._warning_bytes:
            return f"the disk has {self._free_bytes >> 20} MiB left"
        return ""

    def room_trouble(self, room: Room) -> str:
        """Which writes are rejected while the cluster has this ``disk_space``; "" if none."""
        if room is Room.PLENTY:
            return ""
        what = self._machine.refused_when_short if room is Room.SHORT else "all writes"
        if not what:
            return ""
        where = "a majority's disks are" if self.room < room else "the disk is"
        return f"{where} almost full: {what} are refused until there is room"

    # ---- Thread raft-log-writer, without the lock ----------------------------------------------

    def look(self) -> None:
        """Measure the free space, update ``disk_space``, and log any change."""
        before = self._step
        total_bytes = self._disk.bytes_total()
        self._warning_bytes = min(DISK_WARNING_BYTES, int(total_bytes * DISK_WARNING_SHARE))
        self._free_bytes = free_bytes = min(self._disk.bytes_free(), self._machine.bytes_free())
        factor = 1 if self.room is Room.PLENTY else RECOVERY_FACTOR
        if free_bytes >= factor * min(DISK_RESERVE_BYTES, total_bytes * DISK_RESERVE_SHARE):
            self.room = Room.PLENTY
        elif free_bytes >= min(DISK_FLOOR_BYTES, total_bytes * DISK_FLOOR_SHARE):
            self.room = Room.SHORT
        else:
            self.room = Room.NONE
        if before != self._step:
            log.warning("%s", self.trouble or "the disk has free space again")

    @property
    def _step(self) -> tuple[Room, bool]:
        """The disk's state, at the granularity at which changes are logged."""
        return self.room, self._free_bytes < self._warning_bytes

    # ---- The thread that writes to the log, without the lock -----------------------------------

    def refused(self, error: DiskRefusesError) -> None:
        """Record that the disk refused a write, which will be retried."""
        refusal = DISK_FAULTS[error.errno or 0]
        if refusal != self._refusal:
            log.error("%s: this node can't write until that is solved (%s)", refusal, error)
        self._refusal = refusal

    def written(self) -> None:
        self._writes_done += 1
        if self._refusal:
            self._refusal = ""
            log.warning("the disk can be written to again")

    # ---- Thread raft-timer, with the lock ------------------------------------------------------

    def tick(self, ticks: int, ticks_max: int, *, is_writing: bool) -> bool:
        """Advance the hang timer by ``ticks``. True if ``is_hung`` has changed.

        A disk hangs if one write takes more than ``ticks_max``.
        """
        if self._writes_done != self._writes_watched or not is_writing:
            self._writes_watched = self._writes_done
            self._writing_ticks = 0
        self._writing_ticks += ticks
        was, self.hangs = self.hangs, self._writing_ticks > ticks_max
        return was != self.hangs
