"""A consumer's seen-time and active-time, and what it costs to keep them."""

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from benchmarks.blocks import new_store
from kvstore.client.json_collections import from_json, to_json
from kvstore.store.data.dump import decode_dump
from kvstore.store.data.stream.group_commands import SEEN_REFRESH_MS
from kvstore.store.state.store import KeyValueStore
from tests.raft.support.waits import eventually
from tests.support.in_process.prompt_node import blocked, client_of
from tests.support.states import NOW, flush, load, open_db, read_one, write, write_lines


def _polled_store() -> KeyValueStore:
    """Return a store in which ann got an entry at NOW, and ann and bob found nothing 3 s later."""
    store = new_store()
    write_lines(store, "XADD s 1 a 1", "XGROUP CREATE s g 0", "XREADGROUP GROUP g ann STREAMS s >")
    for name in ("ann", "bob"):
        write(
            store, *f"XREADGROUP GROUP g {name} STREAMS s >".encode().split(), stamp_ms=NOW + 3000
        )
    return store


_TIMES = [(b"ann", 1000, 4000), (b"bob", 1000, -1)]


def _times(store: KeyValueStore, key: bytes = b"s") -> list[tuple[bytes, int, int]]:
    consumers = read_one(store, [b"XINFO", b"CONSUMERS", key, b"g"], NOW + 4000)
    return [(each[b"name"], each[b"idle"], each[b"inactive"]) for each in consumers]


def test_poll_that_finds_nothing_resets_idle_but_not_inactive() -> None:
    assert _times(_polled_store()) == _TIMES


def test_consumer_times_survive_a_restart(tmp_path: Path) -> None:
    with open_db(tmp_path) as db:
        flush(_polled_store(), db)

    assert _times(load(tmp_path)) == _TIMES


def test_consumer_times_survive_dump_restore_and_json() -> None:
    store = _polled_store()
    dump = read_one(store, [b"DUMP", b"s"], NOW + 3000)
    write(store, b"RESTORE", b"copy", b"0", dump, stamp_ms=NOW + 3000)
    exported = json.loads(json.dumps(to_json(decode_dump(dump))))

    assert _times(store, b"copy") == _TIMES
    assert from_json("stream", exported["stream"]) == decode_dump(dump)


@pytest.mark.parametrize("is_script", [False, True], ids=["blocking", "script"])
def test_idle_consumer_needs_a_log_entry_only_when_its_seen_time_is_due(
    server, node, clock, is_script: bool
) -> None:
    r = client_of(server)
    r.xgroup_create("s", "g", mkstream=True)

    def poll() -> int:
        """Poll once, and return how many log entries that took."""
        before = node.store.applied_index
        if is_script:
            r.eval(
                "return redis.call('XREADGROUP', 'GROUP', 'g', 'c', 'STREAMS', 's', '>')", 1, "s"
            )
        else:
            with ThreadPoolExecutor(1) as threads:
                reply = threads.submit(r.xreadgroup, "g", "c", {"s": ">"}, block=100)
                eventually(lambda: blocked(server) == 1, "the consumer waits")
                clock.advance(0.2)
                assert not reply.result()
        return node.store.applied_index - before

    assert [poll(), poll(), poll()] == [1, 0, 0]
    clock.advance(SEEN_REFRESH_MS / 1000)
    assert [poll(), poll()] == [1, 0]
    assert r.xinfo_consumers("s", "g")[0]["idle"] < 1000
