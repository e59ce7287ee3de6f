"""The state file: saves, loads, snapshots, and crashes at every step."""

import errno
import gc
import os
import platform
import random
import shutil
import sqlite3
import subprocess
import sys
import threading
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import NoReturn
from weakref import ref

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.node.persistence import row_writer, snapshots, state_db
from kvstore.node.persistence.snapshots import verify_backup
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.store.data.engine import dirty_rows, keyspace
from kvstore.store.data.engine.dirty_rows import RowSlice, Table
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM, USERS_LEVEL
from raft.storage import large_files
from tests.kvstore.store.state.test_store_model import COMMANDS, EVERYWHERE
from tests.raft.support.no_files import no_more_files
from tests.support.program import ROOT
from tests.support.states import (
    NOW,
    State,
    copy_directory,
    flush,
    header_of,
    load,
    open_db,
    read_all,
    snapshot,
    state,
    write,
    write_lines,
)

UNLOCKED = nullcontext()
NOTHING = state(KeyValueStore())


@pytest.fixture(params=[1, 3])
def store(request: pytest.FixtureRequest) -> KeyValueStore:
    """Return a store with a few keys and a session, at cluster level 1 or 4."""
    store = KeyValueStore()
    if request.param > 1:
        write_lines(store, "LEVEL 4 0.4.0")
    write_lines(store, "SET a 1", "SET b 2 PX 5000", "SET c 3", "DEL c", "INCR n", "SESSION OPEN 6")
    write_lines(store, "SESSION DO 6 1 1 INCR n", "SESSION DO 6 2 1 SET n 5 NX")
    if request.param > 1:
        write_lines(store, "IN 3 SET a 9", "IN 15 SET z 9 PX 5000")
    return store


@pytest.fixture
def failpoints(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Callable[[str], object]]]:
    """Yield a list of hooks. Each hook is called at every failpoint, with the failpoint's name."""
    hooks: list[Callable[[str], object]] = []

    def run(name: str) -> None:
        for hook in hooks:
            hook(name)

    monkeypatch.setattr(snapshots, "failpoint", run)
    yield hooks
    hooks.clear()


