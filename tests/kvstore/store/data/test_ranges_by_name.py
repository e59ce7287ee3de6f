"""The BYLEX commands on sorted sets whose scores differ."""

import random

import pytest

from kvstore.protocol.replies import ChunkedList
from kvstore.store.state.store import KeyValueStore
from kvstore.version import NAME_ORDER_LEVEL
from tests.support.in_process.prompt_node import agree_on
from tests.support.states import NOW, read_made, small_blocks, write, write_lines


def store_at(level):
    store = KeyValueStore()
    agree_on(store, level)
    return store


def read(store, *argv):
    reply = read_made(store, argv, NOW)
    return [x for part in reply.lists for x in part] if isinstance(reply, ChunkedList) else reply


@pytest.mark.parametrize("count", [5, 60])
def test_ranges_by_name_have_exactly_the_names_within_them(count):
    rng = random.Random(count)
    pool = [bytes((a, b)) for a in b"\0\1\2az\xff" for b in b"\0\1\2\3abcdefgh\xfe\xff"]
    with small_blocks():
        for _ in range(10):
            store = store_at(NAME_ORDER_LEVEL)
            scores = {name: b"%d" % rng.randrange(3) for name in rng.sample(pool, count)}
            write(store, b"ZADD", b"z", *(x for name in scores for x in (scores[name], name)))
            low, high = sorted(rng.sample(pool, 2))
            within = sorted(name for name in scores if low < name <= high)
            bounds = b"(" + low, b"[" + high
            before = read(store, b"ZRANGE", b"z", b"0", b"-1")

            assert read(store, b"ZRANGEBYLEX", b"z", *bounds) == within
            page = read(store, b"ZREVRANGEBYLEX", b"z", *bounds[::-1], b"LIMIT", b"1", b"2")
            assert page == within[::-1][1:3]
            assert read(store, b"ZLEXCOUNT", b"z", *bounds) == len(within)
            assert write(store, b"ZRANGESTORE", b"copy", b"z", *bounds, b"BYLEX") == len(within)
            assert write(store, b"ZREMRANGEBYLEX", b"z", *bounds) == len(within)
            assert read(store, b"ZRANGE", b"copy", b"0", b"-1") == [
                n for n in before if n in within
            ]
            assert read(store, b"ZRANGE", b"z", b"0", b"-1") == [
                n for n in before if n not in within
            ]


def test_log_of_an_earlier_level_removes_the_same_members_as_it_did_then():
    store = store_at(NAME_ORDER_LEVEL - 1)

    write_lines(store, "ZADD z 0 c 1 a 2 b", "ZREMRANGEBYLEX z - [a")

    assert read(store, b"ZRANGE", b"z", b"0", b"-1") == [b"b"]
