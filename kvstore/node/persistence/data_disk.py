"""``DataDisk``: measures the disk of the data directory, and frees space on it.

It frees space by deleting the oldest part of the *log archive*: the old log segments that are kept
for point-in-time recovery. ``disk_budget.py`` decides how much has to go. Such a deletion is called
a *cut*. It is recorded in the file ``archive.cut``, so that the node still reports the problem
LOG_ARCHIVE_SHORT after a restart.

Any thread may call the methods. A method that deletes segments may have to wait for the disk.
"""

import errno
import logging
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.node.persistence.disk_budget import Disk, Purpose
from kvstore.text.units import format_bytes
from raft.storage.disk import bytes_free, bytes_total, file_size_rlimit
from raft.storage.large_files import await_freed
from raft.storage.log_archive import ARCHIVED_NAME, SegmentRange, archived_ranges

log = logging.getLogger(__name__)

CUT_FILE: Final = "archive.cut"


class ArchiveCut(NamedTuple):
    """The part of the archived log that was deleted for lack of space."""

    end_index: int  # the first log index after the deleted segments
    size_bytes: int
    since_ms: int  # when the oldest of the deleted log segments was written, in Unix time


class NoRoomError(OSError):
    """The disk has no room for a copy of the state. Nothing was written or deleted."""

    def __init__(self, copy_bytes: int, missing_bytes: int) -> None:
        text = (
            f"it takes {format_bytes(copy_bytes)}, and the disk has too little free space: free "
            f"{format_bytes(missing_bytes)} more, or enlarge it"
        )
        super().__init__(errno.ENOSPC, text)

    def __str__(self) -> str:
        return str(self.strerror)


