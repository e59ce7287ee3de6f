"""Scheduled backups: ``--backup-every``.

All nodes have the same settings, and one of them makes the backup: a secondary, so that the primary
is left to its clients. A child process (``kvstore/node/backup_process.py``) writes each file, and
checks it from its first byte to its last before it gets its name. The name has the cluster's id, so
that several clusters can share a folder.

Rule: a clock that was wrong earlier must not stop backups, or get the newest ones deleted. So dates in the
future are ignored, and backups are ordered by their log index, which only grows.

Between backups every node archives its log for point-in-time recovery
(``kvstore/node/log_retention.py``). So nothing is missing when another node takes over the backups.

``kvstore/node/backup_command.py`` copies the newest backup off the machine.

Thread ``backups``.
"""

from __future__ import annotations

import logging
import threading
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from kvstore.health.codes import Code
from kvstore.node.backup_command import BackupCommand
from kvstore.node.backup_process import back_up_in_child
from kvstore.node.log_retention import remove_expired_segments
from kvstore.service.backup_state import BackupState, backup_member, is_backup_node
from kvstore.service.service import Service
from kvstore.state.point_in_time import BaseBackup
from kvstore.state.snapshots import read_header
from kvstore.state.state_schema import StateDbError
from raft.core.errors import StateError
from raft.storage.disk import sync_directory
from raft.storage.large_files import freed_in_steps
from raft.storage.log_archive import first_contiguous_index

log = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 5.0
RETRY_S: Final = 60.0
SUFFIX: Final = ".backup"
TIME_FORMAT: Final = "%Y%m%dT%H%M%SZ"
CLOCK_SKEW_S: Final = 60.0  # between nodes that share a folder


