"""Tests of log recovery after a crash or disk damage: what it truncates, and what it refuses."""

import itertools
from pathlib import Path
from typing import cast

import pytest

from raft.core.entries import Entry, EntryKind, HardState
from raft.storage import wal, wal_format
from raft.storage.wal_format import CorruptLogError, UnknownFormatError
from tests.raft.support.log_files import (
    WatchedDisk,
    append_raw,
    entries,
    entry,
    flip,
    open_log,
    record_ends,
    recover,
    segments,
    write_log,
)

SECTOR_BYTES = 512
FLIPS = (0x01, 0x80, 0xFF)


@pytest.fixture(autouse=True)
def few_zeros(monkeypatch: pytest.MonkeyPatch) -> None:
    """Preallocate so little that a test can damage every byte of a file."""
    monkeypatch.setattr(wal, "_PREALLOCATE_BYTES", 5 * SECTOR_BYTES)


def put(path: Path, offset: int, data: bytes) -> None:
    """Overwrite a part of a file."""
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


# ---- Torn tails --------------------------------------------------------------------------------


@pytest.mark.parametrize("zeros", [0, 1, 15, 16, 17, 600, 5000])
@pytest.mark.parametrize("segment_bytes_max", [64 << 20, 300])
def test_wal_recovery_treats_trailing_zeros_as_a_clean_end(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, zeros: int, segment_bytes_max: int
) -> None:
    write_log(tmp_path, *([item] for item in entries(1, 20)), segment_bytes_max=segment_bytes_max)
    contents = {}
    for segment in segments(tmp_path):
        contents[segment] = segment.read_bytes()[: record_ends(segment)[-1]] + bytes(zeros)
        segment.write_bytes(contents[segment])

    assert recover(tmp_path).tail == tuple(entries(1, 20))
    assert caplog.messages == []
    assert {path: path.read_bytes() for path in segments(tmp_path)} == contents
    assert not list(tmp_path.glob("*.torn"))
    with open_log(tmp_path) as log:
        log.append(None, [entry(21)])
    assert recover(tmp_path).tail == tuple(entries(1, 21))


def test_wal_recovery_durably_truncates_a_torn_tail_before_new_appends(
    tmp_path: Path,
) -> None:
    """The next record may be shorter than the torn one, whose remains must not follow it."""
    watched = WatchedDisk()
    write_log(tmp_path, entries(1, 2), [entry(3, data=b"x" * 3 * SECTOR_BYTES)])
    segment = segments(tmp_path)[0]
    start = record_ends(segment)[-2]
    put(segment, SECTOR_BYTES, bytes(SECTOR_BYTES))

    torn = segment.read_bytes()[start:].rstrip(b"\0")

    with open_log(tmp_path, fsync=True, disk=watched.disk()) as log:
        calls = watched.take()
        assert segment.stat().st_size == start
        assert segment.with_suffix(".seg.torn").read_bytes() == torn
        log.append(None, [entry(3)])

    assert calls.index(("fsync", segment.name)) < calls.index(("pwrite", segment.name))
    end = record_ends(segment)[-1]
    assert not any(segment.read_bytes()[end:])
    assert recover(tmp_path).tail == tuple(entries(1, 3))


