"""Installing a snapshot: one state in memory at a time, and none is dropped for a damaged one."""

from __future__ import annotations

import gc
import os
import sqlite3
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from pathlib import Path

import pytest

from kvstore.persistence import snapshots
from kvstore.persistence.snapshots import SnapshotReader, load_state_from_db_file
from kvstore.persistence.state_machine import StoreMachine
from kvstore.persistence.state_schema import StateDbError
from kvstore.state.store import KeyValueStore
from kvstore.version import PROGRAM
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
    """Trace allocations, without the garbage collector: a node's old data is frozen."""
    gc.disable()
    yield
    tracemalloc.stop()
    gc.enable()


@pytest.mark.proof
@pytest.mark.usefixtures("traced")
@pytest.mark.parametrize("fill", sample([long_strings, small_strings, one_list], 3))
def test_install_when_the_node_is_full_then_it_never_has_the_data_twice(
    tmp_path: Path, fill: Callable[[KeyValueStore], None]
) -> None:
    """Even if something, such as the script worker's cache, still refers to the old store."""
    state_hash = saved(tmp_path / "node", fill).state_hash
    with open_db(tmp_path / "node") as db:
        data = snapshot(db)
        tracemalloc.start()
        machine = StoreMachine(db)
        machine.local.lazy_free.step()  # as in a node that runs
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


def test_snapshot_when_it_was_damaged_before_it_was_sealed_then_the_old_keys_stay(
    tmp_path: Path,
) -> None:
    """Its checksum is right, so only its rows tell."""
    store, copy = saved(tmp_path / "node", one_key), tmp_path / "copy"
    copy.write_bytes((tmp_path / "node" / "state.db").read_bytes())
    with closing(sqlite3.connect(copy, isolation_level=None)) as connection:
        assert connection.execute("UPDATE key SET value = x'00' WHERE database = 0").rowcount
    with open_db(tmp_path / "node") as db:
        machine = StoreMachine(db)
        with closing(SnapshotReader(header_of(store), os.open(copy, os.O_RDWR))) as reader:
            incoming = machine.receive_snapshot()
            incoming.write(b"".join(reader.chunks()))

        with pytest.raises(StateDbError, match="with the hash"):
            incoming.finish()
        incoming.abort()

        assert state(machine.store) == state(db.load()[1]) == state(store)


def test_load_when_it_fails_then_nobody_gets_at_the_emptied_store_and_the_file_has_the_new_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node exits then. A backup that was being sent is still that of the old state."""
    old = saved(tmp_path / "node", one_key)
    new = saved(tmp_path / "leader", lambda store: write_lines(store, "SET a 1", "SET b 2"))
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
        assert state(db.load()[1]) == state(new)
    assert state(load_state_from_db_file(tmp_path / "backup")[1]) == state(old)
