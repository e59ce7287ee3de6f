"""The tracking table: which client caches which key, and which invalidations are pending."""

from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from kvstore.node.feeds.tracking import tracking_table
from kvstore.node.feeds.tracking.tracking_table import (
    NO_CLIENT,
    ClientCache,
    TrackingMode,
    TrackingTable,
)


@pytest.fixture
def table() -> Iterator[TrackingTable]:
    """Yield a table. Afterwards, check that untracking all keys leaves it empty."""
    table = TrackingTable()
    yield table
    for cache in {cache for caches in table.tracked.values() for cache in caches}:
        table.untrack(cache, [*cache.keys])
    assert (table.tracked, table.items_count, table._bytes) == ({}, 0, 0)


def cache_in(table: TrackingTable, *keys: bytes, **options: object) -> ClientCache:
    cache = ClientCache()
    table.set_mode(cache, TrackingMode(**options))  # type: ignore[arg-type]
    table.track(cache, keys)
    return cache


def test_changed_key_is_invalidated_once_for_each_tracking_client(table: TrackingTable) -> None:
    one, two = cache_in(table, b"a", b"b"), cache_in(table, b"a")

    assert set(table.invalidate_keys([b"a", b"c"], 1)) == {one, two}
    assert not table.invalidate_keys([b"a"], 2)

    assert [[*(table.take_invalidations(cache) or ())] for cache in (one, two)] == [[b"a"], [b"a"]]
    assert (one.keys, two.keys, table.items_count) == ({b"b"}, set(), 1)


def test_bcast_tracking_reports_every_change_under_its_prefix(
    table: TrackingTable,
) -> None:
    cache = cache_in(table, broadcasts=True, prefixes=(b"user:", b"x"))

    for index in (1, 2):
        assert set(table.invalidate_keys([b"user:1", b"other"], index)) == {cache}
        assert table.take_invalidations(cache) == {b"user:1": (index, index)}

    table.set_mode(cache, TrackingMode())
    assert not table.invalidate_keys([b"user:1"], 3)
    assert not table.prefixes


def test_bcast_tracking_takes_one_lookup_per_prefix_length(
    table: TrackingTable,
) -> None:
    prefixes = [b"", b"user:7:", b"user:7:long", *(b"user:%d:" % n for n in range(100, 300))]
    caches = [cache_in(table, broadcasts=True, prefixes=(prefix,)) for prefix in prefixes]
    table.prefixes = spy = Mock(wraps=table.prefixes)

    assert [*table.invalidate_keys([b"user:7:name"], 1)] == caches[:2]
    assert len(spy.mock_calls) == len({*map(len, prefixes)})


def test_each_client_gets_its_invalidated_keys_in_the_order_they_were_written(
    table: TrackingTable,
) -> None:
    keys = [b"%d" % number for number in range(100)]
    every, some = cache_in(table, *keys), cache_in(table, *keys[::3])

    assert [*table.invalidate_keys(keys, 1)] == [every, some]
    assert ([*every.invalidated], [*some.invalidated]) == (keys, keys[::3])


def test_noloop_client_keeps_tracking_a_key_after_writing_it(
    table: TrackingTable,
) -> None:
    """The client may cache what it has written, and must be notified when another replaces it."""
    cache = cache_in(table, b"a", b"b", b"c", no_loop=True)
    table.invalidate_keys([b"a", b"b"], 7)
    table.invalidate_keys([b"b"], 8)  # a write by another client
    table.invalidate_keys([b"c"], 7)
    table.invalidate_keys([b"c"], NO_CLIENT)  # an eviction that the client's own write caused

    cache.skip_own_writes(range(7, 8))

    assert {*(table.take_invalidations(cache) or ())} == {b"b", b"c"}
    assert [*table.invalidate_keys([b"a", b"b"], 9)] == [cache]
    assert {*(table.take_invalidations(cache) or ())} == {b"a"}


def test_full_tracking_table_evicts_its_oldest_key(
    table: TrackingTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    table.keys_max = 2
    old, new = cache_in(table, b"a", b"b"), cache_in(table)

    assert [*table.track(new, [b"c"])] == [old]
    assert {*(table.take_invalidations(old) or ())} == {b"a"}

    monkeypatch.setattr(tracking_table, "KEYS_BYTES_MAX", 100)
    table.track(new, [b"d" * 99])
    assert {*table.tracked} == {b"c", b"d" * 99}


def test_too_many_pending_invalidations_become_one_full_invalidation(
    table: TrackingTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tracking_table, "PENDING_MAX", 2)
    cache = cache_in(table, b"a", b"b", b"c", b"d")
    table.invalidate_keys([b"a", b"b", b"c"], 1)

    assert cache.has_invalidations
    assert table.take_invalidations(cache) is None
    assert not cache.has_invalidations
