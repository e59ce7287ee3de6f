"""A snapshot install keeps one state in memory at a time, and rejects damaged snapshots."""

import gc
import os
import sqlite3
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from pathlib import Path

import pytest

from kvstore.node.persistence import snapshots, state_loading
from kvstore.node.persistence.snapshots import SnapshotReader, load_state_from_db_file, read_header
from kvstore.node.persistence.state_machine import StoreMachine, restore_backup
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from raft.core.errors import SnapshotRefusedError
from tests.raft.support.no_files import no_more_files
from tests.support.sampling import sample
from tests.support.states import header_of, open_db, snapshot, state, write, write_lines

pytestmark = pytest.mark.slow

DATA_BYTES = 12 << 20
VALUE_BYTES = 1500


def small_strings(store: KeyValueStore) -> None:
    for number in range(DATA_BYTES // VALUE_BYTES):
        write(store, b"SET", b"%d" % number, bytes(VALUE_BYTES), b"EX", b"1000")


def long_strings(store: KeyValueStore) -> None:
    for number in range(DATA_BYTES // 100_000):
        write(store, b"IN", b"%d" % (number % 2), b"SET", b"%d" % number, bytes(100_000))


def one_list(store: KeyValueStore) -> None:
    write(store, b"RPUSH", b"list", *[bytes(VALUE_BYTES)] * (DATA_BYTES // VALUE_BYTES))


def one_key(store: KeyValueStore) -> None:
    write_lines(store, "SET key value")


def saved(directory: Path, fill: Callable[[KeyValueStore], None]) -> KeyValueStore:
    store = KeyValueStore()
    write_lines(store, f"LEVEL {PROGRAM.level} {PROGRAM.version}")
    fill(store)
    directory.mkdir()
    with open_db(directory) as db:
        begun = store.begin_flush()
        db.save(header_of(store)._replace(membership=b""), begun.slices(nullcontext()))
        store.end_flush(saved=True)
    return store


@pytest.fixture
def traced() -> Iterator[None]:
    """Disable the garbage collector, which in a real node never visits the data loaded at start."""
    gc.disable()
    yield
    tracemalloc.stop()
    gc.enable()


@pytest.mark.proof
@pytest.mark.usefixtures("traced")
@pytest.mark.parametrize("fill", sample([long_strings, small_strings, one_list], 3))
def test_snapshot_install_never_holds_two_copies_of_the_data_in_memory(
    tmp_path: Path, fill: Callable[[KeyValueStore], None]
) -> None:
    """The test keeps a reference to the old store, as the script worker's cache may do."""
    state_hash = saved(tmp_path / "node", fill).state_hash
    with open_db(tmp_path / "node") as db:
        data = snapshot(db)
        tracemalloc.start()
        machine = StoreMachine(db)
        machine.local.lazy_free.step()  # a running node would have done this already
        old, (serving_bytes, _) = machine.store, tracemalloc.get_traced_memory()
        tracemalloc.reset_peak()

        incoming = machine.receive_snapshot()
        incoming.write(data)
        incoming.finish()
        incoming.install()
        incoming.abort()

    assert serving_bytes > DATA_BYTES
    assert tracemalloc.get_traced_memory()[1] < 1.4 * serving_bytes
    assert machine.store is not old and machine.store.state_hash == state_hash


def sealed_after(directory: Path, statement: str) -> bytes:
    """Return a snapshot that ``statement`` has damaged, but whose file checksum is valid."""
    copy = directory / "copy"
    copy.write_bytes((directory / "state.db").read_bytes())
    with closing(sqlite3.connect(copy, isolation_level=None)) as connection:
        connection.execute("PRAGMA journal_mode = DELETE")
        assert connection.execute(statement).rowcount
    with closing(SnapshotReader(read_header(copy), os.open(copy, os.O_RDWR))) as reader:
        return b"".join(reader.chunks())


DAMAGE = (
    "UPDATE key SET value = x'00' WHERE rowid = (SELECT max(rowid) FROM key WHERE database = 0)"
)


def install(machine: StoreMachine, data: bytes) -> None:
    incoming = machine.receive_snapshot()
    try:
        incoming.write(data)
        incoming.finish()
        incoming.install()
    finally:
        incoming.abort()


@pytest.fixture
def passes(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Return a list that grows by one item each time a state file's keys are scanned."""
    seen, key_rows = [], state_loading.key_rows
    monkeypatch.setattr(state_loading, "key_rows", lambda db: seen.append(db) or key_rows(db))
    return seen


@pytest.mark.parametrize("has_data", [False, True])
def test_installing_a_snapshot_reads_the_data_in_a_single_pass(
    tmp_path: Path, passes: list[object], has_data: bool
) -> None:
    new = saved(tmp_path / "leader", lambda store: write_lines(store, "SET a 1", "SET b 2"))
    saved(tmp_path / "node", one_key) if has_data else (tmp_path / "node").mkdir()
    with open_db(tmp_path / "leader") as leader, open_db(tmp_path / "node") as db:
        machine = StoreMachine(db)
        passes.clear()

        install(machine, snapshot(leader))

        assert len(passes) == 1
        assert state(machine.store) == state(db.load()[1]) == state(new)
        assert machine.snapshot_progress is None


def test_restored_backup_is_not_read_a_second_time_at_startup(
    tmp_path: Path, passes: list[object]
) -> None:
    old = saved(tmp_path / "old", one_key)
    with open_db(tmp_path / "old") as db:
        (tmp_path / "backup").write_bytes(snapshot(db))

    with open_db(tmp_path) as db:
        restore_backup(tmp_path / "backup", db)
        machine = StoreMachine(db)

        assert len(passes) == 1
        assert state(machine.store) == state(db.load()[1]) == state(old)


@pytest.mark.parametrize("has_unsaved_write", [False, True])
def test_damaged_snapshot_leaves_the_old_keys_in_memory_and_on_disk(
    tmp_path: Path, has_unsaved_write: bool
) -> None:
    on_disk = saved(tmp_path / "node", one_key)
    saved(tmp_path / "leader", lambda store: write_lines(store, "SET a 1", "SET b 2"))
    with open_db(tmp_path / "node") as db:
        machine = StoreMachine(db)
        if has_unsaved_write:
            write_lines(machine.store, "SET unsaved 1")
        before = state(machine.store)

        with pytest.raises(SnapshotRefusedError, match="with the hash"):
            install(machine, sealed_after(tmp_path / "leader", DAMAGE))

        assert machine.try_lock(0)
        assert state(machine.store) == before
        assert state(db.load()[1]) == state(on_disk)


def test_node_keeps_its_data_in_memory_when_a_damaged_snapshot_is_resent(tmp_path: Path) -> None:
    saved(tmp_path / "node", one_key)
    new = saved(tmp_path / "leader", lambda store: write_lines(store, "SET a 1", "SET b 2"))
    damaged = sealed_after(tmp_path / "leader", DAMAGE)
    with open_db(tmp_path / "leader") as leader, open_db(tmp_path / "node") as db:
        machine = StoreMachine(db)
        with pytest.raises(SnapshotRefusedError):
            install(machine, damaged)
        store = machine.store

        with pytest.raises(SnapshotRefusedError):
            install(machine, damaged)

        assert machine.store is store
        install(machine, snapshot(leader))
        assert state(machine.store) == state(new)


def test_snapshot_install_repairs_a_state_file_with_a_damaged_header(tmp_path: Path) -> None:
    saved(tmp_path / "node", one_key)
    new = saved(tmp_path / "leader", lambda store: write_lines(store, "SET a 1", "SET b 2"))
    with open_db(tmp_path / "leader") as leader, open_db(tmp_path / "node") as db:
        machine = StoreMachine(db)
        db._connection.execute("UPDATE header SET checksum = x'00'")

        install(machine, snapshot(leader))

        assert state(machine.store) == state(db.load()[1]) == state(new)


def test_installed_snapshot_replaces_writes_that_were_not_yet_saved(tmp_path: Path) -> None:
    saved(tmp_path / "node", one_key)
    new = saved(tmp_path / "leader", lambda store: write_lines(store, "SET a 1", "SET b 2"))
    with open_db(tmp_path / "leader") as leader, open_db(tmp_path / "node") as db:
        machine = StoreMachine(db)
        write_lines(machine.store, "SET unsaved 1")

        install(machine, snapshot(leader))

        assert state(machine.store) == state(db.load()[1]) == state(new)


def test_snapshot_install_without_free_file_descriptors_keeps_the_old_keys(tmp_path: Path) -> None:
    old = saved(tmp_path / "node", one_key)
    saved(tmp_path / "leader", lambda store: write_lines(store, "SET a 1", "SET b 2"))
    with open_db(tmp_path / "leader") as leader, open_db(tmp_path / "node") as db:
        machine = StoreMachine(db)
        incoming = machine.receive_snapshot()
        incoming.write(snapshot(leader))
        incoming.finish()

        with no_more_files(), pytest.raises(SnapshotRefusedError, match="unable to open"):
            incoming.install()
        incoming.abort()

        assert state(machine.store) == state(old)


@pytest.mark.proof
@pytest.mark.usefixtures("traced")
def test_rejecting_a_damaged_snapshot_does_not_double_the_memory_use(
    tmp_path: Path,
) -> None:
    saved(tmp_path / "node", small_strings)
    data = sealed_after(tmp_path / "node", DAMAGE)
    with open_db(tmp_path / "node") as db:
        tracemalloc.start()
        machine = StoreMachine(db)
        machine.local.lazy_free.step()  # a running node would have done this already
        serving_bytes, _ = tracemalloc.get_traced_memory()
        tracemalloc.reset_peak()

        with pytest.raises(SnapshotRefusedError):
            install(machine, data)

    assert serving_bytes > DATA_BYTES
    assert tracemalloc.get_traced_memory()[1] < 1.4 * serving_bytes


def test_snapshot_install_that_runs_out_of_memory_keeps_the_old_state_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = saved(tmp_path / "node", one_key)
    saved(tmp_path / "leader", lambda store: write_lines(store, "SET a 1", "SET b 2"))
    with open_db(tmp_path / "leader") as db:
        data = snapshot(db)

    def fail(name: str) -> None:
        if name == "snapshot-loading":
            raise MemoryError

    monkeypatch.setattr(snapshots, "failpoint", fail)
    with open_db(tmp_path / "node") as db:
        machine = StoreMachine(db)
        with closing(machine.open_snapshot()) as backup:
            incoming = machine.receive_snapshot()
            incoming.write(data)
            incoming.finish()

            with pytest.raises(MemoryError):
                incoming.install()
            incoming.abort()

            (tmp_path / "backup").write_bytes(b"".join(backup.chunks()))
        assert not machine.try_lock(60)
        assert state(db.load()[1]) == state(old)
    assert state(load_state_from_db_file(tmp_path / "backup")[1]) == state(old)
