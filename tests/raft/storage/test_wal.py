"""Tests of the write-ahead log on real files: what it stores, reads back and syncs."""

import ctypes
import errno
import os
import subprocess
import sys
import tracemalloc
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from raft.core.entries import ENTRY_OVERHEAD_BYTES, Entry, EntryKind, HardState
from raft.core.membership import Member, Membership
from raft.storage import wal, wal_format
from raft.storage.disk import DiskOps, RecoverableDiskError
from raft.storage.wal import RecoveredLog, ReplicationLog
from raft.storage.wal_format import CorruptLogError, DataDirLockedError
from raft.storage.wal_index import WalIndex
from raft.util.libc import IS_LINUX
from tests.raft.support.log_files import (
    IDENTITY,
    VOTE,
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
from tests.raft.support.no_files import no_more_files
from tests.raft.support.root import ROOT

# ---- Appending and recovering --------------------------------------------------------------------


def test_wal_in_a_new_directory_is_empty(tmp_path: Path) -> None:
    with closing(ReplicationLog(tmp_path / "data" / "node1", fsync=False)) as log:
        assert log.identity is None
        assert log.recovered == RecoveredLog(HardState(0, None), 1, 0, 0, (), (), ())
        with pytest.raises(IndexError):
            log.read(1, 1, 1000)


def test_wal_recovers_everything_that_was_appended(tmp_path: Path) -> None:
    members = Membership((Member("a" * 16, "node1", "127.0.0.1", 6379, 16379, True),))
    membership = Entry(4, 3, EntryKind.MEMBERSHIP, members.encode())
    with open_log(tmp_path) as log:
        log.append(VOTE, [])
        log.append(None, [entry(1), Entry(2, 1, EntryKind.NOOP, b"")])
        log.append(HardState(3, None), [entry(3, term=2), membership])

    with open_log(tmp_path) as log:
        recovered = log.recovered
        everything = log.read(1, 4, 1000)
        assert log.identity == IDENTITY
    assert everything == [
        entry(1),
        Entry(2, 1, EntryKind.NOOP, b""),
        entry(3, term=2),
        membership,
    ]
    assert recovered == RecoveredLog(
        hard_state=HardState(3, None),
        first_index=1,
        base_term=0,
        last_index=4,
        term_runs=((1, 1), (3, 2), (4, 3)),
        memberships=((4, members),),
        tail=tuple(everything),
    )


def test_wal_recovers_the_latest_term_and_vote_without_any_entries(tmp_path: Path) -> None:
    """A follower that votes changes its term and vote without appending an entry."""
    with open_log(tmp_path) as log:
        for term in range(1, 10):
            log.append(HardState(term, None), [])
            log.append(HardState(term, "b" * 16), [])

    assert recover(tmp_path).hard_state == HardState(9, "b" * 16)
    assert recover(tmp_path).last_index == 0


def test_wal_does_not_recover_an_overwritten_membership_entry(tmp_path: Path) -> None:
    membership = Entry(2, 1, EntryKind.MEMBERSHIP, Membership().encode())
    write_log(tmp_path, [entry(1), membership], [entry(2)])

    assert recover(tmp_path).memberships == ()


def test_wal_splits_a_large_batch_into_separately_synced_records(
    tmp_path: Path,
) -> None:
    """Reads fetch whole records, so large records would defeat the size limit of a read."""
    watched = WatchedDisk()
    batch = [entry(index, data=b"x" * (1 << 20)) for index in range(1, 11)]
    with open_log(tmp_path, fsync=True, disk=watched.disk()) as log:
        watched.take()
        log.append(HardState(1, None), batch)
        name = segments(tmp_path)[0].name
        assert watched.take() == 4 * [("pwrite", name), ("fdatasync", name)]
        assert log.read(1, 10, 100 << 20) == batch

    assert recover(tmp_path).last_index == 10


def test_wal_returns_the_newest_version_of_an_overwritten_entry(
    tmp_path: Path,
) -> None:
    """A later segment can start at a lower index, and then overrides the earlier segments."""
    with open_log(tmp_path, segment_bytes_max=300) as log:
        log.append(VOTE, [])
        for first in range(1, 31, 3):
            log.append(None, entries(first, first + 2))
        before = len(segments(tmp_path))
        for term in range(2, 12):
            log.append(HardState(term, None), entries(5, 9, term))
        assert log.read(1, 9, 10_000) == entries(1, 4) + entries(5, 9, term=11)

    assert len(segments(tmp_path)) > before + 2
    with open_log(tmp_path) as log:
        assert log.read(1, 9, 10_000) == entries(1, 4) + entries(5, 9, term=11)
        assert log.recovered.term_runs == ((1, 1), (5, 11))


def test_wal_recovery_loads_only_a_bounded_tail_into_memory(tmp_path: Path) -> None:
    write_log(tmp_path, entries(1, 50), entries(51, 100))
    one_bytes = ENTRY_OVERHEAD_BYTES + len(entry(99).data)

    for tail_bytes_max, count in (
        (0, 0),
        (one_bytes, 0),  # entry 100 is one byte longer than entry 99
        (one_bytes + 1, 1),
        (10 * one_bytes + 1, 10),
        (10 * one_bytes, 9),
        (1 << 20, 100),
    ):
        with open_log(tmp_path, tail_bytes_max=tail_bytes_max) as log:
            assert log.recovered.tail == tuple(entries(101 - count, 100))


def test_wal_refuses_an_append_that_breaks_raft_invariants(tmp_path: Path) -> None:
    """Such an append can only come from a bug, and must not reach the disk."""
    write_log(tmp_path, entries(1, 3))
    append_raw(tmp_path, HardState(2, "a" * 16), [entry(4, term=2)])
    size_bytes = segments(tmp_path)[0].stat().st_size
    wrong: list[tuple[HardState | None, list[Entry]]] = [
        (None, [entry(6, term=2)]),  # a gap
        (None, [entry(0)]),
        (None, [entry(5, term=2), entry(7, term=2)]),  # a gap inside the batch
        (None, [entry(5, term=3)]),  # a term that is newer than the saved term
        (None, [entry(5, term=1)]),  # a decreasing term
        (HardState(3, None), [entry(5, term=3), entry(6, term=2)]),
        (HardState(1, None), []),
        (HardState(2, "b" * 16), []),  # a second vote in a term
        (HardState(2, None), []),  # a vote that is taken back
    ]

    with open_log(tmp_path) as log:
        for hard_state, batch in wrong:
            with pytest.raises(AssertionError):
                log.append(hard_state, batch)
        assert segments(tmp_path)[0].stat().st_size == size_bytes
        log.append(None, [entry(5, term=2)])
    assert recover(tmp_path).last_index == 5


# ---- Reading -----------------------------------------------------------------------------------


def test_wal_read_stops_at_the_byte_limit_but_returns_at_least_one_entry(tmp_path: Path) -> None:
    with open_log(tmp_path, segment_bytes_max=200) as log:
        log.append(VOTE, entries(1, 9))
        for item in entries(10, 30):
            log.append(None, [item])
        one_bytes = ENTRY_OVERHEAD_BYTES + len(entry(10).data)

        assert log.read(10, 30, 0) == [entry(10)]
        assert log.read(10, 30, one_bytes) == [entry(10)]
        assert log.read(2, 9, 2 * one_bytes - 1) == entries(2, 3)
        assert log.read(9, 12, 10_000) == entries(9, 12)
        assert log.read(5, 5, 10_000) == [entry(5)]


def test_wal_read_detects_corruption_that_happens_after_opening(tmp_path: Path) -> None:
    """Checksums are verified on every read, not only during recovery."""
    write_log(tmp_path, entries(1, 3))
    segment = segments(tmp_path)[0]
    start, end = record_ends(segment)[-2:]
    with open_log(tmp_path) as log:
        for offset in range(start, end):
            flip(segment, offset)
            with pytest.raises(CorruptLogError, match=segment.name):
                log.read(1, 3, 1000)
            flip(segment, offset)
        assert log.read(1, 3, 1000) == entries(1, 3)


# ---- Identity ----------------------------------------------------------------------------------


def test_member_identity_survives_reopening_the_wal(tmp_path: Path) -> None:
    """A member can get its cluster id later, and keeps its member id when it does."""
    unfounded = IDENTITY._replace(cluster_id="")
    with closing(ReplicationLog(tmp_path, fsync=False)) as log:
        log.save_identity(unfounded)
    with open_log(tmp_path) as log:
        assert log.identity == unfounded
        log.save_identity(IDENTITY)
        with pytest.raises(AssertionError):
            log.save_identity(IDENTITY._replace(member_id="b" * 16))

    with open_log(tmp_path) as log:
        assert log.identity == IDENTITY


@pytest.mark.parametrize(
    "content", [b"", b"{", b"[]", b"{}", b"null", b"\xff", b"7", b"[" * 100_000]
)
def test_wal_refuses_to_open_with_a_corrupt_identity_file(tmp_path: Path, content: bytes) -> None:
    """A member that has lost its identity must not vote under a new one."""
    write_log(tmp_path, [entry(1)])
    (tmp_path / "identity.json").write_bytes(content)

    with pytest.raises(CorruptLogError, match=r"identity\.json"):
        recover(tmp_path)


@pytest.mark.parametrize("begins_anew", [False, True])
def test_wal_refuses_to_open_without_its_identity_file(tmp_path: Path, begins_anew: bool) -> None:
    """Without an identity, nobody knows whose vote the log holds. A reset log holds one too."""
    write_log(tmp_path, entries(1, 5))
    if begins_anew:
        with open_log(tmp_path) as log:
            log.reset(50, 1)
    (tmp_path / "identity.json").unlink()

    with pytest.raises(CorruptLogError, match=r"identity\.json.*identity is missing"):
        recover(tmp_path)


def test_existing_member_refuses_to_start_if_its_log_is_missing(tmp_path: Path) -> None:
    """A member that lost its log could vote a second time in a term."""
    write_log(tmp_path, [entry(1)])
    segment = segments(tmp_path)[0]

    segment.write_bytes(b"")
    with pytest.raises(CorruptLogError, match="not a segment"):
        recover(tmp_path)
    segment.unlink()
    with pytest.raises(CorruptLogError, match="log of this member is missing"):
        recover(tmp_path)


def test_wal_starts_fresh_after_a_crash_during_its_creation(tmp_path: Path) -> None:
    """The first segment is created before the identity file, and a crash can come in between."""
    ReplicationLog(tmp_path, fsync=False).close()
    segment = segments(tmp_path)[0]
    header = segment.read_bytes()

    for length in range(len(header) + 1):
        segment.write_bytes(header[:length])
        with closing(ReplicationLog(tmp_path, fsync=False)) as log:
            assert log.identity is None
            with pytest.raises(AssertionError):
                log.append(VOTE, [])
        assert segment.read_bytes() == header


# ---- Syncs and failures ------------------------------------------------------------------------


def test_wal_append_costs_one_write_and_one_sync(tmp_path: Path) -> None:
    watched = WatchedDisk()
    with open_log(tmp_path, fsync=True, disk=watched.disk()) as log:
        name = segments(tmp_path)[0].name
        watched.take()

        log.append(VOTE, entries(1, 100))
        assert watched.take() == [("pwrite", name), ("fdatasync", name)]
        log.append(HardState(2, None), [])
        assert watched.take() == [("pwrite", name), ("fdatasync", name)]
        log.append(None, [])
        assert watched.take() == []


@pytest.mark.skipif(not IS_LINUX, reason="Linux has it")
@pytest.mark.parametrize("python_has_flag", [True, False], ids=["os.pwritev", "C library"])
def test_wal_uses_synchronous_writes_where_supported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, python_has_flag: bool
) -> None:
    """Some builds of Python lack ``os.RWF_DSYNC``, so there are two ways to the system call."""
    rwf_dsync = 2  # from <linux/fs.h>
    flags: list[int] = []

    def write(fd: int, data: bytes, offset: int, flag: int) -> int:
        flags.append(flag)
        is_first = len(flags) == 1  # make the first write a short one
        return os.pwrite(fd, data[:50] if is_first else data, offset)

    def pwritev(fd: int, buffers: list[bytes], offset: int, flag: int = 0) -> int:
        return write(fd, b"".join(buffers), offset, flag)

    def pwritev2(fd: int, iovec: ctypes.Structure, _count: int, offset: int, flag: int) -> int:
        address = ctypes.c_void_p.from_buffer(iovec)
        return write(fd, ctypes.string_at(address, iovec.length), offset, flag)

    if python_has_flag:
        monkeypatch.setattr(os, "RWF_DSYNC", rwf_dsync, raising=False)
        monkeypatch.setattr(os, "pwritev", pwritev)
    else:
        monkeypatch.delattr(os, "RWF_DSYNC", raising=False)
        monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: SimpleNamespace(pwritev2=pwritev2))
    # ext4's magic number
    monkeypatch.setattr("raft.storage.disk.file_system_type", lambda _path: 0xEF53)
    with open_log(tmp_path, fsync=True) as log:
        flags.clear()
        log.append(VOTE, entries(1, 3))
        log.append(None, [entry(4)])

    assert flags == [rwf_dsync] * 3
    assert recover(tmp_path).last_index == 4


