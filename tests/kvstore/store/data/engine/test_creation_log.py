"""The creation log: what it answers, and that all nodes keep, hash and save the same one."""

import random
from contextlib import closing

import pytest

from kvstore.node.persistence import state_loading
from kvstore.node.persistence.state_schema import connect
from kvstore.protocol.fast_path import CRLF, parse_fast_path_sets
from kvstore.protocol.resp import encode_request
from kvstore.store.data.engine.creation_log import CREATIONS_KEPT, SWAPPED_KEYS_MAX
from kvstore.store.data.engine.databases import CREATIONS_TABLE
from kvstore.store.data.engine.local_key_state import WatchedKeys
from kvstore.store.state.entry_payload import encode_set_commands
from kvstore.store.state.store import KeyValueStore
from kvstore.version import EXACT_WATCH_LEVEL, PROGRAM
from tests.support.in_process.prompt_node import agree_on
from tests.support.states import NOW, creation_log_bytes, flush, load, open_db, write, write_lines


def new_store(level=PROGRAM.level):
    store = KeyValueStore()
    agree_on(store, level)
    return store


def set_on_the_fast_path(store, names):
    data = b"".join(encode_request([b"SET", name, b"v"]) for name in names)
    payload = encode_set_commands(NOW, parse_fast_path_sets(data, data.split(CRLF)))
    assert store.apply_fast_path_sets(store.applied_index + 1, payload)


def numbered(count, prefix=b"n"):
    return [b"%b%d" % (prefix, number) for number in range(count)]


def test_log_is_exact_for_as_many_creations_as_it_keeps_and_cautious_beyond():
    store = new_store()
    log, start = store.creations, store.creations.position
    for prefix in (b"a", b"b"):
        set_on_the_fast_path(store, numbered(CREATIONS_KEPT, prefix))
    middle = start + CREATIONS_KEPT

    assert log.may_have_created([(0, b"b0")], middle)
    assert not log.may_have_created([(0, b"a7"), (1, b"b0"), (0, b"never")], middle)
    assert log.may_have_created([(0, b"never")], middle - 1)
    assert creation_log_bytes(store) < 5 * CREATIONS_KEPT
    assert store.state_hash == store.recompute_state_hash()


def test_overwriting_and_deleting_keys_takes_no_room_in_the_log():
    store = new_store()
    write_lines(store, "SET a 1 EX 100", "RPUSH b x")
    position = store.creations.position

    write_lines(store, "SET a 2 EX 100", "RPUSH b y", "EXPIRE b 9", "DEL a", "FLUSHALL")

    assert store.creations.position == position


def test_nodes_record_the_same_creations_whichever_path_applies_them():
    """A node with a WATCH applies plain SETs one by one, and another node in bulk."""
    one, other = new_store(), new_store()
    other.keys.watches[b"watched"] = {WatchedKeys()}

    for store in (one, other):
        set_on_the_fast_path(store, [b"b", b"a", b"b", b"c"])

    assert one.creations.unsaved_rows() == other.creations.unsaved_rows()


@pytest.mark.parametrize("count", [3, SWAPPED_KEYS_MAX + 1])
def test_log_survives_a_restart_and_goes_on_alike(tmp_path, count):
    store = new_store()
    set_on_the_fast_path(store, numbered(count)[::-1])
    with open_db(tmp_path) as db:
        flush(store, db)
        write_lines(store, "SWAPDB 0 1", "SET k v", "DEL k")
        flush(store, db)
    loaded = load(tmp_path)

    for each in (store, loaded):
        write_lines(each, "SWAPDB 1 2", "SET other v")

    assert loaded.creations.unsaved_rows() == store.creations.unsaved_rows()
    assert loaded.state_hash == store.state_hash == loaded.recompute_state_hash()


@pytest.mark.parametrize("seed", range(3))
def test_saves_write_only_what_is_new_and_leave_no_forgotten_segment(tmp_path, monkeypatch, seed):
    monkeypatch.setattr("kvstore.store.data.engine.creation_log.CREATIONS_KEPT", 1000)
    monkeypatch.setattr("kvstore.store.data.engine.creation_log._CREATIONS_MAX", 1100)
    rng, store = random.Random(seed), new_store()
    path = tmp_path / "state.db"
    for _ in range(20):
        count = rng.choice([1, 255, 256, 700, 1500])
        set_on_the_fast_path(store, numbered(count))
        write_lines(store, *["SWAPDB 0 1"] * (count > SWAPPED_KEYS_MAX), "FLUSHALL")
        assert store.creations.unsaved_bytes < 5 * count + 2000

        with open_db(tmp_path) as db:
            flush(store, db)

        loaded = load(tmp_path)
        assert loaded.creations._fingerprints == store.creations._fingerprints
        assert loaded.creations.span == store.creations.span
        with closing(connect(path, "mode=ro")) as connection:
            assert state_loading.verify(connection, path, "").state_hash == store.state_hash
            rows = [*state_loading.key_rows(connection)[CREATIONS_TABLE]]
        assert sum(len(row[-1]) for row in rows) < creation_log_bytes(store) + 1100
        store = rng.choice([store, loaded])


def test_state_hash_covers_the_log():
    one, other = new_store(), new_store()

    write_lines(one, "SET a 1", "DEL a")
    write_lines(other, "SET b 1", "DEL b")

    assert one.state_hash != other.state_hash


def test_log_is_saved_by_the_next_save_if_one_has_failed(tmp_path):
    store = new_store()
    write_lines(store, "SET k v", "DEL k")
    store.begin_flush()
    store.end_flush(saved=False)

    with open_db(tmp_path) as db:
        flush(store, db)

    assert load(tmp_path).state_hash == store.state_hash


def test_log_begins_when_the_cluster_reaches_its_level():
    store = new_store(EXACT_WATCH_LEVEL - 1)
    write_lines(store, "SET a 1", "SWAPDB 0 1")
    assert store.watch_position is None
    assert store.creations.hash == 0

    agree_on(store, EXACT_WATCH_LEVEL)
    position = store.watch_position
    write_lines(store, "SET b 1")

    assert store.creations.may_have_created([(0, b"b")], position)


def test_restored_cluster_distrusts_the_positions_of_the_old_one():
    store = new_store()
    write_lines(store, "SET a 1")
    position = store.creations.position

    write(store, b"RENEW", b"%d" % (NOW * 1000))

    for known in (position, position + 5):
        assert store.creations.may_have_created([(0, b"never")], known)
