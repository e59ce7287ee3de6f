"""Crash recovery: opens the write-ahead log, verifies all of it, and cuts a torn tail.

Rule 1: a crash can leave the last record incomplete (a *torn tail*). It was never acknowledged, so
it is cut off, and a copy is kept. Any other damage stops the node, because a majority may count on
the damaged entries.
Rule 2: data that recovery reads may exist only in the page cache. So the last record is written
again, and every segment is synced, before anything relies on them.

The files and their format: ``raft/storage/wal.py`` and ``raft/storage/wal_format.py``.
"""

import logging
import os
from pathlib import Path

from raft.core.entries import EntryKind
from raft.core.membership import Identity, Membership
from raft.storage.disk import DiskOps, create_owner_only_file, sync_directory, write_all
from raft.storage.wal_format import (
    IDENTITY_NAME,
    RECORD_HEADER_BYTES,
    SECTOR_BYTES,
    SEGMENT_HEADER_BYTES,
    CorruptLogError,
    SegmentHeader,
    TornRecordError,
    decode_error,
    decode_payload,
    decode_segment_header,
    is_incomplete_segment,
    scan_records,
)
from raft.storage.wal_index import WalIndex

log = logging.getLogger(__name__)


def torn_tail_path(path: Path) -> Path:
    """Where the torn tail of a segment is kept."""
    return path.with_suffix(".seg.torn")


class Segment:
    """An open segment file of the log.

    The file is closed only when the last reference to this object goes away. So compaction can
    delete a segment while other threads are still reading it.
    """

    def __init__(self, path: Path, fd: int, first_index: int) -> None:
        self.path = path
        self.fd = fd
        self.first_index = first_index
        # The offset at which the last appended data ends. The rest of the file holds only zeros,
        # unless ``was_refused`` is set: a write that failed, as on a full disk, may have left some
        # bytes there.
        self.records_end = SEGMENT_HEADER_BYTES
        self.was_refused = False
        self.size_bytes = SEGMENT_HEADER_BYTES  # the file's length

    def __del__(self) -> None:
        os.close(self.fd)


