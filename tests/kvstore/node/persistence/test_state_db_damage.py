"""Damaged state files and snapshots are refused with a helpful error, never loaded wrongly."""

import os
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.node.persistence import snapshots, state_schema
from kvstore.node.persistence.snapshots import verify_backup
from kvstore.node.persistence.state_schema import StateDbError, UnknownStateVersionError
from kvstore.store.state.store import KeyValueStore
from tests.support.sampling import sample
from tests.support.states import (
    State,
    copy_directory,
    flush,
    load,
    open_db,
    snapshot,
    state,
    write,
    write_lines,
)

FLIPS = (0x01, 0x80, 0xFF)
PAGE_BYTES = 4096
PARTS = 7


# Run a test at cluster levels 1 and 4, whose file formats differ.
at_each_level = pytest.mark.parametrize("store", [1, 3], indirect=True)
in_parts = pytest.mark.parametrize("part", sample(range(PARTS), every=PARTS))


@pytest.fixture
def store(request: pytest.FixtureRequest) -> KeyValueStore:
    """Return a store whose file has every kind of sqlite page: leaf, index, overflow and free."""
    store = KeyValueStore()
    level = getattr(request, "param", 1)
    if level > 1:
        write_lines(store, "LEVEL 4 0.4.0")
    for number in range(40):
        write(store, b"SET", b"key%d" % number, b"%d" % number * 9)
    write(store, b"SET", b"long", b"0123456789" * 450, b"PX", b"5000")
    # At later levels, a session stores a log position that the state hash does not cover.
    if level == 1:
        write_lines(store, "SESSION OPEN", "SESSION DO 42 1 1 APPEND key39 9", "SESSION OPEN")
    return store


def save(directory: Path, store: KeyValueStore) -> bytes:
    """Save twice, so that the file has free pages, and return the bytes of state.db."""
    with open_db(directory) as db:
        flush(store, db)
        write(store, b"SET", b"long", b"0123456789" * 30)
        for number in range(20):
            write(store, b"DEL", b"key%d" % number)
        flush(store, db)
    return (directory / "state.db").read_bytes()


def worth_a_flip(data: bytes, part: int) -> Iterable[int]:
    """Return the offsets that this part of the test corrupts. Most runs of zeros are skipped."""
    offsets = [at for at in range(len(data)) if data[at] or any(data[at - 4 : at]) or at % 61 == 0]
    return offsets[part::PARTS]


def found_in(directory: Path) -> State | None:
    """Return the state that a restart loads, or None if it is refused with a helpful error."""
    try:
        return state(load(directory))
    except UnknownStateVersionError as error:
        assert "Start the version of the program that wrote it" in str(error)
    except StateDbError as error:
        assert str(directory / "state.db") in str(error)
        assert "start it again with the same command" in str(error)
    return None


# ---- state.db ----------------------------------------------------------------------------------


@pytest.mark.proof
@at_each_level
@in_parts
def test_state_file_with_a_flipped_byte_is_refused_or_loads_unchanged(
    tmp_path: Path, store: KeyValueStore, part: int
) -> None:
    """A flip in unused space may go unnoticed, but must not corrupt later saves either."""
    data, intact = save(tmp_path, store), state(store)
    refused = 0

    for at in worth_a_flip(data, part):
        damaged = bytearray(data)
        damaged[at] ^= FLIPS[at % 3]
        (tmp_path / "state.db").write_bytes(damaged)
        found = found_in(tmp_path)
        assert found in (None, intact), at
        refused += found is None
        if found is not None and at % 5 == 0:
            later = go_on(tmp_path)
            assert found_in(tmp_path) in (None, later), at
        (tmp_path / "state.db-wal").unlink(missing_ok=True)

    assert refused > 2000 / PARTS


def go_on(directory: Path) -> State:
    """Change every key, add a value that reuses the free pages, save, and return the state."""
    with open_db(directory) as db:
        _header, store = db.load()
        for key in [*store.keys]:
            write(store, b"APPEND", key, b"more")
        write(store, b"SET", b"longer", b"9876543210" * 2000)
        flush(store, db)
    return state(store)


@pytest.mark.parametrize("text", ["", "h", "?unknown type"])
def test_state_file_with_a_damaged_encoded_value_is_refused(
    tmp_path: Path, store: KeyValueStore, text: str
) -> None:
    save(tmp_path, store)
    with closing(sqlite3.connect(tmp_path / "state.db")) as connection, connection:
        connection.execute("UPDATE key SET value = ?", (text,))

    assert found_in(tmp_path) is None


def test_truncated_state_file_is_refused(tmp_path: Path, store: KeyValueStore) -> None:
    """The only truncation that may be accepted is one within the last page, which is free."""
    data, intact = save(tmp_path, store), state(store)
    last_page = len(data) - PAGE_BYTES
    assert not any(data[last_page : last_page + 4])  # the last page is a free page

    for length in [*range(0, len(data), 512), *range(last_page - 20, last_page + 20)]:
        (tmp_path / "state.db").write_bytes(data[:length])
        found = found_in(tmp_path)
        assert found is None if length <= last_page else found in (None, intact), length


