"""Scheduled backups: ``--backup-every``.

All nodes have the same settings, but only one of them makes the backups. That is normally a
secondary, so that the primary is left to its clients. A backup begins only if the disk has room for
it. A child process (``backup_process.py``) writes it under a temporary name, and verifies all of it
before it gets its final name.

Rule: a clock that was once set too far ahead must not stop backups. So a backup that is dated more
than one interval into the future does not delay the next one.

Between backups, every node archives its log for point-in-time recovery (``log_retention.py``). So
no log is missing when another node takes over the backups. ``backup_folder.py`` decides which
backups are kept, and ``backup_command.py`` copies the newest one off the machine.

The work runs on the thread ``backups``.
"""

import logging
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import Final, Protocol

from kvstore.health.codes import Code
from kvstore.node.backups import log_retention
from kvstore.node.backups.backup_command import BackupCommand
from kvstore.node.backups.backup_folder import Backup, BackupFolder, find_superseded, named_unix_s
from kvstore.node.backups.backup_process import back_up_in_child
from kvstore.node.backups.backup_state import (
    ANNOUNCEMENT_S,
    BackupState,
    PeerBackups,
    backup_member,
    is_backup_node,
)
from kvstore.node.backups.point_in_time import EMPTY_PREFIX
from kvstore.node.peers.health_monitor import HealthMonitor
from kvstore.node.persistence.data_disk import NoRoomError
from kvstore.node.persistence.disk_budget import Disk, Purpose, required_disk_bytes
from kvstore.node.persistence.snapshots import read_header
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.node.statistics.stats import Statistics
from kvstore.settings.config import Settings
from kvstore.settings.validation import explain_unwritable_backup_dir
from kvstore.text.units import format_bytes
from raft.core.errors import StateError
from raft.node import RaftNode
from raft.storage.disk import bytes_free, bytes_total, is_same_disk, sync_directory
from raft.storage.disk_health import floor_bytes
from raft.storage.large_files import await_freed, freed_in_steps
from raft.storage.log_archive import first_contiguous_index
from raft.util.clock import Clock

log = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 5.0
RETRY_S: Final = 60.0
# A backup's date may be this far in the future and still count, because it may come from another
# node that shares the folder and whose clock is ahead.
CLOCK_SKEW_S: Final = 60.0


class BackupHost(Protocol):
    """The parts of a node that ``BackupSchedule`` uses."""

    settings: Settings
    clock: Clock
    node: RaftNode
    machine: StoreMachine
    health: HealthMonitor
    statistics: Statistics
    peer_backups: PeerBackups
    # ``BackupSchedule`` sets the next two fields, for STATUS. They are the state of the scheduled
    # backups, and the earliest Unix time that a point-in-time restore can reach.
    backup_state: BackupState | None
    restorable_since_ms: int | None