@pytest.mark.proof
@pytest.mark.parametrize("with_zeros", [True, False])
@pytest.mark.parametrize("ahead_bytes", [0, 1, 250, 340, 350, 360, 366, 367, 370, 382, 383, 400])
def test_torn_last_wal_record_is_recovered_whole_or_not_at_all(
    tmp_path: Path, ahead_bytes: int, with_zeros: bool
) -> None:
    """A crash can persist any subset of the record's sectors, and the old or new file length."""
    last = entry(3, data=b"x" * 700 + bytes(600) + b"y" * 500)
    write_log(tmp_path, [entry(1)], [entry(2, data=b"z" * (1 + ahead_bytes))])
    segment = segments(tmp_path)[0]
    before = segment.read_bytes()
    if not with_zeros:
        before = before[: record_ends(segment)[-1]]
        segment.write_bytes(before)
    with open_log(tmp_path) as log:
        log.append(None, [last])
    written, (start, end) = segment.read_bytes(), record_ends(segment)[-2:]
    sectors = range(start // SECTOR_BYTES * SECTOR_BYTES, end, SECTOR_BYTES)
    lengths = {len(before), len(written), end - 1, *(at for at in sectors if at >= len(before))}
    outcomes = set()

    for arrived in itertools.product([False, True], repeat=len(sectors)):
        for length in sorted(length for length in lengths if length >= len(before)):
            after = bytearray(before.ljust(length, b"\0"))
            for at, here in zip(sectors, arrived, strict=True):
                if here:
                    after[at : at + SECTOR_BYTES] = written[at : at + SECTOR_BYTES]
            segment.write_bytes(after[:length])
            tail = recover(tmp_path).tail
            outcomes.add(len(tail))
            assert len(tail) == 2 or tail[2:] == (last,)
            with open_log(tmp_path) as log:
                log.append(None, [entry(len(tail) + 1)])
            assert recover(tmp_path).last_index == len(tail) + 1
    assert outcomes == {2, 3}


def test_wal_recovery_drops_a_last_record_with_an_unwritten_sector(tmp_path: Path) -> None:
    """The sectors of a write can reach the disk in any order. As in etcd, zeros mean unwritten."""
    last = entry(3, data=b"x" * 4 * SECTOR_BYTES)
    write_log(tmp_path, entries(1, 2), [last])
    segment = segments(tmp_path)[0]
    data, (start, end) = segment.read_bytes(), record_ends(segment)[-2:]
    assert start < SECTOR_BYTES

    for sector in range(SECTOR_BYTES, end, SECTOR_BYTES):
        torn = bytearray(data)
        torn[sector : sector + SECTOR_BYTES] = bytes(len(data[sector : sector + SECTOR_BYTES]))
        segment.write_bytes(torn)
        assert recover(tmp_path).last_index == 2
    # A flipped byte in a fully written last record is corruption, not a torn write.
    segment.write_bytes(data)
    for offset in range(start + 16, end, 100):
        flip(segment, offset)
        with pytest.raises(CorruptLogError, match="wrong checksum"):
            recover(tmp_path)
        flip(segment, offset)
    # A zeroed sector is also corruption if another record follows it.
    put(segment, start, bytes(end - start))
    write_log(tmp_path, [last], [entry(4)])
    torn = bytearray(segment.read_bytes())
    torn[2 * SECTOR_BYTES : 3 * SECTOR_BYTES] = bytes(SECTOR_BYTES)
    segment.write_bytes(torn)
    with pytest.raises(CorruptLogError, match="wrong checksum"):
        recover(tmp_path)


def test_wal_recovery_accepts_a_zeroed_header_only_if_a_crash_explains_it(
    tmp_path: Path,
) -> None:
    """A torn write zeroes the header's whole sector, and no complete record can follow it."""
    last = entry(3, data=b"x" * 2 * SECTOR_BYTES)
    write_log(tmp_path, [entry(1)], [entry(2)], [last])
    segment = segments(tmp_path)[0]
    data, start = segment.read_bytes(), record_ends(segment)[-2]

    put(segment, start, bytes(16))  # zero the header, but not the rest of its sector
    with pytest.raises(CorruptLogError, match="header has a wrong checksum"):
        recover(tmp_path)
    put(segment, start, bytes(SECTOR_BYTES - start))
    assert recover(tmp_path).last_index == 2

    segment.write_bytes(data)
    with open_log(tmp_path) as log:
        log.append(None, [entry(4)])
    put(segment, start, bytes(SECTOR_BYTES - start))
    with pytest.raises(CorruptLogError, match="and others after it"):
        recover(tmp_path)


def test_wal_recovery_refuses_a_torn_segment_that_is_not_the_last(tmp_path: Path) -> None:
    """A crash can tear only the last segment, because the earlier ones were already complete."""
    write_log(tmp_path, *([item] for item in entries(1, 20)), segment_bytes_max=300)
    segment = segments(tmp_path)[1]
    data = segment.read_bytes()

    end, start = record_ends(segment)[-1], record_ends(segment)[-2]

    for damaged in (data[: end - 1], data + b"x", data[:start], data[:start] + bytes(100), b""):
        segment.write_bytes(damaged)
        with pytest.raises(CorruptLogError):
            recover(tmp_path)
        assert segment.read_bytes() == damaged
    segment.write_bytes(data)
    assert recover(tmp_path).last_index == 20


# ---- Damage ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("lost", "after", "reason"),
    [
        (
            (None, entries(3, 4)),
            (HardState(2, None), []),
            "continues at entry 5 a log that ends at 2",
        ),
        (
            (HardState(2, None), [entry(2, term=2)]),
            (None, [entry(3, term=2)]),
            "continues after term 2",
        ),
        ((HardState(2, "b" * 16), []), (None, [entry(3)]), "continues under"),
    ],
    ids=["entries", "replacement", "vote"],
)
def test_wal_recovery_refuses_an_earlier_segment_that_lost_its_last_record(
    tmp_path: Path,
    lost: tuple[HardState | None, list[Entry]],
    after: tuple[HardState | None, list[Entry]],
    reason: str,
) -> None:
    """The next segment's header records the index, term and vote at which the log ended."""
    write_log(tmp_path, entries(1, 2))
    with open_log(tmp_path) as log:
        log.append(*lost)
    segment = segments(tmp_path)[0]
    start = record_ends(segment)[-2]
    with open_log(tmp_path, segment_bytes_max=1) as log:
        log.append(*after)

    segment.write_bytes(segment.read_bytes()[:start])
    with pytest.raises(CorruptLogError, match=reason):
        recover(tmp_path)


