"""The key table and its expiry index behave like a dict, and no operation visits all keys."""

import gc
from contextlib import nullcontext
from pathlib import Path
from random import Random
from sys import getrefcount
from unittest.mock import patch

import pytest

from kvstore.store.data.engine import blocks, keyspace
from kvstore.store.data.table import key_table, lazy_free
from kvstore.store.data.table.expiry_index import CHUNK_MAX, UNFILED_MAX, ExpiryIndex
from kvstore.store.data.table.key_table import SHARDS, KeyTable, Row
from kvstore.store.data.table.record_hashes import record_hash
from kvstore.store.data.table.records import EMBEDDED_BYTES_MAX
from kvstore.store.state.store import KeyValueStore
from kvstore.version import COMPACT_KEYS_LEVEL
from tests.support.in_process.prompt_node import agree_on
from tests.support.states import NOW, flush, load, open_db, state, write, write_lines

VALUES = (b"", b"v", "h\xff\x00", b"x" * EMBEDDED_BYTES_MAX, b"y" * (EMBEDDED_BYTES_MAX + 1))


@pytest.fixture(autouse=True)
def _shard_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_table, "UNSHARDED_KEYS_MAX", 300)


def random_row(rng: Random, version: int) -> Row:
    """Return a random row. Many rows share an expiry, and a negative expiry is in Unix time."""
    expiry = rng.choice((0, NOW, NOW + rng.randint(-99, 99), -NOW + rng.randint(-9, 9), 2**63 - 1))
    return b"%d" % rng.randrange(1000), version, expiry, rng.choice(VALUES)


def assert_equal(table: KeyTable, model: dict[bytes, Row]) -> None:
    assert len(table) == len(model)
    assert {row[0]: row for row in table.rows()} == model
    assert table.text_count == sum(isinstance(row[3], str) for row in model.values())
    assert sorted(table.scan_order().page(0, 10**6)[0]) == sorted(model)
    entries = sorted((expiry, key) for key, _, expiry, _ in model.values() if expiry)
    assert table.expiries.count == len(entries)
    for low, high in ((-(2**63), 2**63 - 1), (1, NOW), (NOW, NOW + 5), (-NOW, -1)):
        expected = [entry for entry in entries if low <= entry[0] <= high]
        assert [*table.expiries.between(low, high)] == expected
        assert [*table.expiries.between(low, high, reverse=True)] == expected[::-1]
    assert max(map(len, table.expiries._names)) <= CHUNK_MAX


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_key_table_behaves_like_a_dict_through_growth_shrinking_and_reload(seed: int) -> None:
    rng, table, model = Random(seed), KeyTable(), dict[bytes, Row]()
    for step in range(1, 9001):
        key, _, _, value = row = random_row(rng, step)
        if key in model and rng.random() < (0.95 if 3000 < step < 7000 else 0.1):
            assert table.pop(key) == model.pop(key)
        elif key in model or not 3000 < step < 7000:
            assert table.put(*row) == model.get(key)
            model[key] = row
        assert table.row(key) == model.get(key)
        _, _, expiry, value = model.get(key, (key, 0, 0, None))
        is_slow = isinstance(value, str) or (expiry and -NOW - 3 <= expiry <= NOW)
        assert table.live_strings([key], NOW, NOW + 3) == (
            None if is_slow else ([value], value is None)
        )
        if step % 250 == 0:
            assert_equal(table, model)
        if step % 2000 == 0:
            table = KeyTable()
            total, _ = table.load(model.values(), (), lambda *_: None)
            assert total == sum(record_hash(k, v, n, ms) for k, n, ms, v in model.values())


@pytest.mark.parametrize("spread", [1, 3, 1000])
def test_expiry_index_files_new_entries_in_order_however_many_share_an_expiry(spread: int) -> None:
    rng, index, model = Random(spread), ExpiryIndex(), dict[bytes, int]()
    for step in range(1, 4001):
        name, expiry = b"%d" % rng.randrange(1500), step // 700 + rng.randrange(spread) + 1
        if name not in model:
            index.add(expiry, name)
        elif rng.random() < 0.2:
            index.remove(model.pop(name), name)
            continue
        else:
            index.move(model[name], expiry, name)
        model[name] = expiry
        assert len(index._unfiled) <= UNFILED_MAX

    assert [*index.between(0, 2**62)] == sorted(zip(model.values(), model, strict=True))
    assert index.count == len(model)
    assert max(map(len, index._names)) <= CHUNK_MAX


def large_store(count: int, expiry: int = NOW + 5) -> KeyValueStore:
    store = KeyValueStore()
    store.keys.load((b"%d" % number, 1, expiry, b"v") for number in range(count))
    return store


def test_key_table_exposes_few_objects_to_the_garbage_collector() -> None:
    table = large_store(10_000).keys._table
    gc.collect(0)

    chunks = [chunk for part in table.expiries.parts()[1:] for chunk in part]
    assert not any(map(gc.is_tracked, table.shards))
    assert not any(map(gc.is_tracked, gc.get_referents(*table.shards)))
    assert len(gc.get_referents(*filter(gc.is_tracked, chunks))) < 10_000 / 20


def test_newly_expired_key_is_deleted_promptly_despite_a_backlog_of_expired_keys() -> None:
    """The key's ``expired`` event must not wait until the whole backlog is deleted."""
    store = large_store(1000)
    write_lines(store, "SET late v PX 50", "SET alive v PX 51")

    found = store.expired_keys(NOW + 50, 10)

    assert len(found) == 10
    assert (found[0], found[-1]) == ((b"0", NOW + 5), (b"late", NOW + 50))


