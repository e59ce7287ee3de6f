"""Reads the members' archived and live log segments, for point-in-time recovery.

A log drops its oldest segments when a saved state covers them. With ``keep_dropped`` they stay in
the
directory under another name. Any process may read all of them, while the member goes on writing.

Rule 1: the name of an archived segment says which of its entries are valid. Others in it were
replaced, and their replacements may be gone: resetting a log (``ReplicationLog.reset``) leaves a
gap.
Rule 2: members may differ at the end of their logs, where entries are not committed. Of two entries
with one index the one of the higher term counts (paper 5.4.3). So the log that would win an
election
comes first, and the others only fill its gaps, with what was committed for sure.
"""

from __future__ import annotations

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
    decode_payload,
    decode_segment_header,
    is_cut_short,
    scan,
    unreadable,
)

_KEPT_NAME: Final = re.compile(r"log-[0-9a-f]{8}-([0-9a-f]{16})-([0-9a-f]{16})\.kept")


class Stretch(NamedTuple):
    """The valid entries of one segment: from ``first`` up to, but excluding, ``end``."""

    first: int
    end: int
    path: Path

    def written_ms(self) -> int:
        """When the segment was last written to, in Unix time. Raises OSError."""
        with _open(self.path) as file:
            return os.fstat(file.fileno()).st_mtime_ns // 1_000_000


class MemberLog(NamedTuple):
    """The log segments of one member, archived and live."""

    last: tuple[int, int]  # term and index of its last entry: the higher, the better
    stretches: Sequence[Stretch]  # in the order of their indexes; there may be gaps


def kept_stretches(directory: Path) -> list[Stretch]:
    """The ranges of the archived segments in a data directory. Raises OSError."""
    found = ((_KEPT_NAME.fullmatch(path.name), path) for path in directory.iterdir())
    return sorted(Stretch(int(m[1], 16), int(m[2], 16), path) for m, path in found if m)


def first_without_gap(directory: Path) -> int:
    """The index from which this member has the log without gaps. Raises OSError."""
    first = min(_first_index(path) for path in directory.glob("log-*.seg"))
    for stretch in reversed(kept_stretches(directory)):
        if stretch.end < first:
            break
        first = min(first, stretch.first)
    return first


def _first_index(segment: Path) -> int:
    return int(segment.stem.rpartition("-")[2], 16)


def member_log(directory: Path) -> MemberLog | None:
    """List the log segments in a member's data directory; None if there are none.

    Raises CorruptLogError, UnknownFormatError or OSError.
    """
    segments = sorted(directory.glob("log-*.seg"))
    # In this order: one that leaves the log meanwhile is found twice.
    kept = kept_stretches(directory)
    if len(segments) > 1 and is_cut_short(segments[-1]):
        segments.pop()
    if not segments:
        return None
    header, entries = _header_of(segments[-1]), _read(segments[-1])
    last, end = (header.base_term, header.first_index - 1), header.first_index
    if entries:
        last, end = (entries[-1].term, entries[-1].index), entries[-1].index + 1
    stretches: list[Stretch] = []
    for path in reversed(segments):
        if (first := _first_index(path)) < end:
            stretches.append(Stretch(first, end, path))
        if _header_of(path).begins_anew:
            break
        # A later segment replaces what earlier ones hold from its first entry on.
        end = min(end, first)
    return MemberLog(last, sorted([*kept, *stretches]))


def committed(log: MemberLog, index: int) -> MemberLog:
    """The part of ``log`` that is surely committed if the member saved its state at ``index``.

    The rest may have been replaced. Archived segments are committed.
    """
    stretches = (
        each if each.path.suffix == ".kept" else each._replace(end=min(each.end, index + 1))
        for each in log.stretches
    )
    return log._replace(stretches=[each for each in stretches if each.first < each.end])


def stretches_after(logs: Sequence[MemberLog], index: int) -> Iterator[Stretch]:
    """Yield the ranges of the entries after ``index``, up to the first that no log has.

    ``logs`` are in their order, the best first.
    """
    while (stretch := _stretch_at(logs, index + 1)) is not None:
        yield stretch
        index = stretch.end - 1


def _stretch_at(logs: Sequence[MemberLog], index: int) -> Stretch | None:
    # What others have beyond the end of the best log was never committed.
    end_max = logs[0].last[1] + 1 if logs else 0
    for log in logs:
        at = bisect_right(log.stretches, index, key=lambda each: each.first)
        if at and index < (end := min(log.stretches[at - 1].end, end_max)):
            return Stretch(index, end, log.stretches[at - 1].path)
        if at < len(log.stretches):
            end_max = min(end_max, log.stretches[at].first)  # from there on, this log is better
    return None


def term_at(logs: Sequence[MemberLog], index: int) -> int | None:
    """The term of an entry, if one of the logs knows it. Raises CorruptLogError or OSError."""
    if (stretch := _stretch_at(logs, index)) is not None:
        return read_stretch(stretch)[0].term
    if (stretch := _stretch_at(logs, index + 1)) is not None:
        header = _header_of(stretch.path)
        return header.base_term if header.first_index == index + 1 else None
    return None


def read_stretch(stretch: Stretch) -> Sequence[Entry]:
    """Read the entries of a range. Raises CorruptLogError if one is missing, or OSError."""
    entries = _read(stretch.path)
    start = stretch.first - entries[0].index if entries else 0
    entries = entries[start : start + stretch.end - stretch.first]
    if start < 0 or len(entries) != stretch.end - stretch.first:
        raise CorruptLogError(stretch.path, 0, f"it lacks entries from {stretch.first} on")
    return entries


def _open(path: Path) -> BinaryIO:
    """Open a segment, even if it has been archived since it was listed."""
    try:
        return path.open("rb")
    except FileNotFoundError:
        start = path.name[: len("log-") + 8]  # it may be kept under a name that tells more
        for kept in path.parent.glob(f"{start}-*.kept"):
            return kept.open("rb")
        raise


def _header_of(segment: Path) -> SegmentHeader:
    with _open(segment) as file:
        return decode_segment_header(segment, file.read(SECTOR_BYTES))


def _read(path: Path) -> list[Entry]:
    """The entries in a segment, without those that later ones in it have replaced."""
    entries: list[Entry] = []
    with _open(path) as file:
        try:
            for offset, _, kind, payload in scan(
                path, file.fileno(), os.fstat(file.fileno()).st_size
            ):
                try:
                    _, batch = decode_payload(kind, payload)
                except ValueError as error:
                    raise unreadable(path, offset, error) from error
                if batch and entries:
                    del entries[batch[0].index - entries[0].index :]
                entries += batch
        except TornRecordError:
            pass  # it is being written, or a crash came between: nobody relies on it
    return entries
