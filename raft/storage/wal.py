"""The write-ahead log: append-only segment files.

Rule 1: ``append`` returns only when all its entries are on the disk: one write, one sync.
Rule 2: after a failed write or sync nothing is appended any more. The kernel may have marked the
pages as clean although they never reached the disk, so a second sync would succeed and save
nothing. Only a restart finds out what is there. The exception is a write that the disk has refused,
for example because it is full (RecoverableDiskError). Such a write may be retried.
Rule 3: a record that was written is never changed. To replace an entry, a new record with the same
index is appended. It supersedes the old entry and all entries after it.
Rule 4: after the last record, a file holds nothing but zeros. They mark its clean end.
Rule 5: entries leave the log at its front in whole segments, the oldest first (``drop_before``), or
all at once (``reset``). If a crash interrupts that, the remaining files are still a valid log. With
``keep_dropped``, ``drop_before`` archives segments by renaming them, for point-in-time recovery.

A data directory, and what is in its files (integers big-endian, numbers in names hexadecimal):

    identity.json                       the member that owns the directory; whether it is a witness
    lock                                flock'ed by the process that uses it, and holds its pid
    erasure                             when deleted data is next erased (``erasure.py``)
    halted                              exists if the node's state differed from the majority's
    log-<sequence>-<first index>.seg    a segment: file header, record, record, ..., zeros
    log-....seg.torn                    the last torn tail that was cut from this segment
    log-<sequence>-<first>-<end>.kept   an archived segment; entries <first> to <end> - 1 are valid

Each append is one *record*: a header (length, kind, two CRC32) and a payload. The header never
crosses a sector boundary. The payload is the hard state (term and vote), if it changed, followed by
the entries as ``raft/core/entries.py`` encodes them.

Only one thread at a time may append, compact, save the identity or close the log. Any thread may
read. Read on in ``raft/storage/wal_recovery.py`` (opening the log) and
``raft/storage/wal_format.py`` (the bytes).
"""

import errno
import fcntl
import logging
import os
import struct
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from zlib import crc32

from raft.core.entries import ENTRY_OVERHEAD_BYTES, Entry, HardState, entry_buffers
from raft.core.membership import Identity, Membership
from raft.storage.disk import (
    NOT_SUPPORTED,
    SYNC_NAME,
    DirectorySyncHandle,
    DiskOps,
    RecoverableDiskError,
    bytes_free,
    bytes_total,
    disk_ops_for,
    is_gone,
    log_once,
    sync_directory,
    translate_disk_errors,
    write_all,
)
from raft.storage.wal_format import (
    IDENTITY_NAME,
    RECORD_BYTES_MAX,
    RECORD_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
    DataDirLockedError,
    SegmentHeader,
    WitnessRoleMismatchError,
    archived_path,
    decode_error,
    decode_identity,
    decode_payload,
    decode_record_header,
    encode_identity,
    encode_record,
    encode_segment_header,
    identity_fields,
    is_witness_identity,
    next_record_offset,
)
from raft.storage.wal_recovery import Segment, WalRecovery, torn_tail_path

# A segment is extended with zeros, up to a multiple of this size. Overwriting zeros leaves the
# file's length unchanged, so a sync can skip the file system's costly journal write. etcd
# preallocates too (wal/wal.go).
#
# Large records, of a quarter of this size or more, get no preallocation. For them, writing the
# zeros would cost more than it saves.
_PREALLOCATE_BYTES = 256 << 10
# A longer append is split into several records, because a reader has to read a whole record even if
# it wants only one entry.
_RECORD_SPLIT_BYTES = 4 << 20


@dataclass(frozen=True, slots=True)
class RecoveredLog:
    """The content of the log when it was opened."""

    hard_state: HardState
    first_index: int
    base_term: int  # the term of the entry before first_index; 0 if there never was one
    last_index: int  # first_index - 1 if the log is empty
    term_runs: tuple[tuple[int, int], ...]  # (first index, term) of each run of equal terms
    memberships: tuple[tuple[int, Membership], ...]  # every MEMBERSHIP entry in it, by index
    tail: tuple[Entry, ...]  # the newest entries, at most tail_bytes_max bytes in total


