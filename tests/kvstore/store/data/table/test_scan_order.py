"""SCAN and RANDOMKEY: no key is missed, whatever changes and whichever node answers."""

import random
from collections import Counter
from unittest.mock import patch
from zlib import crc32

import pytest

from kvstore.protocol.replies import Reply
from kvstore.store.data.table import scan_order
from kvstore.store.data.table.scan_order import ScanOrder
from kvstore.store.state.entry_payload import split_envelope
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import encode_exec
from tests.support.states import NOW, read_one, write


def names(kind: str, count: int) -> list[bytes]:
    return [b"%s:%d" % (kind.encode(), number) for number in range(count)]


def fill(store: KeyValueStore, keys: list[bytes]) -> None:
    write(store, b"MSET", *(arg for key in keys for arg in (key, b"1")))


def scan(store: KeyValueStore, cursor: bytes, *options: bytes) -> tuple[bytes, list[Reply]]:
    reply = read_one(store, [b"SCAN", cursor, *options], NOW)
    assert isinstance(reply, list)
    cursor, found = reply
    return cursor, found


@pytest.mark.parametrize("seed", range(10))
def test_scan_command_misses_no_key_when_its_calls_go_to_different_nodes(
    seed: int,
) -> None:
    """SCAN must return every key that exists from its first call to its last."""
    rng = random.Random(seed)
    staying = names("staying", rng.choice((1, 50, 3000)))
    nodes = [KeyValueStore(), KeyValueStore()]
    for store in nodes:  # Each node gets the keys in a different order.
        fill(store, rng.sample(staying, len(staying)))
    seen: set[Reply] = set()
    cursor, calls = b"0", 0
    while not calls or cursor != b"0":
        cursor, found = scan(rng.choice(nodes), cursor, b"COUNT", b"%d" % rng.choice((1, 99)))
        seen.update(found)
        calls += 1
        assert calls < 10_000, "the scan does not end"

        passing = names(f"passing{rng.randrange(3)}", rng.choice((1, 20, 2000)))
        command = rng.choice((b"MSET", b"DEL", b"SET"))
        if calls % 10 == 0 or len(passing) < 2000:
            for store in nodes:
                if command == b"DEL":
                    write(store, b"DEL", *passing)
                elif command == b"MSET":
                    fill(store, passing)
                else:
                    write(store, b"SET", staying[0], b"2")

    assert seen >= set(staying)


def test_scan_of_an_unchanged_keyspace_returns_each_key_once() -> None:
    """Some keys were deleted and recreated. Cursors stay below 2**53 for JavaScript clients."""
    store = KeyValueStore()
    keys = names("key", 1000)
    fill(store, keys)
    scan(store, b"0")
    write(store, b"DEL", *keys[:100])
    fill(store, keys[:100])

    counts: Counter[Reply] = Counter()
    cursor, calls = b"0", 0
    while not calls or cursor != b"0":
        cursor, found = scan(store, cursor)
        counts.update(found)
        calls += 1
        assert int(cursor) < 2**53
        assert len(found) < 100

    assert counts == Counter(keys)
    assert calls > 30


def test_scan_in_a_transaction_deletes_no_expired_key() -> None:
    """SCAN visits different keys on each node, so deleting them would make the nodes diverge."""
    store = KeyValueStore()
    write(store, b"SET", b"a", b"1", b"PX", b"5")
    run = [[b"SCAN", b"0"], [b"RANDOMKEY"], [b"SET", b"b", b"1"]]

    assert write(store, *encode_exec(map(split_envelope, run)), stamp_ms=NOW + 5) == [
        [b"0", []],
        None,
        "OK",
    ]
    assert len(store) == 2


def test_index_built_for_a_key_scan_is_discarded_after_many_writes() -> None:
    """Keeping the index up to date slows every write, and the next SCAN can rebuild it."""
    store = KeyValueStore()
    order = store.keys._table.scan_order()

    fill(store, names("new", 6000))
    assert store.keys._table.scan_order() is order
    write(store, b"DEL", *names("new", 6000))
    assert store.keys._table.scan_order() is not order


def test_scan_returns_smaller_pages_for_long_keys() -> None:
    """Every key of a page is matched against the pattern while the store lock is held."""
    order = ScanOrder([[name.ljust(60_000) for name in names("key", 200)]])
    page, position = order.page(0, 1000)

    assert 10 < len(page) < 100
    while position:
        more, position = order.page(position, 1000)
        page += more
    assert len(page) == 200


def test_first_scan_call_sorts_only_a_small_part_of_a_large_keyspace() -> None:
    store = KeyValueStore()
    store.keys.load((key, 1, 0, b"") for key in names("key", 20_000))

    with patch.object(scan_order, "crc32", wraps=crc32) as positions:
        assert scan(store, b"0", b"COUNT", b"1")[1]

    assert 0 < positions.call_count < 200


def test_repeated_randomkey_returns_nearly_every_key() -> None:
    store = KeyValueStore()
    keys = names("key", 100)
    fill(store, keys)

    found = {read_one(store, [b"RANDOMKEY"], NOW) for _ in range(2000)}

    assert found <= set(keys)
    assert len(found) > 90
