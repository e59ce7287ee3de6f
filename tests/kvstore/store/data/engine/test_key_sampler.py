"""A keyspace's random key samplers hold exactly its keys, after every kind of change."""

from collections import Counter
from random import Random

import pytest

from kvstore.store.data.engine.key_sampler import KeySampler
from kvstore.store.data.table.key_table import UNSHARDED_KEYS_MAX, KeyTable
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM
from tests.support.in_process.prompt_node import agree_on
from tests.support.states import NOW, write

LINES = [
    *["SET {} v", "SET {} v PX 5", "SADD {} m", "SREM {} m", "PEXPIRE {} 50", "PERSIST {}"] * 8,
    *["DEL {}", "RENAME {} {}", "COPY {} {} REPLACE", "MOVE {} 1"] * 4,
    *("SWAPDB 0 1", "FLUSHDB"),
]


def contents(sampler: KeySampler, random: Random) -> list[bytes]:
    found = set()
    while len(found) < sampler.count:
        found.update(filter(sampler._table.__contains__, sampler.draw(5, random.random, found)))
    return sorted(found)


@pytest.mark.slow
@pytest.mark.parametrize("only_expiring", [False, True])
def test_key_sampler_stays_in_sync_with_the_keyspace(only_expiring: bool) -> None:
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


def sampler_of(count: int, *, only_expiring: bool) -> KeySampler:
    table = KeyTable()
    for number in range(count):
        table.put(b"%d" % number, 1, NOW + number, b"")
    return KeySampler(table, only_expiring=only_expiring)


@pytest.mark.slow
@pytest.mark.parametrize("only_expiring", [False, True])
def test_key_sampler_draws_uniformly_from_a_sharded_table(only_expiring: bool) -> None:
    sampler, random = sampler_of(UNSHARDED_KEYS_MAX + 1, only_expiring=only_expiring), Random(1)

    counts = Counter(
        key for _ in range(sampler.count) for key in sampler.draw(4, random.random, ())
    )

    assert len(counts) > 0.97 * sampler.count
    assert max(counts.values()) < 20