def test_wal_append_reuses_preallocated_space(tmp_path: Path) -> None:
    """The file grows only when a write passes the preallocated zeros, even after a restart."""
    zeros_bytes = wal._PREALLOCATE_BYTES
    segment_bytes_max = 2 * zeros_bytes + 20_000
    data_bytes = {2: zeros_bytes - 1000, 4: 2000, 5: zeros_bytes - 3000, 6: 3000}
    sizes_bytes: list[int] = []
    written_bytes: list[int] = []

    def pwrite(fd: int, data: bytes, offset: int) -> int:
        written_bytes.append(len(data))
        return os.pwrite(fd, data, offset)

    for indexes in (range(1, 3), range(3, 8)):
        with open_log(tmp_path, segment_bytes_max=segment_bytes_max, disk=DiskOps(pwrite)) as log:
            written_bytes.clear()
            for index in indexes:
                log.append(VOTE, [entry(index, data=b"x" * data_bytes.get(index, 0))])
                sizes_bytes.append(segments(tmp_path)[0].stat().st_size)

    assert written_bytes[0] < 200
    assert len(written_bytes) == 5
    assert [size_bytes / zeros_bytes for size_bytes in sizes_bytes[:5]] == [1, 1, 1, 2, 2]
    assert sizes_bytes[5:] == [segment_bytes_max] * 2
    assert recover(tmp_path).last_index == 7


