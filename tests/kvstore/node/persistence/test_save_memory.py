"""The memory that a save takes: old values, batches, and the names of unsaved rows."""

import itertools
import threading
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from kvstore.node.persistence import background_work, compaction, saves, state_db
from kvstore.node.persistence.row_writer import coalesce_slices
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.store.data.engine.dirty_rows import SLICE_BYTES_MAX
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.store import FLUSH_ROWS_MAX, Flush, KeyValueStore
from kvstore.version import PROGRAM
from raft.core.entries import Entry, EntryKind
from raft.core.membership import Membership, Snapshot
from raft.driver.snapshots import Snapshotter
from raft.storage.disk_health import DISK_WARNING_BYTES
from raft.util.clock import REAL_CLOCK, Clock

LOCK = threading.Lock()


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[StoreMachine]:
    file = StateDb(tmp_path, fsync=False)
    machine = StoreMachine(file)
    apply(machine.store, b"LEVEL", b"%d" % PROGRAM.level, PROGRAM.version.encode())
    assert machine.level == PROGRAM.level
    yield machine
    file.close()


def apply(store: KeyValueStore, *argv: bytes) -> None:
    store.apply(store.applied_index + 1, encode_payload(1, argv))


def set_all(store: KeyValueStore, count: int, value: bytes) -> None:
    for number in range(count):
        apply(store, b"SET", b"%d" % number, value)


def copied_bytes(flush: Flush) -> int:
    return sum(table.copied_bytes for table in flush.keys)


def test_background_save_frees_the_old_values_of_overwritten_keys_as_it_goes(
    machine: StoreMachine,
) -> None:
    store, old = machine.store, bytes(50_000)
    set_all(store, 10, old)
    flush = store.begin_flush()
    batches = flush.slices(LOCK, 4)
    next(batches)

    set_all(store, 10, b"new")
    assert copied_bytes(flush) // len(old) == 6
    assert [row[-1] for row in next(batches).rows] == [old] * 4
    assert copied_bytes(flush) // len(old) == 2


def test_retried_save_is_not_affected_by_a_concurrent_overwrite(
    machine: StoreMachine,
) -> None:
    store = machine.store
    set_all(store, 1, b"old")
    list(store.begin_flush().slices(LOCK))
    store.end_flush(saved=False)
    flush = store.begin_flush()

    set_all(store, 1, b"new")

    assert [row[-1] for row in next(flush.slices(LOCK)).rows] == [b"old"]


@pytest.mark.parametrize("is_saved", [False, True])
def test_background_save_does_not_copy_a_large_value_that_is_already_on_disk(
    machine: StoreMachine, is_saved: bool
) -> None:
    store = machine.store
    set_all(store, 1, bytes(200_000))
    if is_saved:
        store.begin_flush()
        store.end_flush(saved=True)
    flush = store.begin_flush()

    apply(store, b"DEL", b"0")

    assert copied_bytes(flush) // 200_000 == (not is_saved)


def test_large_values_are_saved_in_small_batches(machine: StoreMachine) -> None:
    set_all(machine.store, 200, bytes(50_000))

    batches = coalesce_slices(machine.store.begin_flush().slices(LOCK))

    assert max(len(batch.rows) for batch in batches) * 50_000 < 4 * SLICE_BYTES_MAX


