"""Set commands, compared with Python's sets."""

import random
from pathlib import Path

import pytest

from benchmarks.blocks import new_store, write
from kvstore.protocol.replies import Reply
from kvstore.store.state.store import KeyValueStore
from tests.support.states import NOW, flush, load, open_db, read_made

KEYS = (b"a", b"b", b"c")


def ask(store: KeyValueStore, *args: bytes) -> Reply:
    return read_made(store, args, NOW)


def members(store: KeyValueStore, key: bytes) -> set[Reply]:
    found = ask(store, b"SMEMBERS", key)
    assert isinstance(found, list)
    assert len(found) == len(set(found)) == ask(store, b"SCARD", key)
    return set(found)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_stored_sets_of_any_size_behave_like_python_sets(seed: int) -> None:
    rng = random.Random(seed)
    store, expected = new_store(), {key: set[bytes]() for key in KEYS}
    names = [b"%d" % number for number in range(rng.choice((5, 500, 5000)))]
    for _ in range(60):
        key, other, to = rng.choices(KEYS, k=3)
        some = rng.choices(names, k=rng.choice((1, 3, len(names) // 4 + 1, len(names))))
        one, another = expected[key], expected[other]
        match rng.choice(("add", "add", "remove", "pop", "move", "inter", "union", "diff")):
            case "add":
                write(store, b"SADD", key, *some)
                one.update(some)
            case "remove":
                write(store, b"SREM", key, *some)
                one.difference_update(some)
            case "pop":
                left = members(store, key)
                write(store, b"SPOP", key, b"%d" % len(some))
                expected[key] = one & members(store, key)
                assert len(left) - len(expected[key]) == min(len(some), len(left))
            case "move":
                write(store, b"SMOVE", key, other, some[0])
                if some[0] in one:
                    one.remove(some[0])
                    another.add(some[0])
            case "inter":
                write(store, b"SINTERSTORE", to, key, other)
                expected[to] = one & another
            case "union":
                write(store, b"SUNIONSTORE", to, key, other)
                expected[to] = one | another
            case _:
                write(store, b"SDIFFSTORE", to, key, other)
                expected[to] = one - another
        assert {each: members(store, each) for each in KEYS} == expected
    assert store.state_hash == store.recompute_state_hash()
    assert ask(store, b"SMISMEMBER", b"a", *names) == [name in expected[b"a"] for name in names]


@pytest.mark.parametrize("count", [10, 1000])
def test_spop_removes_the_same_members_on_each_node(tmp_path: Path, count: int) -> None:
    store = new_store()
    write(store, b"SADD", b"a", *(b"%d" % number for number in range(count)))
    with open_db(tmp_path) as db:
        flush(store, db)
    restarted = load(tmp_path)
    for _ in range(5):
        ask(restarted, b"SRANDMEMBER", b"a")
        for node in (store, restarted):
            write(node, b"SPOP", b"a")
            write(node, b"SPOP", b"a", b"%d" % (count // 10))
        assert restarted.state_hash == store.state_hash

    assert members(restarted, b"a") == members(store, b"a")


def test_srandmember_can_return_every_member() -> None:
    store = new_store()
    names = {b"%d" % number for number in range(500)}
    write(store, b"SADD", b"a", *names)
    found = ask(store, b"SRANDMEMBER", b"a", b"-10000")

    assert isinstance(found, list)
    assert set(found) == names


def test_sadd_of_existing_members_does_not_mark_the_key_as_modified() -> None:
    """A new revision would abort the transaction of a client that watches the key."""
    store = new_store()
    names = [b"%d" % number for number in range(1000)]
    write(store, b"SADD", b"a", *names)
    revision, state_hash = store.revision, store.state_hash
    write(store, b"SADD", b"a", *names)
    write(store, b"SREM", b"a", b"x", b"y")

    assert (store.revision, store.state_hash) == (revision, state_hash)