def test_wal_does_not_preallocate_after_a_large_record(tmp_path: Path) -> None:
    """For large records, writing the zeros would cost more than it saves."""
    with open_log(tmp_path) as log:
        for index in range(1, 4):
            log.append(VOTE, [entry(index, data=b"x" * 100_000)])

            assert segments(tmp_path)[0].read_bytes().endswith(b"x")
            assert log.size_bytes == segments(tmp_path)[0].stat().st_size
        log.append(None, [entry(4)])
        assert log.size_bytes == 2 * wal._PREALLOCATE_BYTES
    assert recover(tmp_path).last_index == 4


def test_wal_syncs_nothing_when_fsync_is_off(tmp_path: Path) -> None:
    watched = WatchedDisk()
    with open_log(tmp_path, fsync=False, disk=watched.disk(), segment_bytes_max=200) as log:
        for item in entries(1, 10):
            log.append(VOTE, [item])

    assert {call for call, _name in watched.calls} == {"pwrite", "rename"}


def test_new_wal_segment_is_durable_before_its_first_record(
    tmp_path: Path,
) -> None:
    watched = WatchedDisk()
    with open_log(tmp_path, fsync=True, disk=watched.disk(), segment_bytes_max=100) as log:
        log.append(VOTE, [entry(1)])
        watched.take()
        log.append(None, [entry(2)])
        name = segments(tmp_path)[-1].name

    assert len(segments(tmp_path)) == 2
    assert watched.take() == [
        ("pwrite", name),
        ("fdatasync", name),
        ("fsync", tmp_path.name),
        ("pwrite", name),
        ("fdatasync", name),
    ]


