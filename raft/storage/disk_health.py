"""Monitors this node's disk for low space, refused writes and hangs.

``raft/driver/leader_eligibility.py`` acts on the findings. The methods below are grouped by calling
thread, and the comment above each group says whether the node's lock is held.
"""

import logging
from collections.abc import Sequence
from typing import Final

from raft.core.entries import Entry
from raft.core.messages import DiskSpace
from raft.core.state_machine import StateMachine
from raft.storage.disk import RECOVERABLE_DISK_ERRORS, RecoverableDiskError
from raft.storage.wal import ReplicationLog
from raft.util.clock import Clock

log = logging.getLogger(__name__)

# Below this much free space, a warning is logged. All three thresholds here are scaled down for a
# small disk, such as the 64 MiB of /dev/shm in a container.
DISK_WARNING_BYTES: Final = 256 * 1024 * 1024
# Below this much free space (the reserve), the application may reject writes that need space.
DISK_RESERVE_BYTES: Final = 64 * 1024 * 1024
# Below this much free space (the floor), all new writes are rejected, so that those already
# accepted still fit. The floor is low, because deletions have to be logged too.
DISK_FLOOR_BYTES: Final = 8 * 1024 * 1024
DISK_WARNING_SHARE: Final = 1 / 2
DISK_RESERVE_SHARE: Final = 1 / 4
DISK_FLOOR_SHARE: Final = 1 / 32
# A disk that was almost full counts as recovered only when its free space is this many times the
# threshold. A leader with an almost full disk gives up its leadership. Without this margin, two
# nodes near the threshold would pass it back and forth.
RECOVERY_FACTOR: Final = 1.25
# A disk counts as slow when SLOW_WRITES_MIN small writes in a row have each taken SLOW_WRITE_S or
# longer. It stops counting as slow after one fast write, or SLOW_FOR_S after the last slow one.
# Large writes are not counted, because they are slow on any disk.
SLOW_WRITES_MIN: Final = 3
SLOW_WRITE_S: Final = 0.25
SMALL_WRITE_BYTES: Final = 1024 * 1024
SLOW_FOR_S: Final = 30.0


def warning_bytes(total_bytes: int) -> int:
    """The free space below which a disk of this size counts as filling up."""
    return min(DISK_WARNING_BYTES, int(total_bytes * DISK_WARNING_SHARE))


def reserve_bytes(total_bytes: int) -> int:
    """Return the free space below which a disk of this size counts as almost full.

    The application may then reject writes that need space.
    """
    return min(DISK_RESERVE_BYTES, int(total_bytes * DISK_RESERVE_SHARE))


def floor_bytes(total_bytes: int) -> int:
    """Return the free space below which new writes are rejected, on a disk of this size."""
    return min(DISK_FLOOR_BYTES, int(total_bytes * DISK_FLOOR_SHARE))


