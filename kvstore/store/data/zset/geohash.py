"""Geohashes: points on the earth as numbers.

Longitude and latitude are bisected repeatedly, and each bit says which half contains the point. The
bits of both, interleaved, make a *geohash* of 52 bits. Points whose geohashes share a prefix lie in
the same *cell*, so a search scans the cells around its centre. All of this works as in Redis.
"""

import struct
from binascii import unhexlify
from collections.abc import Iterator, Sequence
from math import asin, cos, inf, sin, sqrt
from typing import Final, NamedTuple

from kvstore.store.data.zset.trigonometry import arcsine, cosine, sine

LONGITUDE_MAX: Final = 180.0
LATITUDE_MAX: Final = 85.05112878  # the limit of Web Mercator, which omits the poles
_POLE: Final = 90.0

# A geohash halves the range of longitudes, and that of latitudes, this many times.
_STEPS: Final = 26
# The smallest geohash cell is ``_SMALLEST_SHARE * LONGITUDE_MAX`` degrees wide, and
# ``_SMALLEST_SHARE * LATITUDE_MAX`` degrees high.
_SMALLEST_SHARE: Final = 2.0 ** (1 - _STEPS)
_EARTH_RADIUS_M: Final = 6372797.560856
_EARTH_HALF_M: Final = 20037726.37  # half the circumference of the earth
_RADIAN: Final = 0.017453292519943295
# A box of longitudes and latitudes approximates a search area well only if the area is small. So
# ``bounding_box`` returns None if the area extends more than _LARGE_M metres, or _WIDE degrees of
# longitude, from its centre.
_LARGE_M: Final = 500_000.0
_WIDE: Final = 10.0
_LETTERS: Final = "0123456789bcdefghjkmnpqrstuvwxyz"


class GeoPoint(NamedTuple):
    """A longitude and a latitude, in degrees."""

    longitude: float
    latitude: float


class SearchArea(NamedTuple):
    """The circle or box that a search covers."""

    half_width_m: float  # for a circle, both fields hold the radius
    half_height_m: float
    is_circle: bool


# ---- Geohashes -----------------------------------------------------------------------------------


def _interval_index(degrees: float, limit: float, steps: int) -> int:
    """Return which of 2**steps equal intervals of [-limit, limit] contains ``degrees``."""
    return int((degrees + limit) / (2 * limit) * (1 << steps))


def _interleave(latitude: int, longitude: int) -> int:
    """Interleave the bits of two numbers, with the latitude in the even bit positions.

    Parsing a number's binary digits as base 4 puts a zero bit before each of its bits.
    """
    return int(f"{latitude:b}", 4) + 2 * int(f"{longitude:b}", 4)


def encode(point: GeoPoint) -> int:
    """The geohash of a point."""
    latitude = _interval_index(point.latitude, LATITUDE_MAX, _STEPS)
    return _interleave(latitude, _interval_index(point.longitude, LONGITUDE_MAX, _STEPS))


# Each byte of a geohash has four bits of the longitude and four of the latitude. These tables for
# ``bytes.translate`` extract one or the other, as a hexadecimal digit.
_LONGITUDE_DIGITS, _LATITUDE_DIGITS = (
    b"".join(b"%x" % int(f"{byte:08b}"[first::2], 2) for byte in range(256)) for first in (0, 1)
)


def _deinterleave(geohashes: Sequence[int]) -> tuple[Sequence[int], Sequence[int]]:
    """Split geohashes into two sequences: their longitude indexes and their latitude indexes."""
    data, layout = struct.pack(f">{len(geohashes)}Q", *geohashes), f">{len(geohashes)}I"
    return (
        struct.unpack(layout, unhexlify(data.translate(_LONGITUDE_DIGITS))),
        struct.unpack(layout, unhexlify(data.translate(_LATITUDE_DIGITS))),
    )


def decode(score: float) -> GeoPoint:
    """Return the centre of the cell that a geohash stands for.

    Any score is accepted, because ZADD can add scores that are not geohashes.
    """
    (column,), (row,) = _deinterleave([int(score) % 2**64 if abs(score) < 2**64 else 0])
    return GeoPoint(_interval_middle(column, LONGITUDE_MAX), _interval_middle(row, LATITUDE_MAX))


def _interval_start(index: int, limit: float, steps: int) -> float:
    return -limit + index / (1 << steps) * (2 * limit)


def _interval_middle(index: int, limit: float) -> float:
    # The two terms are the interval's start and end. ``_interval_start`` is inlined here, because a
    # search decodes many points.
    width = limit * _SMALLEST_SHARE
    middle = ((index * width - limit) + ((index + 1) * width - limit)) / 2
    return min(limit, middle)


