"""Tests of reading the members' archived log segments as one log."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from raft.core.entries import Entry, HardState
from raft.storage.log_archive import (
    MemberLog,
    archived_ranges,
    first_contiguous_index,
    ranges_after,
    read_range,
    scan_member_log,
)
from raft.storage.wal_format import CorruptLogError
from tests.raft.support.log_files import VOTE, entries, flip, open_log

SMALL = 200  # a segment size in bytes that holds only a few entries


def found(directory: Path) -> MemberLog:
    log = scan_member_log(directory)
    assert log is not None
    return log


def read(logs: Sequence[MemberLog], index: int) -> list[Entry]:
    return [entry for stretch in ranges_after(logs, index) for entry in read_range(stretch)]


def last_without_gap(logs: Sequence[MemberLog], index: int) -> int:
    return max(stretch.end for stretch in ranges_after(logs, index)) - 1


def test_log_archive_keeps_compacted_entries_readable(tmp_path: Path) -> None:
    with open_log(tmp_path, segment_bytes_max=SMALL, keep_dropped=True) as log:
        log.append(VOTE, [])
        for index in range(1, 31):
            log.append(None, entries(index, index))
        first = log.drop_before(20)
        assert 1 < first <= 20
        assert first_contiguous_index(tmp_path) == 1
        assert read([found(tmp_path)], 0) == entries(1, 30)

    with open_log(tmp_path, segment_bytes_max=SMALL) as log:
        assert log.first_index == first
        log.drop_before(30)  # without ``keep_dropped``, these segments are not archived
        assert max(stretch.end for stretch in archived_ranges(tmp_path)) == first < log.first_index
        assert first_contiguous_index(tmp_path) == log.first_index

    assert last_without_gap([found(tmp_path)], 0) == first - 1
    assert last_without_gap([found(tmp_path)], log.first_index - 1) == 30


def test_log_archive_skips_overwritten_entries(
    tmp_path: Path,
) -> None:
    with open_log(tmp_path, segment_bytes_max=SMALL) as log:
        log.append(VOTE, [])
        log.append(None, entries(1, 3))
        log.append(HardState(2, None), entries(3, 3, term=2))
        for index in range(4, 12):
            log.append(None, entries(index, index, term=2))
        log.append(HardState(3, None), entries(5, 6, term=3))

    expected = entries(1, 2) + entries(3, 4, term=2) + entries(5, 6, term=3)
    assert read([found(tmp_path)], 0) == expected
    assert read([found(tmp_path)], 3) == expected[3:]
    assert found(tmp_path).last == (3, 6)


def test_gap_in_one_members_log_archive_is_filled_from_another_member(tmp_path: Path) -> None:
    """The other member's log ends with entries that were never committed."""
    best, other = tmp_path / "best", tmp_path / "other"
    with open_log(best, segment_bytes_max=SMALL, keep_dropped=True) as log:
        log.append(VOTE, [])
        for index in range(1, 11):
            log.append(None, entries(index, index))
        log.drop_before(8)
        log.append(HardState(2, None), [])
        log.reset(20, 1)
        log.append(None, entries(21, 25, term=2))
    with open_log(other) as log:
        log.append(VOTE, [])
        log.append(None, entries(1, 23))

    logs = sorted([found(best), found(other)], key=lambda log: log.last, reverse=True)

    assert read(logs, 0) == entries(1, 20) + entries(21, 25, term=2)
    assert last_without_gap(logs, 0) == 25
    gap = last_without_gap([found(best)], 0)
    assert gap < 10
    assert read([found(best)], 0) == entries(1, gap)


def test_log_archive_never_returns_entries_that_were_overwritten(
    tmp_path: Path,
) -> None:
    """The old entries' segment is archived, but the segment that replaced them is lost."""
    with open_log(tmp_path, segment_bytes_max=SMALL, keep_dropped=True) as log:
        log.append(VOTE, [])
        log.append(None, entries(1, 8))
        log.append(HardState(2, None), entries(5, 12, term=2))
        log.append(None, entries(13, 14, term=2))
        assert log.drop_before(6) == 5
        log.reset(30, 2)

    assert read([found(tmp_path)], 0) == entries(1, 4)


def test_reading_a_damaged_archive_segment_raises_a_corruption_error(tmp_path: Path) -> None:
    with open_log(tmp_path, segment_bytes_max=SMALL, keep_dropped=True) as log:
        log.append(VOTE, [])
        for index in range(1, 31):
            log.append(None, entries(index, index))
        log.drop_before(20)
    logs = [found(tmp_path)]
    flip(logs[0].ranges[1].path, 150)

    with pytest.raises(CorruptLogError):
        read(logs, 0)


def test_no_archived_log_is_found_in_an_empty_directory(tmp_path: Path) -> None:
    assert scan_member_log(tmp_path) is None
