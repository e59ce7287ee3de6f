"""Compaction of the durable log: dropping its front, or resetting it after a snapshot install."""

import errno
import os
import random
import shutil
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from raft.core.entries import Entry, EntryKind, HardState
from raft.core.membership import Member, Membership
from raft.storage.disk import RecoverableDiskError
from raft.storage.wal import RecoveredLog, ReplicationLog
from tests.raft.support.log_files import (
    VOTE,
    PowerLossDisk,
    WatchedDisk,
    entries,
    entry,
    open_log,
    recover,
    segments,
    write_log,
)

SEGMENT_BYTES_MAX = 400


def write_segments(directory: Path, last: int = 40) -> None:
    """Write a log of many segments, with one entry in each record."""
    write_log(
        directory,
        *([item] for item in entries(1, last)),
        segment_bytes_max=SEGMENT_BYTES_MAX,
    )


def first_indexes(directory: Path) -> list[int]:
    """Return the first index of each segment, as given by its file name."""
    return [int(path.stem.rsplit("-", 1)[1], 16) for path in segments(directory)]


# ---- Compacting ----------------------------------------------------------------------------------


def test_wal_compaction_deletes_only_segments_wholly_before_the_index(tmp_path: Path) -> None:
    write_segments(tmp_path)
    starts = first_indexes(tmp_path)
    assert len(starts) > 5

    with open_log(tmp_path) as log:
        for index in range(45):
            expected = max(start for start in starts if start <= max(index, 1))
            assert log.drop_before(index) == log.first_index == expected
            assert first_indexes(tmp_path) == [start for start in starts if start >= expected]
            assert log.last_index == 40
            assert log.read(expected, 40, 1 << 20) == entries(expected, 40)
            assert log.size_bytes == sum(path.stat().st_size for path in segments(tmp_path))
            with pytest.raises(IndexError, match="not in the log"):
                log.read(expected - 1, 40, 1 << 20)
        assert log.drop_before(3) == starts[-1]  # the first index never goes back


def test_compacted_wal_reopens_at_its_new_first_index(tmp_path: Path) -> None:
    old, new = (Membership((Member("a" * 16, name, "h", 1, 2, True),)) for name in ("n", "m"))
    with open_log(tmp_path, segment_bytes_max=SEGMENT_BYTES_MAX) as log:
        log.append(VOTE, [Entry(1, 1, EntryKind.MEMBERSHIP, old.encode()), *entries(2, 9)])
        log.append(HardState(3, None), entries(10, 17, term=2))
        log.append(None, entries(18, 25, term=2))
        log.append(None, [*entries(26, 30, 3), Entry(31, 3, EntryKind.MEMBERSHIP, new.encode())])
        log.append(None, entries(32, 40, term=3))
        assert first_indexes(tmp_path) == [1, 10, 18, 26, 32]

        assert log.drop_before(25) == 18
        assert log._index.term_runs == [(18, 2), (26, 3)]
        log.append(None, entries(41, 42, term=3))
        # The log remembers the term of the last compacted entry, and rejects a lower term.
        with pytest.raises(AssertionError, match="follows one of term 2"):
            log.append(None, [entry(18, term=1)])

    recovered = recover(tmp_path)
    assert recovered == RecoveredLog(
        HardState(3, None),
        first_index=18,
        base_term=2,
        last_index=42,
        term_runs=((18, 2), (26, 3)),
        memberships=((31, new),),
        tail=recovered.tail,
    )
    with open_log(tmp_path) as log:
        assert log.drop_before(26) == 26
        log.append(HardState(4, None), [entry(27, term=4)])
    assert recover(tmp_path).term_runs == ((26, 3), (27, 4))
    assert recover(tmp_path).base_term == 2


def test_wal_compaction_always_keeps_the_last_segment(tmp_path: Path) -> None:
    """The last segment holds the node's term and vote."""
    write_segments(tmp_path)
    *_, before, last = segments(tmp_path)
    before.with_suffix(".seg.torn").write_bytes(b"kept for people as long as its segment")
    with open_log(tmp_path, segment_bytes_max=1) as log:
        log.append(HardState(2, "b" * 16), [])
        assert log.drop_before(41) == log.first_index == 41

    assert segments(tmp_path) != [last]
    assert not list(tmp_path.glob("*.torn"))
    with open_log(tmp_path) as log:
        recovered = log.recovered
        assert recovered == RecoveredLog(HardState(2, "b" * 16), 41, 1, 40, (), (), ())
        log.append(None, [entry(41, term=2)])
    assert recover(tmp_path).tail == (entry(41, term=2),)


