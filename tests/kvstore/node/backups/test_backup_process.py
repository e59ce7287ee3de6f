"""Backups are verified a few keys at a time, and scheduled backups are made in a child process."""

import os
import signal
import sqlite3
import subprocess
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from kvstore.node.backups.backup_process import back_up_in_child
from kvstore.node.persistence import state_loading, state_schema
from kvstore.node.persistence.compaction import Erase
from kvstore.node.persistence.snapshots import StateCopy, verify_backup
from kvstore.node.persistence.state_schema import StateDbError
from kvstore.store.data.engine.dirty_rows import KeyRow
from kvstore.store.state.store import KeyValueStore
from kvstore.system.background_process import start_module
from kvstore.version import PROGRAM
from raft.core.errors import StateError
from tests.support.in_process.prompt_node import agree_on
from tests.support.states import flush, header_of, open_db, small_blocks, snapshot, write_lines


@pytest.fixture
def store(tmp_path: Path) -> KeyValueStore:
    """Return a store with blocks, expiries and two databases, backed up in ``tmp_path``."""
    store = KeyValueStore()
    with small_blocks(), open_db(tmp_path) as db:
        agree_on(store, PROGRAM.level)
        write_lines(store, "SET moved 1", "MOVE moved 3")
        for n in range(30):
            write_lines(store, f"SET k{n} v EX 100", f"RPUSH list {n}", f"ZADD set {n} m{n}")
        flush(store, db)
        (tmp_path / "backup").write_bytes(snapshot(db))
    assert len(store.databases[3]) == 1
    return store


def test_backup_verification_loads_only_a_few_keys_at_a_time(
    store: KeyValueStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts, load = [], KeyValueStore.load

    def count_rows(
        index: int, stamp_ms: int, keys: Mapping[int, Iterable[KeyRow]], *args: Any, **named: Any
    ) -> KeyValueStore:
        tables = {number: [*rows] for number, rows in keys.items()}
        counts.append(sum(map(len, tables.values())))
        return load(index, stamp_ms, tables, *args, **named)

    monkeypatch.setattr(KeyValueStore, "load", count_rows)
    monkeypatch.setattr(state_loading, "_VERIFY_ROWS_MAX", 4)

    assert verify_backup(tmp_path / "backup") == header_of(store)
    assert max(counts) == 4 and sum(counts) > len(store)


@pytest.mark.parametrize(
    "change",
    [
        "UPDATE key SET version = version + 1 WHERE key = CAST('k29' AS BLOB)",
        "UPDATE key SET database = 4 WHERE database = 3",
        "UPDATE key SET database = 99 WHERE database = 3",
        "UPDATE key SET value = 7 WHERE database = 3",
        "DELETE FROM key WHERE rowid = (SELECT max(rowid) FROM key WHERE database = 17)",
    ],
)
def test_backup_verification_rejects_a_corrupt_row_as_a_restore_does(
    store: KeyValueStore, tmp_path: Path, change: str
) -> None:
    path = tmp_path / "state.db"
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        assert connection.execute(change).rowcount == 1

    for check in (state_loading.load, state_loading.verify):
        with (
            closing(state_schema.connect(path, "mode=ro&immutable=1")) as connection,
            pytest.raises(StateDbError),
        ):
            check(connection, path, "")


@pytest.mark.slow
def test_node_leaves_the_copying_of_keys_for_a_backup_to_a_child_process(
    tmp_path: Path,
) -> None:
    store, path, steps = KeyValueStore(), tmp_path / "backup", list[int]()
    with open_db(tmp_path) as db:
        agree_on(store, PROGRAM.level)
        for count in (1, 1000):
            write_lines(store, *(f"SET k{n} v" for n in range(count)))
            flush(store, db)
            on_step = Mock(return_value=0)
            db._connection.set_progress_handler(on_step, 10)
            with patch.object(os, "pread", wraps=os.pread) as read:
                back_up_in_child(path, db.pause_saves(), threading.Event())
            db._connection.set_progress_handler(None, 0)
            steps.append(on_step.call_count)

            assert not read.called
            with closing(db.open_snapshot(erase=Erase.ROWS_AND_BACKLOG)) as reader:
                assert path.read_bytes() == b"".join(reader.chunks())
    assert max(steps) < 100  # copying in the node would take several SQLite steps per key


@pytest.mark.slow
def test_backup_completes_even_if_the_state_file_changes_after_it_was_copied(
    store: KeyValueStore, tmp_path: Path
) -> None:
    @contextmanager
    def pause_saves() -> Iterator[StateCopy]:
        with open_db(tmp_path) as db, db.pause_saves() as copy:
            yield copy
        copy.source.write_bytes(b"")

    back_up_in_child(tmp_path / "made", pause_saves(), threading.Event())

    assert verify_backup(tmp_path / "made") == header_of(store)
    assert {path.name for path in tmp_path.iterdir()} == {"state.db", "backup", "made"}


@pytest.mark.slow
def test_node_learns_why_a_backup_failed_in_the_child_process(
    store: KeyValueStore, tmp_path: Path
) -> None:
    with open_db(tmp_path) as db:
        with pytest.raises(StateError, match="No such file or directory"):
            back_up_in_child(tmp_path / "missing" / "made", db.pause_saves(), threading.Event())
        db._connection.execute("UPDATE key SET version = version + 1 WHERE database = 3")
        with pytest.raises(StateError, match=r"its check failed: .*hash"):
            back_up_in_child(tmp_path / "made", db.pause_saves(), threading.Event())


def test_node_kills_its_backup_process_at_shutdown(
    store: KeyValueStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node's final save must not wait for a child process that gets no CPU time."""
    stopping = threading.Event()

    def start_frozen(*args: Any, **named: Any) -> subprocess.Popen[bytes]:
        child = start_module(*args, **named)
        child.send_signal(signal.SIGSTOP)
        stopping.set()
        return child

    monkeypatch.setattr("kvstore.node.backups.backup_process.start_module", start_frozen)
    with open_db(tmp_path) as db:
        with pytest.raises(StateError, match="killed by signal 9"):
            back_up_in_child(tmp_path / "made", db.pause_saves(), stopping)
        flush(store, db)

    assert {path.name for path in tmp_path.iterdir()} == {"state.db", "backup"}