@pytest.fixture(autouse=True, scope="module")
def small_groups() -> Iterator[None]:
    """Lower the limits, so that little data causes multi-step saves, compactions and split values."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(row_writer, "_SORT_ROWS", 1)
        patch.setattr(state_db, "_COMPACT_BYTES_MIN", 40_000)
        patch.setattr(keyspace, "STRING_BYTES_MAX", 40)
        yield


Failpoints = list[Callable[[str], object]]


# ---- Keeping -----------------------------------------------------------------------------------


def test_reopened_state_file_holds_the_last_saved_state(
    tmp_path: Path, store: KeyValueStore
) -> None:
    with open_db(tmp_path) as db:
        flush(store, db)
        write_lines(store, "SET a 5", "PERSIST b", "SESSION DO 6 3 2 SET d 8", "SESSION OPEN")
        flush(store, db)

    assert state(load(tmp_path)) == state(store)
    with open_db(tmp_path) as db:
        header, loaded = db.load()
        assert header == header_of(store)
        write_lines(loaded, "DEL d", "SET e 11", "SESSION CLOSE 6")
        flush(loaded, db)
    assert state(load(tmp_path)) == state(loaded)


def test_empty_binary_and_long_keys_and_values_survive_save_and_load(tmp_path: Path) -> None:
    store = KeyValueStore.load(2**63 - 10, 2**62, {})
    for key in (b"", b"\0", b"\xff\0\xfe", b"k" * 5000, "\u00e9".encode()):
        write(store, b"SET", key, key * 7)
    write(store, b"SET", b"empty", b"")
    write(store, b"SET", b"long", os.urandom(3 << 20))
    write(store, b"SET", b"late", b"", b"PXAT", b"%d" % (2**63 - 1))
    with open_db(tmp_path) as db:
        flush(store, db)

    assert state(load(tmp_path)) == state(store)


@pytest.mark.proof
def test_large_save_loses_no_keys_between_its_sql_statements(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(row_writer, "_SORT_ROWS", 10_000)
    store, rng = KeyValueStore(), random.Random(1)
    for number in range(25_000):
        write(store, b"SET", b"%d" % number, b"x" * rng.choice((0, 9, 90)))
    for number in range(30):
        write(store, b"SET", b"%d" % number, b"x" * rng.choice((9, 300_000, 2_000_000)))
    with open_db(tmp_path) as db:
        flush(store, db)
        assert state(db.load()[1]) == state(store)
        for number in range(12_345):
            write(store, b"DEL", b"%d" % number)
        flush(store, db)

    assert state(load(tmp_path)) == state(store)


def test_saved_state_is_complete_without_the_sqlite_wal(
    tmp_path: Path, store: KeyValueStore
) -> None:
    with open_db(tmp_path) as db:
        flush(store, db)
        sizes = {path.name: path.stat().st_size for path in tmp_path.iterdir()}
        assert sizes.pop("state.db-wal") == 0
        assert sizes.keys() == {"state.db"}
        copy = copy_directory(tmp_path, tmp_path / "copy")
    (copy / "state.db-wal").unlink()

    assert state(load(copy)) == state(store)
    assert {path.name for path in tmp_path.iterdir()} == {"state.db", "copy"}


_IN_SESSIONS = st.one_of(
    st.just([b"SESSION", b"OPEN"]),
    # These commands use the session ids 1 to 5, which early SESSION OPEN entries may create.
    st.tuples(st.integers(1, 5), st.integers(1, 9), COMMANDS).map(
        lambda made: [b"SESSION", b"DO", b"%d" % made[0], b"%d" % made[1], b"1", *made[2]]
    ),
    st.integers(1, 5).map(lambda session: [b"SESSION", b"CLOSE", b"%d" % session]),
)
_HISTORIES = st.lists(
    st.one_of(
        st.tuples(EVERYWHERE, st.integers(NOW, NOW + 12)),
        st.tuples(_IN_SESSIONS, st.just(NOW)),
        st.sampled_from(["flush", "fail", "restart", "upgrade"]),
    ),
    max_size=40,
)


def _possible(argv: list[bytes], level: int) -> list[bytes]:
    """Return the command, or a substitute if this cluster level does not support it."""
    if level >= USERS_LEVEL:
        return argv
    if argv[0] == b"IN":
        argv = argv[2:]
    return [b"FLUSHALL"] if argv[0] in {b"COPY", b"MOVE", b"SWAPDB"} else argv


class _BrokenOffError(Exception):
    pass


@pytest.mark.proof
@settings(max_examples=150, deadline=None)
@given(_HISTORIES, st.randoms(use_true_random=False))
def test_saved_state_excludes_writes_made_while_the_save_was_running(
    tmp_path_factory: pytest.TempPathFactory,
    history: list[tuple[list[bytes], int] | str],
    rng: random.Random,
) -> None:
    """The random history has writes during saves, saves that fail halfway, and restarts."""
    directory = tmp_path_factory.mktemp("history")
    store, saved = KeyValueStore(), NOTHING
    write_lines(store, f"LEVEL {rng.randint(1, PROGRAM.level)} test")
    db = StateDb(directory, fsync=False)
    commands = [step for step in history if not isinstance(step, str)]

    def do(argv: list[bytes], stamp_ms: int) -> None:
        write(store, *_possible(argv, store.cluster_level.level), stamp_ms=stamp_ms)

    def slices(is_to_fail: bool) -> Iterator[RowSlice]:
        for part in store.begin_flush().slices(UNLOCKED, rows_max=1):
            yield part
            if is_to_fail and rng.random() < 0.3:
                raise _BrokenOffError
            do(*rng.choice(commands or [([b"FLUSHALL"], NOW)]))
        if is_to_fail:
            raise _BrokenOffError

    for step in [*history, "flush", "restart"]:
        if step == "restart":
            db.close()
            db = StateDb(directory, fsync=False)
            _header, store = db.load()
            assert state(store) == saved
        elif step == "upgrade":
            write_lines(store, f"LEVEL {PROGRAM.level} test")
        elif isinstance(step, str):
            begun = state(store)
            try:
                db.save(header_of(store), slices(step == "fail"))
            except _BrokenOffError:
                store.end_flush(saved=False)
            else:
                saved = begun
                store.end_flush(saved=True)
        else:
            do(*step)
    db.close()


# ---- Large values ------------------------------------------------------------------------------


def changed_keys(db: StateDb) -> set[bytes]:
    return {key for (key,) in db._connection.execute("SELECT key FROM change")}


@pytest.mark.parametrize("level", [4, PROGRAM.level], ids=["inline", "in blocks"])
def test_rewriting_large_values_needs_no_compaction_of_the_state_file(
    tmp_path: Path, failpoints: Failpoints, level: int
) -> None:
    """Large values are saved in place, and reuse the pages of deleted values."""
    store, rng = KeyValueStore(), random.Random(1)
    write_lines(store, f"LEVEL {level} test")
    steps: list[str] = []
    failpoints.append(steps.append)
    with open_db(tmp_path) as db:
        for number in range(20):
            write(store, b"SET", b"rewritten", rng.randbytes(50_000))
            write(store, b"SET", b"%d" % number, rng.randbytes(50_000))
            write_lines(store, f"DEL {number - 1}")
            flush(store, db)

        assert "fold-synced" not in steps
        assert (tmp_path / "state.db").stat().st_size < 350_000
    assert state(load(tmp_path)) == state(store)


def test_save_appends_small_values_to_the_file_instead_of_updating_in_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Updating small values in place would write a whole page for each of them."""
    monkeypatch.setattr(row_writer, "_SORT_ROWS", 10_000)
    monkeypatch.setattr(state_db, "_COMPACT_BYTES_MIN", 1 << 30)
    store = KeyValueStore()
    write_lines(store, "LEVEL 4 0.4.0")
    with open_db(tmp_path) as db:
        flush(store, db)
        write_lines(store, *(f"SET {number} 1" for number in range(500)))
        write(store, b"SET", b"large", b"x" * 3000)
        flush(store, db)
        assert changed_keys(db) == {b"%d" % number for number in range(500)}
        write(store, b"SET", b"large", b"y" * 3000)
        flush(store, db)
        assert b"large" in changed_keys(db)

    assert state(load(tmp_path)) == state(store)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_state_file_keeps_the_newest_value_of_a_key_that_changes_size(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Small values are appended and large ones are saved in place, so a key may have both rows."""
    monkeypatch.setattr(row_writer, "_SORT_ROWS", 10_000)
    store, rng = KeyValueStore(), random.Random(seed)
    write_lines(store, "LEVEL 4 0.4.0")
    with open_db(tmp_path) as db:
        for _ in range(40):
            for _ in range(rng.randrange(1, 12)):
                where = b"IN", b"%d" % rng.randrange(2)
                key, size = b"%d" % rng.randrange(6), rng.choice((0, 0, 5, 5, 5, 2000, 9000))
                command = (b"SET", key, rng.randbytes(size)) if size else (b"DEL", key)
                write(store, *where, *command)
            flush(store, db)

            assert state(db.load()[1]) == state(store)
            assert db.used_bytes < 250_000


@pytest.mark.slow
@pytest.mark.parametrize("level", [4, PROGRAM.level], ids=["inline", "in blocks"])
def test_saving_does_not_double_memory_use_while_keys_are_overwritten(
    tmp_path: Path, failpoints: Failpoints, monkeypatch: pytest.MonkeyPatch, level: int
) -> None:
    monkeypatch.setattr(row_writer, "_SORT_ROWS", 10_000)
    monkeypatch.setattr(row_writer, "_SORT_BYTES", 1)
    store, groups = KeyValueStore(), iter(range(20))
    write_lines(store, f"LEVEL {level} test")

    def set_values(numbers: range) -> None:
        for number in numbers:
            write(store, b"SET", b"%d" % number, bytes(64 << 10))

    def replace_written(name: str) -> None:
        if name == "save-rows-written":
            group = next(groups)
            set_values(range(max(0, group - 1) * 16, min(group, 12) * 16))

    with open_db(tmp_path) as db:
        flush(store, db)
        tracemalloc.start()
        try:
            set_values(range(12 * 16))
            expected = store.state_hash
            failpoints.append(replace_written)
            db.save(header_of(store), store.begin_flush().slices(UNLOCKED))
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()

    assert peak_bytes < 16 << 20  # the data itself takes 12 MiB
    assert load(tmp_path).state_hash == expected


@pytest.mark.parametrize("blocks_max", [0, 256], ids=["kept whole", "block by block"])
def test_large_value_is_still_saved_if_deleted_after_the_save_began(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, blocks_max: int
) -> None:
    monkeypatch.setattr(dirty_rows, "_CHECKED_ROWS_MAX", blocks_max)
    store = KeyValueStore()
    write_lines(store, f"LEVEL {PROGRAM.level} test", f"SET long {'x' * 100_000}")
    expected, header, begun = state(store), header_of(store), store.begin_flush()
    write_lines(store, "DEL long")

    with open_db(tmp_path) as db:
        db.save(header, begun.slices(UNLOCKED))

    assert state(load(tmp_path)) == expected


def test_state_file_reclaims_the_space_of_deleted_large_values(
    tmp_path: Path,
) -> None:
    store = KeyValueStore()
    write_lines(store, "LEVEL 4 0.4.0")
    with open_db(tmp_path) as db:
        for number in range(30):
            write(store, b"SET", b"%d" % number, b"x" * 50_000)
            flush(store, db)
            write_lines(store, f"DEL {number}")
            flush(store, db)

            assert db.used_bytes < 200_000


# ---- Killed at any step ------------------------------------------------------------------------


def killed_at_each_failpoint(
    failpoints: Failpoints, directory: Path, copies: Path
) -> list[tuple[str, Path]]:
    """Copy the directory at each later failpoint, to capture what a kill there would leave.

    Returns a list that fills with pairs of the failpoint's name and the copy.
    """
    seen: list[tuple[str, Path]] = []

    def copy(name: str) -> None:
        seen.append((name, copy_directory(directory, copies / f"{len(seen)}-{name}")))

    failpoints.append(copy)
    return seen


def test_crash_while_creating_the_state_file_leaves_a_complete_file_or_none(
    tmp_path: Path, failpoints: Failpoints
) -> None:
    directory = tmp_path / "node"
    directory.mkdir()
    seen = killed_at_each_failpoint(failpoints, directory, tmp_path)
    with open_db(directory):
        failpoints.clear()

    assert [name for name, _copy in seen] == ["create-synced", "create-renamed"]
    assert [(copy / "state.db").exists() for _name, copy in seen] == [False, True]
    for _name, copy in seen:
        assert state(load(copy)) == NOTHING
        assert [path.name for path in copy.iterdir()] == ["state.db"]


@pytest.mark.parametrize("value", ["4", "4" * 9000], ids=["appended", "in place"])
@pytest.mark.parametrize("loses_wal", [False, True])
def test_crash_at_any_step_of_a_save_leaves_the_old_or_the_new_state(
    tmp_path: Path,
    store: KeyValueStore,
    failpoints: Failpoints,
    monkeypatch: pytest.MonkeyPatch,
    loses_wal: bool,
    value: str,
) -> None:
    monkeypatch.setattr(state_db, "_COMPACT_BYTES_MIN", 1 << 30)
    directory = tmp_path / "node"
    directory.mkdir()
    with open_db(directory) as db:
        flush(store, db)
        old = state(store)
        write_lines(store, "DEL a", "SET b 9", f"SET d {value}", "SESSION DO 6 3 3 SET n 5")
        seen = killed_at_each_failpoint(failpoints, directory, tmp_path)
        flush(store, db)
        failpoints.clear()

    found: dict[str, State] = {}
    for name, copy in seen:
        if loses_wal:
            (copy / "state.db-wal").unlink(missing_ok=True)
        found[name] = state(load(copy))
    assert [name for name, _copy in seen].count("save-rows-written") == 5
    before = ("save-begun", "save-rows-written", "save-header-written")
    assert found == dict.fromkeys(before, old) | {
        "save-committed": old if loses_wal else state(store),
        "save-synced": state(store),
    }


def test_crash_at_any_step_of_state_file_compaction_keeps_the_saved_state(
    tmp_path: Path, failpoints: Failpoints
) -> None:
    directory, store = tmp_path / "node", KeyValueStore()
    directory.mkdir()
    write_lines(store, "LEVEL 4 0.4.0", "SET a 1", "SET b 2", "SET c 3")
    with open_db(directory) as db:
        flush(store, db)
        seen: list[tuple[str, Path]] = []
        while "fold-synced" not in dict(seen):
            write(store, b"SET", b"a", b"%03d," % store.applied_index * 450)
            write_lines(store, "DEL b", "SET b 4", "DEL c")
            failpoints.clear()
            seen = killed_at_each_failpoint(failpoints, directory, tmp_path)
            flush(store, db)
        failpoints.clear()
        assert (directory / "state.db").stat().st_size < 40_000
        assert {path.name for path in directory.iterdir()} == {"state.db", "state.db-wal"}
        assert state(db.load()[1]) == state(store)

    steps = [name for name, _copy in seen]
    assert steps[steps.index("save-synced") :] == [
        *("save-synced", "fold-synced", "install-closed", "install-renamed", "install-synced")
    ]
    for name, copy in seen[steps.index("save-synced") :]:
        assert state(load(copy)) == state(store), name
        assert [path.name for path in copy.iterdir()] == ["state.db"]


def test_state_file_compaction_syncs_the_copy_before_renaming_it(
    tmp_path: Path, failpoints: Failpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The copy is written back in steps, because one large sync would delay the Raft log's syncs."""
    store = KeyValueStore()
    steps: list[str] = []
    write_lines(store, "LEVEL 4 0.4.0")

    def record(name: str, fd: int) -> None:
        if os.path.samestat(os.fstat(fd), (tmp_path / "new.db").stat()):
            steps.append(name)

    with closing(StateDb(tmp_path)) as db:
        flush(store, db)
        write_lines(store, *(f"SET {number} {'x' * 1000}" for number in range(100)))
        failpoints.append(steps.append)
        monkeypatch.setattr(db, "_sync_directory", lambda: None)
        monkeypatch.setattr(state_db, "write_back", lambda fd, _: record("written back", fd))
        monkeypatch.setattr(state_db, "sync", lambda fd: record("synced", fd))
        flush(store, db)

    assert steps[steps.index("save-synced") + 1 : steps.index("install-renamed")] == [
        *("written back", "synced", "fold-synced", "install-closed")
    ]


def test_overwrites_do_not_bloat_the_data_file_on_a_nearly_full_disk(
    tmp_path: Path, store: KeyValueStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    with open_db(tmp_path) as db:
        flush(store, db)
        write_lines(store, "SET a 5", "DEL b")
        flush(store, db)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1, free=50_000))
        for number in range(20):
            write(store, b"SET", b"a", b"%02d," % number * 650)
            flush(store, db)
        assert (tmp_path / "state.db").stat().st_size < 70_000

    assert state(load(tmp_path)) == state(store)


