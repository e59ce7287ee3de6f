"""``DataDisk``: measures the disk of a node's data, and deletes what its budget gives up.

``disk_budget.py`` decides. Whatever is given up is logged. A cut of the archive is also recorded in
a file, so that its problem outlasts a restart.

Any thread may call the methods. Those that delete may wait for the disk.
"""

from __future__ import annotations

import errno
import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.state.disk_budget import Disk, File, Purpose, Reclaimable
from kvstore.text.units import format_bytes
from raft.storage.disk import bytes_free, bytes_total, file_size_rlimit
from raft.storage.large_files import await_freed
from raft.storage.log_archive import SegmentRange, archived_ranges

log = logging.getLogger(__name__)

CUT_FILE: Final = "archive.cut"


class ArchiveCut(NamedTuple):
    """The part of the archived log that was deleted for lack of space."""

    end_index: int  # of the first entry after it
    size_bytes: int
    since_ms: int  # when its first segment was written, in Unix time


class NoRoomError(OSError):
    """The budget has no room for a copy of the state. Nothing was written or deleted."""

    def __init__(self, copy_bytes: int, missing_bytes: int) -> None:
        text = (
            f"it takes {format_bytes(copy_bytes)}, and the disk has too little free space: free "
            f"{format_bytes(missing_bytes)} more, or enlarge it"
        )
        super().__init__(errno.ENOSPC, text)

    def __str__(self) -> str:
        return str(self.strerror)


class DataDisk:
    """The disk of one data directory."""

    def __init__(self, directory: Path, measure_state: Callable[[Disk], Disk]) -> None:
        """``measure_state`` adds what the state file knows to a measurement."""
        self.directory = directory
        self._measure_state = measure_state
        # A node sets these, once it has a log and a store.
        self.measure_log: Callable[[], tuple[int, int]] = lambda: (0, 0)  # its size, and its limit
        self.count_unsaved: Callable[[], int] = lambda: 0
        # Returns the scheduled backups on this disk that may go, the oldest first. It does no I/O.
        self.list_old_backups: Callable[[], Sequence[File]] = tuple
        self._lock = threading.Lock()  # held from a decision until it is carried out
        self._granted_bytes = 0
        self.archive_cut = _read_cut(directory / CUT_FILE)
        self.last = Disk(0, 0)  # the latest measurement

    def measure(self) -> Disk:
        """Measure the disk now, as far as the state file may use it (``ulimit -f``). Raises OSError."""
        disk = self._measure_for_files()
        allowed_bytes = max(0, file_size_rlimit() - disk.state_bytes)
        self.last = disk = disk._replace(free_bytes=min(disk.free_bytes, allowed_bytes))
        return disk

    def _measure_for_files(self) -> Disk:
        disk = Disk(bytes_total(self.directory), bytes_free(self.directory), *self.measure_log())
        disk = disk._replace(unsaved_bytes=self.count_unsaved(), granted_bytes=self._granted_bytes)
        return self._measure_state(disk)

    def list_reclaimable(self, surplus: Sequence[File] = ()) -> Reclaimable:
        """What could be deleted now. Raises OSError."""
        archive = []
        for each in archived_ranges(self.directory):
            with suppress(FileNotFoundError):  # it has just expired
                archive.append(File(each.path, each.path.stat().st_size))
        backups = [
            each for each in self.list_old_backups() if each not in surplus and each.path.exists()
        ]
        return Reclaimable(surplus, archive, backups)

    def reclaim(self) -> None:
        """Delete what the log and the next save need the space of. A failure is only logged."""
        try:
            disk = self._measure_for_files()
            if disk.free_bytes < disk.wanted_bytes and any(self.list_reclaimable()):
                with self._lock:
                    await_freed()
                    self._make_room(self._measure_for_files(), self.list_reclaimable())
        except OSError as error:
            log.warning("no disk space could be freed: %s", error)

    @contextmanager
    def grant(
        self, copy_bytes: int, purpose: Purpose, surplus: Sequence[File] = ()
    ) -> Iterator[None]:
        """Make room for a copy that the block writes. Raises NoRoomError or another OSError.

        See ``Reclaimable`` for ``surplus``.
        """
        with self._lock:
            disk = self._measure_for_files()
            if disk.free_bytes - copy_bytes < disk.wanted_bytes:
                await_freed()
                files, disk = self.list_reclaimable(surplus), self._measure_for_files()
                if missing_bytes := disk.missing_bytes(files, copy_bytes, purpose):
                    raise NoRoomError(copy_bytes, missing_bytes)
                self._make_room(disk, files, copy_bytes)
            self._granted_bytes += copy_bytes
        try:
            yield
        finally:
            with self._lock:
                self._granted_bytes -= copy_bytes

    def forget_cut(self, needed_index: int) -> None:
        """Drop the record of a cut if no restore needs an entry before this index. Raises OSError."""
        with self._lock:
            if self.archive_cut is not None and self.archive_cut.end_index <= needed_index:
                (self.directory / CUT_FILE).unlink(missing_ok=True)
                self.archive_cut = None

    # ---- Caller holds the lock ----

    def _make_room(self, disk: Disk, files: Reclaimable, copy_bytes: int = 0) -> None:
        # A granted copy may be written already, and nothing is deleted for space that counts twice.
        chosen = disk._replace(granted_bytes=0).choose_deletions(files, copy_bytes)
        ranges = {each.path: each for each in archived_ranges(self.directory)} if chosen else {}
        for file in chosen:
            if file.path in ranges:
                self._cut_archive(ranges[file.path], file.size_bytes)
            elif file.path.suffix != ".kept":  # else it has just expired
                delete_backup_for_space(file.path, is_surplus=file in files.surplus)

    def _cut_archive(self, segment: SegmentRange, size_bytes: int) -> None:
        with suppress(FileNotFoundError):
            cut = self.archive_cut or ArchiveCut(0, 0, segment.written_ms())
            segment.path.unlink()
            self.archive_cut = ArchiveCut(segment.end, cut.size_bytes + size_bytes, cut.since_ms)
            with suppress(OSError):  # then a restart forgets it
                (self.directory / CUT_FILE).write_text(" ".join(map(str, self.archive_cut)))


def delete_backup_for_space(path: Path, *, is_surplus: bool) -> None:
    """Delete a scheduled backup, and free its space at once. Raises OSError.

    Another node on this disk would miss space that is freed in steps, and delete the next backup.
    """
    path.unlink(missing_ok=True)
    if not is_surplus:
        log.warning("deleted an old backup, because the disk needs its space path=%s", path)


def _read_cut(path: Path) -> ArchiveCut | None:
    try:
        return ArchiveCut(*map(int, path.read_bytes().split()))
    except (OSError, ValueError, TypeError):  # there was none, or a crash has torn the file
        return None