class BackupSchedule:
    """Makes a backup whenever the newest one is too old.

    It also deletes expired backups and archived log segments.
    """

    def __init__(self, host: BackupHost) -> None:
        self._host = host
        self._settings = host.settings
        self._disk = host.machine.disk
        self._stopping = threading.Event()
        self._failed_s = -RETRY_S
        self._made_s = float("-inf")  # the monotonic time of this node's last backup
        self._folder = BackupFolder(host.settings, host.node)
        # The folder's backups as last listed, the oldest first.
        self._backups: Sequence[Backup] = ()
        self._is_on_data_disk = False
        # Set if a new backup does not fit, and the disk is full even without it. Cleared as soon as
        # a check finds that the disk is not full.
        self._has_stayed_full = False
        self._command = BackupCommand(host.settings, host.node, host.clock)
        # When the last good backup was made. With --backup-command, only a copied backup counts.
        self._good_unix_s: float | None = None

    def start(self) -> None:
        """Start the thread ``backups``, if ``--backup-every`` is set."""
        # A failure here does no harm: leftover archived log is deleted anyway when the disk needs
        # the space.
        with suppress(OSError):
            if not self._settings.backup_every_s:
                self._report_unused_archive()
            elif self._settings.backup_log_s == 0:
                log_retention.remove_archive(self._disk)
        if self._settings.backup_every_s:
            # Publish an initial state before the thread first reads the backup folder. If that read
            # hangs, the alerts for overdue backups must still fire.
            self._host.backup_state = BackupState(self._settings.backup_every_s)
            threading.Thread(target=self._run, name="backups", daemon=True).start()

    def stop(self) -> None:
        self._stopping.set()

    def _report_unused_archive(self) -> None:
        """Log a warning if the node has archived log segments although it makes no backups.

        The segments are not deleted, because ``--backup-every`` may only have been forgotten.
        """
        if size_bytes := self._disk.measure_archive():
            log.warning(
                "this node has %s of archived log, but no --backup-every. If no restore needs "
                "that log, delete %s",
                format_bytes(size_bytes),
                self._settings.data_dir / "log-*.kept",
            )

    # ---- Thread backups ----

    def _run(self) -> None:
        with suppress(OSError):  # ``back_up_if_due`` reports an unreachable folder later
            self._draft.unlink(missing_ok=True)
            self._list_backups()
        self.update_state()
        while not self._stopping.wait(POLL_INTERVAL_S):
            if self._host.clock.now_s() - self._failed_s >= RETRY_S:
                self.back_up_if_due()
            with suppress(OSError):
                self.remove_expired()
            with suppress(OSError):
                self.check_retention()
            self.copy_if_due()
            self.update_state()

    @property
    def _draft(self) -> Path:
        """The temporary path under which this node writes a backup.

        It is the same for every attempt. Otherwise a node that crashed during each attempt would
        fill the disk with partial files.
        """
        return self._settings.backup_to / f"kv-{self._host.node.identity.member_id}.partial"

    def _list_backups(self) -> None:
        """List the backups in the folder, and announce them to the other nodes. Raises OSError."""
        self._backups = self._folder.list_backups()
        self._is_on_data_disk = is_same_disk(self._settings.backup_to, self._settings.data_dir)
        self._host.peer_backups.announce([each.known for each in self._backups if each.is_good])

    def back_up_if_due(self) -> None:
        """Make a backup if one is due and this node is the one that makes the backups.

        Sets an alarm if the backup fails.
        """
        try:
            # ``is_due`` can fail too, because it reads the folder, which may be on another machine.
            if self.is_due() and is_backup_node(self._host.node.status()):
                path = self.make_backup()
                log.info("backup path=%s bytes=%d", path, path.stat().st_size)
            # A node that could not take over the backups says so before it has to.
            text = explain_unwritable_backup_dir(self._settings)
        except (OSError, StateError) as error:
            self._failed_s = self._host.clock.now_s()
            text = f"no backup could be made in {self._settings.backup_to}: {error}"
            if isinstance(error, NoRoomError):
                text += self._advise_on_room()
        # This clears the alarm even if this node did nothing, because another node may have made the
        # backup that failed here.
        self._host.health.set_alarm(Code.BACKUP_FAILS, text)

    def _advise_on_room(self) -> str:
        text = f". To keep all backups takes {self._settings.backup_keep + 1} times the size of one"
        with suppress(OSError):
            if foreign := self._folder.list_foreign():
                text += (
                    f". The directory also has other clusters' backups, such as {foreign[0].name}. "
                    "Move those away if no cluster uses them"
                )
        return text

    def is_due(self) -> bool:
        """Whether the newest backup in the folder, by any node, is ``--backup-every`` old.

        An empty folder is due too.
        """
        every_s, now_s = self._settings.backup_every_s, time.time()
        # Check this node's own last backup by the monotonic clock first. File times come from the
        # machine that has the folder, and its clock may be off by more than the backup interval.
        if self._host.clock.now_s() - self._made_s < every_s:
            return False
        with suppress(FileNotFoundError):  # another node has just deleted a listed backup
            paths = self._folder.list_paths()
            return all(abs(now_s - path.stat().st_mtime) >= every_s for path in paths)
        return False

    def make_backup(self) -> Path:
        """Write a backup now, and delete the oldest ones beyond ``--backup-keep``.

        Raises OSError or StateError.
        """
        directory, draft = self._settings.backup_to, self._draft
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        draft.unlink(missing_ok=True)
        self._list_backups()
        path = self._folder.new_path()
        self._host.node.save_state()
        try:
            with self._make_room():
                pause = self._host.machine.pause_saves()
                back_up_in_child(
                    draft,
                    pause,
                    self._stopping,
                    is_on_data_disk=self._is_on_data_disk,
                )
            if not self._has_had_keys(draft):
                path = path.with_name(EMPTY_PREFIX + path.name.removeprefix("kv-"))
            draft.replace(path)
            self._folder.on_verified()
            sync_directory(directory)
        finally:
            draft.unlink(missing_ok=True)
        self._made_s = self._host.clock.now_s()
        self._list_backups()
        others = [each for each in self._backups if each.file.path != path]
        self._delete_backups(others[: max(0, len(others) + 1 - self._settings.backup_keep)])
        return path

    def _has_had_keys(self, draft: Path) -> bool:
        """Whether ``draft`` or any earlier backup of this cluster contains keys."""
        if read_header(draft).keys:
            return True
        known = chain((each.known for each in self._backups), self._host.peer_backups.list_all())
        return any(not each.name.startswith(EMPTY_PREFIX) for each in known)

    @contextmanager
    def _make_room(self) -> Iterator[None]:
        """Reserve space for a new backup, and delete old backups if the backup disk is too full.

        The space is reserved on the data directory's disk, even if the backup goes to another disk.
        That is because the state is first copied within the data directory.
        """
        size_bytes = self._disk.measure().state_bytes
        missing_bytes = self._missing_bytes(size_bytes)
        displaced = self._choose_displaced(size_bytes, missing_bytes) if missing_bytes else {}
        freed_beside_data = sum(displaced.values()) if self._is_on_data_disk else 0
        with self._disk.grant(size_bytes, Purpose.BACKUP, freed_beside_data):
            if displaced:
                self._folder.displace([*displaced], size_bytes)
            yield

    def _choose_displaced(self, size_bytes: int, missing_bytes: int) -> dict[Path, int]:
        """Choose old backups to delete so that a new one fits. Return {path: bytes freed}.

        Raises NoRoomError if deleting would not free enough, if an earlier deletion did not help, or
        if several backups would go for space that another program has taken. May also raise another
        OSError.
        """
        chosen: dict[Path, int] = {}
        for path in self._folder.list_displaceable():
            if sum(chosen.values()) >= missing_bytes:
                break
            if path != self._command.in_use and (freed_bytes := _bytes_freed_by_deleting(path)):
                chosen[path] = freed_bytes
        # An earlier attempt may have deleted backups to make room, and failed anyway. Repeating
        # that could destroy all backups. So delete more only if the data has since grown enough to
        # account for ``missing_bytes``. The growth counts twice, because the backup and the state
        # file may share this disk.
        growth_bytes = self._folder.growth_since_displacement(size_bytes)
        has_lost_room = growth_bytes is not None and missing_bytes > 2 * growth_bytes
        # Even if the data has grown, another program may have filled the disk for just a few seconds.
        # So if the disk is full, several backups go only if it stays full until the next attempt.
        has_stayed_full, self._has_stayed_full = self._has_stayed_full, self._is_disk_full()
        must_wait = self._has_stayed_full and not has_stayed_full
        costs_too_many = len(chosen) > 1 and (
            must_wait or missing_bytes > self._own_shortage_bytes_max(size_bytes)
        )
        if sum(chosen.values()) < missing_bytes or has_lost_room or costs_too_many:
            raise NoRoomError(size_bytes, missing_bytes)
        return chosen

    def _own_shortage_bytes_max(self, size_bytes: int) -> int:
        """Return how much space a backup of ``size_bytes`` can lack because of the data alone.

        The last backup did fit. So only the new one's size can be missing, and what the other copies
        of the data on this disk have grown since. Another program has taken whatever else is missing.
        """
        if not self._is_on_data_disk:
            return size_bytes
        # The other nodes of this host may share the disk, as those of ``kv-cluster`` do. Each has a
        # state file, and may have an RDB file too.
        members, host = self._host.node.membership.members, self._settings.advertise_host
        nodes_count = max(1, sum(each.host == host and not each.witness for each in members))
        copies_count = nodes_count * (2 if self._settings.save_points else 1)
        # Overwrites enlarge the state file until its next compaction, but not the data. New keys do
        # count once they fill the disk, because every save is then followed by a compaction.
        compacted_bytes = size_bytes - self._disk.last.appended_bytes
        growth_bytes = max(0, compacted_bytes - self._folder.measure_newest_bytes())
        return size_bytes + copies_count * growth_bytes

    def _is_disk_full(self) -> bool:
        """Whether the backup disk is already below its minimum of free space. Raises OSError."""
        if self._is_on_data_disk:
            return self._missing_bytes(0) > 0
        folder = self._settings.backup_to
        return bytes_free(folder) < floor_bytes(bytes_total(folder))

    def _missing_bytes(self, size_bytes: int) -> int:
        """Return how many more free bytes the backup folder's disk needs for a backup, or 0."""
        if self._is_on_data_disk:
            return self._disk.missing_bytes(size_bytes, Purpose.BACKUP)
        await_freed()
        disk = Disk(bytes_total(self._settings.backup_to), bytes_free(self._settings.backup_to))
        return disk.missing_bytes(size_bytes, Purpose.BACKUP)

    # ---- Retention ----

    def remove_expired(self) -> None:
        """Delete the backups and the archived log that no restore needs any more.

        Also update the earliest restorable time, which STATUS reports. Raises OSError.
        """
        self._list_backups()
        keep, others = self._settings.backup_keep, self._host.peer_backups.list_recent()
        oldest_unix_s = time.time() - keep * self._settings.backup_every_s
        self._delete_backups(find_superseded(self._backups, others, keep, oldest_unix_s))
        if self._settings.backup_log_s == 0:
            return
        own = [each.known for each in self._backups if each.is_good]
        known = [*own, *self._host.peer_backups.list_all()]
        if known or self._host.statistics.uptime_s > ANNOUNCEMENT_S:
            log_retention.remove_expired_segments(
                self._settings, self._host.node.cluster_clock, self._disk, known
            )
        first_index = first_contiguous_index(self._settings.data_dir)
        usable = (each.unix_ms for each in own if each.applied_index + 1 >= first_index)
        self._host.restorable_since_ms = min(usable, default=None)

    def _delete_backups(self, backups: Sequence[Backup]) -> None:
        for each in backups:
            # Skip the backup that --backup-command is still copying. It is deleted later.
            if each.file.path != self._command.in_use:
                with freed_in_steps(each.file.path):
                    each.file.path.unlink(missing_ok=True)
                    sync_directory(self._settings.backup_to)
        if backups:
            self._list_backups()

    def check_retention(self) -> None:
        """Set alarms if the disk is too small for the configured retention of backups and log.

        Raises OSError.
        """
        health, settings = self._host.health, self._settings
        self._has_stayed_full = self._has_stayed_full and self._is_disk_full()
        size_bytes = max((each.file.size_bytes for each in self._backups), default=0)
        size_bytes = max(size_bytes, self._disk.last.state_bytes)
        # The disk needs room for the backups even if another node makes them now, because this node
        # may have to take over that job.
        count = settings.backup_keep if self._is_on_data_disk else 0
        archive_text = backups_text = ""
        is_short = self._lacks_room_for_backups()
        if is_short or self._disk.archive_cut is not None:
            archive_bytes = log_retention.promised_archive_bytes(self._disk, settings)
            enough = required_disk_bytes(size_bytes, settings.log_bytes_max, count, archive_bytes)
            advice = f"A disk with {format_bytes(enough)} for this node alone would be enough"
            if self._disk.archive_cut is not None:
                archive_text = f"log that restores need was deleted for lack of space. {advice}"
            if is_short and not self._is_on_data_disk:
                enough = (settings.backup_keep + 1) * size_bytes
                advice = f"{format_bytes(enough)} for the backups alone would be enough"
            if is_short:
                kept = f"{len(self._backups)} of the {settings.backup_keep} backups"
                backups_text = f"the disk of {settings.backup_to} has room for only {kept} in --backup-keep. {advice}"
        health.set_alarm(Code.LOG_ARCHIVE_SHORT, archive_text)
        health.set_alarm(Code.BACKUPS_FEW, backups_text)

    def _lacks_room_for_backups(self) -> bool:
        """Whether this node has fewer backups than ``--backup-keep``, and no room for one more."""
        is_few = 0 < len(self._backups) < self._settings.backup_keep
        if not (is_few and is_backup_node(self._host.node.status())):
            return False
        size_bytes = self._disk.measure().state_bytes
        return self._missing_bytes(size_bytes) > 0

    # ---- The copy off the machine, and STATUS ----

    def copy_if_due(self) -> None:
        """Start ``--backup-command`` for the newest backup, unless another node is responsible."""
        if not self._settings.backup_command:
            return
        # A backup may exist only on the node that made it. So that node runs ``--backup-command``
        # for it, even if another node has since taken over making backups.
        is_maker = self._host.clock.now_s() - self._made_s < self._settings.backup_every_s
        is_responsible = is_maker or is_backup_node(self._host.node.status())
        # If the folder stays unreachable, that shows in the growing age of the last good backup.
        with suppress(OSError):
            self._command.run_if_due(self._newest_backup() if is_responsible else None)

    def update_state(self) -> None:
        """Publish the time of the last good backup, and any failure, for STATUS and the metrics."""
        host, has_command = self._host, bool(self._settings.backup_command)
        # If the folder can't be read, keep the last known time, so that the reported age keeps
        # growing.
        with suppress(OSError):
            if has_command:
                self._good_unix_s = _made_unix_s(self._command.last_copied())
            else:
                newest = self._newest_backup()
                self._good_unix_s = None if newest is None else _made_unix_s(newest.name)
        alarm = self._command.alarm_text() if has_command else ""
        host.health.set_alarm(Code.BACKUP_COPY_FAILS, alarm)
        member = backup_member(host.node.status())
        host.backup_state = BackupState(
            self._settings.backup_every_s,
            None if member is None else member.node_id,
            self._good_unix_s,
            bool(alarm or host.health.alarms.get(Code.BACKUP_FAILS)),
        )

    def _newest_backup(self) -> Path | None:
        dated = (path for path in self._folder.list_paths() if _made_unix_s(path.name) is not None)
        return max(dated, default=None)


def _bytes_freed_by_deleting(path: Path) -> int:
    """Return how much disk space deleting this file would free.

    That is nothing if the file has another hard link, and less than its size if the file system
    compresses it.
    """
    status = path.lstat()
    if status.st_nlink > 1:
        return 0
    return 512 * status.st_blocks or status.st_size  # some file systems report no blocks


def _made_unix_s(name: str) -> float | None:
    """Return the Unix time in a backup's file name; None if it has none, or is in the future."""
    unix_s = named_unix_s(name)
    return unix_s if unix_s is not None and unix_s <= time.time() + CLOCK_SKEW_S else None