@pytest.mark.proof
@pytest.mark.parametrize("segment_bytes_max", [64 << 20, 150])
def test_wal_recovery_detects_any_flipped_byte(tmp_path: Path, segment_bytes_max: int) -> None:
    write_log(
        tmp_path, entries(1, 2), [entry(3)], entries(4, 6), segment_bytes_max=segment_bytes_max
    )
    intact = recover(tmp_path)

    used_bytes = {path: record_ends(path)[-1] for path in segments(tmp_path)}
    used_bytes[tmp_path / "identity.json"] = (tmp_path / "identity.json").stat().st_size

    for path, size_bytes in used_bytes.items():
        for offset in range(size_bytes):
            for pattern in FLIPS:
                flip(path, offset, pattern)
                with pytest.raises(CorruptLogError) as caught:
                    recover(tmp_path)
                assert str(path) in str(caught.value)
                assert "move this data directory away" in str(caught.value)
                flip(path, offset, pattern)
    assert recover(tmp_path) == intact


@pytest.mark.proof
def test_corruption_in_a_record_full_of_zeros_never_yields_a_wrong_entry(
    tmp_path: Path,
) -> None:
    last = entry(3, data=b"x" + bytes(1500) + b"x")
    write_log(tmp_path, entries(1, 2), [last])
    segment = segments(tmp_path)[0]
    data, (start, end) = segment.read_bytes(), record_ends(segment)[-2:]
    sector_end = -(-end // SECTOR_BYTES) * SECTOR_BYTES

    for offset in range(0, len(data), 3):
        flip(segment, offset)
        if offset < start + 16 or end <= offset < sector_end:
            with pytest.raises(CorruptLogError):
                recover(tmp_path)
        else:
            assert recover(tmp_path).tail == (*entries(1, 2), *[last] * (offset >= end))
        segment.write_bytes(data)


def test_wal_recovery_refuses_a_log_with_a_missing_segment(tmp_path: Path) -> None:
    """Only a segment in the middle leaves a gap in the segment numbers."""
    write_log(tmp_path, *([item] for item in entries(1, 20)), segment_bytes_max=300)

    for segment in segments(tmp_path)[1:-1]:
        moved = segment.rename(segment.with_suffix(".away"))
        with pytest.raises(CorruptLogError, match="missing"):
            recover(tmp_path)
        moved.rename(segment)
    assert recover(tmp_path).last_index == 20


def test_wal_recovery_refuses_a_renamed_segment(tmp_path: Path) -> None:
    """A segment's header repeats the numbers in its file name."""
    write_log(tmp_path, entries(1, 3))
    segment = segments(tmp_path)[0]

    for name in ("log-00000001-0000000000000002.seg", "log-00000001-1.seg"):
        renamed = segment.rename(tmp_path / name)
        with pytest.raises(CorruptLogError, match="another's name"):
            recover(tmp_path)
        renamed.rename(segment)


def test_wal_recovery_refuses_well_formed_records_that_break_raft_invariants(
    tmp_path: Path,
) -> None:
    wrong = [
        (None, [entry(5, term=2)]),
        (None, [entry(4, term=2), entry(6, term=2)]),
        (None, [entry(4, term=1)]),
        (None, [entry(4, term=3)]),
        (HardState(3, None), [entry(4, term=3), entry(5, term=2)]),
        (HardState(2, "b" * 16), []),
        (HardState(1, None), []),
        (None, [Entry(4, 2, EntryKind.MEMBERSHIP, b"[{}]")]),
        (None, [Entry(4, 2, EntryKind.MEMBERSHIP, b"[" * 100_000)]),
    ]
    write_log(tmp_path, entries(1, 2))
    append_raw(tmp_path, HardState(2, "a" * 16), [entry(3, term=2)])
    segment = segments(tmp_path)[0]
    data = segment.read_bytes()

    for hard_state, batch in wrong:
        start = append_raw(tmp_path, hard_state, batch)
        with pytest.raises(CorruptLogError, match=f"at byte {start}"):
            recover(tmp_path)
        segment.write_bytes(data)
    assert recover(tmp_path).last_index == 3


def test_wal_recovery_refuses_a_segment_header_with_an_undecodable_vote(tmp_path: Path) -> None:
    """The header's checksum is valid here, so only decoding the vote can reveal the damage."""
    write_log(tmp_path, entries(1, 2))
    segment = segments(tmp_path)[0]
    data = segment.read_bytes()
    fields = data[: wal_format.SEGMENT_HEADER_BYTES - 4]
    wrong = fields[:-64] + b"\x01\xf4" + bytes(62)
    segment.write_bytes(wal_format._with_crc(wrong) + data[len(wrong) + 4 :])

    with pytest.raises(CorruptLogError, match="no member's id"):
        recover(tmp_path)


@pytest.mark.parametrize(("version", "fields_bytes"), [(1, 16), (3, 100)])
def test_wal_of_another_format_version_is_refused_with_advice_to_run_that_version(
    tmp_path: Path, version: int, fields_bytes: int
) -> None:
    """An unknown format is not corruption, so the error must not lead anyone to delete the data."""
    write_log(tmp_path, entries(1, 3))
    segment = segments(tmp_path)[0]
    data = segment.read_bytes()
    header = b"RLOG" + version.to_bytes(4, "big") + b"x" * fields_bytes
    segment.write_bytes(wal_format._with_crc(header) + data[len(header) + 4 :])

    with pytest.raises(UnknownFormatError, match=rf"version {version}.*Start the version"):
        recover(tmp_path)
    segment.write_bytes(data)
    path = tmp_path / "identity.json"
    path.write_bytes(wal_format.encode_identity({"format_version": version, "new": "field"}))
    with pytest.raises(UnknownFormatError, match=rf"identity\.json.*version {version}"):
        recover(tmp_path)


def test_wal_entry_of_an_unknown_kind_is_reported_as_a_version_mismatch(
    tmp_path: Path,
) -> None:
    """The record's checksum is valid, so another version must have written it."""
    write_log(tmp_path, [entry(1)._replace(kind=cast("EntryKind", 9))])

    with pytest.raises(UnknownFormatError, match=r"unknown kind 9.*Start the version"):
        recover(tmp_path)