@pytest.mark.parametrize("command", [b"FLUSHALL", b"FLUSHDB"])
def test_flushall_and_flushdb_free_keys_lazily_in_bounded_steps(
    command: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lazy_free, "STEP_ITEMS", 500)
    store = large_store(5000, expiry=0)
    store.local.lazy_free.step()
    shards = store.keys._table.shards

    write(store, command)

    left = [sum(map(len, shards))]
    for _ in range(12):
        store.local.lazy_free.step()
        left.append(sum(map(len, shards)))
        assert left[-2] - left[-1] < 550
    assert (len(store), left[0], left[-1]) == (0, 5000, 0)


def test_flushall_does_not_free_keys_that_a_running_save_still_needs() -> None:
    store = large_store(1000)
    store.local.lazy_free.step()
    write_lines(store, "SET 1 new")
    save = store.begin_flush()

    write(store, b"FLUSHALL")
    store.local.lazy_free.step()

    assert [row[-1] for batch in save.slices(nullcontext()) for row in batch.rows] == [b"new"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_saved_snapshot_stays_consistent_when_databases_are_swapped_during_the_save(
    seed: int,
) -> None:
    rng, store, disk = Random(seed), KeyValueStore(), dict[tuple[int, bytes], object]()
    lines = ["SET {} {}", "DEL {}", "IN 1 SET {} {}", "IN 1 DEL {}", "MOVE {} 1"] * 40
    lines += ["SWAPDB 0 1", "SWAPDB 1 2"]
    for _ in range(10):
        write(store, b"MSET", *(b"%d" % rng.randrange(600) for _ in range(1200)))
        write_lines(store, rng.choice(("SWAPDB 0 1", "SWAPDB 0 2", "IN 1 FLUSHDB", "DEL 1")))
        expected = {
            (keys.dirty.table_number, key): keys.row(key)
            for keys in store.databases
            for key in keys
        }
        saved = dict(disk)
        for batch in store.begin_flush().slices(nullcontext(), 20):
            if batch.clear:
                saved = {at: row for at, row in saved.items() if at[0] != batch.database}
            saved.update(((batch.database, row[0]), row) for row in batch.rows)
            for key in batch.deleted:
                saved.pop((batch.database, key), None)
            if rng.random() < 0.3:
                write_lines(store, rng.choice(lines).format(rng.randrange(600), rng.random()))
        assert saved == expected
        store.end_flush(saved=(is_saved := rng.random() < 0.7))
        disk = saved if is_saved else disk


def test_save_after_swapdb_handles_only_a_few_keys_at_a_time() -> None:
    store = large_store(5000)

    write_lines(store, "SWAPDB 0 1")

    assert store.dirty_count == 5000
    assert not store.databases[1].dirty._keys
    save = store.begin_flush()
    for _ in save.slices(nullcontext()):
        assert sum(len(each.keys) for each in save.keys) < 3 * 5000 / SHARDS


def test_upgraded_node_counts_the_same_memory_usage_as_a_freshly_started_node() -> None:
    """A log below level 9 keeps its count of memory, so its replay refuses the same writes."""
    store = KeyValueStore()
    agree_on(store, COMPACT_KEYS_LEVEL - 1)
    write_lines(store, "SET a 1", "SET b 2 EX 9", "HSET h f v", "HEXPIRE h 9 FIELDS 1 f")
    rows = [*store.keys._table.rows()]
    data_bytes = sum(len(key) + len(value) for key, _, _, value in rows)
    assert store.keys.memory_bytes == data_bytes + 3 * 240 + 40 + 2 * 165

    agree_on(store, COMPACT_KEYS_LEVEL)

    loaded = KeyValueStore.load(9, NOW, {0: rows}, cluster_level=store.cluster_level)
    assert store.keys.memory_bytes == loaded.keys.memory_bytes < data_bytes + 3 * 240
    assert store.keys.memory_bytes == sum(map(store.keys.memory_usage, store.keys))


@pytest.mark.parametrize("line", ["UNLINK k", "DEL k", "SET k v", "PEXPIREAT k 1", "FLUSHALL"])
def test_deleted_large_collection_is_freed_lazily(
    line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocks, "_LAZY_BLOCKS_MIN", 10)
    store = KeyValueStore()
    agree_on(store, COMPACT_KEYS_LEVEL)
    store.local.lazy_free.step()
    write(store, b"RPUSH", b"k", *[b"x" * 500] * 100)
    block = store._blocks.get(max(store._blocks))
    references = getrefcount(block)

    write_lines(store, line)

    assert getrefcount(block) == references
    store.local.lazy_free.step()
    assert getrefcount(block) == references - 1


def test_flushall_leaves_the_same_state_as_deleting_large_values_one_by_one(
    tmp_path: Path,
) -> None:
    """A log of level 8 was applied by deleting the values one by one, and keeps its hashes."""
    one_by_one, store = KeyValueStore(), KeyValueStore()
    for each in (one_by_one, store):
        agree_on(each, COMPACT_KEYS_LEVEL)
        each.local.lazy_free.step()
        for number in range(5):
            write(each, b"RPUSH", b"%d" % number, b"x" * 3000, b"y" * 3000)
    with open_db(tmp_path) as db:
        flush(store, db)
        for each in (one_by_one, store):
            write_lines(each, "RPUSH 0 z")
        save = store.begin_flush()

        write(one_by_one, b"FLUSHALL")
        with patch.object(keyspace, "_DROPPED_VALUES_MAX", 4), patch.object(blocks.Blocks, "drop"):
            write(store, b"FLUSHALL")
        store.local.lazy_free.step()

        assert not any(batch.deleted for batch in save.slices(nullcontext()))
        store.end_flush(saved=False)
        flush(store, db)
    assert state(load(tmp_path)) == state(store) == state(one_by_one)
    assert store.memory_bytes == one_by_one.memory_bytes