def test_saving_the_identity_syncs_the_file_and_its_directory(tmp_path: Path) -> None:
    """The order is: write a temporary file, sync it, rename it, and sync the directory."""
    watched = WatchedDisk()
    with closing(ReplicationLog(tmp_path / "node1", disk=watched.disk())) as log:
        name = segments(tmp_path / "node1")[0].name
        assert watched.take() == [
            ("fsync", tmp_path.name),  # makes the new data directory's name durable
            ("pwrite", name),
            ("fdatasync", name),
            ("fsync", "node1"),
            ("fsync", "node1"),
        ]
        log.save_identity(IDENTITY)

    temporary = "identity.json.tmp"
    assert watched.take() == [
        ("pwrite", temporary),
        ("fdatasync", temporary),
        ("rename", "identity.json"),
        ("fsync", "node1"),
    ]


def test_opening_the_wal_rewrites_and_syncs_its_tail(tmp_path: Path) -> None:
    """A killed process may have left the log's tail only in the page cache.

    A sync alone is not enough, because a failed fsync can mark the pages as clean. Source: Rebello,
    ATC 2020.
    """
    write_log(tmp_path, *([item] for item in entries(1, 5)), segment_bytes_max=200)
    first, last = segments(tmp_path)[0].name, segments(tmp_path)[-1].name
    contents = [path.read_bytes() for path in segments(tmp_path)]
    watched = WatchedDisk()
    with open_log(tmp_path, fsync=True, disk=watched.disk()):
        calls = watched.take()

    assert calls[0] == ("fdatasync", first)
    assert calls[-3:] == [("pwrite", last), ("fdatasync", last), ("fsync", tmp_path.name)]
    assert [path.read_bytes() for path in segments(tmp_path)] == contents


