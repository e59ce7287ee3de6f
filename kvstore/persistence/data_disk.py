"""``DataDisk``: measures the disk of a node's data, and cuts the archived log to its budget.

``disk_budget.py`` decides. A cut is recorded in a file, so that its problem outlasts a restart.

Any thread may call the methods. Those that delete may wait for the disk.
"""

from __future__ import annotations

import errno
import logging
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.persistence.disk_budget import Disk, Purpose
from kvstore.text.units import format_bytes
from raft.storage.disk import bytes_free, bytes_total, file_size_rlimit
from raft.storage.large_files import await_freed
from raft.storage.log_archive import ARCHIVED_NAME, SegmentRange, archived_ranges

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
        self._segment_sizes: dict[str, int] = {}  # of the archive as last listed, by file name
        self._archive_bytes = 0  # their sum
        self._lock = threading.Lock()  # held from a decision until it is carried out
        self._granted_bytes = 0
        self.archive_cut = _read_cut(directory / CUT_FILE)
        self.last = Disk(0, 0)  # the latest measurement
        self.is_tight = self.last.is_tight  # kept, because every entry asks

    def measure(self) -> Disk:
        """Measure the disk now, as far as the state file may use it (``ulimit -f``). Raises OSError."""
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
        """Return the size of the archive, which later measurements include. Raises OSError."""
        known, sizes = self._segment_sizes, {}
        # There may be thousands of segments, so only a new one costs a Path and a system call.
        for name in os.listdir(self.directory):
            if name in known:
                sizes[name] = known[name]
            elif ARCHIVED_NAME.fullmatch(name):
                with suppress(FileNotFoundError):  # it has just expired
                    sizes[name] = (self.directory / name).stat().st_size
        self._segment_sizes, self._archive_bytes = sizes, sum(sizes.values())
        return self._archive_bytes

    def missing_bytes(self, copy_bytes: int, purpose: Purpose) -> int:
        """How much is lacking for a copy; 0 if it fits. Raises OSError."""
        self.measure_archive()
        if not self._measure_for_files().missing_bytes(copy_bytes, purpose):
            return 0
        await_freed()
        return self._measure_for_files().missing_bytes(copy_bytes, purpose)

    def reclaim(self) -> None:
        """Delete the part of the archive that exceeds its budget. A failure is only logged."""
        try:
            if self._excess_archive_bytes():
                with self._lock:
                    self._make_room()
        except OSError as error:
            log.warning("no disk space could be freed: %s", error)

    def _excess_archive_bytes(self, copy_bytes: int = 0) -> int:
        if not self.measure_archive():
            return 0
        # A granted copy may be written already, and nothing is deleted for space that counts twice.
        return self._measure_for_files()._replace(granted_bytes=0).excess_archive_bytes(copy_bytes)

    @contextmanager
    def grant(self, copy_bytes: int, purpose: Purpose, freed_bytes: int = 0) -> Iterator[None]:
        """Make room for a copy that the block writes. Raises NoRoomError or another OSError.

        ``freed_bytes`` is the size of a file that the block deletes first.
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
        """Drop the record of a cut if no restore needs an entry before this index. Raises OSError."""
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
            with suppress(OSError):  # then a restart forgets it
                (self.directory / CUT_FILE).write_text(" ".join(map(str, self.archive_cut)))


def _read_cut(path: Path) -> ArchiveCut | None:
    try:
        return ArchiveCut(*map(int, path.read_bytes().split()))
    except (OSError, ValueError, TypeError):  # there was none, or a crash has torn the file
        return None
