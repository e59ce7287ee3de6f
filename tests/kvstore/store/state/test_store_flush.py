"""An incremental save (a "flush") yields exactly the state at its start, in loadable form."""

import gc
import struct
from contextlib import nullcontext

import pytest

from kvstore.store.data.engine.dirty_rows import KeyRow, RowSlice, Table
from kvstore.store.state import sessions
from kvstore.store.state.store import FLUSH_ROWS_MAX, HISTORY_ENTRIES, KeyValueStore
from tests.support.states import NOW, state, write, write_lines

UNLOCKED = nullcontext()


class WatchedLock:
    """A lock that knows how often it was taken, and whether it is held."""

    def __init__(self) -> None:
        self.count = 0
        self.is_held = False

    def __enter__(self) -> None:
        assert not self.is_held
        self.is_held = True
        self.count += 1

    def __exit__(self, *_: object) -> None:
        self.is_held = False


@pytest.fixture
def store() -> KeyValueStore:
    return KeyValueStore()


def flushed(store: KeyValueStore) -> list[RowSlice]:
    """Run a complete incremental save, and return its slices of rows."""
    slices = [*store.begin_flush().slices(UNLOCKED)]
    store.end_flush(saved=True)
    return slices


# ---- What is handed out ------------------------------------------------------------------------


def test_incremental_save_writes_no_keys_if_nothing_changed(store: KeyValueStore) -> None:
    write_lines(store, "SET a 1")
    flushed(store)
    write_lines(store, "SET a 2 NX", "DEL b", "PERSIST a")
    store.skip(store.applied_index + 1)

    flush = store.begin_flush()
    assert [*flush.slices(UNLOCKED)] == []
    assert (flush.applied_index, flush.key_count) == (5, 1)
    assert (flush.state_hash, flush.last_stamp_ms) == (store.state_hash, NOW)


def test_incremental_save_writes_only_the_keys_changed_since_the_last_save(
    store: KeyValueStore,
) -> None:
    write_lines(store, "SET a 1", "SET b 2", "SET c 3")
    assert flushed(store) == [
        RowSlice(Table.KEY, [(b"a", 1, 0, b"1"), (b"b", 2, 0, b"2"), (b"c", 3, 0, b"3")], [])
    ]
    write_lines(store, "SET a 4", "PEXPIRE a 5000", "DEL b", "SET d 6", "DEL d")

    assert flushed(store) == [RowSlice(Table.KEY, [(b"a", 5, NOW + 5000, b"4")], [b"b", b"d"])]
    assert flushed(store) == []


def test_incremental_save_releases_the_store_lock_between_slices(store: KeyValueStore) -> None:
    for number in range(3 * FLUSH_ROWS_MAX):
        write(store, b"SET", b"%d" % number, b"")
    write_lines(store, "DEL 1")
    lock = WatchedLock()

    for count, part in enumerate(store.begin_flush().slices(lock), 1):
        assert not lock.is_held
        # The extra acquisition is for the blocks of large values, of which this store has none.
        assert lock.count == 1 + count
        assert len(part.rows) + len(part.deleted) == FLUSH_ROWS_MAX
    assert count == 3


def test_incremental_save_cannot_begin_while_another_is_in_progress(store: KeyValueStore) -> None:
    """Two concurrent saves would each miss the changes that the other one took."""
    store.begin_flush()

    with pytest.raises(AssertionError, match="in progress"):
        store.begin_flush()


def test_incremental_save_ignores_writes_made_after_it_began(store: KeyValueStore) -> None:
    write_lines(store, "SET a 1", "SET b 2", "SET c 3", "DEL c")
    slices = store.begin_flush().slices(UNLOCKED, rows_max=1)
    assert next(slices).rows == [(b"a", 1, 0, b"1")]
    write_lines(store, "SET a 5", "SET b 6", "SET b 7", "DEL b", "SET b 8", "SET c 9", "SET d 10")

    assert [*slices] == [
        RowSlice(Table.KEY, [(b"b", 2, 0, b"2")], []),
        RowSlice(Table.KEY, [], [b"c"]),
    ]
    store.end_flush(saved=True)
    (part,) = flushed(store)
    assert sorted(part.rows) == [
        (b"a", 5, 0, b"5"),
        (b"b", 9, 0, b"8"),
        (b"c", 10, 0, b"9"),
        (b"d", 11, 0, b"10"),
    ]


@pytest.mark.parametrize("slices_taken", [0, 1, 2])
def test_next_save_includes_the_changes_that_a_failed_save_missed(
    store: KeyValueStore, slices_taken: int
) -> None:
    write_lines(store, "SET x 1", "FLUSHALL", "SET a 3", "SET b 4")
    slices = store.begin_flush().slices(UNLOCKED, rows_max=1)
    for _ in range(slices_taken):
        next(slices)
    write_lines(store, "SET b 5", "SET c 6")
    store.end_flush(saved=False)

    clear, part = flushed(store)
    assert clear == RowSlice(Table.KEY, (), (), clear=True)
    assert sorted(part.rows) == [(b"a", 3, 0, b"3"), (b"b", 5, 0, b"5"), (b"c", 6, 0, b"6")]


