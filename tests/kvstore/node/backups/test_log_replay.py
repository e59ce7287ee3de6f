"""Replaying Raft log entries on top of a backup."""

from pathlib import Path

import pytest

from kvstore.node.backups.log_replay import apply_log
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from raft.core.entries import Entry, EntryKind, encode_entries
from tests.support.states import (
    MEMBERSHIP,
    NOW,
    TERM,
    flush,
    load,
    open_db,
    snapshot,
    state,
    write_lines,
)

LONG = "x" * 5000  # long enough that the list is stored in blocks


@pytest.fixture
def store() -> KeyValueStore:
    """Return the store of a surviving node, which has applied three entries."""
    store = KeyValueStore()
    write_lines(store, f"LEVEL {PROGRAM.level} test", "INCR counter", f"RPUSH jobs {LONG} a b")
    return store


@pytest.fixture
def backup(store: KeyValueStore, tmp_path: Path) -> Path:
    """Return a backup file of ``store``."""
    (tmp_path / "state").mkdir()
    with open_db(tmp_path / "state") as db:
        flush(store, db)
        path = tmp_path / "backup.kv"
        path.write_bytes(snapshot(db))
    return path


def entry(index: int, line: str, term: int = TERM) -> Entry:
    return Entry(index, term, EntryKind.COMMAND, encode_payload(NOW, line.encode().split()))


def loaded(backup: Path, tmp_path: Path) -> KeyValueStore:
    (tmp_path / "restored").mkdir()
    with open_db(tmp_path / "restored") as db:
        db.install_backup(backup)
        header, store = db.load()
    assert header.applied_index == store.applied_index
    return store


def test_replaying_the_raft_log_brings_a_backup_up_to_date(store, backup, tmp_path):
    new_membership = Entry(6, TERM + 1, EntryKind.MEMBERSHIP, MEMBERSHIP)
    batches = [
        [entry(4, "INCR counter"), entry(5, "LMOVE jobs done LEFT LEFT")],
        [new_membership, entry(7, "SET b 2", TERM + 1)],
    ]

    apply_log(backup, map(encode_entries, batches))

    write_lines(store, "INCR counter", "LMOVE jobs done LEFT LEFT")
    store.skip(6)
    write_lines(store, "SET b 2")
    assert state(loaded(backup, tmp_path)) == state(store)
    assert [path.name for path in tmp_path.glob("backup*")] == ["backup.kv"]


def test_replaying_an_empty_log_leaves_a_backup_unchanged(store, backup, tmp_path):
    apply_log(backup, ())

    assert state(loaded(backup, tmp_path)) == state(store)


@pytest.mark.slow
@pytest.mark.parametrize(
    "second", [entry(6, "SET b 2"), entry(5, "SET b 2", TERM - 1), entry(4, "SET b 2")]
)
def test_backup_stays_unchanged_if_the_raft_log_is_overwritten_during_replay(
    backup, tmp_path, second
):
    """A node that finds a new primary may replace its entries between two chunks of the log."""
    before = backup.read_bytes()

    with pytest.raises(ValueError, match=r"the log has changed at entry \d"):
        apply_log(backup, [encode_entries([entry(4, "SET a 2")]), encode_entries([second])])

    assert backup.read_bytes() == before
    assert load(tmp_path / "state").applied_index == 3