class DiskHealth:
    """The observed health of this node's disk."""

    def __init__(self, disk: ReplicationLog, machine: StateMachine, clock: Clock) -> None:
        self._clock = clock
        self._disk = disk
        self._machine = machine
        self.disk_space = DiskSpace.PLENTY  # at the last check; any thread may read it
        self._free_bytes = self._warning_bytes = DISK_WARNING_BYTES
        self._write_error = ""  # why the disk refuses writes; "" if it accepts them
        self.is_hung = False
        # How long the current write to the log has taken. It is counted in ticks, so that a pause
        # of the whole process is not mistaken for a hung disk.
        self._writing_ticks = 0
        self._writes_done = self._writes_watched = 0
        self.sync_s = 0.0  # the duration of the last small write, with its sync
        self._slow_count = 0  # the number of slow small writes in a row
        self._synced_s = 0.0  # when the last slow write to the log ended

    @property
    def is_slow(self) -> bool:
        """Whether every recent write was slow."""
        return (
            self._slow_count >= SLOW_WRITES_MIN
            and self._clock.now_s() < self._synced_s + SLOW_FOR_S
        )

    @property
    def is_stuck(self) -> bool:
        """Whether disk writes hang or fail. The node then can't acknowledge entries or vote."""
        return self.is_hung or bool(self._write_error)

    @property
    def is_bad(self) -> bool:
        """Whether the disk is slow, stuck or almost full."""
        return self.is_stuck or self.is_slow or self.disk_space is not DiskSpace.PLENTY

    @property
    def hang_cause(self) -> str:
        """Why the current write to the log does not finish, as text for a message."""
        return self._write_error or "the disk hangs"

    @property
    def alarm(self) -> str:
        """A description of the disk's most serious problem, for the operator; "" if it has none."""
        if self._write_error:
            return f"{self._write_error}: free some space or repair the disk. The node then continues by itself"
        if self.is_hung:
            return "the disk hangs"
        if self.disk_space is not DiskSpace.PLENTY:
            return "the disk is almost full"
        if self.is_slow:
            return f"the disk is slow: a sync takes more than {SLOW_WRITE_S:g} s"
        if self._free_bytes < self._warning_bytes:
            return f"the disk has {self._free_bytes >> 20} MiB left"
        return ""

    def write_rejection(self, disk_space: DiskSpace) -> str:
        """Return a message that says which writes are refused at ``disk_space``; "" if none are."""
        if disk_space is DiskSpace.PLENTY:
            return ""
        what = self._machine.refused_when_short if disk_space is DiskSpace.LOW else "all writes"
        if not what:
            return ""
        where = "a majority's disks are" if self.disk_space < disk_space else "the disk is"
        return f"{where} almost full: {what} are refused until space is freed"

    # ---- Thread raft-log-writer, without the lock ----------------------------------------------

    def check_disk_space(self) -> None:
        """Measure the free space, update ``disk_space``, and log any change."""
        before = self._severity
        total_bytes = self._disk.bytes_total()
        self._warning_bytes = warning_bytes(total_bytes)
        # Call the state machine's ``bytes_free`` first. That call may release disk space, which the
        # log's measurement should include.
        state_free_bytes = self._machine.bytes_free()
        log_free_bytes = self._disk.bytes_free()
        self._free_bytes = free_bytes = min(log_free_bytes, state_free_bytes)
        factor = 1 if self.disk_space is DiskSpace.PLENTY else RECOVERY_FACTOR
        if free_bytes >= factor * reserve_bytes(total_bytes):
            self.disk_space = DiskSpace.PLENTY
        elif log_free_bytes >= floor_bytes(total_bytes):
            # Space is short, but the Raft log can still be appended to. Allow that even if the
            # state file has no room to grow: deletions free space, and they have to be logged
            # first.
            self.disk_space = DiskSpace.LOW
        else:
            self.disk_space = DiskSpace.NONE
        if before != self._severity:
            log.warning("%s", self.alarm or "the disk has free space again")

    @property
    def _severity(self) -> tuple[DiskSpace, bool]:
        """The values whose change is logged: ``disk_space``, and whether a warning is due."""
        return self.disk_space, self._free_bytes < self._warning_bytes

    # ---- The thread that writes to the log, without the lock -----------------------------------

    def on_write_refused(self, error: RecoverableDiskError) -> None:
        """Record that the disk refused a write, which will be retried."""
        refusal = RECOVERABLE_DISK_ERRORS[error.errno or 0]
        if refusal != self._write_error:
            log.error("%s: this node can't write until that is solved (%s)", refusal, error)
        self._write_error = refusal

    def on_write_succeeded(self, took_s: float, entries: Sequence[Entry]) -> None:
        """Record a successful write to the log, which took ``took_s``. ``entries`` may be empty."""
        self._writes_done += 1
        is_slow = took_s >= SLOW_WRITE_S
        if entries and not (
            is_slow and sum(len(each.data) for each in entries) > SMALL_WRITE_BYTES
        ):
            self.sync_s = took_s
            if is_slow or self._slow_count:
                self._count_slow_writes(is_slow=is_slow)
        if self._write_error:
            self._write_error = ""
            log.warning("the disk can be written to again")

    def _count_slow_writes(self, *, is_slow: bool) -> None:
        """Count a slow write, or reset the count after a fast one. Log if ``is_slow`` changes."""
        was_slow = self.is_slow
        self._slow_count = self._slow_count + 1 if is_slow else 0
        if is_slow:
            self._synced_s = self._clock.now_s()
        if self.is_slow != was_slow:
            log.warning("%s", self.alarm if self.is_slow else "the disk is fast again")

    # ---- Thread raft-timer, with the lock ------------------------------------------------------

    def tick(self, ticks: int, ticks_max: int, *, is_writing: bool) -> bool:
        """Time the disk write in progress, in timer ticks. Return True if ``is_hung`` has changed.

        ``ticks`` is the time since the last call. The disk counts as hung while a single write has
        been running for more than ``ticks_max``.
        """
        if self._writes_done != self._writes_watched or not is_writing:
            self._writes_watched = self._writes_done
            self._writing_ticks = 0
        self._writing_ticks += ticks
        was, self.is_hung = self.is_hung, self._writing_ticks > ticks_max
        return was != self.is_hung
