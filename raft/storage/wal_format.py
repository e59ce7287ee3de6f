"""The on-disk format of the log, and how torn writes are told from corruption.

A segment is a header, records, and zeros. Numbers are big-endian. In this layout, each field is
followed by its size in bytes:

    header   "RLOG" | version 4 | sequence 4 | is reset 4 | first index 8 | base term 8 | term 8 |
             voted for 64 | CRC32 4
    record   length 4 | kind 4 | CRC32 of the payload 4 | CRC32 of these 4 | payload
    payload  term 8 and voted for, in a record of kind 1; then entries
    entry    index 8 | term 8 | kind 1 | length 4 | data

The base term is the term of the entry before the first index.

A disk writes a sector whole or not at all. So after a crash, sectors of the last record may be
missing, and read as zeros. That is a *torn* record. It was never acknowledged, so it can be cut
off. Anything else is corruption, and stops the node. Some damage could be either. It counts as torn
if the last record is all zeros, or has a whole sector of zeros. Otherwise it counts as corruption.

Nothing here changes a file. The files are listed at the top of ``raft/storage/wal.py``.
"""

import json
import os
import re
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

from raft.core.entries import Entry, HardState, UnknownKindError, decode_entries
from raft.core.membership import Identity

IDENTITY_NAME = "identity.json"  # marks a directory as the data directory of a node
FORMAT_VERSION = 2  # for identity.json and for segments; no release has version 1
# A witness's identity.json has its own version, so that a program without witnesses refuses the
# directory. It would otherwise mistake the witness for a node with an empty state.
WITNESS_FORMAT_VERSION = 3
_READ_BYTES = 4 << 20  # recovery reads a segment in chunks of this size
SECTOR_BYTES = 512

_CORRUPTION_ADVICE = (
    "This node does not start with a damaged log. Nothing was changed. While the other nodes "
    "are a majority, move this data directory away and start the node again: as a new "
    "member it copies the data from them. Never delete single "
    "files: the node would forget its promises."
)


# ---- Errors: why a data directory can't be used ------------------------------------------------


class DataDirError(Exception):
    """The data directory can't be used; the message says why, and what to do."""


class WitnessRoleMismatchError(DataDirError):
    """A witness's directory is opened for a full node, or the other way round. Nothing was changed."""

    def __init__(self, directory: Path, *, is_witness: bool) -> None:
        """``is_witness`` is the role recorded in the directory, not the requested role."""
        its, other = ("a witness", "a full node") if is_witness else ("a full node", "a witness")
        super().__init__(
            f"{directory} belongs to {its}: start it as that, or give {other} an empty directory"
        )
        self.is_witness = is_witness


class DataDirLockedError(DataDirError):
    """Another process uses the directory."""


class DataFilesDeletedError(DataDirError):
    """Files of a running node were deleted. All that it writes now is lost when the process ends."""

    def __init__(self, path: Path) -> None:
        super().__init__(
            f"{path} was deleted or replaced while this node was using it, so its writes are no "
            "longer safe. While the other nodes are a majority, move away what is left of the data "
            "directory and start the node again: as a new member it "
            "copies the data from them. If there are no others, restore a backup."
        )


class UnknownFormatError(DataDirError):
    """A version with another file format wrote this directory."""

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(f"{path} {what}. Start the version of the program that wrote it.")

    @classmethod
    def of_version(cls, path: Path, version: object) -> UnknownFormatError:
        """The error for a file with an unsupported format version."""
        text = f"has format version {version}, and this program reads only version {FORMAT_VERSION}"
        return cls(path, text)


class CorruptLogError(DataDirError):
    """A file is damaged or missing, and no crash explains that."""

    def __init__(self, path: Path, offset: int, reason: str) -> None:
        super().__init__(f"{path} at byte {offset}: {reason}. {_CORRUPTION_ADVICE}")
        self.path = path
        self.offset = offset
        self.reason = reason


def decode_error(path: Path, offset: int, error: Exception) -> DataDirError:
    """Return the exception to raise for a record of the log that could not be decoded."""
    # The record's checksum is right, so a newer version wrote it. It is not corrupt.
    if isinstance(error, UnknownKindError):
        return UnknownFormatError(path, f"is of a later version: {error}")
    return CorruptLogError(path, offset, str(error))


