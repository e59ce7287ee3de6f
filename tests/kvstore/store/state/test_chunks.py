"""A large write is split over several log entries. Restarts and restores may fall between them."""

import sqlite3
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.node.backups.log_replay import apply_entry, apply_log
from kvstore.node.backups.point_in_time import Replay, find_histories
from kvstore.node.persistence.snapshots import load_state_from_db_file
from kvstore.node.persistence.state_machine import restore_backup
from kvstore.node.persistence.state_schema import StateDbError, StateHeader
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.store import KeyValueStore
from raft.core import chunks
from raft.core.entries import Entry, EntryChunk, EntryKind, encode_entries
from tests.support.member_directories import entries, second, write_member
from tests.support.states import NOW, TERM, flush, load, open_db, snapshot

VALUE = bytes(range(200))


def log() -> list[Entry]:
    """Return five small entries and a large SET in chunks, whose last entry comes 9 s later."""
    command = encode_payload(NOW, [b"SET", b"k", VALUE, b"PX", b"60000"])
    its_parts, (end,) = chunks.split_commands(7, [command], long_bytes=0, chunk_bytes=100)
    long = [*its_parts, chunks.with_timestamp(EntryChunk(end), NOW + 9000)]
    return [*entries(1, 5), *(Entry(i, 1, EntryKind.CHUNK, data) for i, data in enumerate(long, 6))]


def apply(store: KeyValueStore, some: Sequence[Entry]) -> KeyValueStore:
    for entry in some:
        apply_entry(StateHeader(), store, entry)
    return store


@pytest.fixture
def halfway(tmp_path: Path) -> Path:
    """Return a directory with a state and a backup that hold only two chunks of the large SET."""
    store = KeyValueStore()
    with open_db(tmp_path) as db:
        for some in (log()[:6], log()[6:7]):
            flush(apply(store, some), db)
        (tmp_path / "backup").write_bytes(snapshot(db))
    return tmp_path


def test_large_write_completes_even_if_the_node_restarts_halfway_through(halfway: Path) -> None:
    """The key's TTL starts at the last entry, however long the chunks took."""
    with open_db(halfway) as db:
        store = apply(db.load()[1], log()[7:])
        flush(store, db)

    assert store.keys.get(b"k") == VALUE
    assert store.state_hash == apply(KeyValueStore(), log()).state_hash
    assert store.keys.expiry_of(b"k") == NOW + 9000 + 60_000
    assert load(halfway).parts.saved() == []


@pytest.mark.parametrize(
    "damage", ["UPDATE part SET data = zeroblob(117)", "DELETE FROM part WHERE rowid = 1"]
)
def test_snapshot_with_a_damaged_piece_of_a_large_write_is_rejected(
    halfway: Path, damage: str
) -> None:
    with closing(sqlite3.connect(halfway / "state.db")) as connection, connection:
        connection.execute(damage)

    with pytest.raises(StateDbError, match="a row is damaged"):
        load(halfway)


def test_large_write_that_spans_a_backup_is_restored_from_the_log(
    halfway: Path,
) -> None:
    for entry in log()[7:]:
        apply_log(halfway / "backup", [encode_entries([entry._replace(term=TERM)])])

    assert load_state_from_db_file(halfway / "backup")[1].keys.get(b"k") == VALUE


def test_restoring_a_backup_discards_incomplete_large_writes(halfway: Path) -> None:
    """The remaining chunks will never arrive in the restored cluster."""
    (halfway / "new").mkdir()
    with open_db(halfway / "new") as db:
        restore_backup(halfway / "backup", db)

        assert db.load()[1].parts.saved() == []


@pytest.mark.parametrize(
    ("unix_ms", "value", "next_ms"), [(second(9) - 1, b"5", second(9)), (second(9), VALUE, None)]
)
def test_point_in_time_restore_never_includes_half_of_a_large_write(
    tmp_path: Path, unix_ms: int, value: bytes, next_ms: int | None
) -> None:
    for name in "ab":
        write_member(tmp_path, name, log())
    (past,) = find_histories([tmp_path], second(100), pytest.fail)
    base = past.base_backup_for_time(unix_ms)
    assert base is not None
    replay, (header, store) = Replay(past, base, unix_ms, lambda _: None), base.load()

    replay(header, store)

    assert store.keys.get(b"k") == value
    assert (replay.first_excluded_write and replay.first_excluded_write.unix_ms) == next_ms