class DataDisk:
    """Measures the disk of one data directory, and makes room on it for copies of the state."""

    def __init__(self, directory: Path, measure_state: Callable[[Disk], Disk]) -> None:
        """Prepare to track the disk space of the data directory.

        ``measure_state`` is a callback that fills in the fields of a ``Disk`` that only ``StateDb``
        knows, such as the size of the state file. It returns a new ``Disk``.
        """
        self.directory = directory
        self._measure_state = measure_state
        # The node replaces these two placeholders once it has a log and a store. ``measure_log``
        # returns the Raft log's size and its size limit. ``count_unsaved`` returns the bytes of
        # changed data that the next save must write.
        self.measure_log: Callable[[], tuple[int, int]] = lambda: (0, 0)
        self.count_unsaved: Callable[[], int] = lambda: 0
        # The size of each archived log segment by file name, as of the last ``measure_archive``.
        self._segment_sizes: dict[str, int] = {}
        self._archive_bytes = 0  # the total size of the archived log segments
        # Held while a thread checks the free space and then acts on it, by reserving space or
        # deleting log segments. Otherwise two threads could count on the same free space.
        self._lock = threading.Lock()
        self._granted_bytes = 0
        self.archive_cut = _read_cut(directory / CUT_FILE)
        self.last = Disk(0, 0)  # the latest measurement
        # A cached copy of ``Disk.is_tight``: whether the disk is short of space. It is cached
        # because it is read whenever log entries are applied.
        self.is_tight = self.last.is_tight

    def measure(self) -> Disk:
        """Measure the disk, and keep the result in ``last``. Raises OSError.

        If the process has a limit on file sizes (``ulimit -f``), the free space is capped at how
        much the state file may still grow.
        """
        disk = self._measure_for_files()
        allowed_bytes = max(0, file_size_rlimit() - disk.state_bytes)
        if allowed_bytes < disk.free_bytes + disk.archive_bytes:
            free_bytes = min(disk.free_bytes, allowed_bytes)
            disk = disk._replace(free_bytes=free_bytes, archive_bytes=allowed_bytes - free_bytes)
        self.last, self.is_tight = disk, disk.is_tight
        return disk

    def _measure_for_files(self) -> Disk:
        sizes = bytes_total(self.directory), bytes_free(self.directory), *self.measure_log()
        disk = Disk(
            *sizes,
            unsaved_bytes=self.count_unsaved(),
            granted_bytes=self._granted_bytes,
            archive_bytes=self._archive_bytes,
        )
        return self._measure_state(disk)

    def measure_archive(self) -> int:
        """Return the total size of the archived log segments. Raises OSError.

        The result is also cached for ``measure``.
        """
        known, sizes = self._segment_sizes, {}
        # There may be thousands of segments, so remember their sizes and ``stat`` only new ones.
        for name in os.listdir(self.directory):
            if name in known:
                sizes[name] = known[name]
            elif ARCHIVED_NAME.fullmatch(name):
                with suppress(FileNotFoundError):  # another thread has just deleted the segment
                    sizes[name] = (self.directory / name).stat().st_size
        self._segment_sizes, self._archive_bytes = sizes, sum(sizes.values())
        return self._archive_bytes

    def missing_bytes(self, copy_bytes: int, purpose: Purpose) -> int:
        """Return how many more free bytes a copy of the state needs, or 0. Raises OSError."""
        self.measure_archive()
        if not self._measure_for_files().missing_bytes(copy_bytes, purpose):
            return 0
        await_freed()
        return self._measure_for_files().missing_bytes(copy_bytes, purpose)

    def reclaim(self) -> None:
        """Delete the oldest archived log segments if the disk is too full to keep them all.

        A failure is only logged.
        """
        try:
            if self._excess_archive_bytes():
                with self._lock:
                    self._make_room()
        except OSError as error:
            log.warning("no disk space could be freed: %s", error)

    def _excess_archive_bytes(self, copy_bytes: int = 0) -> int:
        if not self.measure_archive():
            return 0
        # Ignore the space that running backups and snapshots have reserved. What they have written
        # so far is already missing from the free space. Subtracting their reservations too would
        # understate the free space, and we would delete too many log segments.
        return self._measure_for_files()._replace(granted_bytes=0).excess_archive_bytes(copy_bytes)

    @contextmanager
    def grant(self, copy_bytes: int, purpose: Purpose, freed_bytes: int = 0) -> Iterator[None]:
        """Reserve disk space while the caller writes a copy of the state, such as a backup.

        Archived log segments are deleted if that is needed to make room. If the caller will delete
        files before it writes the copy, ``freed_bytes`` is their size. Raises NoRoomError if the
        copy does not fit, or another OSError.
        """
        growth_bytes = copy_bytes - freed_bytes
        with self._lock:
            if missing_bytes := self.missing_bytes(growth_bytes, purpose):
                raise NoRoomError(copy_bytes, missing_bytes)
            if self._excess_archive_bytes(growth_bytes):
                self._make_room(growth_bytes)
            self._granted_bytes += copy_bytes
        try:
            yield
        finally:
            with self._lock:
                self._granted_bytes -= copy_bytes

    def forget_cut(self, needed_index: int) -> None:
        """Clear ``archive_cut``, the record of log segments deleted for lack of space.

        The record stays while a restore may still need one of those segments. ``needed_index`` is
        the first log entry that a restore may still need. Raises OSError.
        """
        with self._lock:
            if self.archive_cut is not None and self.archive_cut.end_index <= needed_index:
                (self.directory / CUT_FILE).unlink(missing_ok=True)
                self.archive_cut = None

    # ---- Caller holds the lock ----

    def _make_room(self, copy_bytes: int = 0) -> None:
        await_freed()
        excess_bytes = self._excess_archive_bytes(copy_bytes)
        for segment in archived_ranges(self.directory):
            if excess_bytes <= 0:
                break
            size_bytes = self._segment_sizes.get(segment.path.name, 0)
            self._cut_archive(segment, size_bytes)
            excess_bytes -= size_bytes
        self.measure_archive()

    def _cut_archive(self, segment: SegmentRange, size_bytes: int) -> None:
        with suppress(FileNotFoundError):
            cut = self.archive_cut or ArchiveCut(0, 0, segment.written_ms())
            segment.path.unlink()
            self.archive_cut = ArchiveCut(segment.end, cut.size_bytes + size_bytes, cut.since_ms)
            # Ignore a failed write. The file only lets a restarted node remember that its log
            # archive was cut short for lack of space.
            with suppress(OSError):
                (self.directory / CUT_FILE).write_text(" ".join(map(str, self.archive_cut)))


def _read_cut(path: Path) -> ArchiveCut | None:
    try:
        return ArchiveCut(*map(int, path.read_bytes().split()))
    except OSError, ValueError, TypeError:  # the file is missing, or a crash has torn it
        return None