class TornRecordError(Exception):
    """The bytes at ``offset`` look like a record whose write a crash interrupted."""

    def __init__(self, offset: int, reason: str) -> None:
        super().__init__(reason)
        self.offset = offset


# ---- The format --------------------------------------------------------------------------------

# A segment's header, which fits into one sector: the magic bytes, the format version, the fields of
# ``SegmentHeader`` in their order, and a CRC32. The hard state is stored as the term and voted_for,
# which is empty for no vote.
_SEGMENT_HEADER = struct.Struct(">4sIIIQQQ64pI")
SEGMENT_HEADER_BYTES = _SEGMENT_HEADER.size
_VOTED_FOR_BYTES_MAX = 63  # the "64p" field uses one byte for the length
_SEGMENT_MAGIC = b"RLOG"
_SEGMENT_NAME = re.compile(r"log-([0-9a-f]{8})-([0-9a-f]{16})\.seg")

_RECORD_HEADER = struct.Struct(">IIII")  # payload length, kind, CRC32 of payload, own CRC32
RECORD_HEADER_BYTES = _RECORD_HEADER.size
RECORD_BYTES_MAX = 0x7FFF_F000  # the most that Linux reads or writes in one call
_ENTRIES = 0  # kinds of records
_HARD_STATE_AND_ENTRIES = 1

_HARD_STATE = struct.Struct(">QB")  # term, length of voted_for (0: nobody); voted_for follows

_CRC_BYTES = 4  # each header ends with a CRC32 of its other fields


def archived_path(segment: Path, first: int, end: int) -> Path:
    """Return the archive path for a segment whose valid entries are ``first`` to ``end`` - 1."""
    start, _, _ = segment.stem.rpartition("-")
    return segment.with_name(f"{start}-{first:016x}-{end:016x}.kept")


class SegmentHeader(NamedTuple):
    """The header of a segment file: the log's position and hard state when it was created.

    With the header, a segment can be read without the earlier ones. If those exist, recovery checks
    that they agree with this header.
    """

    sequence: int  # the segment's number, which grows by 1 with each new file
    is_reset: bool  # True if all earlier segments are obsolete: see ReplicationLog.reset
    # The index of the first entry that was written to the segment. No entry in the segment has a
    # lower index. A later segment may have a lower ``first_index``, because a new leader can
    # overwrite older entries.
    first_index: int
    base_term: int  # the term of the entry before first_index
    hard_state: HardState


def encode_segment_header(header: SegmentHeader) -> bytes:
    sequence, is_reset, first_index, base_term, (term, voted_for) = header
    vote = (voted_for or "").encode()
    assert len(vote) <= _VOTED_FOR_BYTES_MAX
    fields = sequence, is_reset, first_index, base_term, term, vote
    packed = _SEGMENT_HEADER.pack(_SEGMENT_MAGIC, FORMAT_VERSION, *fields, 0)
    return _with_crc(packed[:-_CRC_BYTES])


def decode_segment_header(path: Path, data: bytes) -> SegmentHeader:
    """Decode the header in ``data``, which is the segment's first sector.

    Raises CorruptLogError or UnknownFormatError.
    """
    magic, version = data[:4], int.from_bytes(data[4:8], "big")
    if len(data) < 8 or magic != _SEGMENT_MAGIC:
        raise CorruptLogError(path, 0, "not a segment of the log")
    # Verify the checksum at the header's end. The header of another format version has an unknown
    # length, so try every length. A match shows that the file is of another version, and not
    # damaged.
    for end in [SEGMENT_HEADER_BYTES] if version == FORMAT_VERSION else range(12, len(data) + 1):
        if data[:end] == _with_crc(data[: end - _CRC_BYTES]):
            break
    else:
        raise CorruptLogError(path, 0, "the segment's header has a wrong checksum")
    if version != FORMAT_VERSION:
        raise UnknownFormatError.of_version(path, version)
    _magic, _version, *fields, term, vote, _crc = _SEGMENT_HEADER.unpack_from(data)
    sequence, is_reset, first_index, base_term = fields
    try:
        voted_for = vote.decode() or None
    except UnicodeDecodeError as error:
        raise CorruptLogError(path, 0, f"the vote is no member's id: {error}") from error
    hard_state = HardState(term, voted_for)
    header = SegmentHeader(sequence, bool(is_reset), first_index, base_term, hard_state)
    named = _SEGMENT_NAME.fullmatch(path.name)
    if named is None or (sequence, first_index) != tuple(int(x, 16) for x in named.groups()):
        raise CorruptLogError(path, 0, "the segment has another's name")
    return header


