"""The budget of one disk: who may take its space, and what has to go for that. It does no I/O.

Rule 1: a copy of the state gets its room before it is begun. If it can't, nothing is deleted for it.
Rule 2: only the archived log gives way, and it counts as free for every write and copy. It leaves
more space free than it takes. Backups are not the budget's to delete.
Rule 3: the next save always fits. It comes early, and then entries wait for it.

``data_disk.py`` measures a node's disk, and carries these decisions out. See docs/adr/0064.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple

from kvstore.data.engine.block_constants import STRING_BYTES_MAX
from raft.core.limits import PINNED_FACTOR
from raft.storage.disk_health import (
    DISK_WARNING_BYTES,
    RECOVERY_FACTOR,
    floor_bytes,
    reserve_bytes,
    warning_bytes,
)

SAVE_COPIES: Final = 2  # a save has its rows in sqlite's -wal and in the state file at once
# A save is due when it would take this share of the free space. At twice as much, entries wait for
# it: even deletions change blocks, which have to be written.
SAVE_FREE_SHARE_MAX: Final = 1 / 8
# Beside the backups: the state file with its changes, a copy of that, and a save.
STATE_COPIES: Final = 3
# The archive leaves this free, and its own size besides. So however fast it grows between two
# checks, the disk does not warn, and other programs have room too.
ARCHIVE_SPARE_BYTES: Final = 2 * DISK_WARNING_BYTES
_COMPACTION_COPIES: Final = 2  # the copy, and what sqlite sorts for its index


def required_disk_bytes(
    data_bytes: int, log_bytes_max: int, backups_count: int = 0, archive_bytes: int = 0
) -> int:
    """The size of a disk that keeps all promises: the formula of docs/MACHINES.md."""
    copies_bytes = (STATE_COPIES + max(1, backups_count)) * data_bytes
    return copies_bytes + PINNED_FACTOR * log_bytes_max + 2 * archive_bytes + ARCHIVE_SPARE_BYTES


class Purpose(Enum):
    """What a copy of the state is for."""

    SNAPSHOT = auto()  # a follower, an operator or a compaction waits for it: it may hold up writes
    BACKUP = auto()  # a scheduled one
    DUMP = auto()  # an RDB file


class Disk(NamedTuple):
    """A disk at one moment. One that holds only backups has just the first two fields."""

    total_bytes: int
    free_bytes: int
    log_bytes: int = 0
    log_bytes_max: int = 0
    state_bytes: int = 0  # of the state file, and so at most of a copy
    unsaved_bytes: int = 0  # the rows of the next save
    granted_bytes: int = 0  # to copies that are being written
    archive_bytes: int = 0

    # ---- How much must stay free ----

    @property
    def _claimed_bytes(self) -> int:
        return SAVE_COPIES * self.unsaved_bytes + self.granted_bytes

    @property
    def _reserve_bytes(self) -> int:
        return int(RECOVERY_FACTOR * reserve_bytes(self.total_bytes))

    @property
    def is_almost_full(self) -> bool:
        """Whether Raft may refuse writes now."""
        return self.free_bytes < self._reserve_bytes + SAVE_COPIES * self.unsaved_bytes

    def _log_growth_bytes(self, factor: int, total_share: float) -> int:
        """On a small disk, Raft keeps the log shorter than its setting."""
        size_bytes = min(factor * self.log_bytes_max, int(total_share * self.total_bytes))
        return max(0, size_bytes - self.log_bytes)

    @property
    def least_bytes(self) -> int:
        """With less free space, the next save may fail, or the log take no deletion."""
        return min(floor_bytes(self.total_bytes), self.free_bytes // 2) + self._claimed_bytes

    @property
    def needed_bytes(self) -> int:
        """With less free space, writes may soon be refused."""
        if not self.log_bytes_max:
            return self.least_bytes
        return self._reserve_bytes + self._log_growth_bytes(1, 1 / 8) + self._claimed_bytes

    @property
    def wanted_bytes(self) -> int:
        """With less free space, the disk may soon count as filling up."""
        if not self.log_bytes_max:
            return self.least_bytes
        growth_bytes = self._log_growth_bytes(PINNED_FACTOR, 1 / 2)
        return self.spare_bytes + growth_bytes + self._claimed_bytes

    @property
    def spare_bytes(self) -> int:
        """With less free space, the state file gives up all that it does not need."""
        return int(RECOVERY_FACTOR * warning_bytes(self.total_bytes))

    # ---- Files ----

    def excess_archive_bytes(self, copy_bytes: int = 0) -> int:
        """How much of the archive has to go now, or before a copy of this size is begun."""
        room_bytes = self.free_bytes + self.archive_bytes - copy_bytes
        allowed_bytes = min((room_bytes - ARCHIVE_SPARE_BYTES) // 2, room_bytes - self.wanted_bytes)
        return max(0, self.archive_bytes - max(0, allowed_bytes))

    def missing_bytes(self, copy_bytes: int, purpose: Purpose) -> int:
        """How much is lacking for a copy, even without the archive. 0: it may begin."""
        kept_bytes = self.least_bytes if purpose is Purpose.SNAPSHOT else self.needed_bytes
        return max(0, copy_bytes + kept_bytes - self.free_bytes - self.archive_bytes)

    # ---- Saves ----

    @property
    def unsaved_bytes_max(self) -> float:
        """With more unsaved rows a save is due, and with twice as many it is overdue."""
        return SAVE_FREE_SHARE_MAX * self.free_bytes / SAVE_COPIES

    @property
    def entry_commands_max(self) -> int:
        """How many commands may share an entry, between which no save can come.

        Each may change a row of the largest size, as EXPIRE does.
        """
        return max(1, int(2 * self.unsaved_bytes_max) // STRING_BYTES_MAX)

    @property
    def rewrite_bytes_max(self) -> int:
        """The size of the saved rows that one atomic write may change.

        Their save must leave the reserve free, or other clients' writes would be refused meanwhile.
        """
        kept_bytes = self._reserve_bytes + self._claimed_bytes
        return max(0, self.free_bytes + self.archive_bytes - kept_bytes) // SAVE_COPIES

    @property
    def is_tight(self) -> bool:
        """Whether changes of the present data could soon make a save due."""
        size_bytes = self.state_bytes + self.unsaved_bytes
        return self.free_bytes < DISK_WARNING_BYTES or size_bytes > self.unsaved_bytes_max

    @property
    def has_room_to_compact(self) -> bool:
        """Whether the state file may collect changes, and be compacted by a copy later."""
        free_bytes = self.free_bytes - self.granted_bytes
        return free_bytes >= max(_COMPACTION_COPIES * self.state_bytes, self.spare_bytes)

    @property
    def can_wait(self) -> bool:
        """Whether a save, or a copy that holds it up, may pause. The log grows meanwhile."""
        has_room = self.free_bytes >= self.spare_bytes + self.state_bytes + self._claimed_bytes
        return has_room and self.log_bytes <= PINNED_FACTOR * self.log_bytes_max
