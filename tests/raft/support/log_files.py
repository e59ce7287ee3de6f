"""Helpers that write small log files, damage them, and simulate disk failures."""

import errno
import os
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from raft.core.entries import Entry, EntryKind, HardState, encode_entries
from raft.core.membership import Identity
from raft.storage import wal_format
from raft.storage.disk import DiskOps
from raft.storage.wal import RecoveredLog, ReplicationLog

IDENTITY = Identity(cluster_id="c" * 16, member_id="a" * 16, node_id="node1")
VOTE = HardState(term=1, voted_for=IDENTITY.member_id)


def entry(index: int, term: int = 1, data: bytes | None = None) -> Entry:
    """Return an entry whose data names its index and term, so that a mix-up is noticed."""
    return Entry(index, term, EntryKind.COMMAND, data or b"%d of %d" % (index, term))


def entries(first: int, last: int, term: int = 1) -> list[Entry]:
    return [entry(index, term) for index in range(first, last + 1)]


def open_log(
    directory: Path,
    *,
    fsync: bool = False,
    segment_bytes_max: int = 64 << 20,
    tail_bytes_max: int = 16 << 20,
    keep_dropped: bool = False,
    disk: DiskOps | None = None,
) -> closing[ReplicationLog]:
    """Open a log, by default without fsync. A new log is given an identity."""
    log = ReplicationLog(
        directory,
        fsync=fsync,
        segment_bytes_max=segment_bytes_max,
        tail_bytes_max=tail_bytes_max,
        keep_dropped=keep_dropped,
        disk=disk,
    )
    if log.identity is None:
        log.save_identity(IDENTITY)
    return closing(log)


def recover(directory: Path) -> RecoveredLog:
    with open_log(directory) as log:
        return log.recovered


def write_log(directory: Path, *batches: list[Entry], segment_bytes_max: int = 64 << 20) -> None:
    """Write one record for the vote, and one for each batch."""
    with open_log(directory, segment_bytes_max=segment_bytes_max) as log:
        log.append(VOTE, [])
        for batch in batches:
            log.append(None, batch)


def segments(directory: Path) -> list[Path]:
    return sorted(directory.glob("log-*.seg"))


def record_ends(segment: Path) -> list[int]:
    """Return the offset at which the segment's header ends, and then that of each record's end."""
    with segment.open("rb") as file:
        found = wal_format.scan_records(segment, file.fileno(), segment.stat().st_size)
        records = [(offset, offset + size_bytes) for offset, size_bytes, _kind, _data in found]
    return [records[0][0], *(end for _offset, end in records)]


def append_raw(directory: Path, hard_state: HardState | None, batch: list[Entry]) -> int:
    """Write a record without the checks of ``append``, and return its offset."""
    segment = segments(directory)[-1]
    start = wal_format.next_record_offset(record_ends(segment)[-1])
    with segment.open("r+b") as file:
        file.seek(start)
        file.write(wal_format.encode_record(hard_state, encode_entries(batch)))
    return start


def flip(path: Path, offset: int, pattern: int = 0xFF) -> None:
    with path.open("r+b", buffering=0) as file:
        file.seek(offset)
        (byte,) = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ pattern]))


def path_of(fd: int) -> Path:
    return Path(os.readlink(f"/proc/self/fd/{fd}").removesuffix(" (deleted)"))