def next_record_offset(end: int) -> int:
    """Return the offset of the record that follows a record ending at ``end``.

    That is ``end`` itself, or the start of the next sector if the header would cross a sector
    boundary. So after a power failure, a header is either complete or missing entirely.
    """
    left_bytes = -end % SECTOR_BYTES
    return end + left_bytes if 0 < left_bytes < RECORD_HEADER_BYTES else end


def encode_record(hard_state: HardState | None, *entries: bytes) -> bytes:
    """Encode one record, which is what one append writes to the log file.

    ``entries`` are buffers that together hold the encoded entries.
    """
    kind, payload = _ENTRIES, entries
    if hard_state is not None:
        voted_for = (hard_state.voted_for or "").encode()
        kind = _HARD_STATE_AND_ENTRIES
        payload = (_HARD_STATE.pack(hard_state.term, len(voted_for)), voted_for, *entries)
    length = checksum = 0
    for buffer in payload:
        length += len(buffer)
        checksum = crc32(buffer, checksum)
    header = _RECORD_HEADER.pack(length, kind, checksum, 0)
    return b"".join((_with_crc(header[:-_CRC_BYTES]), *payload))


def _with_crc(fields: bytes) -> bytes:
    return fields + crc32(fields).to_bytes(_CRC_BYTES, "big")


def decode_record_header(buffer: bytes, at: int) -> tuple[int, int, int] | None:
    """Payload length, kind and payload CRC32; None if the header's own checksum is wrong."""
    length, kind, payload_crc, header_crc = _RECORD_HEADER.unpack_from(buffer, at)
    if crc32(buffer[at : at + RECORD_HEADER_BYTES - _CRC_BYTES]) != header_crc:
        return None
    return length, kind, payload_crc


def decode_payload(kind: int, payload: bytes) -> tuple[HardState | None, list[Entry]]:
    """A record's hard state, if it has one, and its entries. Raises ValueError."""
    if kind == _ENTRIES:
        return None, decode_entries(payload)
    if kind != _HARD_STATE_AND_ENTRIES or len(payload) < _HARD_STATE.size:
        raise ValueError(f"a record of the unknown kind {kind}")
    term, length = _HARD_STATE.unpack_from(payload)
    end = _HARD_STATE.size + length
    voted_for = payload[_HARD_STATE.size : end].decode() or None
    return HardState(term, voted_for), decode_entries(payload, end)


def _data_end(fd: int, size_bytes: int) -> int:
    """The offset after the file's last byte that is not zero."""
    end = size_bytes
    while end > 0:
        start = max(0, end - _READ_BYTES)
        data = os.pread(fd, end - start, start).rstrip(b"\0")
        if data:
            return start + len(data)
        end = start
    return 0


def scan_records(path: Path, fd: int, size_bytes: int) -> Iterator[tuple[int, int, int, bytes]]:
    """Yield the offset, size, kind and payload of each record, until only zeros are left.

    A last record of which no byte reached the disk is treated as never written. Raises
    TornRecordError for damage that a crash can explain, and CorruptLogError for any other.
    """
    data_end = _data_end(fd, size_bytes)
    offset, want_bytes = SEGMENT_HEADER_BYTES, _READ_BYTES
    while offset < data_end:
        buffer = os.pread(fd, want_bytes, offset)
        at, end, want_bytes = 0, 0, _READ_BYTES
        while offset + at < data_end and len(buffer) - at >= RECORD_HEADER_BYTES:
            header = decode_record_header(buffer, at)
            if header is None:
                raise _classify_bad_header(path, fd, offset + at, size_bytes)
            length, kind, payload_crc = header
            end = at + RECORD_HEADER_BYTES + length
            if end > len(buffer):
                break
            payload = buffer[at + RECORD_HEADER_BYTES : end]
            if crc32(payload) != payload_crc:
                raise _classify_bad_payload(path, offset + at, payload, data_end)
            yield offset + at, end - at, kind, payload
            at = next_record_offset(offset + end) - offset
        # Not even one whole record fit into the buffer. If the buffer reaches the end of the file,
        # the record is torn. Otherwise read again with a larger buffer.
        if at == 0:
            if offset + len(buffer) >= size_bytes:
                raise TornRecordError(offset, "the file ends within a record")
            want_bytes = end
        offset += at


