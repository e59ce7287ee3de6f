"""Retention of the archived log for point-in-time recovery: ``--backup-log``.

The Raft log keeps its old segments as an archive instead of deleting them
(``raft/storage/log_archive.py``). A restore starts from a backup, and replays the archived log from
there. This module deletes the segments that no restore needs any more.

Rule 1: a restore to any time within the retention period must be possible. A restore to the very
start of the period needs the last backup before it, which may be on any node. So the log is kept
from that backup on. If backups keep failing, the archive therefore keeps growing.

Rule 2: if the disk is short of space, segments are deleted sooner
(``kvstore/node/persistence/disk_budget.py``). The node then reports LOG_ARCHIVE_SHORT until those
segments would have expired anyway.
"""

import time
from collections.abc import Sequence

from kvstore.node.backups.backup_state import KnownBackup
from kvstore.node.persistence.data_disk import DataDisk
from kvstore.settings.config import Settings
from raft.apply.cluster_clock import ClusterClock
from raft.storage.log_archive import archived_ranges


def retention_s(settings: Settings) -> float:
    """Return the retention period: how many seconds back a restore must be able to go."""
    return settings.backup_log_s or settings.backup_every_s * settings.backup_keep


def remove_expired_segments(
    settings: Settings, clock: ClusterClock, disk: DataDisk, backups: Sequence[KnownBackup]
) -> None:
    """Delete the archived log segments that no restore within the retention period needs.

    The period is measured by the cluster's clock, so a jump of this machine's clock deletes
    nothing. Raises OSError.
    """
    if not clock.is_synchronized:
        return
    oldest_ms = clock.now_ms() + clock.agreed_offset_ms - int(1000 * retention_s(settings))
    # Ignore backups that should have been deleted by now. An unreachable node's list of backups is
    # never updated, so a stale entry in it could make us keep the log for ever.
    newest = sorted({*backups})[-settings.backup_keep :]
    backups = [each for each in backups if each in newest or each.unix_ms > oldest_ms]
    oldest = min(backups, key=lambda base: base.unix_ms, default=None)
    before = (base for base in backups if base.unix_ms <= oldest_ms)
    needed = max(before, key=lambda base: base.unix_ms, default=oldest)
    if needed is not None:
        disk.forget_cut(needed.applied_index + 1)
    ranges = archived_ranges(settings.data_dir)
    unneeded = [each for each in ranges if needed is None or each.end <= needed.applied_index + 1]
    # Keep the segments that were modified within the retention period. An old segment can look new,
    # though, if this host's clock was ahead. So a segment also counts as expired if a later segment
    # has expired, or if it precedes a backup that is older than the period.
    is_before_period = needed is not None and needed.unix_ms < oldest_ms
    while unneeded and not is_before_period and unneeded[-1].written_ms() >= oldest_ms:
        unneeded.pop()
    for segment_range in unneeded:
        segment_range.path.unlink(missing_ok=True)
    # Update the cached size of the archive. Otherwise the space just freed would count twice: once
    # as free, and once as space that deleting segments could still free.
    disk.measure_archive()


def remove_archive(disk: DataDisk) -> None:
    """Delete all archived log segments, as ``--backup-log no`` asks. Raises OSError."""
    for segment_range in archived_ranges(disk.directory):
        segment_range.path.unlink(missing_ok=True)
    if disk.archive_cut is not None:
        disk.forget_cut(disk.archive_cut.end_index)


def promised_archive_bytes(disk: DataDisk, settings: Settings) -> int:
    """Estimate the size of an archived log that covers the whole retention period.

    Normally that is the archive's present size. If segments were deleted for lack of space, the
    size is extrapolated from the average write rate. One backup interval is added to the period,
    because a restore starts from the last backup before it. Raises OSError.
    """
    kept_bytes = disk.measure_archive()
    if (cut := disk.archive_cut) is None:
        return kept_bytes
    written_s = max(settings.backup_every_s, time.time() - cut.since_ms / 1000)
    reach_s = retention_s(settings) + settings.backup_every_s
    return int((kept_bytes + cut.size_bytes) * reach_s / written_s)
