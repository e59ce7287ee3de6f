"""Retention of the archived log for point-in-time recovery: ``--backup-log``.

The write-ahead log archives its own segments (``raft/storage/log_archive.py``), at no cost to
writes.

Rule 1: expired segments are deleted, unless a restore to the start of the retention period needs
them. So while no backups can be made, the log since the last one stays. The backups of all nodes count.
Rule 2: the disk's budget may delete segments sooner (``kvstore/persistence/disk_budget.py``). That is a
problem until no restore would need them.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from kvstore.backups.backup_state import KnownBackup
from kvstore.persistence.data_disk import DataDisk
from kvstore.settings.config import Settings
from raft.apply.cluster_clock import ClusterClock
from raft.storage.log_archive import archived_ranges


def retention_s(settings: Settings) -> float:
    """How far back the settings promise to restore."""
    return settings.backup_log_s or settings.backup_every_s * settings.backup_keep


def remove_expired_segments(
    settings: Settings, clock: ClusterClock, disk: DataDisk, backups: Sequence[KnownBackup]
) -> None:
    """Remove what no restore needs any more. Raises OSError.

    Age is measured in the cluster's time: a clock that jumps removes nothing.
    """
    if not clock.is_synchronized:
        return
    oldest_ms = clock.now_ms() + clock.agreed_offset_ms - int(1000 * retention_s(settings))
    newest = sorted({*backups})[-settings.backup_keep :]  # a silent node's older ones do not count
    backups = [each for each in backups if each in newest or each.unix_ms > oldest_ms]
    oldest = min(backups, key=lambda base: base.unix_ms, default=None)
    before = (base for base in backups if base.unix_ms <= oldest_ms)
    needed = max(before, key=lambda base: base.unix_ms, default=oldest)
    if needed is not None:
        disk.forget_cut(needed.applied_index + 1)
    ranges = archived_ranges(settings.data_dir)
    unneeded = [each for each in ranges if needed is None or each.end <= needed.applied_index + 1]
    # The date of a file is from this host's clock, which may have been ahead. So all segments go that
    # precede an expired one, or an expired backup.
    is_before_period = needed is not None and needed.unix_ms < oldest_ms
    while unneeded and not is_before_period and unneeded[-1].written_ms() >= oldest_ms:
        unneeded.pop()
    for segment_range in unneeded:
        segment_range.path.unlink(missing_ok=True)
    disk.measure_archive()  # or the freed space would count twice


def remove_archive(disk: DataDisk) -> None:
    """Remove the whole archive, because of ``--backup-log no``. Raises OSError."""
    for segment_range in archived_ranges(disk.directory):
        segment_range.path.unlink(missing_ok=True)
    if disk.archive_cut is not None:
        disk.forget_cut(disk.archive_cut.end_index)


def promised_archive_bytes(disk: DataDisk, settings: Settings) -> int:
    """What the archive would take for the whole retention period. Raises OSError.

    It goes by the log since the first cut, or else by what is there. It may reach back to the backup
    before that period.
    """
    kept_bytes = disk.measure_archive()
    if (cut := disk.archive_cut) is None:
        return kept_bytes
    written_s = max(settings.backup_every_s, time.time() - cut.since_ms / 1000)
    reach_s = retention_s(settings) + settings.backup_every_s
    return int((kept_bytes + cut.size_bytes) * reach_s / written_s)