class ReplicationLog:
    """The durable log of one member. Opening it locks the directory and recovers what it holds."""

    def __init__(
        self,
        directory: Path,
        *,
        fsync: bool = True,
        segment_bytes_max: int = 64 << 20,
        tail_bytes_max: int = 16 << 20,
        keep_dropped: bool = False,
        is_witness: bool = False,
        disk: DiskOps | None = None,
    ) -> None:
        """Open the log. ``fsync=False`` skips all syncs, which is unsafe on power loss.

        A segment exceeds ``segment_bytes_max`` only if a single record does. Raises DataDirError or
        OSError.
        """
        self._directory = directory
        self._lock_path, self._identity_path = directory / "lock", directory / IDENTITY_NAME
        self._segment_bytes_max = segment_bytes_max
        self._keep_dropped = keep_dropped
        self.is_witness = is_witness
        self.is_synced = fsync
        self._disk = disk or disk_ops_for(directory)
        if not fsync:
            self._disk = replace(
                self._disk, fdatasync=lambda _fd: None, fsync=lambda _fd: None, pwrite_durably=None
            )
        else:
            method = "RWF_DSYNC" if self._disk.pwrite_durably else SYNC_NAME
            log_once(logging.INFO, f"writes to the log in {directory} are synced by {method}")
        # True while a change to the files is in progress. If the change fails, this stays True and
        # blocks all further changes, because it is unknown what is on the disk.
        self._broken = False
        # The segments by sequence number, oldest first. Records are appended to the last one. Any
        # thread may read this dict.
        self._segments: dict[int, Segment] = {}

        self._make_directory(directory)
        self._opened_directory = DirectorySyncHandle(directory)
        self._lock_fd = self._lock_directory()
        try:
            self.identity = self._load_identity()
            found = WalRecovery(directory, self._disk, self.identity)
            self._index = found.index
            self._segments, self._last_sequence = found.segments, found.last_sequence
            if not self._segments:
                # Create the first segment now, before an identity file can be saved. Recovery can
                # then be sure that a directory with an identity but no segment has lost its log.
                self._create_segment(1, base_term=0)
            # The previous process may have crashed before it synced the directory.
            self._sync_directory()
            self._remove(found.obsolete, {})
            self.recovered = RecoveredLog(
                self._index.hard_state,
                self._index.first,
                self._index.base_term,
                self._index.last,
                tuple(self._index.term_runs),
                tuple(found.memberships),
                self._read_tail(tail_bytes_max),
            )
        except BaseException:
            self.close()
            raise

    def _make_directory(self, directory: Path) -> None:
        if not directory.is_dir():
            self._make_directory(directory.parent)
            directory.mkdir(exist_ok=True)
            sync_directory(directory.parent, self._disk.fsync)

    def _lock_directory(self) -> int:
        """Lock the directory. The kernel releases the lock however this process ends."""
        fd = os.open(self._lock_path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # Write our pid into the lock file. Keep a trailing blank line if there is one, because
            # the server uses it as a marker (``kvstore/node/daemon/last_flags.py``).
            end = "\n\n" if os.pread(fd, 32, 0).endswith(b"\n\n") else "\n"
            os.ftruncate(fd, os.pwrite(fd, f"{os.getpid()}{end}".encode(), 0))
        except BlockingIOError as error:
            pid = os.pread(fd, 32, 0).decode(errors="replace").strip() or "unknown"
            os.close(fd)
            raise DataDirLockedError(
                f"{self._directory} is used by another process (pid {pid}). If this is a second "
                "node, give it a data directory of its own. To restart that node, stop it first."
            ) from error
        return fd

    def _load_identity(self) -> Identity | None:
        path = self._identity_path
        try:
            data = path.read_bytes()
        except FileNotFoundError:
            return None
        identity = decode_identity(path, data)
        if is_witness_identity(data) != self.is_witness:
            raise WitnessRoleMismatchError(self._directory, is_witness=not self.is_witness)
        return identity

    def _read_tail(self, bytes_max: int) -> tuple[Entry, ...]:
        """Return the newest entries, at most ``bytes_max`` bytes in total."""
        if self.last_index < self.first_index or bytes_max == 0:
            return ()
        start = self._index.tail_start(bytes_max)
        entries = self.read(start, self.last_index, sys.maxsize)
        total_bytes = 0
        for count, entry in enumerate(reversed(entries)):
            total_bytes += ENTRY_OVERHEAD_BYTES + len(entry.data)
            if total_bytes > bytes_max:
                return tuple(entries[len(entries) - count :])
        return tuple(entries)

    # ---- One thread at a time: entries ---------------------------------------------------------

    @property
    def directory(self) -> Path:
        """The data directory."""
        return self._directory

    @property
    def hard_state(self) -> HardState:
        """The hard state on disk."""
        return self._index.hard_state

    def append(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Write ``hard_state`` and ``entries`` durably, with one write and one sync.

        ``hard_state`` is None if the term and the vote have not changed. The entries' indexes must
        be consecutive, and must leave no gap after the log's last entry. A very long append takes
        several writes.

        After a RecoverableDiskError, the caller may append the same entries again, and all of them
        are written anew. Any other OSError is fatal to the node, because only a restart can find
        out what is on the disk.
        """
        if hard_state is None and not entries:
            return
        assert self.identity is not None, "a log belongs to a member before it says anything"
        problem = self._index.validate_record(hard_state or self._index.hard_state, entries)
        assert problem is None, problem
        begin = size_bytes = 0
        try:
            if self._last_segment.was_refused:
                self._truncate_refused_write()
            for end, entry in enumerate(entries):
                entry_bytes = ENTRY_OVERHEAD_BYTES + len(entry.data)
                size_bytes += entry_bytes
                if size_bytes > _RECORD_SPLIT_BYTES and end > begin:
                    self._append_record(hard_state, entries[begin:end])
                    hard_state, begin, size_bytes = None, end, entry_bytes
            self._append_record(hard_state, entries[begin:])
        except RecoverableDiskError:
            self._broken = False
            self._last_segment.was_refused = True
            raise

    def _truncate_refused_write(self) -> None:
        """Cut off the bytes that a failed write has left after the last record.

        The next attempt may write fewer bytes, or write to another segment. The leftover bytes
        would then stay, and look like corruption after a restart.
        """
        last = self._last_segment
        self._assume_broken_until_done()
        with translate_disk_errors:
            self._disk.ftruncate(last.fd, last.records_end)
            self._disk.fsync(last.fd)
        last.size_bytes = last.records_end
        last.was_refused = self._broken = False

    def _append_record(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        # One write holds exactly one record. With several records in a write, a crash could leave a
        # later one complete and an earlier one torn, and recovery could not tell that from
        # corruption.
        record = encode_record(hard_state, *entry_buffers(entries))
        assert len(record) <= RECORD_BYTES_MAX, f"a record of {len(record)} bytes"
        self._assume_broken_until_done()
        first = entries[0].index if entries else self.last_index + 1
        last = self._last_segment
        offset = next_record_offset(last.records_end)
        size_bytes = offset + len(record)
        is_full = last.records_end > SEGMENT_HEADER_BYTES and size_bytes > self._segment_bytes_max
        # Start a new segment if the last one is full. Also start one if these entries begin below
        # the last segment's first index, because a segment can't hold such entries. That happens
        # when they overwrite entries of an earlier segment. The last segment may even be empty
        # then, if its first write has failed.
        if first < last.first_index or is_full:
            last = self._create_segment(first, self.term_at(first - 1))
            offset = next_record_offset(last.records_end)
        end, size_bytes = offset + len(record), last.size_bytes
        if end > last.size_bytes and len(record) < _PREALLOCATE_BYTES // 4:
            size_bytes = max(end, min(end + -end % _PREALLOCATE_BYTES, self._segment_bytes_max))
            record += bytes(size_bytes - end)
        self._write_durably(last.fd, record, offset)
        self._broken = False

        last.records_end, last.size_bytes = end, max(end, size_bytes)
        hard_state = hard_state or self._index.hard_state
        self._index.add(hard_state, entries, self._last_sequence, offset, end - offset)

    def seal(self) -> None:
        """Begin a new segment, so that ``drop_before`` can remove all entries written so far.

        After a RecoverableDiskError, the call may be repeated.
        """
        if self._last_segment.first_index <= self.last_index:
            try:
                if self._last_segment.was_refused:
                    self._truncate_refused_write()
                self._assume_broken_until_done()
                self._create_segment(self.last_index + 1, self.term_at(self.last_index))
            except RecoverableDiskError:
                self._broken = False
                raise
            self._broken = False
        if self._last_segment.records_end == SEGMENT_HEADER_BYTES:
            # Recovery would delete a last segment that has no record.
            self.append(self.hard_state, ())
        # A torn tail is deleted with its segment, except if recovery has deleted that segment.
        for copy in self._directory.glob("log-*.seg.torn"):
            if not copy.with_suffix("").exists():
                self._disk.unlink(copy)

    def segment_starts(self) -> list[int]:
        """The index of the first entry that was written to each segment, the oldest first."""
        return [segment.first_index for segment in self._segments.values()]

    def drop_before(self, index: int) -> int:
        """Remove the segments that hold only entries before ``index``. Return the new first index.

        The last segment is never removed. A saved state must already cover the dropped entries.
        """
        self._assume_broken_until_done()
        kept = {}
        if self._keep_dropped:
            kept = {
                segment.path: archived_path(segment.path, *self._index.segment_span(number))
                for number, segment in self._segments.items()
            }
        # Remove the entries from the index before deleting their files. A concurrent reader then
        # gets IndexError instead of finding a file missing.
        sequence = self._index.drop_before(index, self._last_sequence)
        dropped = [number for number in self._segments if number < sequence]
        self._remove([self._segments.pop(number).path for number in dropped], kept)
        self._broken = False
        return self._index.first

    def reset(self, index: int, term: int) -> None:
        """Drop all entries, and continue the log after the entry with this ``index`` and ``term``.

        A saved state must already cover that entry. A crash leaves either the old log or the new
        one, with the same hard state. After a RecoverableDiskError nothing has changed, and the
        call may be repeated.
        """
        assert self.identity is not None, "a log belongs to a member before it says anything"
        assert 0 <= term <= self._index.hard_state.term
        self._assume_broken_until_done()
        older = list(self._segments)
        try:
            self._create_segment(index + 1, term, is_reset=True)
        except RecoverableDiskError:
            self._broken = False
            raise
        self._index.reset(index + 1, term)
        # The new segment is durable, and its header says that the log was reset. So recovery
        # ignores the older segments, even if a crash interrupts their deletion.
        self._remove([self._segments.pop(number).path for number in older], {})
        self._broken = False

    # ---- One thread at a time: the directory ---------------------------------------------------

    def save_identity(self, identity: Identity) -> None:
        """Make the identity durable. A crash leaves the old one or the new one."""
        known = self.identity
        assert known is None or known.member_id == identity.member_id, "a directory has one member"
        path = self._identity_path
        temporary = path.with_suffix(".json.tmp")
        data = encode_identity(identity_fields(identity, is_witness=self.is_witness))

        self._assume_broken_until_done()
        fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            write_all(self._disk.pwrite, fd, data, 0)
            self._disk.fdatasync(fd)
        finally:
            os.close(fd)
        self._disk.rename(temporary, path)
        self._sync_directory()
        self._broken = False
        self.identity = identity

    def close(self) -> None:
        """Release the files and the lock. Call this after the last reader is done.

        Nothing needs to be flushed, because every append was synced.
        """
        self._broken = True
        self._segments.clear()
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1

    # ---- Any thread ----------------------------------------------------------------------------

    def read(self, first: int, last: int, bytes_max: int) -> list[Entry]:
        """Return entries from ``first`` up to at most ``last``, within ``bytes_max`` bytes.

        At least one entry is returned, but possibly fewer than would fit. Raises IndexError if the
        log does not hold the whole range, which may have been compacted just now. Raises
        CorruptLogError if the bytes on disk are damaged.
        """
        entries: list[Entry] = []
        for run in self._index.locate(first, last, bytes_max):
            segment = self._segments.get(run.sequence)
            if segment is None:
                raise IndexError(f"entries {first} to {last} were dropped from the log")
            base = run.offsets[0]
            buffer = os.pread(segment.fd, run.end - base, base)
            for offset, bound in zip(run.offsets, run.bounds, strict=True):
                decoded = _decode_record(segment.path, buffer, base, offset)
                entries += decoded[: bound - decoded[0].index]
        entries = entries[first - entries[0].index :]
        assert entries[0].index == first
        assert entries[-1].index == first + len(entries) - 1

        total_bytes = 0
        for count, entry in enumerate(entries):
            total_bytes += ENTRY_OVERHEAD_BYTES + len(entry.data)
            if total_bytes > bytes_max and count > 0:
                return entries[:count]
        return entries

    @property
    def first_index(self) -> int:
        """The index of the log's first entry; last_index + 1 if the log is empty."""
        return self._index.first

    @property
    def last_index(self) -> int:
        """The index of the log's last entry; first_index - 1 if the log is empty."""
        return self._index.last

    def term_at(self, index: int) -> int:
        """The term of an entry in the log, or of the one before the first."""
        return self._index.term_at(index)

    def tail_start(self, bytes_max: int) -> int:
        """Return roughly the index at which the log's last ``bytes_max`` bytes begin.

        For an empty log, return last_index + 1.
        """
        return self._index.tail_start(bytes_max)

    @property
    def size_bytes(self) -> int:
        """The size of the log on the disk."""
        return sum(segment.size_bytes for segment in list(self._segments.values()))

    def bytes_free(self) -> int:
        """How many bytes the directory's file system has left for this process."""
        return bytes_free(self._directory)

    def bytes_total(self) -> int:
        """How many bytes the directory could hold at most."""
        return bytes_total(self._directory)

    def missing_file(self) -> Path | None:
        """Return a file of the log that somebody deleted or replaced while in use, or None.

        If the whole data directory is gone, return the directory.
        """
        if not self._directory.exists():
            return self._directory
        if self._lock_fd >= 0 and is_gone(self._lock_path, os.fstat(self._lock_fd)):
            return self._lock_path
        if self.identity is not None and not self._identity_path.exists():
            return self._identity_path
        for sequence, segment in list(self._segments.items()):
            gone = is_gone(segment.path, os.fstat(segment.fd))
            # Compaction removes a segment from _segments before it deletes the file. So a file that
            # is gone but still listed was deleted by someone else.
            if gone and sequence in self._segments:
                return segment.path
        return None

    # ---- Changing the disk ---------------------------------------------------------------------

    @property
    def _last_segment(self) -> Segment:
        return self._segments[self._last_sequence]

    def _assume_broken_until_done(self) -> None:
        """Begin a change to the log's files. Raises OSError if an earlier change has failed.

        This sets ``_broken``, which the caller clears on success. So a change that fails halfway
        blocks all later ones.
        """
        if self._broken:
            raise OSError(errno.EIO, "an earlier write to the log failed: restart the node")
        self._broken = True

    def _write_durably(self, fd: int, data: bytes, offset: int) -> None:
        pwrite_durably = self._disk.pwrite_durably
        if pwrite_durably is not None:
            try:
                write_all(pwrite_durably, fd, data, offset)
                return
            except RecoverableDiskError:
                # One system call did both the write and the sync, so it is unknown which of them
                # failed. The difference matters: a failed write can be retried later, but a failed
                # sync is fatal. To find out, do the write and the sync again below, as two calls.
                # That is safe even if the sync failed, because the data is written anew.
                pass
            except OSError as error:
                if error.errno not in NOT_SUPPORTED:
                    raise
                text = f"no write with RWF_DSYNC here ({error.strerror}): fdatasync instead"
                log_once(logging.INFO, text)
                self._disk = replace(self._disk, pwrite_durably=None)
        write_all(self._disk.pwrite, fd, data, offset)
        self._disk.fdatasync(fd)

    def _create_segment(self, first: int, base_term: int, *, is_reset: bool = False) -> Segment:
        """Create a segment file and make it the log's last one.

        Its header and its name are synced before any entries are written to it.
        """
        sequence = self._last_sequence + 1
        header = SegmentHeader(sequence, is_reset, first, base_term, self._index.hard_state)
        path = self._segment_path(sequence, first)
        with translate_disk_errors:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        segment = Segment(path, fd, first)
        try:
            # Write only the header, and preallocate no zeros. So a crash during the creation leaves
            # a file no longer than the header. Recovery deletes only such files, and knows that a
            # longer one has held entries (see ``is_incomplete_segment``).
            write_all(self._disk.pwrite, fd, encode_segment_header(header), 0)
        except RecoverableDiskError:
            self._disk.unlink(path)  # or the retry would fail, because the file exists
            raise
        self._disk.fdatasync(fd)
        self._sync_directory()
        self._segments[sequence] = segment
        self._last_sequence = sequence
        return segment

    def _segment_path(self, sequence: int, first: int) -> Path:
        return self._directory / f"log-{sequence:08x}-{first:016x}.seg"

    def _remove(self, paths: Sequence[Path], kept: Mapping[Path, Path]) -> None:
        """Remove segments, the oldest first, syncing after each so that a crash leaves no gap.

        A segment that is a key of ``kept`` is renamed to its archive path instead of being deleted.
        """
        for path in paths:
            copy = torn_tail_path(path)
            if copy.exists():
                self._disk.unlink(copy)
            if path in kept:
                self._disk.rename(path, kept[path])
            else:
                self._disk.unlink(path)
            self._sync_directory()

    def _sync_directory(self) -> None:
        self._opened_directory.sync(self._disk.fsync)


def _decode_record(path: Path, buffer: bytes, base: int, offset: int) -> list[Entry]:
    """The entries of the record at ``offset``; ``buffer`` holds the file from ``base`` on."""
    at = offset - base
    try:
        header = decode_record_header(buffer, at)
        if header is None:
            raise ValueError("a record's header has a wrong checksum")
        length, kind, payload_crc = header
        payload = buffer[at + RECORD_HEADER_BYTES : at + RECORD_HEADER_BYTES + length]
        if crc32(payload) != payload_crc:
            raise ValueError("a record has a wrong checksum")
        return decode_payload(kind, payload)[1]
    except (ValueError, struct.error) as error:
        raise decode_error(path, offset, error) from error