def test_sqlite_wal_is_checkpointed_at_startup_after_a_crash(
    tmp_path: Path, store: KeyValueStore, failpoints: Failpoints
) -> None:
    """Raft may delete log entries once ``load`` returns, so state.db itself must be complete."""
    directory = tmp_path / "node"
    directory.mkdir()
    with open_db(directory) as db:
        seen = killed_at_each_failpoint(failpoints, directory, tmp_path)
        flush(store, db)
        failpoints.clear()
    copy = dict(seen)["save-committed"]
    assert (copy / "state.db-wal").stat().st_size > 0
    with open_db(copy) as db:
        db.load()
        assert (copy / "state.db-wal").stat().st_size == 0


def test_crash_at_any_step_of_a_snapshot_install_leaves_the_old_or_the_new_state(
    tmp_path: Path, store: KeyValueStore, failpoints: Failpoints
) -> None:
    (tmp_path / "leader").mkdir()
    with open_db(tmp_path / "leader") as db:
        flush(store, db)
        data = snapshot(db)
    directory = tmp_path / "follower"
    directory.mkdir()
    other = KeyValueStore()
    write_lines(other, "SET x 1")
    with open_db(directory) as db:
        flush(other, db)
        seen = killed_at_each_failpoint(failpoints, directory, tmp_path)
        writer = db.receive_snapshot()
        for start in range(0, len(data), 1000):
            writer.write(data[start : start + 1000])
        snapshots.failpoint("received")
        writer.finish()
        writer.install()
        failpoints.clear()
        assert state(db.load()[1]) == state(store)

    assert [(name, state(load(copy)) == state(store)) for name, copy in seen] == [
        ("received", False),
        ("snapshot-received", False),
        ("snapshot-synced", False),
        ("snapshot-verified", False),
        ("install-closed", False),
        ("install-renamed", True),
        ("install-synced", True),
    ]
    for name, copy in seen:
        assert state(load(copy)) in (state(other), state(store)), name
        assert [path.name for path in copy.iterdir()] == ["state.db"]


