"""Commands that store large results need little memory, and match the older implementation."""

import random
import tracemalloc
from contextlib import nullcontext
from unittest.mock import patch

import pytest

from kvstore.errors import OutOfMemoryError
from kvstore.store.data.engine import bulk_load
from kvstore.store.data.rdb.serialization import canonical_form
from kvstore.store.data.rdb_value_conversion import export_value
from kvstore.store.state.entry_payload import NO_ENVELOPE, encode_batch
from kvstore.store.state.store import KeyValueStore
from kvstore.version import BULK_LOAD_LEVEL, PROGRAM
from tests.support.in_process.prompt_node import agree_on
from tests.support.states import NOW, apply_one, small_blocks, write

MIB = 1 << 20
STORES = [
    "SUNIONSTORE d set other",
    "SINTERSTORE d set other",
    "SDIFFSTORE d set few",
    "ZUNIONSTORE d 3 zset geo set WEIGHTS 0.1 3 7",
    "ZINTERSTORE d 2 zset set AGGREGATE MAX",
    "ZDIFFSTORE d 2 zset few",
    "ZRANGESTORE d zset 3 -5",
    "GEOSEARCHSTORE d geo FROMLONLAT 0 0 BYRADIUS 900 km STOREDIST",
    "SORT list ALPHA STORE d",
    "SORT set BY nosort GET # GET * STORE d",
]
MORE_STORES = [
    "SUNIONSTORE set set few missing",
    "SINTERSTORE d set missing",
    "SDIFFSTORE d set other few",
    "ZUNIONSTORE zset 3 zset zset few",
    "ZINTERSTORE d 3 other zset geo WEIGHTS 1 -1 0.5",
    "ZDIFFSTORE d 3 set geo few",
    "ZRANGESTORE zset zset +inf 2 BYSCORE REV LIMIT 2 100",
    "GEOSEARCHSTORE d geo FROMLONLAT 0 0 BYRADIUS 90 km",
    "GEOSEARCHSTORE d geo FROMLONLAT 0 0 BYRADIUS 900 km DESC COUNT 30",
    "GEORADIUS geo 0 0 900 km COUNT 30 STORE d",
    "GEORADIUS geo 0 0 900 km COUNT 30 ANY ASC STORE d",
    "SORT numbers DESC LIMIT 5 40 STORE numbers",
    "SORT numbers LIMIT 500 1 STORE d",
    "SORT list STORE d",
    "SORT list BY missing:* ALPHA DESC STORE d",
    "SORT zset BY * GET * STORE d",
    "SORT zset BY nosort DESC LIMIT 2 90 STORE d",
    "SORT list BY nosort LIMIT 2 90 STORE d",
]


def store_with_sources(level, names, rng):
    """Return a store with collections of several types, most of which hold 90% of ``names``."""

    def some():
        return rng.sample(names, len(names) * 9 // 10)

    store = KeyValueStore()
    agree_on(store, level)
    write(store, b"SADD", b"set", *some())
    write(store, b"SADD", b"other", *some())
    write(store, b"SADD", b"few", *names[:3])
    write(store, b"RPUSH", b"list", *some())
    write(store, b"RPUSH", b"numbers", *(b"%d" % rng.randrange(-9, 50) for _ in range(99)))
    write(store, b"ZADD", b"zset", *(x for n in some() for x in (b"%d" % rng.randrange(-3, 9), n)))
    points = ((b"%f" % rng.random(), b"%f" % rng.random(), name) for name in some())
    write(store, b"GEOADD", b"geo", *(arg for point in points for arg in point))
    write(store, b"MSET", *(x for name in names[:30] for x in (name, b"%d" % rng.randrange(5))))
    return store


def contents(store):
    keys = store.keys
    return {key: canonical_form(export_value(keys, keys.peek(key))) for key in keys}


@pytest.mark.slow
@pytest.mark.parametrize("line", [*STORES, *MORE_STORES])
@pytest.mark.parametrize("has_small_blocks", [False, True])
def test_commands_like_zunionstore_store_the_same_result_as_below_level_10(line, has_small_blocks):
    """The names contain bytes that blocks must escape, and are loaded about ten at a time."""
    rng = random.Random(line)
    names = [*{bytes(rng.choices(b"\0ab\xfd\xfe\xff", k=rng.randrange(6))): 0 for _ in range(200)}]

    def outcome(level):
        store = store_with_sources(level, names, random.Random(1))
        reply = write(store, *line.encode().split())
        assert store.state_hash == store.recompute_state_hash()
        return repr(reply), contents(store)

    with (
        small_blocks() if has_small_blocks else nullcontext(),
        patch.multiple(bulk_load, DECODED_BYTES_MAX=1500, _PAGE_PAIRS=3),
    ):
        assert outcome(BULK_LOAD_LEVEL) == outcome(BULK_LOAD_LEVEL - 1)


@pytest.fixture(scope="module")
def large_store():
    names = [b"user:%d" % number for number in range(20_000)]
    return store_with_sources(PROGRAM.level, names, random.Random(1))


@pytest.mark.slow
@pytest.mark.parametrize("line", STORES)
def test_commands_like_zunionstore_need_less_memory_than_four_times_their_result(
    large_store, line, monkeypatch
):
    """The memory thresholds are lowered, so that the result counts as large."""
    monkeypatch.setattr(bulk_load, "DECODED_BYTES_MAX", MIB // 16)
    monkeypatch.setattr("kvstore.store.data.engine.keyspace.SMALL_TEMPORARY_BYTES_MAX", MIB // 16)
    store = large_store

    def within(headroom_bytes):
        write(store, b"DEL", b"d")
        limit = store.keys.data_bytes + headroom_bytes
        writes = [(NO_ENVELOPE, line.encode().split())]
        return apply_one(store, encode_batch(NOW, writes, memory_limit=limit))

    tracemalloc.start()
    try:
        within(1 << 40)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    kept_bytes = store.keys.memory_usage(b"d")

    assert peak_bytes < 4 * kept_bytes
    assert isinstance(within(3 * kept_bytes), int)
    assert isinstance(within(kept_bytes * 3 // 4), OutOfMemoryError)
    assert b"d" not in store.keys
