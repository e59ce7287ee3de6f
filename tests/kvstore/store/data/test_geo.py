"""Geo commands give identical results on every machine, and searches miss no point."""

import math
import random
import struct
from collections.abc import Callable
from unittest.mock import patch
from zlib import crc32

import pytest

from benchmarks.blocks import new_store, write
from kvstore.store.data.zset import geohash
from kvstore.store.data.zset.geohash import AreaFilter, GeoPoint, SearchArea
from kvstore.store.data.zset.sorted_set import open_sorted_set
from kvstore.store.data.zset.trigonometry import arcsine, cosine, sine
from kvstore.store.state.store import KeyValueStore
from tests.support.sampling import sample
from tests.support.states import NOW, read_made

Function = Callable[[float], float]
NUMBERS = [number / 1000 for number in range(1001)]


def test_geo_trigonometry_is_bit_identical_on_every_machine() -> None:
    """These functions decide what a log entry stores, so a difference would make nodes diverge."""
    values = [function(number) for function in (sine, cosine, arcsine) for number in NUMBERS]

    assert crc32(struct.pack(f"<{len(values)}d", *values)) == 3946386045


@pytest.mark.parametrize(
    ("ours", "theirs", "limit"),
    [(sine, math.sin, 2 * math.pi), (cosine, math.cos, 2 * math.pi), (arcsine, math.asin, 1)],
)
def test_geo_trigonometry_matches_libm_within_rounding_error(
    ours: Function, theirs: Function, limit: float
) -> None:
    assert all(
        math.isclose(ours(x * limit), theirs(x * limit), rel_tol=5e-16, abs_tol=5e-16)
        for x in NUMBERS
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_geosearch_finds_exactly_the_points_inside_the_area(seed: int) -> None:
    """Some areas cross the 180th meridian.

    From a centre exactly on that meridian, Redis finds only the points in the west, and so does
    this store.
    """
    rng = random.Random(seed)
    store, width = new_store(), rng.choice((0.01, 1, 30))
    middle = GeoPoint(rng.choice((-180, 0, 77.7, 179.9)), rng.uniform(-50, 50))
    args = []
    for number in range(1000):
        longitude = (middle.longitude + rng.uniform(-width, width) + 180) % 360 - 180
        latitude = middle.latitude + rng.uniform(-width, width) / 3
        args += [b"%r" % longitude, b"%r" % latitude, b"%d" % number]
    write(store, b"GEOADD", b"a", *args)
    members = read_made(store, [b"ZRANGE", b"a", b"0", b"-1", b"WITHSCORES"], NOW)
    assert isinstance(members, list)
    points = {name: geohash.decode(score) for name, score in members}
    for _ in range(5):
        half = width * 1e5 * rng.random()
        area = SearchArea(half, half * rng.random(), is_circle=False)
        if rng.random() < 0.5:
            area = SearchArea(half, half, is_circle=True)
        shape = f"BYRADIUS {half!r}"
        if not area.is_circle:
            shape = f"BYBOX {2 * half!r} {2 * area.half_height_m!r}"
        center = "FROMLONLAT {!r} {!r}".format(*middle)
        found = read_made(store, f"GEOSEARCH a {center} {shape} m".encode().split(), NOW)

        assert isinstance(found, list)
        assert len(found) == len(set(found))
        measure = AreaFilter(middle, area).distance_m
        near = {name for name, at in points.items() if measure(*at) is not None}
        assert set(found) == near


def grid_store() -> KeyValueStore:
    """Return a store with a grid of a thousand points, 1/320 of a degree apart."""
    store = new_store()
    points = [(13 + n % 32 / 320, 52 + n // 32 / 320, n) for n in range(1000)]
    write(store, b"GEOADD", b"a", *(b"%r" % each for point in points for each in point))
    return store


@pytest.mark.parametrize("shape", ["BYRADIUS 1 km", "BYBOX 2 1 km"])
def test_geosearchstore_skips_most_points_outside_the_area_without_decoding_them(
    shape: str,
) -> None:
    store, command = grid_store(), f"GEOSEARCHSTORE b a FROMLONLAT 13.05 52.05 {shape}"

    with patch.object(geohash, "_interval_middle", wraps=geohash._interval_middle) as decode:
        write(store, *command.encode().split())

    count = len(open_sorted_set(store.keys, b"b"))
    assert count <= decode.call_count / 2 < 1.5 * count


def test_geosearch_computes_exact_distances_only_for_returned_points() -> None:
    store, command = grid_store(), b"GEOSEARCH a FROMLONLAT 13.05 52.05 BYRADIUS 3 km COUNT 5"

    with patch.object(geohash, "arcsine", wraps=arcsine) as measure:
        read_made(store, [*command.split(), b"WITHDIST"], NOW)

    assert measure.call_count == 5


@pytest.mark.slow
@pytest.mark.parametrize("seed", sample(range(20), 10))
def test_distance_optimization_does_not_change_geosearch_results(seed: int) -> None:
    """Mirrored points have almost equal distances, and one point lies on the area's edge."""
    rng, store = random.Random(seed), new_store()
    row, column = (rng.randrange(2**24, 2**25 + 2**24) for _ in "xy")
    offsets = [(rng.randrange(10 ** rng.randrange(6)), rng.randrange(10_000)) for _ in range(15)]
    scores = [geohash._interleave(row + y, column + x * to) for y, x in offsets for to in (1, -1)]
    write(store, b"ZADD", b"a", *(b"%d" % each for score in scores for each in (score, score)))
    center = geohash.decode(geohash._interleave(row, column))
    for score in scores[::3]:
        edge_m = geohash.Origin(*center).distance_m(*geohash.decode(score))
        shape = rng.choice((f"BYRADIUS {edge_m!r}", f"BYBOX {2 * edge_m!r} {edge_m!r}"))
        options = rng.choice(("ASC", "DESC", "COUNT 3 WITHDIST", "COUNT 5 DESC", "COUNT 5 ANY ASC"))
        command = f"GEOSEARCH a FROMLONLAT {center[0]!r} {center[1]!r} {shape} m {options}"

        found = read_made(store, command.encode().split(), NOW)

        with patch.object(AreaFilter, "can_estimate", new=False):
            assert found == read_made(store, command.encode().split(), NOW)


def test_geosearchstore_distances_are_bit_identical_to_earlier_versions() -> None:
    """The checksum was recorded at level 10, whose logs must keep their state hashes."""
    store = grid_store()

    write(store, *b"GEOSEARCHSTORE b a FROMLONLAT 13.05 52.05 BYBOX 5 7 km STOREDIST".split())

    scores = [score for _, score in open_sorted_set(store.keys, b"b").slice(0, 1000)]
    assert (len(scores), crc32(struct.pack(f"<{len(scores)}d", *scores))) == (483, 3544850210)