@pytest.mark.parametrize(
    ("call", "code", "segment_bytes_max"),
    [
        ("pwrite", errno.EIO, 1 << 20),
        ("fdatasync", errno.EIO, 1 << 20),
        ("fdatasync", errno.ENOSPC, 1 << 20),
        # With 100-byte segments, the failure hits while the append creates a new segment.
        ("fdatasync", errno.EIO, 100),
        ("fsync", errno.EIO, 100),
    ],
)
def test_wal_refuses_all_appends_after_a_disk_failure(
    tmp_path: Path, call: str, code: int, segment_bytes_max: int
) -> None:
    """A failed write or sync is final, even if the next one would succeed."""
    watched = WatchedDisk()
    with open_log(
        tmp_path, fsync=True, disk=watched.disk(), segment_bytes_max=segment_bytes_max
    ) as log:
        log.append(VOTE, entries(1, 2))
        watched.fail[call] = OSError(code, os.strerror(code))
        with pytest.raises(OSError, match=os.strerror(code)):
            log.append(None, [entry(3)])
        watched.fail.clear()
        watched.take()

        for _ in range(2):
            with pytest.raises(OSError, match="earlier write"):
                log.append(None, [entry(3)])
        with pytest.raises(OSError, match="earlier write"):
            log.save_identity(IDENTITY)
        assert watched.take() == []
        assert log.read(1, 2, 1000) == entries(1, 2)
        with pytest.raises(IndexError):  # the failed entry never became durable
            log.read(3, 3, 1000)

    assert recover(tmp_path).tail[:2] == tuple(entries(1, 2))


@pytest.mark.parametrize("taken_bytes", [0, 5, 512, 1500])
@pytest.mark.parametrize(
    ("refused", "code"), [(1, errno.ENOSPC), (2, errno.EDQUOT), (3, errno.EROFS)]
)
@pytest.mark.parametrize("segment_bytes_max", [4000, 7000, 1 << 20])
@pytest.mark.slow
def test_wal_is_intact_after_retrying_an_append_that_hit_a_full_disk(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    taken_bytes: int,
    refused: int,
    code: int,
    segment_bytes_max: int,
) -> None:
    """Part of the failed record may be on disk, and the retry may start at an earlier entry."""
    monkeypatch.setattr(wal, "_RECORD_SPLIT_BYTES", 2500)
    batch = [entry(index, 5, bytes([index]) * 1000) for index in range(2, 8)]
    calls = -100

    def pwrite(fd: int, data: bytes, offset: int) -> int:
        nonlocal calls
        calls += 1
        if calls == refused and taken_bytes:
            return os.pwrite(fd, data[:taken_bytes], offset)
        if calls in (refused, refused + 1):
            raise OSError(code, "no room")
        return os.pwrite(fd, data, offset)

    with open_log(
        tmp_path, fsync=True, disk=DiskOps(pwrite), segment_bytes_max=segment_bytes_max
    ) as log:
        log.append(VOTE, [entry(1)])
        calls = 0
        is_taken = False
        while not is_taken:
            with suppress(RecoverableDiskError):
                log.append(HardState(5, "n2"), batch)
                is_taken = True
            assert log.read(1, 1, 1000) == [entry(1)]
        assert calls > refused
        assert log.read(2, 7, 100_000) == batch

    assert recover(tmp_path).tail == (entry(1), *batch)
    assert recover(tmp_path).hard_state == HardState(5, "n2")
    with open_log(tmp_path) as log:
        log.drop_before(3)
    assert recover(tmp_path).tail[-5:] == tuple(batch[1:])


def test_wal_append_can_be_retried_after_running_out_of_file_descriptors(
    tmp_path: Path,
) -> None:
    """Clients can use up all file descriptors. Operations that need no new file still work."""
    with open_log(tmp_path, segment_bytes_max=300) as log:
        log.append(VOTE, entries(1, 20))
        with no_more_files():
            log.drop_before(10)
            with pytest.raises(RecoverableDiskError, match="Too many open files"):
                log.append(None, [entry(21, data=b"x" * 300)])
        log.append(None, [entry(21, data=b"x" * 300)])
        assert log.last_index == 21

    assert recover(tmp_path).tail[-1] == entry(21, data=b"x" * 300)


