"""On a disk with no room for a copy, the state file shrinks in place, in crash-safe steps."""

import errno
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvstore.node.persistence import snapshots, state_db
from kvstore.node.persistence.disk_budget import SAVE_COPIES
from kvstore.node.persistence.snapshots import load_state_from_db_file
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from raft.core.entries import Entry, EntryKind
from raft.core.membership import Membership, Snapshot
from tests.raft.support.clock import SteppedClock
from tests.support.states import (
    NOW,
    copy_directory,
    flush,
    load,
    open_db,
    snapshot,
    state,
    write,
    write_lines,
)

pytestmark = pytest.mark.slow

KEYS = [b"%d" % (number * 7919 % 1000) for number in range(1000)]
FREE_BYTES = 400_000

DELETIONS: dict[str, Callable[[KeyValueStore], object]] = {
    "FLUSHALL": lambda store: write(store, b"FLUSHALL"),
    "FLUSHDB": lambda store: write(store, b"FLUSHDB"),
    "all": lambda store: write(store, b"DEL", *KEYS),
    "every second": lambda store: write(store, b"DEL", *KEYS[::2]),
}


@pytest.fixture(autouse=True)
def no_room_for_the_remaining_data(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop the save after a FLUSHDB from copying the few remaining keys into a new file."""
    monkeypatch.setattr(state_db.StateDb, "_copy_remaining", lambda *_: False)


def saved_store(directory: Path) -> KeyValueStore:
    store = KeyValueStore()
    write_lines(store, f"LEVEL {PROGRAM.level} {PROGRAM.version}", "IN 1 SET other 1")
    write(store, b"MSET", b"", b"", *(arg for key in KEYS for arg in (key, bytes(400))))
    directory.mkdir()
    with open_db(directory) as db:
        flush(store, db)
        db._install_compacted()
    return store


def apply(machine: StoreMachine, *commands: tuple[bytes, ...]) -> int:
    """Offer one log entry for each command, and return how many entries were applied."""
    entries = [
        Entry(index, 1, EntryKind.COMMAND, encode_payload(NOW, argv))
        for index, argv in enumerate(commands, machine.store.applied_index + 1)
    ]
    return len(machine.apply(entries))


def save(machine: StoreMachine) -> None:
    machine.begin_save(Snapshot(machine.store.applied_index, 1, Membership(), 0))()


def size_of(directory: Path) -> int:
    return (directory / "state.db").stat().st_size


def report_free(monkeypatch: pytest.MonkeyPatch, free_bytes: int) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1, free=free_bytes))


@pytest.mark.parametrize("name", DELETIONS)
def test_state_file_shrinks_in_crash_safe_steps_on_a_nearly_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    directory = tmp_path / "node"
    store = saved_store(directory)
    before_bytes, wal_sizes, killed = size_of(directory), list[int](), list[Path]()
    DELETIONS[name](store)
    write(store, b"MSET", KEYS[0], b"small", KEYS[2], bytes(3000))
    report_free(monkeypatch, FREE_BYTES)
    checkpoint = state_db.StateDb._checkpoint

    def measure_and_checkpoint(db: state_db.StateDb) -> None:
        wal_sizes.append(db._wal_bytes())
        killed.append(copy_directory(directory, tmp_path / str(len(killed))))
        checkpoint(db)

    with open_db(directory) as db, monkeypatch.context() as patch:
        patch.setattr(state_db.StateDb, "_checkpoint", measure_and_checkpoint)
        flush(store, db)

    assert size_of(directory) < 0.6 * before_bytes
    assert len(wal_sizes) > 3 and max(wal_sizes) < FREE_BYTES / 2
    expected = state(store)
    for each in (*killed, directory):
        assert state(load(each)) == expected


@pytest.mark.parametrize("free_bytes", [FREE_BYTES, 1 << 40])
def test_flushed_keys_do_not_return_after_an_interrupted_in_place_compaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_bytes: int
) -> None:
    directory = tmp_path / "node"
    store = saved_store(directory)
    write(store, b"FLUSHDB")
    report_free(monkeypatch, FREE_BYTES)

    def fail(name: str) -> None:
        if name == "compaction-step":
            raise OSError(errno.ENOSPC, "no room")

    with open_db(directory) as db, monkeypatch.context() as patch:
        patch.setattr(snapshots, "failpoint", fail)
        with pytest.raises(OSError, match="no room"):
            flush(store, db)
    store = load(directory)
    report_free(monkeypatch, free_bytes)

    write(store, b"MSET", KEYS[0], b"small", KEYS[-1], bytes(30_000))
    with open_db(directory) as db:
        flush(store, db)
        (tmp_path / "snapshot").write_bytes(snapshot(db))

    assert len(store) == 3
    assert state(load(directory)) == state(store)
    assert state(load_state_from_db_file(tmp_path / "snapshot")[1]) == state(store)


def test_old_format_state_file_shrinks_after_flushdb_on_a_nearly_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Old files lack sqlite's auto_vacuum, so they cannot release pages in place."""
    directory = tmp_path / "node"
    store = saved_store(directory)
    with closing(sqlite3.connect(directory / "state.db", isolation_level=None)) as connection:
        connection.executescript("PRAGMA auto_vacuum = NONE; VACUUM")
        assert connection.execute("PRAGMA auto_vacuum").fetchone() == (0,)
    write(store, b"FLUSHDB")
    report_free(monkeypatch, FREE_BYTES)

    with open_db(directory) as db:
        flush(store, db)

    assert size_of(directory) < 100_000
    assert state(load(directory)) == state(store)


def test_unsaved_data_counts_against_the_free_disk_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A fast client must not be able to add more data than the disk can hold."""
    report_free(monkeypatch, FREE_BYTES)
    with open_db(tmp_path) as db:
        machine = StoreMachine(db)
        assert not machine.wants_save

        write(machine.store, b"SET", b"k", bytes(60_000))

        assert machine.bytes_free() <= FREE_BYTES - SAVE_COPIES * 60_000
        assert machine.wants_save
        assert machine.is_busy(0), "entries wait for the save"


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(lambda key: (b"SET", key, bytes(20_000)), id="added"),
        pytest.param(lambda key: (b"COPY", b"large", key), id="copied"),
    ],
)
def test_node_stops_applying_writes_before_they_outgrow_the_free_disk_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: Callable[[bytes], tuple[bytes, ...]]
) -> None:
    """A save needs space for the new rows before it frees that of the old ones."""
    with open_db(tmp_path) as db:
        machine = StoreMachine(db, SteppedClock())
        apply(machine, (b"MSET", b"old", bytes(FREE_BYTES), b"large", bytes(20_000)))
        apply(machine, (b"SET", b"kept", bytes(FREE_BYTES)))
        save(machine)
        report_free(monkeypatch, FREE_BYTES)
        machine.bytes_free()

        count = apply(machine, (b"DEL", b"old"), *map(command, KEYS[:15]))

        assert 3 <= count <= 7
        assert machine.wants_save
        assert machine.is_busy(0)
        save(machine)
        assert not machine.wants_save


@pytest.mark.parametrize(("added", "overwritten"), [(6, 0), (3, 3)])
def test_state_save_is_rolled_back_if_it_would_fill_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, added: int, overwritten: int
) -> None:
    """A save that filled the disk would leave the Raft log no room, even for a DEL."""
    wal, value_bytes = tmp_path / "state.db-wal", FREE_BYTES // 8
    with open_db(tmp_path) as db:
        machine = StoreMachine(db)
        for key in KEYS[:3]:
            write(machine.store, b"SET", key, bytes(value_bytes))
        save(machine)
        before_bytes = size_of(tmp_path)
        for key in KEYS[3 - overwritten : 3 + added]:
            write(machine.store, b"SET", key, b"x" * value_bytes)
        monkeypatch.setattr(
            shutil,
            "disk_usage",
            lambda _: SimpleNamespace(total=1, free=FREE_BYTES - wal.stat().st_size),
        )

        with pytest.raises(OSError, match="too full"):
            save(machine)

        assert (size_of(tmp_path), wal.stat().st_size) == (before_bytes, 0)
        write(machine.store, b"DEL", *KEYS[3:])
        save(machine)
        assert state(db.load()[1]) == state(machine.store)


@pytest.mark.parametrize("deletion", DELETIONS)
def test_deleting_keys_triggers_a_retry_of_a_failed_save(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, deletion: str
) -> None:
    report_free(monkeypatch, FREE_BYTES)
    with open_db(tmp_path) as db:
        machine = StoreMachine(db)
        for key in KEYS:
            write(machine.store, b"SET", key, bytes(200))
        machine.bytes_free()
        with monkeypatch.context() as patch, pytest.raises(OSError, match="full"):
            patch.setattr(db, "save", Mock(side_effect=OSError(errno.ENOSPC, "full")))
            save(machine)
        assert not machine.wants_save_retry
        assert not machine.is_busy(0), "the deletions must get through"

        DELETIONS[deletion](machine.store)

        assert machine.wants_save_retry
        assert machine.is_busy(0)
        save(machine)
        assert not machine.is_busy(0)