class WatchedDisk:
    """A disk that records its calls. It can fail a given kind of call, or all after a count."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, str]] = []  # (name of the call, file name)
        self.fail: dict[str, OSError] = {}
        self.short_bytes = sys.maxsize  # the most bytes that one write call accepts
        self.calls_max = sys.maxsize  # calls beyond this count fail and have no effect
        self.free_bytes = sys.maxsize  # how many more bytes fit before the disk is full

    def disk(self) -> DiskOps:
        return DiskOps(
            self._pwrite, self._fdatasync, self._fsync, self._ftruncate, self._rename, self._unlink
        )

    def take(self) -> list[tuple[str, str]]:
        calls, self.calls = self.calls, []
        return calls

    def _record(self, call: str, file: int | Path) -> None:
        name = path_of(file).name if isinstance(file, int) else file.name
        self.calls.append((call, name))
        if call in self.fail:
            raise self.fail[call]
        if len(self.calls) > self.calls_max:
            raise OSError(errno.EIO, "stopped")

    def _pwrite(self, fd: int, data: bytes, offset: int) -> int:
        self._record("pwrite", fd)
        if self.free_bytes == 0:
            raise OSError(errno.ENOSPC, "no room")
        count = os.pwrite(fd, data[: min(self.short_bytes, self.free_bytes)], offset)
        self.free_bytes -= count
        return count

    def _fdatasync(self, fd: int) -> None:
        self._record("fdatasync", fd)
        DiskOps().fdatasync(fd)

    def _fsync(self, fd: int) -> None:
        self._record("fsync", fd)
        os.fsync(fd)

    def _ftruncate(self, fd: int, length: int) -> None:
        self._record("ftruncate", fd)
        os.ftruncate(fd, length)

    def _rename(self, source: Path, target: Path) -> None:
        self._record("rename", target)
        source.rename(target)

    def _unlink(self, path: Path) -> None:
        self._record("unlink", path)
        path.unlink()


class PowerLossDisk:
    """A disk that tracks what has been synced, so that it can simulate a power loss."""

    def __init__(self) -> None:
        self._synced: dict[Path, bytes] = {}  # a file's content at its last sync
        self._names: set[Path] = set()  # files whose directory entries are synced
        # Files whose deletion or renaming is not synced yet, with their synced contents.
        self._unlinked: dict[Path, bytes] = {}
        self._renamed: dict[Path, Path] = {}  # old name -> new name, for unsynced renames
        self.syncs_left = sys.maxsize  # how many syncs succeed before the power fails

    def disk(self) -> DiskOps:
        return DiskOps(
            os.pwrite, self._fdatasync, self._fsync, rename=self._rename, unlink=self._unlink
        )

    def _take_sync(self) -> None:
        if self.syncs_left == 0:
            raise OSError(errno.EIO, "power failure")
        self.syncs_left -= 1

    def _fdatasync(self, fd: int) -> None:
        self._take_sync()
        path = path_of(fd)
        self._synced[path] = path.read_bytes()

    def _fsync(self, fd: int) -> None:
        path = path_of(fd)
        if not path.is_dir():
            self._fdatasync(fd)
            return
        self._take_sync()
        self._names = set(segments(path))
        self._unlinked.clear()
        self._renamed.clear()

    def _rename(self, source: Path, target: Path) -> None:
        source.rename(target)
        synced = self._synced.pop(source, b"")
        if source in self._names:
            self._unlinked[source] = synced
            self._renamed[source] = target
        self._synced[target] = synced

    def _unlink(self, path: Path) -> None:
        path.unlink()
        synced = self._synced.pop(path, b"")
        if path in self._names:
            self._unlinked[path] = synced

    def lose_power(self, directory: Path, choose: Callable[[int, int], int]) -> None:
        """Simulate a power loss, in which each unsynced change is either kept or lost.

        ``choose(0, 1)`` returns 1 to keep a change. ``choose(low, high)`` picks a file's length.
        """
        self.syncs_left = sys.maxsize
        for path, content in self._unlinked.items():
            if not choose(0, 1):
                path.write_bytes(content)
                self._synced[path] = content
                if path in self._renamed:
                    self._renamed[path].unlink()
        self._unlinked.clear()
        self._renamed.clear()
        for path in segments(directory):
            if path not in self._names and not choose(0, 1):
                path.unlink()
                self._synced.pop(path, None)
                continue
            synced, written = self._synced.get(path, b""), path.read_bytes()
            if synced == written:
                continue
            survivor = bytearray(synced.ljust(len(written), b"\0"))
            for sector in range(0, len(written), 512):
                if choose(0, 1):
                    survivor[sector : sector + 512] = written[sector : sector + 512]
            lengths = sorted((len(synced), len(written)))
            path.write_bytes(survivor[: choose(lengths[0], lengths[1])])