def test_wal_falls_back_to_write_and_fdatasync_when_a_synced_write_hits_enospc(
    tmp_path: Path,
) -> None:
    """The error does not say whether the write or the sync failed, so both are repeated."""
    watched = WatchedDisk()
    calls: list[str] = []

    def pwrite_durably(fd: int, data: bytes, offset: int) -> int:
        calls.append("both")
        raise OSError(errno.ENOSPC, "no room, or no sync")

    disk = replace(watched.disk(), pwrite_durably=pwrite_durably)
    with open_log(tmp_path, fsync=True, disk=disk) as log:
        log.append(VOTE, [entry(1)])
        assert (calls, watched.take()[-2:]) == (
            ["both"],
            [("pwrite", segments(tmp_path)[0].name), ("fdatasync", segments(tmp_path)[0].name)],
        )
        watched.fail["fdatasync"] = OSError(errno.ENOSPC, "no sync")
        with pytest.raises(OSError, match="no sync"):
            log.append(None, [entry(2)])
        with pytest.raises(OSError, match="earlier write"):
            log.append(None, [entry(2)])


def test_wal_does_not_retry_a_synced_write_that_hits_eio(
    tmp_path: Path,
) -> None:
    """After an I/O error, a later successful sync does not prove that the data is on disk."""
    watched = WatchedDisk()

    def pwrite_durably(fd: int, data: bytes, offset: int) -> int:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    disk = replace(watched.disk(), pwrite_durably=pwrite_durably)
    with open_log(tmp_path, fsync=True, disk=disk) as log:
        watched.take()

        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            log.append(VOTE, [entry(1)])

        assert watched.take() == []
        with pytest.raises(OSError, match="earlier write"):
            log.append(VOTE, [entry(1)])
        assert log.hard_state == HardState(0, None)


def test_wal_finishes_a_partial_write_before_syncing(tmp_path: Path) -> None:
    """A write call may write fewer bytes than it was given."""
    watched = WatchedDisk()
    watched.short_bytes = 7
    with open_log(tmp_path, fsync=True, disk=watched.disk(), segment_bytes_max=400) as log:
        log.append(VOTE, entries(1, 5))
        calls = [call for call, _name in watched.take()]

    assert calls.count("pwrite") > 10
    assert calls[-2:] == ["pwrite", "fdatasync"]
    assert recover(tmp_path).tail == tuple(entries(1, 5))


# ---- The lock ----------------------------------------------------------------------------------


def test_wal_cannot_be_opened_twice_in_one_process(tmp_path: Path) -> None:
    with open_log(tmp_path), pytest.raises(DataDirLockedError, match=f"pid {os.getpid()}"):
        ReplicationLog(tmp_path)

    with open_log(tmp_path) as log:
        assert log.identity == IDENTITY


def test_wal_is_locked_until_the_process_that_opened_it_dies(tmp_path: Path) -> None:
    """The error names the process that holds the lock. Killing that process frees the lock."""
    program = (
        "import sys; from pathlib import Path; from raft.storage.wal import ReplicationLog;"
        "log = ReplicationLog(Path(sys.argv[1])); print('open', flush=True); sys.stdin.read()"
    )
    command = [sys.executable, "-c", program, str(tmp_path)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=ROOT, stdin=pipe, stdout=pipe) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == b"open\n"
            with pytest.raises(DataDirLockedError, match=f"pid {process.pid}"):
                ReplicationLog(tmp_path)
        finally:
            process.kill()

    with open_log(tmp_path) as log:
        log.append(VOTE, [entry(1)])


# ---- Size --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_write_ahead_log_needs_under_30_bytes_of_memory_per_write() -> None:
    count = 20_000
    tracemalloc.start()
    try:
        index = WalIndex()
        for i in range(1, count + 1):
            index.add(VOTE, [entry(i)], 1, i * 137, 137)
        used_bytes, _peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert index.last == count
    assert used_bytes < 30 * count


@pytest.mark.parametrize("read_bytes", [16, 100, 1000])
def test_wal_recovery_reads_records_larger_than_its_read_buffer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, read_bytes: int
) -> None:
    write_log(tmp_path, entries(1, 40), [entry(41)], entries(42, 43), [entry(44, data=b"x" * 3000)])
    monkeypatch.setattr(wal_format, "_READ_BYTES", read_bytes)

    recovered = recover(tmp_path)
    assert recovered.tail[:-1] == tuple(entries(1, 43))
    assert recovered.last_index == 44
