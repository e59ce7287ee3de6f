"""Unacknowledged pops are requeued at their original position."""

import pytest

from benchmarks.blocks import new_store
from kvstore.protocol.replies import Reply
from kvstore.store.state.store import KeyValueStore
from tests.support.states import NOW, read_one, write, write_lines

BEFORE = "RPUSH l a b c d", "ZADD z 1 a 1 b 2.5 c inf d", "RPUSH other x y"
TAKES = (
    *("BLPOP none l 0", "BRPOP l 0", "BLMPOP 0 1 l left", "BLMPOP 0 2 none l RIGHT COUNT 3"),
    *("BLMPOP 0 1 l LEFT COUNT 9", "BZPOPMIN z 0", "bzpopmax none z 0", "BZMPOP 0 1 z MIN"),
    *("BZMPOP 0 2 none z MAX COUNT 3", "BLMOVE l other LEFT LEFT 0", "BLMOVE l other right left 0"),
    *("BLMOVE l l LEFT RIGHT 0", "BRPOPLPUSH l other 0", "BRPOPLPUSH l l 0"),
)


def contents(store: KeyValueStore) -> list[Reply]:
    asked = "LRANGE l 0 -1", "LRANGE other 0 -1", "ZRANGE z 0 -1 WITHSCORES"
    return [read_one(store, line.encode().split(), NOW) for line in asked]


def deliver(store: KeyValueStore, line: str) -> Reply:
    return write(store, b"DELIVER", b"m b 1", *line.encode().split())


@pytest.mark.parametrize("line", TAKES)
def test_undoing_a_pop_puts_the_element_back_at_its_original_position(line: str) -> None:
    store = new_store()
    write_lines(store, *BEFORE)
    before = contents(store)

    reply = deliver(store, line)
    taken = contents(store)

    assert reply == write(new_store_like(), *line.encode().split())
    assert taken != before
    assert write(store, b"REQUEUE", b"m b 1") == 1
    assert contents(store) == before
    assert write(store, b"REQUEUE", b"m b 1") == 0, "it went back once"
    assert not store.deliveries
    assert store.state_hash == store.recompute_state_hash()


def new_store_like() -> KeyValueStore:
    store = new_store()
    write_lines(store, *BEFORE)
    return store


def test_popped_element_cannot_be_requeued_after_the_client_has_received_it() -> None:
    store = new_store_like()
    deliver(store, "BLPOP l 0")

    write(store, b"DELIVERED", b"m b 1", b"m b 2")

    assert write(store, b"REQUEUE", b"m b 1") == 0
    assert contents(store)[0] == [b"b", b"c", b"d"]


def test_blocking_pop_of_a_missing_key_leaves_nothing_to_undo() -> None:
    store = new_store_like()

    deliver(store, "BLPOP none 0")
    deliver(store, "BLMOVE none l LEFT LEFT 0")

    assert not store.deliveries


def test_undoing_a_blmove_does_nothing_if_the_element_was_already_removed() -> None:
    store = new_store_like()
    deliver(store, "BLMOVE l other LEFT LEFT 0")
    write_lines(store, "LPUSH other first", "LREM other 1 a")

    write(store, b"REQUEUE", b"m b 1")

    assert contents(store)[:2] == [[b"b", b"c", b"d"], [b"first", b"x", b"y"]]


@pytest.mark.parametrize("line", ["BLPOP l 0", "BLMOVE l other LEFT LEFT 0"])
def test_undoing_a_pop_does_not_overwrite_a_key_that_now_has_another_type(line: str) -> None:
    store = new_store_like()
    deliver(store, line)
    write_lines(store, "SET l text")

    write(store, b"REQUEUE", b"m b 1")

    assert read_one(store, [b"GET", b"l"], NOW) == b"text"


def test_undoing_a_pop_returns_the_element_to_its_original_database() -> None:
    store = new_store()
    write_lines(store, "IN 3 RPUSH l a", "IN 3 DELIVER name BLPOP l 0", "REQUEUE name")

    assert len(store.databases[3]) == 1
    assert not len(store.databases[0])


@pytest.mark.parametrize(
    ("line", "members"),
    [
        ("ZUNIONSTORE jobs 2 jobs due", [b"first", b"second", b"third"]),
        ("ZRANGESTORE jobs jobs 0 -1", [b"first", b"second"]),
        ("ZUNIONSTORE jobs 1 due", [b"third"]),
    ],
)
def test_popped_member_returns_after_a_store_only_if_its_key_was_a_source(
    line: str, members: list[bytes]
) -> None:
    store = new_store()
    write_lines(store, "ZADD jobs 1 first 2 second", "ZADD due 3 third")
    deliver(store, "BZPOPMIN jobs 0")

    write_lines(store, line)
    write(store, b"REQUEUE", b"m b 1")

    assert read_one(store, b"ZRANGE jobs 0 -1".split(), NOW) == members
