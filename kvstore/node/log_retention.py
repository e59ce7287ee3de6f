"""Retention of the archived log for point-in-time recovery: ``--backup-log``.

The write-ahead log archives its own segments (``raft/storage/log_archive.py``), at no cost to
writes. This module deletes them:

Rule 1: expired segments are deleted, unless a restore to the start of the retention period needs
them. So while no backups can be made, the log since the last one stays.
Rule 2: the oldest segments are deleted, whatever their age, before the disk fills up.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Sequence
from typing import Final

from kvstore.health.codes import Code
from kvstore.service.service import Service
from kvstore.state.point_in_time import BaseBackup
from raft.storage.disk_health import DISK_WARNING_BYTES
from raft.storage.log_archive import archived_ranges

log = logging.getLogger(__name__)

INTERVAL_S: Final = 5.0
LOG_AGAIN_S: Final = 3600.0  # a disk may be low permanently, which is worth only one line
# The archive must not trigger the node's disk warning, however fast it grows between two checks.
FREE_BYTES_MIN: Final = 2 * DISK_WARNING_BYTES


def remove_expired_segments(service: Service, backups: Sequence[BaseBackup]) -> None:
    """Remove what no restore needs any more. Raises OSError.

    Age is measured in the cluster's time: a clock that jumps removes nothing.
    """
    settings, clock = service.settings, service.node.cluster_clock
    if not clock.is_synchronized:
        return
    reach_s = settings.backup_log_s or settings.backup_every_s * settings.backup_keep
    oldest_ms = clock.now_ms() + clock.agreed_offset_ms - int(1000 * reach_s)
    oldest = min(backups, key=lambda base: base.unix_ms, default=None)
    before = (base for base in backups if base.unix_ms <= oldest_ms)
    needed = max(before, key=lambda base: base.unix_ms, default=oldest)
    for segment_range in archived_ranges(settings.data_dir):
        is_needed = needed is not None and segment_range.end > needed.applied_index + 1
        # The date of a file is from this host's clock, which may have been wrong.
        written_ms = min([segment_range.written_ms(), *([needed.unix_ms] if needed else [])])
        if is_needed or written_ms >= oldest_ms:
            return
        segment_range.path.unlink(missing_ok=True)


class LogRetention:
    """Deletes archived log segments to keep disk space free. Thread ``watchdog``."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._settings = service.settings
        self._next_s = 0.0  # monotonic
        self._cut_s = float("-inf")  # when segments were last deleted for lack of space (monotonic)

    def cron(self) -> None:
        """Periodically delete the oldest segments if space is low. Problems show in STATUS."""
        now_s = self._service.clock.now_s()
        if now_s < self._next_s:
            return
        self._next_s = now_s + INTERVAL_S
        alarm = ""
        try:
            if self._free_disk_space():
                if now_s - self._cut_s > LOG_AGAIN_S:
                    log.info(
                        "not enough disk space to keep the whole log for point-in-time recovery: its oldest part is deleted"
                    )
                self._cut_s = now_s
        except FileNotFoundError:
            return  # ``remove_expired_segments`` was faster
        except OSError as error:
            alarm = f"the log for point-in-time recovery can't be shortened: {error}"
        promised_s = self._settings.backup_log_s or 0.0
        if now_s - self._cut_s < promised_s:  # after that time it is whole again
            alarm = "the disk has too little space to keep the log for as long as --backup-log says"
        self._service.health.set_alarm(Code.LOG_ARCHIVE_SHORT, alarm)

    def _free_disk_space(self) -> bool:
        """Delete the oldest segments until enough is free. True if any went for lack of space."""
        kept = [segment_range.path for segment_range in archived_ranges(self._settings.data_dir)]
        sizes = [path.stat().st_size for path in kept]
        size_bytes = sum(sizes)
        free_bytes = shutil.disk_usage(self._settings.data_dir).free
        is_off = self._settings.backup_log_s == 0
        count = 0
        for path, its_bytes in zip(kept, sizes, strict=True):
            if not is_off and size_bytes + FREE_BYTES_MIN <= free_bytes:
                break
            path.unlink(missing_ok=True)
            size_bytes -= its_bytes
            free_bytes += its_bytes
            count += 1
        return count > 0 and not is_off