def test_incremental_save_writes_only_the_sessions_that_changed(store: KeyValueStore) -> None:
    write_lines(store, "SESSION OPEN", "SESSION OPEN", "SESSION DO 1 1 1 DEL a")
    rows = sorted(state(store)[4].values())
    slices = store.begin_flush().slices(UNLOCKED, rows_max=1)
    write_lines(store, "SESSION DO 2 1 1 DEL a", "SESSION CLOSE 1", "SET a 1", "FLUSHALL")
    assert [*slices] == [RowSlice(Table.SESSION, [row], []) for row in rows]
    store.end_flush(saved=False)

    clear, part = flushed(store)
    assert clear == RowSlice(Table.KEY, (), (), clear=True)
    assert part == RowSlice(Table.SESSION, list(state(store)[4].values()), [1])
    assert [row[0] for row in part.rows] == [2]
    assert part.rows != rows[1:]
    assert flushed(store) == []


def test_background_save_stops_copying_old_values_after_it_has_read_all_keys(
    store: KeyValueStore,
) -> None:
    """Writing the file may take much longer, and clients may overwrite all data meanwhile."""
    write_lines(store, "SET a 1", "SET b 2")
    flush = store.begin_flush()
    write_lines(store, "SET a 3")

    assert len([*flush.slices(UNLOCKED)]) == 1
    write_lines(store, "SET b 4")

    assert flush.keys[1]._preserved == {}
    store.end_flush(saved=False)
    assert flushed(store) == [RowSlice(Table.KEY, [(b"a", 3, 0, b"3"), (b"b", 4, 0, b"4")], [])]


def test_old_values_are_no_longer_copied_after_a_background_save_ends(store: KeyValueStore) -> None:
    for saved in (True, False):
        write_lines(store, "SET a 1", "SET b 2")
        flush = store.begin_flush()
        write_lines(store, "SET a 3")
        assert flush.keys[1]._preserved
        store.end_flush(saved=saved)
        write_lines(store, "SET b 4")
        assert flush.keys[1]._preserved.keys() == {b"a"}


def test_keys_and_values_are_not_tracked_by_the_garbage_collector(
    store: KeyValueStore,
) -> None:
    """A collection would visit every key under the store lock, which takes 0.1 s per million."""
    write_lines(store, "SET a 1", "SET b 2 PX 5000", "SET c 3", "DEL c")
    flush = store.begin_flush()
    loaded = KeyValueStore.load(4, NOW, {0: [(b"a", 1, 0, b"1"), (b"b", 2, NOW + 5000, b"2")]})

    for each in (store, loaded):
        for table in each.keys._table.shards:
            assert table
            assert not any(map(gc.is_tracked, gc.get_referents(table)))
    assert not any(map(gc.is_tracked, gc.get_referents(flush.keys[1].keys)))


# ---- A store made of rows ----------------------------------------------------------------------


def test_client_sessions_keep_their_eviction_order_after_a_restart(
    store: KeyValueStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The eviction order must not depend on the order in which the rows are loaded."""
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 3)
    write_lines(store, *["SESSION OPEN"] * 3, "SESSION DO 1 1 1 DEL a")
    rows = state(store)[4].values()
    for order in (rows, reversed(rows)):
        loaded = KeyValueStore.load(4, NOW, {}, order)
        write_lines(loaded, "SESSION OPEN", "SESSION OPEN")
        assert [*loaded.sessions] == [1, 5, 6]


def test_loaded_store_has_no_state_hashes_for_earlier_indexes(store: KeyValueStore) -> None:
    for _ in range(3):
        write_lines(store, "INCR a")
    loaded = KeyValueStore.load(3, NOW, {0: [(b"a", 3, 0, b"3")]})

    assert [loaded.hash_at(index) for index in range(5)] == [None] * 3 + [store.state_hash, None]
    for _ in range(HISTORY_ENTRIES):
        loaded.skip(loaded.applied_index + 1)
    assert loaded.hash_at(3) is None
    assert loaded.hash_at(4) == store.state_hash


@pytest.mark.parametrize(
    "row",
    [(None, 1, 0, b""), (b"a", "1", 0, b""), (b"a", -1, 0, b""), (b"a", 1, 2**64, b""), (b"a",)],
)
def test_loading_a_malformed_key_row_raises(row: KeyRow) -> None:
    with pytest.raises((TypeError, ValueError, struct.error)):
        KeyValueStore.load(1, NOW, {0: [row]})