class WalRecovery:
    """Replays a log that a crash may have left behind. Its fields hold the result.

    Raises CorruptLogError, UnknownFormatError or OSError.
    """

    def __init__(self, directory: Path, disk: DiskOps, identity: Identity | None) -> None:
        self._directory = directory
        self._disk = disk
        self._identity = identity
        self.index = WalIndex()
        self.segments: dict[int, Segment] = {}  # by sequence, in their order
        self.last_sequence = 0
        self.memberships: list[tuple[int, Membership]] = []  # (log index, membership), in log order
        # Segments from before the log was last emptied (``ReplicationLog.reset``), as for a
        # snapshot.
        self.obsolete: list[Path] = []

        for path in directory.glob("ahead-*.tmp"):  # left by protocols up to 6
            disk.unlink(path)
        headers = self._open_segments()
        for header in headers:
            self._enter_segment(header)
            self._replay(is_last=header is headers[-1])
        last = self.segments.get(self.last_sequence)
        if last is not None and len(headers) > 1 and last.records_end == SEGMENT_HEADER_BYTES:
            # The last segment is empty, so the node crashed right after creating it. If it was
            # created to overwrite older entries, its first index is too low for the next append. So
            # delete the segment; a new one is created when needed.
            disk.unlink(self.segments.pop(self.last_sequence).path)
            self.last_sequence -= 1

    def _open_segments(self) -> list[SegmentHeader]:
        """Open the log's segment files, and return their headers, the oldest first.

        Segments from before the last reset of the log are not opened, but listed in ``obsolete``.
        """
        paths = sorted(self._directory.glob("log-*.seg"))
        if self._identity is not None and not paths:
            raise CorruptLogError(self._directory, 0, "the log of this member is missing")
        # An incomplete last segment means a crash during its creation, so remove it. But never
        # remove the only segment if identity.json exists. That file proves that the segment was
        # once complete, so the damage is corruption.
        if (len(paths) > 1 or (paths and self._identity is None)) and is_incomplete_segment(
            paths[-1]
        ):
            log.warning("removed a segment whose creation was cut short path=%s", paths[-1])
            self._disk.unlink(paths.pop())

        headers: list[SegmentHeader] = []
        while paths and not (headers and headers[0].is_reset):
            path = paths.pop()
            with path.open("rb") as file:
                header = decode_segment_header(path, file.read(SECTOR_BYTES))
            if headers and header.sequence != headers[0].sequence - 1:
                reason = f"the segment of sequence {headers[0].sequence - 1} is missing"
                raise CorruptLogError(path, 0, reason)
            headers.insert(0, header)
            fd = os.open(path, os.O_RDWR)
            self.segments[header.sequence] = Segment(path, fd, header.first_index)
        self.segments = dict(sorted(self.segments.items()))
        self.obsolete = paths
        return headers

    def _enter_segment(self, header: SegmentHeader) -> None:
        """Move on to this segment, after checking that it continues the earlier ones."""
        _sequence, _is_reset, first, base_term, hard_state = header
        path = self.segments[header.sequence].path
        # Start the index afresh at ``first`` if this is the oldest segment. Do the same if this
        # segment overwrites every entry read so far. In both cases, the entries before ``first``
        # have been compacted.
        if self.last_sequence == 0 or first < self.index.first:
            self.index.reset(first, base_term)
        if self.last_sequence == 0:
            self.index.hard_state = hard_state
        self.last_sequence = header.sequence
        if self._identity is None and hard_state.term > 0:
            raise self._missing_identity_error()
        reason = None
        if first > self.index.last + 1:
            reason = f"it continues at entry {first} a log that ends at {self.index.last}"
        elif base_term != self.index.term_at(first - 1):
            reason = f"it continues after term {base_term} a log that has another there"
        elif hard_state != self.index.hard_state:
            reason = (
                f"it continues under {hard_state} a log that ends under {self.index.hard_state}"
            )
        if reason is not None:
            raise CorruptLogError(path, 0, reason)

    def _missing_identity_error(self) -> CorruptLogError:
        return CorruptLogError(self._directory / IDENTITY_NAME, 0, "the identity is missing")

    def _replay(self, *, is_last: bool) -> None:
        """Index the current segment's records, cut off a torn tail, and sync the file."""
        segment = self.segments[self.last_sequence]
        path, fd = segment.path, segment.fd
        offset, end = 0, SEGMENT_HEADER_BYTES
        try:
            for offset, record_bytes, kind, payload in scan_records(path, fd, os.fstat(fd).st_size):
                self._replay_record(path, offset, kind, payload)
                end = offset + record_bytes
        except TornRecordError as torn:
            if not is_last:
                raise CorruptLogError(path, torn.offset, str(torn)) from torn
            self._cut_torn_tail(path, fd, torn.offset)
        segment.records_end, segment.size_bytes = end, os.fstat(fd).st_size
        if is_last:
            # If a sync failed before the restart, the last record may be in the page cache, marked
            # clean, and nowhere else. The next sync would not write it. So write it again (Rebello
            # et al., "Can Applications Recover from fsync Failures?", ATC 2020).
            write_all(self._disk.pwrite, fd, os.pread(fd, end - offset, offset), offset)
        # The last writes of a killed process may not have reached the disk. Sync them before this
        # node acknowledges them.
        self._disk.fdatasync(fd)

    def _replay_record(self, path: Path, offset: int, kind: int, payload: bytes) -> None:
        memberships = self.memberships
        try:
            hard_state, entries = decode_payload(kind, payload)
            hard_state = hard_state or self.index.hard_state
            problem = self.index.validate_record(hard_state, entries)
            if problem is not None:
                raise ValueError(problem)
            if entries:
                while memberships and memberships[-1][0] >= entries[0].index:
                    memberships.pop()
            memberships += [
                (entry.index, Membership.decode(entry.data))
                for entry in entries
                if entry.kind is EntryKind.MEMBERSHIP
            ]
        except ValueError as error:
            raise decode_error(path, offset, error) from error
        if self._identity is None:
            raise self._missing_identity_error()
        size_bytes = RECORD_HEADER_BYTES + len(payload)
        self.index.add(hard_state, entries, self.last_sequence, offset, size_bytes)

    def _cut_torn_tail(self, path: Path, fd: int, offset: int) -> None:
        """Truncate the last segment at ``offset``, after saving a durable copy of the torn bytes.

        The truncation must be durable before anything is appended. Otherwise a shorter record could
        overwrite the start of the torn one, and the leftover bytes would look like corruption.
        """
        torn = os.pread(fd, os.fstat(fd).st_size - offset, offset).rstrip(b"\0")
        copy = torn_tail_path(path)
        log.warning(
            "cut a torn tail path=%s offset=%d bytes=%d copy=%s", path, offset, len(torn), copy
        )
        with create_owner_only_file(copy) as file:
            file.write(torn)
            file.flush()
            self._disk.fdatasync(file.fileno())
        sync_directory(self._directory, self._disk.fsync)
        self._disk.ftruncate(fd, offset)
        self._disk.fsync(fd)