def test_writes_are_throttled_while_a_running_save_uses_too_much_memory(
    machine: StoreMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.saves.memory_bytes_max = 100_000
    set_all(machine.store, 10, bytes(50_000))
    save = machine.begin_save(Snapshot(machine.store.applied_index, 1, Membership(), 0))
    entries = [Entry(1, 1, EntryKind.COMMAND, bytes(saves.THROTTLED_BYTES_PER_S // 8))]
    wait = mock.Mock()
    monkeypatch.setattr(machine.saves._progress, "wait_for", wait)
    assert not machine.is_busy(0)

    set_all(machine.store, 3, b"new")
    assert machine.is_busy(0), "the event loop leaves the entries to raft-applier"
    machine.throttle(entries)
    save()
    machine.throttle(entries)

    wait.assert_called_once_with(mock.ANY, 1 / 8)
    assert not machine.is_busy(0)


def test_many_changed_keys_trigger_an_early_save(machine: StoreMachine) -> None:
    machine.saves.memory_bytes_max = (machine.store.dirty_count + 10) * saves.DIRTY_ROW_BYTES
    disk = mock.Mock(directory=machine.disk.directory, size_bytes=0, bytes_free=lambda: 1 << 40)
    host = mock.Mock(is_disk_almost_full=False)
    snapshotter = Snapshotter("a", disk, machine, host, 1 << 20, REAL_CLOCK)

    set_all(machine.store, 10, b"")
    assert not snapshotter._is_save_due()
    set_all(machine.store, 11, b"")
    assert snapshotter._is_save_due()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("writes_count", "pauses_count"), [(FLUSH_ROWS_MAX // 3, 3), (2 * FLUSH_ROWS_MAX // 3, 0)]
)
def test_background_save_stops_throttling_itself_when_it_falls_behind_new_writes(
    machine: StoreMachine, writes_count: int, pauses_count: int
) -> None:
    store, steps = machine.store, []
    set_all(store, 3 * FLUSH_ROWS_MAX, b"v")
    machine.background.share = 0.5
    machine.background.clock = Clock(lambda: len(steps), thread_cpu_s=lambda: len(steps))

    with mock.patch.object(background_work, "time") as time:
        for batch in machine.saves.pace(store.begin_flush().slices(LOCK)):
            if len(batch.rows) == FLUSH_ROWS_MAX:
                steps.append(batch)
                for number in range(writes_count):
                    apply(store, b"SET", b"%d:%d" % (len(steps), number), b"v")

    assert time.sleep.call_count == pauses_count


@pytest.mark.slow
def test_compaction_waits_for_another_nodes_compaction_unless_overdue(
    machine: StoreMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_db, "_COMPACT_BYTES_MIN", 0)

    def count_saves_until_compaction() -> int:
        for count in range(1, 100):
            set_all(machine.store, 1000 if machine.file_bytes() < 100_000 else 100, bytes(400))
            before_bytes = machine.file_bytes()
            machine.begin_save(Snapshot(machine.store.applied_index, 1, Membership(), 0))()
            if machine.file_bytes() < before_bytes:
                return count
        pytest.fail("it is never compacted")

    count_saves_until_compaction()
    usual_count = count_saves_until_compaction()
    monkeypatch.setattr(background_work.Compactions, "is_another_running", True)

    assert 1.5 * usual_count <= count_saves_until_compaction() <= 2.5 * usual_count


@pytest.mark.slow
@pytest.mark.parametrize("work", ["compaction", "snapshot"])
@pytest.mark.parametrize("situation", ["writes", "idle", "disk fills up", "memory fills up"])
def test_compaction_and_snapshots_yield_to_writes_unless_disk_or_memory_is_low(
    machine: StoreMachine, monkeypatch: pytest.MonkeyPatch, work: str, situation: str
) -> None:
    """Full syncs, manual backups and BGSAVE all begin with a snapshot."""
    store, copy = machine.store, compaction.write_compacted_copy
    monkeypatch.setattr(state_db, "_COMPACT_BYTES_MIN", 0)
    monkeypatch.setattr(state_db, "_COMPACT_FACTOR", 0)
    monkeypatch.setattr(machine._file, "_is_short_of_space", lambda: False)
    readings = itertools.count()
    # This clock jumps a second at each reading, so every step of background work ends at once.
    machine.background.clock = Clock(readings.__next__, thread_cpu_s=readings.__next__)

    def save() -> None:
        machine.begin_save(Snapshot(store.applied_index, 1, Membership(), 0))()

    def write(_pause_s: float = 0) -> None:
        if situation != "idle":
            apply(store, b"SET", b"key", b"value")

    def copy_beside_writes(*args: object) -> None:
        write()
        time.sleep.reset_mock()  # ignore the pauses of the preceding save
        time.sleep.side_effect = write
        if situation == "disk fills up":
            machine.disk.last = machine.disk.last._replace(free_bytes=DISK_WARNING_BYTES)
        if situation == "memory fills up":
            machine.saves.memory_bytes_max = 0
        copy(*args)

    save()  # the first save upgrades the file's format
    set_all(store, 1000, bytes(100))
    if work == "snapshot":
        save()
    machine.background.share = 1 if situation == "idle" else 0.5
    with (
        mock.patch.object(background_work, "time") as time,
        mock.patch.object(compaction, "write_compacted_copy", wraps=copy_beside_writes) as copied,
    ):
        save() if work == "compaction" else machine.open_snapshot().close()

    assert copied.call_count == 1
    assert time.sleep.call_count > 1 if situation == "writes" else not time.sleep.called
    assert len(machine._file.load()[1]) == 1000


def test_larger_dataset_gets_a_larger_cache_while_its_snapshot_is_written(
    machine: StoreMachine,
) -> None:
    machine._file.used_bytes = 160 << 20

    with mock.patch.object(
        compaction, "write_compacted_copy", wraps=compaction.write_compacted_copy
    ) as write_copy:
        machine.open_snapshot().close()

    assert write_copy.call_args.args[2] == 10 << 20