@pytest.mark.parametrize("call", ["unlink", "fsync"])
def test_wal_refuses_all_changes_after_a_disk_failure_during_compaction(
    tmp_path: Path, call: str
) -> None:
    write_segments(tmp_path)
    watched = WatchedDisk()
    with open_log(tmp_path, fsync=True, disk=watched.disk()) as log:
        watched.fail[call] = OSError(errno.EIO, "gone")
        with pytest.raises(OSError, match="gone"):
            log.drop_before(20)
        watched.fail.clear()
        changes: list[Callable[[], object]] = [
            lambda: log.append(None, [entry(41)]),
            lambda: log.drop_before(30),
            lambda: log.reset(50, 1),
        ]
        for change in changes:
            with pytest.raises(OSError, match="earlier write"):
                change()

    assert recover(tmp_path).last_index == 40


# ---- Resetting ---------------------------------------------------------------------------------


@pytest.mark.parametrize("index", [0, 1, 7, 39, 40, 41, 1000])
def test_wal_reset_empties_the_log_and_continues_at_the_given_index(
    tmp_path: Path, index: int
) -> None:
    """The given index may lie before, inside or after the old log. The vote is kept."""
    vote = HardState(3, "b" * 16)
    write_segments(tmp_path)
    with open_log(tmp_path) as log:
        log.append(vote, [])
        log.reset(index, min(index, 2))

        assert (log.first_index, log.last_index) == (index + 1, index)
        assert first_indexes(tmp_path) == [index + 1]
        assert log.size_bytes == segments(tmp_path)[0].stat().st_size
        with pytest.raises(IndexError):
            log.read(index, index, 1000)
        with pytest.raises(AssertionError):
            log.append(None, [entry(index, term=3)])
        with pytest.raises(AssertionError):
            log.append(None, [entry(index + 2, term=3)])
    assert recover(tmp_path) == RecoveredLog(vote, index + 1, min(index, 2), index, (), (), ())

    with open_log(tmp_path) as log:
        assert log.drop_before(index + 9) == log.drop_before(1) == index + 1
        log.append(None, entries(index + 1, index + 3, term=3))
    recovered = recover(tmp_path)
    assert recovered.tail == tuple(entries(index + 1, index + 3, term=3))
    assert recovered.term_runs == ((index + 1, 3),)


def test_wal_reset_on_a_full_disk_changes_nothing(tmp_path: Path) -> None:
    write_segments(tmp_path)
    watched = WatchedDisk()
    with open_log(tmp_path, disk=watched.disk()) as log:
        log.append(HardState(3, None), [])
        held = log.first_index, log.last_index
        watched.free_bytes = 0
        with pytest.raises(RecoverableDiskError):
            log.reset(100, 2)
        assert (log.first_index, log.last_index) == held
        assert log.read(held[1], held[1], 1000) == [entry(held[1])]
        watched.free_bytes = sys.maxsize

        log.reset(100, 2)

        assert (log.first_index, log.last_index) == (101, 100)
    assert recover(tmp_path).last_index == 100


# ---- Crashes between any two steps -------------------------------------------------------------


def _outcomes(
    directory: Path, change: Callable[[ReplicationLog], object], *, power_loss: bool
) -> list[RecoveredLog]:
    """Crash ``change`` after 0, 1, 2, ... disk calls, and return the log recovered each time."""
    write_segments(directory / "whole")
    outcomes: list[RecoveredLog] = []
    for calls_max in range(1000):
        copy = directory / str(calls_max)
        shutil.copytree(directory / "whole", copy)
        power, watched = PowerLossDisk(), WatchedDisk()
        disk = power.disk() if power_loss else watched.disk()
        done = False
        with open_log(copy, fsync=True, disk=disk, tail_bytes_max=1 << 20) as log:
            watched.take()
            watched.calls_max = power.syncs_left = calls_max
            with suppress(OSError):
                change(log)
                done = True
        if power_loss:
            power.lose_power(copy, lambda low, _high: low)
        # Recover twice, to check that recovery leaves the files in a consistent state.
        outcomes += [recover(copy), recover(copy)]
        assert outcomes[-1] == outcomes[-2]
        with open_log(copy) as log:
            last = log.last_index + 1
            log.append(None, [entry(last, log.recovered.hard_state.term)])
        assert recover(copy).last_index == last
        if done:
            return outcomes
    raise AssertionError("it never came to an end")


