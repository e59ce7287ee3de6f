"""The budget of one disk: what may take its space, and what is deleted to make room.

Rule 1: a node begins a copy of its state (a snapshot, backup or RDB file) only if the copy will
fit. It deletes files to make room only if that will be enough.

Rule 2: the budget deletes only the *log archive*, the old log segments that are kept for
point-in-time recovery. It never deletes a backup. Because the archive can be deleted, its space
counts as available to writes and copies. The archive is kept smaller than the remaining free space.

Rule 3: the next save of the state must always fit on the disk. A save writes the *unsaved rows*:
the keys, or parts of large values, that have changed since the last save. If they grow large, the
save begins early. If they grow further, the node stops applying log entries until the save is done.

This module does no I/O. ``data_disk.py`` measures a node's disk, and carries these decisions out.
The reasons are in docs/adr/0064.
"""

from enum import Enum, auto
from typing import Final, NamedTuple

from kvstore.store.data.engine.block_constants import STRING_BYTES_MAX
from raft.core.limits import PINNED_FACTOR
from raft.storage.disk_health import (
    DISK_WARNING_BYTES,
    RECOVERY_FACTOR,
    floor_bytes,
    reserve_bytes,
    warning_bytes,
)

# A save needs disk space for its rows twice: they are in sqlite's write-ahead log (the -wal file)
# and in the state file at the same time.
SAVE_COPIES: Final = 2
# The node saves at once when its unsaved changes would take this fraction of the free disk space.
# At twice this fraction, it stops applying log entries until the save is done. That includes
# deletions, because a command such as HDEL also leaves changed data to save.
SAVE_FREE_SHARE_MAX: Final = 1 / 8
# Apart from backups, the disk needs room for three times the data: the state file, a copy of that
# file, and the changes that a save is writing.
STATE_COPIES: Final = 3
# The log archive must leave this much disk space free, plus as much as its own size. Otherwise its
# oldest segments are deleted. So even a fast-growing archive causes no low-disk warning, and leaves
# space for other programs.
ARCHIVE_SPARE_BYTES: Final = 2 * DISK_WARNING_BYTES
# A compaction needs free space for the state twice: for the new file, and for the temporary files
# in which sqlite sorts that file's index.
_COMPACTION_COPIES: Final = 2


def required_disk_bytes(
    data_bytes: int, log_bytes_max: int, backups_count: int = 0, archive_bytes: int = 0
) -> int:
    """Return the disk size that is enough for this much data, log, backups and archived log.

    This is the formula of docs/MACHINES.md.
    """
    copies_bytes = (STATE_COPIES + max(1, backups_count)) * data_bytes
    return copies_bytes + PINNED_FACTOR * log_bytes_max + 2 * archive_bytes + ARCHIVE_SPARE_BYTES


class Purpose(Enum):
    """Why a node writes a full copy of its data to disk."""

    # A copy of the data for a follower, an operator or a compaction. It can't be put off, so it may
    # even use the disk space that is kept for clients' writes.
    SNAPSHOT = auto()
    BACKUP = auto()  # a scheduled backup
    DUMP = auto()  # an RDB file