def _classify_bad_header(path: Path, fd: int, offset: int, size_bytes: int) -> Exception:
    """Return TornRecordError or CorruptLogError for a record whose header has a wrong checksum.

    A record is *torn* if a crash interrupted its write. That explains a bad header only if the
    record's first sector was never written, and so reads as zeros. Later sectors of the same record
    may have been written. But no whole record can follow, because only one write is in flight at a
    time.
    """
    data = os.pread(fd, size_bytes - offset, offset)
    if not _is_zero(data[: SECTOR_BYTES - offset % SECTOR_BYTES]):
        return CorruptLogError(path, offset, "a record's header has a wrong checksum")
    if _holds_a_record(data):
        return CorruptLogError(path, offset, "zeros in place of a record, and others after it")
    return TornRecordError(offset, "zeros in place of the last record's header")


# Matches the start of a record header: a nonzero length and a valid kind. It finds every real
# header, and few false ones.
_HEADER_LIKE = re.compile(rb"(?=[\x00-\x7f].{3}\0\0\0[\0\1])(?!\0{4})", re.DOTALL)


def _holds_a_record(data: bytes) -> bool:
    """Whether there is a whole record anywhere in ``data``, with both its checksums right."""
    for found in _HEADER_LIKE.finditer(data):
        start = found.start() + RECORD_HEADER_BYTES
        header = decode_record_header(data, found.start()) if start <= len(data) else None
        if header is not None:
            length, _kind, payload_crc = header
            payload = data[start : start + length]
            if len(payload) == length and crc32(payload) == payload_crc:
                return True
    return False


def _classify_bad_payload(path: Path, offset: int, payload: bytes, data_end: int) -> Exception:
    """Return the error for a payload with a wrong checksum: torn or corrupt.

    The record is torn only if it is the last one and one of its sectors is all zeros. etcd has the
    same rule (wal/decoder.go, isTornEntry). The sector that the payload shares with the header is
    not checked, because the valid header proves that it was written.
    """
    start = offset + RECORD_HEADER_BYTES
    if start + len(payload) >= data_end:
        for at in range(-start % SECTOR_BYTES, len(payload), SECTOR_BYTES):
            if _is_zero(payload[at : at + SECTOR_BYTES]):
                return TornRecordError(offset, "zeros in place of a part of the last record")
    return CorruptLogError(path, offset, "a record has a wrong checksum")


def is_incomplete_segment(path: Path) -> bool:
    """Whether a crash interrupted the creation of a segment, before it held anything."""
    with path.open("rb") as file:
        data = file.read(SEGMENT_HEADER_BYTES + 1)
    return len(data) < SEGMENT_HEADER_BYTES or (
        len(data) == SEGMENT_HEADER_BYTES and _is_zero(data)
    )


def _is_zero(data: bytes) -> bool:
    return data.count(0) == len(data)


def identity_fields(identity: Identity, *, is_witness: bool) -> dict[str, object]:
    if is_witness:
        return {"format_version": WITNESS_FORMAT_VERSION, **identity._asdict(), "witness": True}
    return {"format_version": FORMAT_VERSION, **identity._asdict()}


def encode_identity(fields: dict[str, object]) -> bytes:
    """The identity file: the fields and their CRC32, as text that people can read."""
    crc = crc32(json.dumps(fields).encode())
    return json.dumps({**fields, "crc32": f"{crc:08x}"}, indent=2).encode() + b"\n"


def is_witness_identity(data: bytes) -> bool:
    """Whether this identity file, already validated, belongs to a witness."""
    return "witness" in json.loads(data)


def decode_identity(path: Path, data: bytes) -> Identity:
    try:
        fields = json.loads(data)
        fields.pop("crc32")
        # Compare the bytes, not just the fields, to detect any edit by hand or damage by the disk.
        if data != encode_identity(fields):
            raise ValueError("its checksum is wrong")
        version = fields.pop("format_version")
        if version != (WITNESS_FORMAT_VERSION if fields.pop("witness", False) else FORMAT_VERSION):
            raise UnknownFormatError.of_version(path, version)
        return Identity(**fields)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise CorruptLogError(path, 0, f"not an identity: {error!r}") from error