def to_base32(point: GeoPoint) -> str:
    """Return the standard 11-character geohash. As in Redis, the last character is always 0.

    The standard covers latitudes up to ±90°, whereas a sorted set's scores cover only ±85°.
    """
    latitude = _interval_index(point.latitude, _POLE, _STEPS)
    bits = _interleave(latitude, _interval_index(point.longitude, LONGITUDE_MAX, _STEPS))
    return "".join(_LETTERS[bits >> shift & 31] for shift in range(47, 0, -5)) + "0"


# ---- Distances -----------------------------------------------------------------------------------


class Origin:
    """A point from which distances are measured."""

    __slots__ = ("_cosine", "_latitude", "_longitude")

    def __init__(self, longitude: float, latitude: float) -> None:
        self._longitude, self._latitude = longitude * _RADIAN, latitude * _RADIAN
        self._cosine = cosine(self._latitude)

    def north_m(self, latitude: float) -> float:
        """Return the north-south distance in metres to a latitude."""
        return _EARTH_RADIUS_M * abs(latitude * _RADIAN - self._latitude)

    def distance_m(self, longitude: float, latitude: float) -> float:
        """The distance to a point, by the haversine formula."""
        beside = sine((longitude * _RADIAN - self._longitude) / 2)
        if not beside:
            return self.north_m(latitude)
        latitude *= _RADIAN
        above = sine((latitude - self._latitude) / 2)
        square = above * above + self._cosine * cosine(latitude) * beside * beside
        return 2 * _EARTH_RADIUS_M * arcsine(sqrt(square) if square < 1 else 1.0)


# ---- Cells ---------------------------------------------------------------------------------------

# The (north, east) offsets of the centre's cell and its eight neighbours, in the order in which
# Redis scans them.
_AROUND: Final = ((0, 0), (1, 0), (-1, 0), (0, 1), (0, -1), (1, 1), (1, -1), (-1, 1), (-1, -1))