class Disk(NamedTuple):
    """A measurement of a disk, with the decisions that follow from it.

    For a disk that holds only backups, just ``total_bytes`` and ``free_bytes`` are set.
    """

    total_bytes: int
    free_bytes: int
    log_bytes: int = 0
    log_bytes_max: int = 0
    state_bytes: int = 0  # the used size of the state file; a copy of the state is no larger
    unsaved_bytes: int = 0  # the size of the changed rows that the next save has to write
    granted_bytes: int = 0  # space that is reserved for copies of the state in progress
    archive_bytes: int = 0
    appended_bytes: int = 0  # the part of ``state_bytes`` that was added since the last compaction

    # ---- How much must stay free ----

    @property
    def _claimed_bytes(self) -> int:
        return SAVE_COPIES * self.unsaved_bytes + self.granted_bytes

    @property
    def _reserve_bytes(self) -> int:
        return int(RECOVERY_FACTOR * reserve_bytes(self.total_bytes))

    @property
    def is_almost_full(self) -> bool:
        """Whether the disk has so little free space that Raft may be refusing writes."""
        return self.free_bytes < self._reserve_bytes + SAVE_COPIES * self.unsaved_bytes

    def _log_growth_bytes(self, factor: int, total_share: float) -> int:
        """Return how many more bytes the Raft log may grow.

        The log is assumed to grow to ``factor`` times its configured size limit. On a small disk
        Raft shortens the log earlier, so the log is assumed to take at most the fraction
        ``total_share`` of the disk.
        """
        size_bytes = min(factor * self.log_bytes_max, int(total_share * self.total_bytes))
        return max(0, size_bytes - self.log_bytes)

    @property
    def least_bytes(self) -> int:
        """The free space needed to finish the next save, and still accept deletions like DEL."""
        return min(floor_bytes(self.total_bytes), self.free_bytes // 2) + self._claimed_bytes

    @property
    def needed_bytes(self) -> int:
        """The free space needed to keep accepting all writes while the log grows to its limit."""
        if not self.log_bytes_max:
            return self.least_bytes
        return self._reserve_bytes + self._log_growth_bytes(1, 1 / 8) + self._claimed_bytes

    @property
    def wanted_bytes(self) -> int:
        """The free space needed for the Raft log to reach its maximum with no low-disk warning."""
        if not self.log_bytes_max:
            return self.least_bytes
        growth_bytes = self._log_growth_bytes(PINNED_FACTOR, 1 / 2)
        return self.spare_bytes + growth_bytes + self._claimed_bytes

    @property
    def spare_bytes(self) -> int:
        """The free space to aim for: a little more than the threshold of the low-disk warning.

        If less is free, the node shrinks its state file.
        """
        return int(RECOVERY_FACTOR * warning_bytes(self.total_bytes))

    # ---- Files ----

    def excess_archive_bytes(self, copy_bytes: int = 0) -> int:
        """Return how many bytes of archived log must be deleted to leave enough space free.

        ``copy_bytes`` is the size of a copy of the state that is about to be written, if any.
        """
        room_bytes = self.free_bytes + self.archive_bytes - copy_bytes
        allowed_bytes = min((room_bytes - ARCHIVE_SPARE_BYTES) // 2, room_bytes - self.wanted_bytes)
        return max(0, self.archive_bytes - max(0, allowed_bytes))

    def missing_bytes(self, copy_bytes: int, purpose: Purpose) -> int:
        """Return how much more free space a copy of the state needs; 0 if it fits.

        The archived log counts as free space, because it can be deleted to make room.
        """
        kept_bytes = self.least_bytes if purpose is Purpose.SNAPSHOT else self.needed_bytes
        return max(0, copy_bytes + kept_bytes - self.free_bytes - self.archive_bytes)

    # ---- Saves ----

    @property
    def unsaved_bytes_max(self) -> float:
        """How many bytes of changed data may wait for a save, before the save must begin at once.

        Above twice this size, the node stops applying entries until the save is done.
        """
        return SAVE_FREE_SHARE_MAX * self.free_bytes / SAVE_COPIES

    @property
    def entry_commands_max(self) -> int:
        """The most commands that one log entry may hold, given the free disk space.

        The state is saved only between entries, so the disk needs room to save all that one entry
        changes. The worst case is assumed: even a short command, such as EXPIRE, can make the save
        rewrite a value of STRING_BYTES_MAX.
        """
        return max(1, int(2 * self.unsaved_bytes_max) // STRING_BYTES_MAX)

    @property
    def rewrite_bytes_max(self) -> int:
        """How many bytes of existing data one transaction, script or SWAPDB may change.

        The next save has to write all that data again. Without this limit, the save could nearly
        fill the disk, and other clients' writes would be refused.
        """
        kept_bytes = self._reserve_bytes + self._claimed_bytes
        return max(0, self.free_bytes + self.archive_bytes - kept_bytes) // SAVE_COPIES

    @property
    def is_tight(self) -> bool:
        """Whether unsaved changes could soon outgrow the free disk space.

        If so, the node may have to save its state earlier than usual.
        """
        size_bytes = self.state_bytes + self.unsaved_bytes
        return self.free_bytes < DISK_WARNING_BYTES or size_bytes > self.unsaved_bytes_max

    @property
    def has_room_to_compact(self) -> bool:
        """Whether the disk has room to compact the state file by writing a copy of it.

        If not, the file is compacted in place after each save.
        """
        free_bytes = self.free_bytes - self.granted_bytes
        return free_bytes >= max(_COMPACTION_COPIES * self.state_bytes, self.spare_bytes)

    @property
    def can_wait(self) -> bool:
        """Whether the disk has enough room for a save, backup or snapshot to run slowly.

        The Raft log keeps growing while one of them runs. Only a finished save lets the node
        shorten the log, and a backup or snapshot blocks all saves.
        """
        has_room = self.free_bytes >= self.spare_bytes + self.state_bytes + self._claimed_bytes
        return has_room and self.log_bytes <= PINNED_FACTOR * self.log_bytes_max
