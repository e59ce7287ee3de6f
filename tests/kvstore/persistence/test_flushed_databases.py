"""Saving the state after FLUSHDB, when the flushed database takes most of the state file."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import closing, nullcontext
from pathlib import Path

import psutil
import pytest

from kvstore.data.engine.dirty_rows import RowSlice
from kvstore.persistence import state_db, state_schema
from kvstore.persistence.state_db import StateDb
from kvstore.state.store import KeyValueStore
from kvstore.version import PROGRAM
from tests.support.states import header_of, load, state, write, write_lines

KEYS = 3000
CACHE_BYTES = 32 << 10  # much less than the file, as with millions of keys

counts_written_bytes = pytest.mark.skipif(not psutil.LINUX, reason="needs /proc/self/io")


@pytest.fixture
def db(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StateDb]:
    monkeypatch.setattr(state_schema, "_LARGE_DATABASE_ROWS", 100)
    monkeypatch.setattr(state_schema, "_SORT_ROWS", 1)  # Sorting would hide the keys' random order.
    monkeypatch.setattr(state_db, "_COMPACT_BYTES_MIN", 40_000)
    with closing(StateDb(tmp_path, fsync=False, cache_bytes=CACHE_BYTES)) as db:
        yield db


@pytest.fixture
def store() -> KeyValueStore:
    """Many keys in database 0, created in random order, and a few in others."""
    store, rng = KeyValueStore(), random.Random(1)
    write_lines(store, f"LEVEL {PROGRAM.level} test", "IN 3 SET a 1", "IN 15 SET b 2 PX 5000")
    write_lines(store, "IN 3 HSET hash field value", "IN 3 SET overwritten old")
    for _ in range(KEYS):
        write(store, b"SET", rng.randbytes(16), rng.randbytes(128))
    return store


def save(store: KeyValueStore, db: StateDb) -> int:
    """Save the changes, and return how many bytes this process has written meanwhile."""
    header, begun = header_of(store), store.begin_flush()
    before = psutil.Process().io_counters().write_chars if psutil.LINUX else 0
    db.save(header, begun.slices(nullcontext(), rows_max=1))
    store.end_flush(saved=True)
    return psutil.Process().io_counters().write_chars - before if psutil.LINUX else 0


@counts_written_bytes
def test_flushdb_does_not_write_a_page_for_each_deleted_key(
    db: StateDb, store: KeyValueStore
) -> None:
    save(store, db)
    file_bytes = db.used_bytes
    write_lines(store, "FLUSHDB")

    assert save(store, db) < file_bytes


def test_flushdb_of_a_large_database_keeps_the_other_databases(
    tmp_path: Path, db: StateDb, store: KeyValueStore
) -> None:
    save(store, db)
    write_lines(store, "IN 3 SET overwritten new", "IN 3 DEL a")
    save(store, db)
    write_lines(store, "FLUSHDB", "SET after 1")

    save(store, db)

    db.close()
    assert state(load(tmp_path)) == state(store)


@counts_written_bytes
def test_flushdb_does_not_rewrite_large_values_of_other_databases(
    db: StateDb, store: KeyValueStore
) -> None:
    write(store, b"IN", b"3", b"SET", b"large", b"x" * 30_000_000)
    save(store, db)
    write_lines(store, "FLUSHDB")

    assert save(store, db) < 30_000_000


def test_flushdb_at_an_old_cluster_level_does_not_grow_the_file_on_a_small_disk(
    db: StateDb, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At that level there are no range tombstones, so the save has to delete the rows itself."""
    store = KeyValueStore()
    write_lines(store, "LEVEL 4 0.4.0", *(f"SET {number} {'x' * 128}" for number in range(KEYS)))
    write_lines(store, *(f"IN 1 SET {number} {'x' * 128}" for number in range(KEYS // 10)))
    save(store, db)
    db._install_compacted()  # This leaves no free pages that the save could use.
    monkeypatch.setattr(db, "_is_short_of_space", lambda: True)
    sizes_bytes = [db._path.stat().st_size]
    monkeypatch.setattr(
        db, "_compact_in_place", lambda _: sizes_bytes.append(db._path.stat().st_size)
    )
    write_lines(store, "FLUSHDB")

    save(store, db)

    before_bytes, after_bytes = sizes_bytes
    assert after_bytes <= before_bytes


def test_failed_save_after_flushdb_leaves_the_old_state(
    tmp_path: Path, db: StateDb, store: KeyValueStore
) -> None:
    save(store, db)
    saved = state(store)
    write_lines(store, "FLUSHDB")

    def failing_slices() -> Iterator[RowSlice]:
        yield from store.begin_flush().slices(nullcontext())
        raise OSError("the disk has failed")

    with pytest.raises(OSError, match="the disk has failed"):
        db.save(header_of(store), failing_slices())

    db.close()
    assert state(load(tmp_path)) == saved