class BackupSchedule:
    """Makes a backup whenever the newest one is too old."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._settings = service.settings
        self._stopping = threading.Event()
        self._failed_s = -RETRY_S
        self._made_s = float("-inf")  # when this node made the last one (monotonic)
        self._bases: dict[Path, BaseBackup] = {}  # cached backup headers
        self._command = BackupCommand(service)
        self._good_unix_s: float | None = None  # as in ``BackupState``

    def start(self) -> None:
        """Start the thread, if there is a schedule."""
        if self._settings.backup_every_s:
            # Before the thread looks at the folder: if that hangs, the alerts must still fire.
            self._service.backup_state = BackupState(self._settings.backup_every_s)
            threading.Thread(target=self._run, name="backups", daemon=True).start()

    def stop(self) -> None:
        self._stopping.set()

    # ---- Thread backups ----

    def _run(self) -> None:
        self.update_state()
        while not self._stopping.wait(POLL_INTERVAL_S):
            if self._service.clock.now_s() - self._failed_s >= RETRY_S:
                self.back_up_if_due()
                # If the backups can't be reached, ``back_up_if_due`` has reported it.
                with suppress(OSError):
                    self.trim_log_archive()
            self.copy_if_due()
            self.update_state()

    def back_up_if_due(self) -> None:
        """Make a backup if this node should make one now. If that fails, STATUS says so."""
        try:
            # Even to look for the others may fail: the folder may be on another machine.
            if self.is_due() and is_backup_node(self._service.node.status()):
                path = self.make_backup()
                log.info("backup path=%s bytes=%d", path, path.stat().st_size)
        except (OSError, StateError) as error:
            self._failed_s = self._service.clock.now_s()
            self._service.health.set_alarm(Code.BACKUP_FAILS, f"no backup could be made: {error}")
        else:
            self._service.health.set_alarm(Code.BACKUP_FAILS, "")  # another node may have made it

    def copy_if_due(self) -> None:
        """Start ``--backup-command`` for the newest backup, if that is this node's task."""
        if not self._settings.backup_command:
            return
        # Its maker copies a new backup even after a failover: no other node may have the file.
        is_maker = self._service.clock.now_s() - self._made_s < self._settings.backup_every_s
        is_responsible = is_maker or is_backup_node(self._service.node.status())
        with suppress(OSError):  # the backup's age shows a folder that stays out of reach
            self._command.run_if_due(self._newest_backup() if is_responsible else None)

    def update_state(self) -> None:
        """Publish the last good backup and any failure, for STATUS and the metrics."""
        service, has_command = self._service, bool(self._settings.backup_command)
        with suppress(OSError):  # then the last known backup keeps aging
            if has_command:
                self._good_unix_s = _made_unix_s(self._command.last_copied())
            else:
                newest = self._newest_backup()
                self._good_unix_s = None if newest is None else _made_unix_s(newest.name)
        alarm = self._command.alarm_text() if has_command else ""
        service.health.set_alarm(Code.BACKUP_COPY_FAILS, alarm)
        member = backup_member(service.node.status())
        service.backup_state = BackupState(
            self._settings.backup_every_s,
            None if member is None else member.node_id,
            self._good_unix_s,
            bool(alarm or service.health.alarms.get(Code.BACKUP_FAILS)),
        )

    def trim_log_archive(self) -> None:
        """Drop the archived log that no restore needs, and update STATUS. Raises OSError."""
        if self._settings.backup_log_s == 0:
            return
        bases: dict[Path, BaseBackup] = {}
        for path in self._list_backups():
            with suppress(StateDbError):  # it was removed just now, or is damaged
                bases[path] = self._bases.get(path) or BaseBackup.of(path, read_header(path))
        self._bases = bases
        remove_expired_segments(self._service, list(bases.values()))
        first_index = first_contiguous_index(self._settings.data_dir)
        usable = (b.unix_ms for b in bases.values() if b.applied_index + 1 >= first_index)
        self._service.restorable_since_ms = min(usable, default=None)

    def is_due(self) -> bool:
        """Whether the newest backup is old enough. Another node may have made it."""
        every_s, now_s = self._settings.backup_every_s, time.time()
        # The clock of a folder on another machine may be ahead, even by more than that.
        if self._service.clock.now_s() - self._made_s < every_s:
            return False
        return all(abs(now_s - path.stat().st_mtime) >= every_s for path in self._list_backups())

    def _newest_backup(self) -> Path | None:
        dated = (path for path in self._list_backups() if _made_unix_s(path.name) is not None)
        return max(dated, default=None)

    def _list_backups(self) -> list[Path]:
        """The backups of this cluster that are there, the oldest first."""
        return sorted(filter(self._is_ours, self._settings.backup_to.glob(f"kv-*{SUFFIX}")))

    def _is_ours(self, path: Path) -> bool:
        _, _, owner = path.stem.removeprefix("kv-").partition("-")
        if owner:
            return owner == self._service.node.identity.cluster_id
        # Older names have no owner. But a backup lists its members, and nobody is in two clusters.
        try:
            membership = read_header(path).membership
        except (OSError, StateDbError):
            return False  # another user's, most likely: it must not be removed
        members = self._service.node.status().members
        return any(each.member.member_id.encode() in membership for each in members)

    def make_backup(self) -> Path:
        """Write a backup now, and remove those that are too many. Raises OSError or StateError."""
        directory = self._settings.backup_to
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        owner, member_id, _ = self._service.node.identity
        path = directory / f"kv-{datetime.now(UTC):{TIME_FORMAT}}-{owner}{SUFFIX}"
        # The same for each attempt: a node that dies at it again and again would fill the disk.
        draft = directory / f"kv-{member_id}.partial"
        self._service.node.save_state()
        try:
            back_up_in_child(draft, self._service.machine.pause_saves(), self._stopping)
            draft.replace(path)
            sync_directory(directory)
        finally:
            draft.unlink(missing_ok=True)
        self._made_s = self._service.clock.now_s()
        others = sorted((each for each in self._list_backups() if each != path), key=_last_index)
        for old in others[: max(0, len(others) + 1 - self._settings.backup_keep)]:
            if old != self._command.in_use:  # which goes with the next backup
                with freed_in_steps(old):
                    old.unlink(missing_ok=True)
                    sync_directory(directory)
        return path


def _made_unix_s(name: str) -> float | None:
    """When a backup was made, by its file name; None if that has no date, or one in the future."""
    date = name.removeprefix("kv-").removesuffix(SUFFIX).partition("-")[0]
    try:
        unix_s = datetime.strptime(date, TIME_FORMAT).replace(tzinfo=UTC).timestamp()
    except ValueError:
        return None
    return unix_s if unix_s <= time.time() + CLOCK_SKEW_S else None


def _last_index(path: Path) -> int:
    """The last entry of the log in a backup; 0 if this node can't read that."""
    with suppress(OSError, StateDbError):
        return read_header(path).applied_index
    return 0
