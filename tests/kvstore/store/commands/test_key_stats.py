"""keyspace_hits and keyspace_misses count the same lookups as in Redis 7.0.15."""

import pytest

from kvstore.store.data.engine.execution_context import ExpiredKeysError
from kvstore.store.state.store import READ_ARGS_MAX, KeyValueStore
from kvstore.version import PROGRAM
from tests.support.in_process.prompt_node import agree_on
from tests.support.states import NOW, read_made, read_one, write, write_lines

# The data for the requests below. The key "no" does not exist.
SETUP = (
    *("SET s 12345", "SET t 9 EX 1000", "HSET h f 1 g 2", "RPUSH l 1 2", "SADD e 1 2"),
    *("ZADD z 1 1 2 2", "XADD x 1-1 a b", "GEOADD geo 13.3 38.1 p", "PFADD pf 1"),
)
# Request, hits, misses.
READS = """
GET s                       1 0
GET no                      0 1
GETS s                      1 0
MGET s no t                 2 1
STRLEN no                   0 1
GETRANGE s 0 1              1 0
BITCOUNT s                  1 0
BITFIELD s GET u8 0         1 0
LCS s no                    1 1
HGET h f                    1 0
HGET h nosuch               1 0
HGET no f                   0 1
HMGET h f g                 1 0
HSCAN h 0                   1 0
LLEN no                     0 1
LRANGE l 0 -1               1 0
SINTER no e                 1 1
SINTERCARD 2 e no           1 1
SDIFF e no                  1 1
ZSCORE z 1                  1 0
ZINTER 2 z no               1 1
XLEN x                      1 0
XINFO STREAM x              1 0
GEOPOS geo p                1 0
GEORADIUS geo 13 38 1 km    1 0
PFCOUNT pf no               1 1
SORT l                      1 0
SORT_RO no                  0 1
EXISTS s no s               2 1
TOUCH s no                  1 1
TYPE no                     0 1
OBJECT ENCODING s           1 0
TTL no                      0 1
DUMP s                      1 0
MEMORY USAGE s              0 0
KEYS *                      0 0
SCAN 0                      0 0
RANDOMKEY                   0 0
DBSIZE                      0 0
"""
WRITES = """
SET s 1                     0 0
SET s 1 GET                 1 0
SETNX s 1                   0 0
GETSET s 1                  1 0
GETSET no 1                 0 1
GETEX s EX 100              1 0
GETDEL s                    1 0
GETDEL no                   0 1
INCR s                      0 0
BITFIELD s SET u8 0 1       0 0
HINCRBY h f 1               0 0
LPOP l                      0 0
EXPIRE s 100                0 0
DEL no                      0 0
"""


def rows(text: str) -> list[tuple[str, int, int]]:
    found = (line.rsplit(maxsplit=2) for line in text.strip().splitlines())
    return [(request, int(hits), int(misses)) for request, hits, misses in found]


@pytest.fixture
def store() -> KeyValueStore:
    store = KeyValueStore()
    agree_on(store, PROGRAM.level)
    write_lines(store, *SETUP)
    store.context.local.hits = store.context.local.misses = 0
    return store


@pytest.mark.parametrize(("request_text", "hits", "misses"), rows(READS))
def test_keyspace_hits_and_misses_are_counted_as_in_redis(
    store: KeyValueStore, request_text: str, hits: int, misses: int
) -> None:
    read_made(store, request_text.encode().split(), NOW)
    assert (store.context.local.hits, store.context.local.misses) == (hits, misses)


@pytest.mark.parametrize(("request_text", "hits", "misses"), rows(WRITES))
def test_write_counts_a_keyspace_hit_or_miss_only_if_it_returns_the_old_value(
    store: KeyValueStore, request_text: str, hits: int, misses: int
) -> None:
    write(store, *request_text.encode().split())
    assert (store.context.local.hits, store.context.local.misses) == (hits, misses)


def test_hmget_with_very_many_fields_counts_as_one_keyspace_hit(store: KeyValueStore) -> None:
    """Such a long read runs on a snapshot, which must not count the lookup a second time."""
    read_made(store, [b"HMGET", b"h", *[b"f"] * READ_ARGS_MAX], NOW)
    assert (store.context.local.hits, store.context.local.misses) == (1, 0)


@pytest.mark.parametrize("name", [b"GET", b"STRLEN", b"EXISTS"])
def test_read_retried_after_its_key_expired_counts_one_keyspace_miss(
    store: KeyValueStore, name: bytes
) -> None:
    with pytest.raises(ExpiredKeysError):
        read_one(store, [name, b"t"], NOW + 1_000_001)
    assert (store.context.local.hits, store.context.local.misses) == (0, 0)

    write(store, b"PURGE", b"t", b"%d" % (NOW + 1_000_000), stamp_ms=NOW + 1_000_001)
    read_one(store, [name, b"t"], NOW + 1_000_001)
    assert (store.context.local.hits, store.context.local.misses) == (0, 1)