def test_state_file_is_replaced_durably_by_fsync_and_rename(
    tmp_path: Path, store: KeyValueStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without these syncs, a power loss could leave state.db missing or incomplete."""
    calls: list[tuple[str, str]] = []
    fsync, replace = os.fsync, os.replace

    def watched_fsync(fd: int) -> None:
        calls.append(("fsync", Path(os.readlink(f"/proc/self/fd/{fd}")).name))
        fsync(fd)

    def watched_replace(old: Path, new: Path) -> None:
        calls.append((old.name, new.name))
        replace(old, new)

    monkeypatch.setattr(os, "fsync", watched_fsync)
    monkeypatch.setattr(os, "replace", watched_replace)
    directory = tmp_path / "node"
    directory.mkdir()
    with closing(StateDb(directory)) as db:
        flush(store, db)
        assert calls == [("fsync", "new.db"), ("new.db", "state.db"), ("fsync", "node")]
        calls.clear()
        writer = db.receive_snapshot()
        writer.write(snapshot(db))
        assert calls == []  # With a sync for each chunk, a slow disk would set the transfer's pace.
        writer.finish()
        writer.install()
        assert calls == [("fsync", "incoming.db"), ("incoming.db", "state.db"), ("fsync", "node")]
        calls.clear()
        db._install_compacted()
        assert calls == [("fsync", "new.db"), ("new.db", "state.db"), ("fsync", "node")]
    calls.clear()
    with closing(StateDb(directory)):
        # Opening syncs the directory, in case a crash came between the rename and its sync.
        assert calls == [("fsync", "node")]


def test_incoming_snapshot_goes_to_the_disk_as_it_arrives(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A single large sync at the end would delay the Raft log's syncs."""
    written_back = []
    monkeypatch.setattr(large_files, "write_back", lambda fd, end: written_back.append(end))
    with closing(StateDb(tmp_path)) as db:
        writer = db.receive_snapshot()
        writer.write(bytes(3 * large_files.WRITE_STEP_BYTES))
        writer.abort()

    assert written_back == [n * large_files.WRITE_STEP_BYTES for n in (1, 2, 3)]


def test_saves_stay_durable_after_a_snapshot_is_taken(
    tmp_path: Path, store: KeyValueStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """sqlite's syncing is turned off only for the snapshot's copy, never for state.db."""
    with closing(StateDb(tmp_path)) as db:
        flush(store, db)
        db.open_snapshot().close()
        assert db._connection.execute("PRAGMA synchronous").fetchone() == (1,)
        with monkeypatch.context() as patch, pytest.raises(OSError, match="no more files"):
            patch.setattr(os, "open", _no_more_files)
            db.open_snapshot()
        assert db._connection.execute("PRAGMA synchronous").fetchone() == (1,)


def _no_more_files(*_: object) -> NoReturn:
    raise OSError(errno.EMFILE, "no more files")


def test_snapshot_install_completes_without_free_file_descriptors(
    tmp_path: Path, store: KeyValueStore
) -> None:
    with open_db(tmp_path) as db:
        flush(store, db)
        with closing(db.open_snapshot()) as reader:
            data = b"".join(reader.chunks())
        writer = db.receive_snapshot()
        writer.write(data)
        writer.finish()

        with no_more_files():
            writer.install()
            assert db.missing_file() is None
            with pytest.raises(OSError, match="unable to open"):
                db.saved_index()

        assert db.saved_index() == store.applied_index
        write(store, b"SET", b"later", b"1")
        flush(store, db)

    assert state(load(tmp_path)) == state(store)


# ---- Disks that fail ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("pragma", "undo", "number"),
    [
        ("max_page_count = 1", "max_page_count = 1000000", errno.ENOSPC),
        ("query_only = ON", "query_only = OFF", errno.EROFS),
    ],
)
def test_retrying_a_save_after_a_disk_error_loses_no_data(
    tmp_path: Path, store: KeyValueStore, pragma: str, undo: str, number: int
) -> None:
    with open_db(tmp_path) as db:
        flush(store, db)
        old = state(store)
        write(store, b"SET", b"long", b"x" * 100_000)
        db._connection.execute(f"PRAGMA {pragma}")
        with pytest.raises(OSError, match=r"state\.db") as caught:
            flush(store, db)
        store.end_flush(saved=False)
        assert caught.value.errno == number
        assert state(load(copy_directory(tmp_path, tmp_path / "copy"))) == old
        write_lines(store, "SET a 9")
        db._connection.execute(f"PRAGMA {undo}")
        flush(store, db)

    assert state(load(tmp_path)) == state(store)


def test_snapshot_that_fails_on_a_full_disk_leaks_no_file_or_descriptor(
    tmp_path: Path, store: KeyValueStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_space(*_: object) -> int:
        raise OSError(errno.ENOSPC, "no room")

    with open_db(tmp_path) as db:
        flush(store, db)
        before = len(os.listdir("/proc/self/fd")), sorted(os.listdir(tmp_path))
        monkeypatch.setattr(os, "pwrite", no_space)
        with pytest.raises(OSError, match="no room"):
            db.open_snapshot()
        assert (len(os.listdir("/proc/self/fd")), sorted(os.listdir(tmp_path))) == before


def test_failed_save_frees_its_disk_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The Raft log needs that space: a node that cannot write its log cannot even vote."""
    store = KeyValueStore()
    write(store, b"SET", b"long", b"x" * 1_000_000)

    def no_space(name: str) -> None:
        if name == "save-header-written":
            assert (tmp_path / "state.db-wal").stat().st_size > 500_000
            raise OSError(errno.ENOSPC, "no room")

    with open_db(tmp_path) as db:
        db.cache_bytes = 1024  # so that sqlite spills pages to its WAL before the commit
        with monkeypatch.context() as patch, pytest.raises(OSError, match="no room"):
            patch.setattr(snapshots, "failpoint", no_space)
            flush(store, db)

        assert (tmp_path / "state.db-wal").stat().st_size == 0


def test_save_that_fails_halfway_leaves_the_old_state(tmp_path: Path, store: KeyValueStore) -> None:
    def broken_off() -> Iterator[RowSlice]:
        for key in (b"half", b"more", b"most"):
            yield RowSlice(Table.KEY, [(key, 9, 0, b"")], [b"a"])
        raise _BrokenOffError

    with open_db(tmp_path) as db:
        flush(store, db)
        with pytest.raises(_BrokenOffError):
            db.save(header_of(store)._replace(applied_index=99), broken_off())
        assert state(db.load()[1]) == state(store)


@pytest.mark.slow
def test_opening_a_state_file_in_use_by_another_process_gives_a_clear_error(
    tmp_path: Path, store: KeyValueStore
) -> None:
    """A second node is stopped by the log's lock, but an operator may open the file with sqlite3."""
    with open_db(tmp_path) as db:
        flush(store, db)
        program = "import sys, pathlib; from kvstore.node.persistence import state_db; state_db.StateDb(pathlib.Path(sys.argv[1]))"
        other = subprocess.run(
            [sys.executable, "-c", program, str(tmp_path)], cwd=ROOT, capture_output=True, text=True
        )

    assert other.returncode != 0
    assert "it is used by another process: stop that one first" in other.stderr


SAVING_PROGRAM = """
import pathlib, random, sys
import psutil
from kvstore.store.data.engine.dirty_rows import RowSlice, Table
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_schema import StateHeader

file, process = StateDb(pathlib.Path(sys.argv[1]), fsync=False), psutil.Process()
rows = [(b"%d" % n, 1, 0, bytes(200)) for n in random.Random(1).sample(range(100_000), 100_000)]
before = process.memory_info().rss
file.save(StateHeader(), [RowSlice(Table.KEY, rows, ())])
print(process.memory_info().rss - before)
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="others have no malloc_trim")
def test_memory_is_returned_to_the_operating_system_after_a_save(tmp_path: Path) -> None:
    run = subprocess.run(
        [sys.executable, "-c", SAVING_PROGRAM, str(tmp_path)],
        cwd=ROOT,
        capture_output=True,
        check=True,
    )

    assert int(run.stdout) < 10 << 20


LARGE_VALUES_PROGRAM = """
import pathlib, sys
from kvstore.store.data.engine.dirty_rows import RowSlice, Table
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_schema import StateHeader
from kvstore.store.state.store import ClusterLevel

def peak_kib():
    return int(open("/proc/self/status").read().partition("VmHWM:")[2].split()[0])

file, before_kib = StateDb(pathlib.Path(sys.argv[1]), fsync=False), peak_kib()
header = StateHeader(cluster_level=ClusterLevel(4, "0.4.0", 0))
for count in range(20, 60):  # each needs another statement
    value = bytes(1_000_000 // count)
    rows = [(b"%d %d" % (count, n), 1, 0, value) for n in range(count)]
    file.save(header, [RowSlice(Table.KEY, rows, ())])
file.save(header, [RowSlice(Table.KEY, [(b"%d" % n, 1, 0, value) for n in range(2000)], ())])
print(peak_kib() - before_kib)
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.system() != "Linux", reason="reads /proc")
def test_saving_large_values_needs_little_extra_memory(tmp_path: Path) -> None:
    """Neither sqlite's cache nor its cached statements keep copies of the values."""
    command = [sys.executable, "-c", LARGE_VALUES_PROGRAM, str(tmp_path)]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, check=True)

    assert int(run.stdout) < 12 << 10


# ---- Snapshots ---------------------------------------------------------------------------------


def test_snapshot_does_not_change_while_a_follower_is_reading_it(
    tmp_path: Path, store: KeyValueStore
) -> None:
    with open_db(tmp_path) as db:
        flush(store, db)
        begun, header = state(store), header_of(store)
        reader = db.open_snapshot()
        first = reader.read(0, 5000)
        write_lines(store, "FLUSHALL", "SET z 1")
        flush(store, db)
        assert {path.name for path in tmp_path.iterdir()} == {"state.db", "state.db-wal"}
        data = first + b"".join(
            reader.read(offset, 777) for offset in range(len(first), reader.size_bytes, 777)
        )
        # A resumed transfer may read from any offset.
        assert reader.read(3000, 100) == data[3000:3100]
        assert reader.read(len(data), 100) == b""
        assert (reader.size_bytes, reader.header) == (len(data), header)
        reader.close()

        writer = db.receive_snapshot()
        writer.write(data)
        assert writer.received_bytes == len(data)
        received, found = writer.finish(), writer.load()
        writer.abort()
    assert (received, state(found)) == (header, begun)
    assert [path.name for path in tmp_path.iterdir()] == ["state.db"]
    assert state(load(tmp_path)) == state(store)


def test_snapshot_is_a_database_that_any_sqlite_reads(tmp_path: Path, store: KeyValueStore) -> None:
    """An operator who has nothing but a backup file can still get at the data."""
    with open_db(tmp_path) as db:
        flush(store, db)
        (tmp_path / "backup").write_bytes(snapshot(db))

    with closing(sqlite3.connect(tmp_path / "backup")) as connection:
        rows = connection.execute("SELECT key, value FROM key ORDER BY value, key").fetchall()
    of_database_0 = [(b"a", b"1"), (b"b", b"2"), (b"n", b"2")]
    assert rows == [*of_database_0, *((key, b"9") for key in (b"a", b"z") if len(rows) > 3)]


def test_verifying_a_backup_does_not_change_the_file(tmp_path: Path, store: KeyValueStore) -> None:
    with open_db(tmp_path) as db:
        flush(store, db)
        data = snapshot(db)
    path = tmp_path / "a backup ?#%.kvs"
    path.write_bytes(data)
    path.chmod(0o400)

    assert verify_backup(path) == header_of(store)
    assert path.read_bytes() == data


def test_restarted_snapshot_transfer_discards_the_partial_data(
    tmp_path: Path, store: KeyValueStore
) -> None:
    with open_db(tmp_path) as db:
        flush(store, db)
        db.receive_snapshot().write(b"half of something")
        writer = db.receive_snapshot()
        writer.write(snapshot(db))
        writer.finish()
        assert state(writer.load()) == state(store)
        writer.install()
        db.receive_snapshot().write(b"half of something else")
        assert state(db.load()[1]) == state(store)

    with open_db(tmp_path):
        assert not (tmp_path / "incoming.db").exists()


def test_replaced_dataset_is_freed_without_the_garbage_collector(
    tmp_path: Path,
) -> None:
    """The garbage collector never visits objects that existed when the server started."""
    with open_db(tmp_path) as db:
        machine = StoreMachine(db)
        reader, old = machine.store, ref(machine.store.keys)
        gc.disable()
        try:
            machine.replace_store(KeyValueStore)
            assert [*reader.databases], "somebody may still read them"
            del reader
            assert old() is None
        finally:
            gc.enable()


@pytest.mark.slow
def test_snapshots_taken_during_concurrent_saves_pass_verification(tmp_path: Path) -> None:
    store, stop = KeyValueStore(), threading.Event()
    with open_db(tmp_path) as db:

        def save() -> None:
            rng = random.Random(1)
            while not stop.is_set():
                for _ in range(50):
                    write(store, b"SET", b"%d" % rng.randrange(3000), os.urandom(50))
                flush(store, db)

        thread = threading.Thread(target=save, name="saving")
        thread.start()
        try:
            for number in range(20):
                with closing(db.open_snapshot()) as reader:
                    (tmp_path / "copy").write_bytes(read_all(reader))
                    assert verify_backup(tmp_path / "copy") == reader.header, number
        finally:
            stop.set()
            thread.join()
    assert state(load(tmp_path)) == state(store)


def test_reported_free_disk_space_does_not_dip_during_a_save(tmp_path, monkeypatch) -> None:
    """Rows being written still count as unsaved. Counting them twice could make writes fail."""
    store, measured = KeyValueStore(), {}
    for number in range(100):
        write(store, b"SET", b"%d" % number, bytes(10_000))
    monkeypatch.setattr(
        "kvstore.node.persistence.data_disk.bytes_free",
        lambda folder: (1 << 30) - sum(path.stat().st_size for path in folder.iterdir()),
    )
    with open_db(tmp_path) as db:
        before_bytes = db.bytes_free()
        monkeypatch.setattr(
            snapshots, "failpoint", lambda step: measured.update({step: db.bytes_free()})
        )

        flush(store, db)

        assert measured["save-committed"] == measured["save-synced"] == before_bytes
        assert db.bytes_free() < before_bytes - 1_000_000
