"""The samplers of a keyspace hold exactly its keys, whatever changes them."""

from __future__ import annotations

import tracemalloc
from collections import Counter
from random import Random

import pytest

from kvstore.data.engine.key_sampler import KeySampler
from kvstore.state.store import KeyValueStore
from kvstore.version import PROGRAM
from tests.support.prompt_node import agree_on
from tests.support.states import NOW, write

LINES = [
    *["SET {} v", "SET {} v PX 5", "SADD {} m", "SREM {} m", "PEXPIRE {} 50", "PERSIST {}"] * 8,
    *["DEL {}", "RENAME {} {}", "COPY {} {} REPLACE", "MOVE {} 1"] * 4,
    *("SWAPDB 0 1", "FLUSHDB"),
]


def contents(sampler: KeySampler, random: Random) -> list[bytes]:
    found = []
    while (key := sampler.draw(random.random)) is not None:
        found.append(key)
        sampler.remove(key)
    sampler.add_all(found)
    return sorted(found)


@pytest.mark.parametrize("only_expiring", [False, True])
def test_sampler_follows_every_change(only_expiring: bool) -> None:
    store, random = KeyValueStore(), Random(1)
    agree_on(store, PROGRAM.level)
    for step in range(1000):
        names = [str(random.randrange(30)) for _ in range(5)]
        write(store, *random.choice(LINES).format(*names).encode().split(), stamp_ms=NOW + step)
        if step % 50 == 0:
            store.keys.put_all([name.encode() for name in names], [b"v"] * 5)

        for keys in store.databases:
            expected = [key for key in keys if keys.expiry_of(key) or not only_expiring]
            assert contents(keys.sampler(only_expiring=only_expiring), random) == sorted(expected)


def test_key_that_came_and_went_often_is_drawn_no_more_often() -> None:
    sampler, random = KeySampler(b"%d" % number for number in range(20)), Random(1)
    for _ in range(100):
        sampler.remove(b"0")
        sampler.add(b"0")

    assert 150 < Counter(sampler.draw(random.random) for _ in range(4000))[b"0"] < 250


def test_deleted_keys_when_nobody_draws_then_are_freed() -> None:
    tracemalloc.start()
    try:
        sampler = KeySampler(b"%100d" % number for number in range(1000))
        full_bytes = tracemalloc.get_traced_memory()[0]
        for number in range(10_000):
            sampler.add(b"%100d" % (number + 1000))
            sampler.remove(b"%100d" % number)

        assert tracemalloc.get_traced_memory()[1] < 1.5 * full_bytes
    finally:
        tracemalloc.stop()
