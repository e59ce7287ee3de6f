"""Reads the members' archived and live log segments, for point-in-time recovery.

A log drops its oldest segments when a saved state covers them. With ``keep_dropped`` they stay in
the directory under another name. Any process may read all of them, while the member goes on
writing.

Rule 1: an archived segment's file name gives the range of its valid entries. Any other entries in
the file were later overwritten. Never use them, not even to fill a gap that
``ReplicationLog.reset`` has left in the archive.

Rule 2: members may differ at the end of their logs, where entries are not committed. Of two entries
with the same index, the one with the higher term is used (paper 5.4.3). So the most up-to-date log
is read first. Where that log has a gap, committed entries from the other members' logs fill it.
"""

import os
import re
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from raft.core.entries import Entry
from raft.storage.wal_format import (
    SECTOR_BYTES,
    CorruptLogError,
    SegmentHeader,
    TornRecordError,
    decode_error,
    decode_payload,
    decode_segment_header,
    is_incomplete_segment,
    scan_records,
)

ARCHIVED_NAME: Final = re.compile(r"log-[0-9a-f]{8}-([0-9a-f]{16})-([0-9a-f]{16})\.kept")


class SegmentRange(NamedTuple):
    """The entries to use from one segment file: index ``first`` up to, but excluding, ``end``."""

    first: int
    end: int
    path: Path

    def written_ms(self) -> int:
        """When the segment was last written to, in Unix time. Raises OSError."""
        with _open(self.path) as file:
            return os.fstat(file.fileno()).st_mtime_ns // 1_000_000


class MemberLog(NamedTuple):
    """The log segments of one member, archived and live."""

    # The term and index of the last entry. The log with the higher pair is more up to date.
    last: tuple[int, int]
    ranges: Sequence[SegmentRange]  # in the order of their indexes; there may be gaps


def archived_ranges(directory: Path) -> list[SegmentRange]:
    """The ranges of the archived segments in a data directory. Raises OSError."""
    found = ((ARCHIVED_NAME.fullmatch(path.name), path) for path in directory.iterdir())
    return sorted(SegmentRange(int(m[1], 16), int(m[2], 16), path) for m, path in found if m)


def first_contiguous_index(directory: Path) -> int:
    """Return the index at which this member's log begins, including its archived segments.

    Archived segments that lie before a gap don't count. Raises OSError.
    """
    first = min(_first_index(path) for path in directory.glob("log-*.seg"))
    for segment_range in reversed(archived_ranges(directory)):
        if segment_range.end < first:
            break
        first = min(first, segment_range.first)
    return first


def _first_index(segment: Path) -> int:
    return int(segment.stem.rpartition("-")[2], 16)


def scan_member_log(directory: Path) -> MemberLog | None:
    """List the log segments in a member's data directory; None if there are none.

    Raises CorruptLogError, UnknownFormatError or OSError.
    """
    segments = sorted(directory.glob("log-*.seg"))
    # The live segments were listed first on purpose. If the node archives a segment between the two
    # listings, it is found twice. In the other order it would be missed.
    kept = archived_ranges(directory)
    if len(segments) > 1 and is_incomplete_segment(segments[-1]):
        segments.pop()
    if not segments:
        return None
    header, entries = _header_of(segments[-1]), _read(segments[-1])
    last, end = (header.base_term, header.first_index - 1), header.first_index
    if entries:
        last, end = (entries[-1].term, entries[-1].index), entries[-1].index + 1
    ranges: list[SegmentRange] = []
    for path in reversed(segments):
        if (first := _first_index(path)) < end:
            ranges.append(SegmentRange(first, end, path))
        if _header_of(path).is_reset:
            break
        # This segment overwrites all entries from ``first`` on. So older segments are valid only
        # below that index.
        end = min(end, first)
    return MemberLog(last, sorted([*kept, *ranges]))


def committed_prefix(log: MemberLog, index: int) -> MemberLog:
    """Return the part of a member's ``log`` that is known to be committed.

    ``index`` is the last entry in the member's saved state. The entries up to there are committed,
    and so are those in archived segments. Later entries may have been replaced by another leader.
    """
    ranges = (
        each if each.path.suffix == ".kept" else each._replace(end=min(each.end, index + 1))
        for each in log.ranges
    )
    return log._replace(ranges=[each for each in ranges if each.first < each.end])


def ranges_after(logs: Sequence[MemberLog], index: int) -> Iterator[SegmentRange]:
    """Yield (index range, segment file) items that cover the entries after ``index``, in order.

    Each entry is taken from the first of the members' ``logs`` that has it, so sort them with the
    most up-to-date first. The iteration ends at the first entry that is missing from all of them.
    """
    while (segment_range := _range_at(logs, index + 1)) is not None:
        yield segment_range
        index = segment_range.end - 1


def _range_at(logs: Sequence[MemberLog], index: int) -> SegmentRange | None:
    # Entries beyond the end of the most up-to-date log were never committed.
    end_max = logs[0].last[1] + 1 if logs else 0
    for log in logs:
        at = bisect_right(log.ranges, index, key=lambda each: each.first)
        if at and index < (end := min(log.ranges[at - 1].end, end_max)):
            return SegmentRange(index, end, log.ranges[at - 1].path)
        if at < len(log.ranges):
            # This member's log lacks ``index``, but resumes at a later index. The next members'
            # logs are less up to date, so use them only to fill this gap.
            end_max = min(end_max, log.ranges[at].first)
    return None


def term_at(logs: Sequence[MemberLog], index: int) -> int | None:
    """Return the term of the entry at ``index``, or None if none of the members' ``logs`` knows it.

    Raises CorruptLogError or OSError.
    """
    if (segment_range := _range_at(logs, index)) is not None:
        return read_range(segment_range)[0].term
    if (segment_range := _range_at(logs, index + 1)) is not None:
        header = _header_of(segment_range.path)
        return header.base_term if header.first_index == index + 1 else None
    return None


def read_range(segment_range: SegmentRange) -> Sequence[Entry]:
    """Read the entries of a range. Raises CorruptLogError if one is missing, or OSError."""
    entries = _read(segment_range.path)
    start = segment_range.first - entries[0].index if entries else 0
    entries = entries[start : start + segment_range.end - segment_range.first]
    if start < 0 or len(entries) != segment_range.end - segment_range.first:
        raise CorruptLogError(
            segment_range.path, 0, f"it lacks entries from {segment_range.first} on"
        )
    return entries


def _open(path: Path) -> BinaryIO:
    """Open a segment, even if it has been archived since it was listed."""
    try:
        return path.open("rb")
    except FileNotFoundError:
        # Archiving renames the file, but keeps the sequence number at the start of its name.
        start = path.name[: len("log-") + 8]
        for kept in path.parent.glob(f"{start}-*.kept"):
            return kept.open("rb")
        raise


def _header_of(segment: Path) -> SegmentHeader:
    with _open(segment) as file:
        return decode_segment_header(segment, file.read(SECTOR_BYTES))


def _read(path: Path) -> list[Entry]:
    """Return a segment file's entries, without those that a later append to it has replaced."""
    entries: list[Entry] = []
    with _open(path) as file:
        try:
            for offset, _, kind, payload in scan_records(
                path, file.fileno(), os.fstat(file.fileno()).st_size
            ):
                try:
                    _, appended = decode_payload(kind, payload)
                except ValueError as error:
                    raise decode_error(path, offset, error) from error
                if appended and entries:
                    del entries[appended[0].index - entries[0].index :]
                entries += appended
        except TornRecordError:
            # The last record is still being written, or was torn by a crash. It was never
            # acknowledged, so it can be ignored.
            pass
    return entries