@pytest.mark.slow
@pytest.mark.parametrize("power_loss", [False, True])
def test_crash_during_wal_compaction_loses_no_retained_entry(
    tmp_path: Path, power_loss: bool
) -> None:
    outcomes = _outcomes(tmp_path, lambda log: log.drop_before(30), power_loss=power_loss)

    firsts = [recovered.first_index for recovered in outcomes]
    assert firsts == sorted(firsts)
    assert len(set(firsts)) > 4
    assert 25 < firsts[-1] <= 30
    for recovered in outcomes:
        assert recovered.tail == tuple(entries(recovered.first_index, 40))
        assert recovered.hard_state == VOTE
        assert recovered.base_term == (0 if recovered.first_index == 1 else 1)


@pytest.mark.slow
@pytest.mark.parametrize("power_loss", [False, True])
@pytest.mark.parametrize("index", [20, 100])
def test_wal_reset_is_atomic_across_a_crash(tmp_path: Path, power_loss: bool, index: int) -> None:
    """Recovery must never find a part of the old log, or a log without its vote."""
    outcomes = _outcomes(tmp_path, lambda log: log.reset(index, 1), power_loss=power_loss)

    new = RecoveredLog(VOTE, index + 1, 1, index, (), (), ())
    news = [recovered == new for recovered in outcomes]
    assert news == sorted(news)
    assert set(news) == {False, True}
    for recovered in outcomes:
        if recovered != new:
            assert (recovered.hard_state, recovered.first_index) == (VOTE, 1)
            assert recovered.tail == tuple(entries(1, 40))


@pytest.mark.slow
@pytest.mark.parametrize("power_loss", [False, True])
def test_overwriting_wal_entries_is_atomic_across_a_crash(tmp_path: Path, power_loss: bool) -> None:
    def replace(log: ReplicationLog) -> None:
        log.append(HardState(2, None), entries(4, 6, term=2))

    outcomes = _outcomes(tmp_path, replace, power_loss=power_loss)

    for recovered in outcomes:
        if recovered.hard_state == VOTE:
            assert recovered.tail == tuple(entries(1, 40))
        else:
            assert recovered.tail == (*entries(1, 3), *entries(4, 6, term=2))
    assert outcomes[0] != outcomes[-1]


# ---- Readers -----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.usefixtures("restless_threads")
def test_wal_read_is_consistent_while_another_thread_changes_the_log(
    tmp_path: Path,
) -> None:
    """Each read must see the log as of one moment, without gaps or decreasing terms."""
    seed = 11
    rng = random.Random(seed)
    done = threading.Event()

    def read_on(log: ReplicationLog) -> int:
        reads = 0
        while not done.is_set():
            first = log.first_index
            try:
                found = log.read(first, first + 15, 1 << 20)
            except IndexError as error:
                assert "the log" in str(error)  # the entry was just truncated or compacted
                continue
            terms = [item.term for item in found]
            assert found == [entry(first + i, term) for i, term in enumerate(terms)], f"{seed=}"
            assert len(found) == 16
            assert terms == sorted(terms)
            reads += 1
        return reads

    with open_log(tmp_path, segment_bytes_max=2000) as log, ThreadPoolExecutor() as pool:
        log.append(VOTE, entries(1, 20))
        readers = [pool.submit(read_on, log) for _ in range(2)]
        try:
            for term in range(2, 2000):
                first, last = log.first_index, log.last_index
                replaced = rng.randint(max(first, last - 20), last + 1)
                middle = rng.randint(replaced, last + 5)
                log.append(HardState(term, None), entries(replaced, middle, term))
                log.append(None, entries(middle + 1, last + 5, term))
                if rng.random() < 0.3:
                    log.drop_before(last - 10)
                if rng.random() < 0.01:
                    log.reset(last + 100, term)
        finally:
            done.set()
        assert all(reader.result() > 0 for reader in readers)


def test_wal_leaks_no_files_or_descriptors_as_segments_rotate(tmp_path: Path) -> None:
    """A log that runs for years must not collect files or file descriptors."""
    with open_log(tmp_path, segment_bytes_max=500) as log:
        log.append(VOTE, [])
        open_files = []
        for first in range(1, 1000, 5):
            log.append(None, entries(first, first + 4))
            log.drop_before(first)
            open_files.append(len(os.listdir("/proc/self/fd")))
        assert len(log._index._firsts) < 10
        assert log.size_bytes < 2000

    assert max(open_files) - min(open_files) <= 2
    assert len(segments(tmp_path)) <= 3
    assert recover(tmp_path).last_index == 1000