class _Axis(NamedTuple):
    """The longitude or latitude axis of a search, divided into 2**steps equal intervals.

    The axis runs from ``-limit`` to ``limit`` degrees, and the search area from ``low`` to
    ``high``.
    """

    number: int  # which of the axis' 2**steps equal intervals contains the search's centre
    limit: float
    steps: int
    low: float
    high: float

    def wider(self) -> _Axis:
        return self._replace(number=self.number // 2, steps=self.steps - 1)

    def neighbour(self, step: int) -> int:
        """Return ``number + step`` as an interval index, wrapping around at the axis' ends."""
        return (self.number + step) % (1 << self.steps) if step else self.number

    def edge(self, index: int) -> float:
        return _interval_start(index, self.limit, self.steps)

    @property
    def is_covered(self) -> bool:
        """Whether the search area fits into interval ``number`` and its two neighbours."""
        first, last = self.neighbour(-1), self.neighbour(1)
        return self.edge(first) <= self.low and self.high <= self.edge(last + 1)

    def needs(self, step: int) -> bool:
        """Whether interval ``number + step`` may overlap the search area (``step``: -1, 0 or 1)."""
        if step < 0:
            return self.edge(self.number) >= self.low
        return not step or self.edge(self.number + 1) <= self.high


def _estimate_geohash_precision(center: GeoPoint, area: SearchArea) -> int:
    """Return the geohash precision, in bits per axis, whose cells are about the area's size."""
    half_width, half_height = area.half_width_m, area.half_height_m
    radius_m = half_width
    if not area.is_circle:
        radius_m = sqrt(half_width * half_width + half_height * half_height)
    if not radius_m:
        return _STEPS
    steps = -1
    while radius_m < _EARTH_HALF_M and steps < _STEPS + 2:
        radius_m *= 2
        steps += 1
    # Cells get narrower towards the poles, so use larger cells there.
    steps -= (abs(center.latitude) > 66) + (abs(center.latitude) > 80)
    return min(max(steps, 1), _STEPS)


def _extent_degrees(center: GeoPoint, area: SearchArea) -> tuple[float, float]:
    """How many degrees an area extends to the north and to the east. The area must not be huge."""
    height = area.half_height_m / _EARTH_RADIUS_M / _RADIAN
    latitude = center.latitude + (height if center.latitude >= 0 else -height)
    return height, area.half_width_m / _EARTH_RADIUS_M / cosine(latitude * _RADIAN) / _RADIAN


def _axis(degrees: float, limit: float, steps: int, reach: float) -> _Axis:
    return _Axis(
        _interval_index(degrees, limit, steps), limit, steps, degrees - reach, degrees + reach
    )


class BoundingBox(NamedTuple):
    """The bounding box of an area, in degrees."""

    west: float
    south: float
    east: float
    north: float


class Cell(NamedTuple):
    """A geohash cell: all points whose geohashes share a prefix."""

    row: int
    column: int
    steps: int

    @property
    def is_smallest(self) -> bool:
        return self.steps == _STEPS

    def subcells(self, bounds: BoundingBox) -> list[Cell]:
        """Return the quarters of this cell that overlap ``bounds``, in geohash order."""
        row, column, steps = 2 * self.row, 2 * self.column, self.steps + 1
        south, middle, north = (_interval_start(row + i, LATITUDE_MAX, steps) for i in range(3))
        west, center, east = (_interval_start(column + i, LONGITUDE_MAX, steps) for i in range(3))
        rows = (
            (south <= bounds.north and middle >= bounds.south),
            (middle <= bounds.north and north >= bounds.south),
        )
        columns = (
            (west <= bounds.east and center >= bounds.west),
            (center <= bounds.east and east >= bounds.west),
        )
        return [
            Cell(row + up, column + right, steps)
            for right in (0, 1)
            for up in (0, 1)
            if rows[up] and columns[right]
        ]


def bounding_box(center: GeoPoint, area: SearchArea) -> BoundingBox | None:
    """An area's bounding box; None if the area is large, or crosses the edge of the map."""
    if max(area.half_width_m, area.half_height_m) > _LARGE_M:
        return None
    north, east = _extent_degrees(center, area)
    north, east = north * 1.01, east * 1.01  # a margin for the curvature of the earth
    longitude, latitude = center
    if east > _WIDE or abs(longitude) + east > LONGITUDE_MAX:
        return None
    return BoundingBox(longitude - east, latitude - north, longitude + east, latitude + north)


def covering_cells(center: GeoPoint, area: SearchArea) -> list[Cell]:
    """The cells to scan for the points in an area."""
    steps = _estimate_geohash_precision(center, area)
    north, east = _extent_degrees(center, area) if steps > 1 else (inf, inf)
    rows = _axis(center.latitude, LATITUDE_MAX, steps, north)
    columns = _axis(center.longitude, LONGITUDE_MAX, steps, east)
    if steps > 1 and not (rows.is_covered and columns.is_covered):
        rows, columns, steps = rows.wider(), columns.wider(), steps - 1
    found = dict.fromkeys(
        Cell(rows.neighbour(up), columns.neighbour(right), steps)
        for up, right in _AROUND
        if steps == 1 or (rows.needs(up) and columns.needs(right))
    )
    return [*found]


# ---- Searches ------------------------------------------------------------------------------------

GeoMatch = tuple[float, bytes, float]  # a point's distance in metres, its member and its score

_ALL_INDEXES: Final = (0, 2**32)
# The most that a distance from ``AreaFilter.estimate`` may differ from the exact one. That method
# uses the C library's trigonometry, which is several times as fast as our deterministic functions.
# The real error is at most a few hundredths of a micrometre, so this bound is safe.
ESTIMATE_ERROR_M: Final = 1e-5


def _index_range(low: float, high: float, limit: float) -> tuple[int, int]:
    """Convert a range of degrees to the (first, last) index of the geohash intervals it overlaps.

    The result is widened by one interval on each side, as a margin for rounding.
    """
    first, last = _interval_index(low, limit, _STEPS), _interval_index(high, limit, _STEPS)
    # ZADD can add any score, so a score may encode a longitude or latitude above ``limit``. Such a
    # coordinate is decoded as ``limit``. So a range that reaches ``limit`` must include all higher
    # indexes too.
    return first - 1, last + 1 if last + 2 < 1 << _STEPS else _ALL_INDEXES[1]


class AreaFilter:
    """Selects the points that lie in an area around a centre.

    Computing a distance is slow, and the cells of a search are much larger than its area. So
    distances are computed only for the points in the area's bounding box.
    """

    def __init__(self, center: GeoPoint, area: SearchArea) -> None:
        self.bounds = bounds = bounding_box(center, area)
        self._center, self._origin, self._area = center, Origin(*center), area
        self._columns = self._rows = _ALL_INDEXES
        if bounds is not None:
            self._columns = _index_range(bounds.west, bounds.east, LONGITUDE_MAX)
            self._rows = _index_range(bounds.south, bounds.north, LATITUDE_MAX)

    def score_range(self, cell: Cell) -> tuple[int, int] | None:
        """Return the range of scores to scan in a cell: [start, stop), or None if there is none.

        First the cell is clipped to the search area's bounding box, which leaves a rectangle. A
        geohash grows towards the north and the east. So the rectangle's lowest score is at its
        south-west corner, and its highest at its north-east corner.
        """
        (west, east), (south, north), (row, column, steps) = self._columns, self._rows, cell
        shift = _STEPS - steps
        west, east = max(west, column << shift), min(east, (column + 1 << shift) - 1)
        south, north = max(south, row << shift), min(north, (row + 1 << shift) - 1)
        if west > east or south > north:
            return None
        return _interleave(south, west), _interleave(north, east) + 1

    @property
    def can_estimate(self) -> bool:
        """Whether ``estimate`` may be used: the area is small, and away from the map's edges."""
        return _ALL_INDEXES[1] not in (self._columns[1], self._rows[1])

    def estimate(self, members: Sequence[bytes], scores: Sequence[float]) -> Iterator[GeoMatch]:
        """Yield (approximate distance, member, score) for the members in the search area.

        This finds exactly the same members as ``select``, and is faster. But each distance may be
        off by ESTIMATE_ERROR_M. Call it only if ``can_estimate`` is true.
        """
        (west, east), (south, north) = self._columns, self._rows
        half_width_m, half_height_m, is_circle = self._area
        longitude, latitude = self._center
        # The haversine formula needs two angles in radians: (point's longitude - centre's
        # longitude) / 2, and the same for latitude. Precompute constants so that, for a point at
        # (column, row) of the geohash grid, these are ``column * x_step + x_offset`` and ``row *
        # y_step + y_offset``.
        x_step, y_step = _SMALLEST_SHARE * LONGITUDE_MAX, _SMALLEST_SHARE * LATITUDE_MAX
        x_offset = (x_step / 2 - LONGITUDE_MAX - longitude) * _RADIAN / 2
        y_offset = (y_step / 2 - LATITUDE_MAX - latitude) * _RADIAN / 2
        x_step, y_step, latitude = x_step * _RADIAN / 2, y_step * _RADIAN / 2, latitude * _RADIAN
        center_cosine, diameter_m = cos(latitude), 2 * _EARTH_RADIUS_M
        columns, rows = _deinterleave([*map(int, scores)])
        for member, score, column, row in zip(members, scores, columns, rows, strict=True):
            if not (west <= column <= east and south <= row <= north):
                continue
            angle = row * y_step + y_offset
            above, beside = sin(angle), sin(column * x_step + x_offset)
            narrowed = cos(latitude + 2 * angle) * beside
            distance_m = diameter_m * asin(sqrt(above * above + center_cosine * narrowed * beside))
            outside_m = distance_m - half_width_m
            if not is_circle:
                east_m, north_m = diameter_m * asin(abs(narrowed)), diameter_m * abs(angle)
                outside_m = max(east_m - half_width_m, north_m - half_height_m)
            if outside_m < -ESTIMATE_ERROR_M:
                yield distance_m, member, score
            elif outside_m <= ESTIMATE_ERROR_M:
                yield from self.select((member,), (score,))

    def measured(self, match: GeoMatch) -> GeoMatch:
        """Return the match with its estimated distance replaced by the exact one."""
        _, member, score = match
        return self._origin.distance_m(*decode(score)), member, score

    def select(self, members: Sequence[bytes], scores: Sequence[float]) -> Iterator[GeoMatch]:
        """Yield (distance, member, score) for the members in the area. Scores must be geohashes."""
        (west, east), (south, north) = self._columns, self._rows
        columns, rows = _deinterleave([*map(int, scores)])
        for member, score, column, row in zip(members, scores, columns, rows, strict=True):
            if west <= column <= east and south <= row <= north:
                distance_m = self.distance_m(
                    _interval_middle(column, LONGITUDE_MAX), _interval_middle(row, LATITUDE_MAX)
                )
                if distance_m is not None:
                    yield distance_m, member, score

    def distance_m(self, longitude: float, latitude: float) -> float | None:
        """A point's distance from the centre; None if it is outside the area."""
        origin, (half_width_m, half_height_m, is_circle) = self._origin, self._area
        north_m = origin.north_m(latitude)
        if north_m > half_height_m * 1.000001:  # a cheap test that rejects many points early
            return None
        if is_circle:
            distance_m = origin.distance_m(longitude, latitude)
            return distance_m if distance_m <= half_width_m else None
        east_m = Origin(longitude, latitude).distance_m(self._center.longitude, latitude)
        if north_m > half_height_m or east_m > half_width_m:
            return None
        return origin.distance_m(longitude, latitude)