def test_load_refuses_a_file_that_is_not_a_state_file(tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    path.write_bytes(b"something else" * 1000)
    assert found_in(tmp_path) is None
    path.unlink()
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE key(key, value)")
    with pytest.raises(StateDbError, match="not a state of this program"):
        load(tmp_path)


def test_load_refuses_a_leftover_sqlite_wal_without_its_state_file(
    tmp_path: Path,
) -> None:
    """sqlite would treat the leftover WAL as part of the newly created file."""
    (tmp_path / "state.db-wal").write_bytes(b"left over")

    with pytest.raises(StateDbError, match=r"it is missing, though there is state\.db-wal"):
        load(tmp_path)
    (tmp_path / "state.db-wal").write_bytes(b"")
    load(tmp_path)


# ---- The -wal that a killed process leaves -----------------------------------------------------


@pytest.fixture
def killed(
    tmp_path: Path, store: KeyValueStore, monkeypatch: pytest.MonkeyPatch
) -> tuple[Path, State, State]:
    """Return a directory whose last save is only in the WAL, and the states before and after it."""
    (tmp_path / "node").mkdir()
    copy = tmp_path / "killed"

    def kill(name: str) -> None:
        if name == "save-committed":
            copy_directory(tmp_path / "node", copy)

    save(tmp_path / "node", store)
    with open_db(tmp_path / "node") as db:
        _header, loaded = db.load()
        old = state(loaded)
        write_lines(loaded, "SET key30 new", "DEL key31", "SET another 1")
        monkeypatch.setattr(snapshots, "failpoint", kill)
        flush(loaded, db)
    return copy, old, state(loaded)


@pytest.mark.proof
@at_each_level
@in_parts
def test_corrupt_sqlite_wal_never_yields_a_partly_saved_state(
    tmp_path: Path, killed: tuple[Path, State, State], part: int
) -> None:
    """An unfinished save may be lost, but only as a whole. The Raft log still has its entries."""
    directory, old, new = killed
    data = (directory / "state.db-wal").read_bytes()
    assert found_in(copy_directory(directory, tmp_path / "copy")) == new
    found = []

    for at in worth_a_flip(data, part):
        copy = copy_directory(directory, tmp_path / "copy")
        damaged = bytearray(data)
        damaged[at] ^= 0xFF
        (copy / "state.db-wal").write_bytes(damaged)
        found.append(found_in(copy))
        assert found[-1] in (None, old, new), at
    assert found.count(old) > 1000 / PARTS


@pytest.mark.slow
@at_each_level
def test_truncated_or_missing_sqlite_wal_loads_the_old_or_the_new_state(
    tmp_path: Path, killed: tuple[Path, State, State]
) -> None:
    """A power loss before the sync can leave the WAL like this."""
    directory, old, new = killed
    data = (directory / "state.db-wal").read_bytes()

    for length in range(0, len(data) + 1, 103):
        copy = copy_directory(directory, tmp_path / "copy")
        (copy / "state.db-wal").write_bytes(data[:length])
        assert found_in(copy) in (old, new), length
    copy = copy_directory(directory, tmp_path / "copy")
    (copy / "state.db-wal").unlink()
    assert found_in(copy) == old


def test_partly_updated_state_file_is_refused_if_its_sqlite_wal_is_missing(
    tmp_path: Path, killed: tuple[Path, State, State]
) -> None:
    """The test copies each subset of the WAL's pages into state.db, as a checkpoint would."""
    directory, _old, new = killed
    wal = (directory / "state.db-wal").read_bytes()
    frames = [wal[at : at + 24 + PAGE_BYTES] for at in range(32, len(wal), 24 + PAGE_BYTES)]
    assert len(frames) == 3  # one page each for the header, the rows and the index

    for moved in range(1, 8):
        copy = copy_directory(directory, tmp_path / "copy")
        (copy / "state.db-wal").unlink()
        with (copy / "state.db").open("r+b") as file:
            for number, frame in enumerate(frames):
                if moved >> number & 1:
                    file.seek((int.from_bytes(frame[:4], "big") - 1) * PAGE_BYTES)
                    file.write(frame[24:])
        assert found_in(copy) == (new if moved == 7 else None), moved


# ---- Snapshots and backups ---------------------------------------------------------------------


@pytest.fixture
def backup(tmp_path: Path, store: KeyValueStore) -> Path:
    (tmp_path / "node").mkdir()
    save(tmp_path / "node", store)
    with open_db(tmp_path / "node") as db:
        path = tmp_path / "backup"
        path.write_bytes(snapshot(db))
    return path


@pytest.mark.proof
def test_backup_with_a_flipped_bit_or_a_truncated_end_fails_verification(backup: Path) -> None:
    data = backup.read_bytes()

    for at in range(len(data)):
        damaged = bytearray(data)
        damaged[at] ^= 1 << at % 8
        check_refused(backup, damaged)
    for length in [*range(0, len(data), 97), *range(len(data) - 40, len(data))]:
        check_refused(backup, data[:length])
    check_refused(backup, data + b"\0")
    backup.write_bytes(data)
    verify_backup(backup)


def check_refused(path: Path, data: bytes | bytearray) -> None:
    path.write_bytes(data)
    with pytest.raises(StateDbError, match=r"Make it again|Start the version"):
        verify_backup(path)


def test_damaged_snapshot_transfer_leaves_the_local_state_unchanged(
    tmp_path: Path, backup: Path
) -> None:
    data, intact = backup.read_bytes(), state(load(tmp_path / "node"))
    with open_db(tmp_path / "node") as db:
        for damaged in (data[:-1], data[1:], data[:5000] + data[4999:], b""):
            writer = db.receive_snapshot()
            writer.write(damaged)
            with pytest.raises(StateDbError, match="Make it again"):
                writer.finish()
            writer.abort()
            assert not (tmp_path / "node" / "incoming.db").exists()
            assert state(db.load()[1]) == intact
        writer = db.receive_snapshot()
        writer.write(data)
        writer.finish()
        assert state(writer.load()) == intact


def tampered(path: Path, change: str) -> None:
    """Run this SQL on the backup, and then give the file a valid checksum again."""
    path.write_bytes(path.read_bytes()[: -snapshots._TRAILER.size])
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(change)
    fd = os.open(path, os.O_RDWR)
    snapshots.SnapshotReader(state_schema.StateHeader(), fd).close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ("UPDATE key SET value = 'x' WHERE key = CAST('key30' AS BLOB)", "a row is damaged"),
        ("UPDATE key SET version = version + 1 WHERE rowid = 30", "keys with the hash"),
        ("UPDATE key SET deadline_ms = 7 WHERE rowid = 30", "keys with the hash"),
        ("DELETE FROM key WHERE rowid = 30", "keys with the hash"),
        ("INSERT INTO key VALUES (x'00', 1, 0, x'')", "keys with the hash"),
        ("UPDATE key SET version = -1 WHERE rowid = 30", "a row is damaged"),
        ("UPDATE key SET value = 5 WHERE rowid = 30", "a row is damaged"),
        ("UPDATE header SET applied_index = applied_index + 1", "the header is damaged"),
        ("UPDATE header SET applied_term = 1", "the header is damaged"),
        ("UPDATE header SET membership = x'5b5d'", "the header is damaged"),
        ("UPDATE header SET membership_index = 1", "the header is damaged"),
        ("UPDATE header SET last_stamp_ms = 1", "the header is damaged"),
        ("UPDATE header SET keys = keys + 1", "the header is damaged"),
        ("UPDATE header SET state_hash = 'none'", "the header is damaged"),
        ("DELETE FROM header", "the header is damaged"),
        ("DELETE FROM session", "keys with the hash"),
        ("DELETE FROM session WHERE id = 44", "keys with the hash"),
        ("UPDATE session SET id = 43 WHERE id = 44", "keys with the hash"),
        ("UPDATE session SET data = substr(data, 1, 8)", "keys with the hash"),
        ("UPDATE session SET data = zeroblob(8) WHERE id = 44", "keys with the hash"),
        ("UPDATE session SET data = substr(data, 1, 50)", "a row is damaged"),
        ("UPDATE session SET data = substr(data, 1, 55)", "a row is damaged"),
        ("INSERT INTO session VALUES (1, x'00')", "a row is damaged"),
        ("INSERT INTO session VALUES (1, 'text')", "a row is damaged"),
        ("INSERT INTO session VALUES (-1, zeroblob(8))", "a row is damaged"),
        ("CREATE TRIGGER t AFTER INSERT ON key BEGIN DELETE FROM key; END", "its tables are not"),
        ("DROP TABLE session", "its tables are not"),
        ("PRAGMA application_id = 1", "not a state of this program"),
        (
            "PRAGMA user_version = 3",
            "format version 3, .* reads only versions 1, 4, 5, 6, 7",
        ),
    ],
)
def test_backup_with_a_valid_checksum_but_damaged_contents_fails_verification(
    backup: Path, change: str, reason: str
) -> None:
    """The sender's disk may have damaged the data before the checksum was computed."""
    tampered(backup, change)

    with pytest.raises(StateDbError, match=reason):
        verify_backup(backup)


@pytest.mark.parametrize("store", [4], indirect=True)
@pytest.mark.parametrize("database", ["99", "-1", "'x'"])
def test_backup_with_an_invalid_database_number_fails_verification(
    backup: Path, database: str
) -> None:
    tampered(backup, f"UPDATE key SET database = {database} WHERE rowid = 30")

    with pytest.raises(StateDbError, match="a row is damaged"):
        verify_backup(backup)


def test_backup_with_an_unknown_format_version_fails_verification(backup: Path) -> None:
    data = bytearray(backup.read_bytes())
    data[-snapshots._TRAILER.size + 7] = 99
    backup.write_bytes(data)

    with pytest.raises(UnknownStateVersionError, match="format version 99"):
        verify_backup(backup)
