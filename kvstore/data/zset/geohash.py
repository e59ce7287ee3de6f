"""Geohashes: points on the earth as numbers.

Longitude and latitude are bisected repeatedly: each bit says which half has the point. Their bits,
interleaved, make a *geohash* of 52 bits. Points with the same prefix share a cell, so a search
scans the cells around its centre. All of it is as in Redis.
"""

from __future__ import annotations

from math import inf, sqrt
from typing import Final, NamedTuple

from kvstore.data.zset.trigonometry import arcsine, cosine, sine

LONGITUDE_MAX: Final = 180.0
LATITUDE_MAX: Final = 85.05112878  # of the maps on the web, which leave out the poles
_POLE: Final = 90.0

_STEPS: Final = 26  # bisections of each axis
_EARTH_RADIUS_M: Final = 6372797.560856
_EARTH_HALF_M: Final = 20037726.37  # around
_RADIAN: Final = 0.017453292519943295
# Beyond these an area is no rectangle on the map, not even nearly.
_LARGE_M: Final = 500_000.0
_WIDE: Final = 10.0  # degrees
_LETTERS: Final = "0123456789bcdefghjkmnpqrstuvwxyz"


class GeoPoint(NamedTuple):
    """A longitude and a latitude, in degrees."""

    longitude: float
    latitude: float


class SearchArea(NamedTuple):
    """The circle or box that a search covers."""

    half_width_m: float  # or the radius, twice
    half_height_m: float
    is_circle: bool

    def distance_m(self, center: GeoPoint, point: GeoPoint) -> float | None:
        """A point's distance from the centre; None if it is outside the area."""
        north_m = _distance_north_m(center, point)
        if north_m > self.half_height_m * 1.000001:  # much faster than what follows
            return None
        if self.is_circle:
            distance_m = distance(center, point)
            return distance_m if distance_m <= self.half_width_m else None
        beside = GeoPoint(center.longitude, point.latitude)
        if north_m > self.half_height_m or distance(point, beside) > self.half_width_m:
            return None
        return distance(center, point)


# ---- Geohashes -----------------------------------------------------------------------------------


def _interval_index(degrees: float, limit: float, steps: int) -> int:
    """The index of the interval that has this coordinate, after ``steps`` bisections."""
    return int((degrees + limit) / (2 * limit) * (1 << steps))


def _interleave(latitude: int, longitude: int) -> int:
    """Interleave the bits of both: read in base 4, binary digits are two positions apart."""
    return int(f"{latitude:b}", 4) + 2 * int(f"{longitude:b}", 4)


def encode(point: GeoPoint) -> int:
    """The geohash of a point."""
    latitude = _interval_index(point.latitude, LATITUDE_MAX, _STEPS)
    return _interleave(latitude, _interval_index(point.longitude, LONGITUDE_MAX, _STEPS))


def decode(score: float) -> GeoPoint:
    """The middle of the smallest cell. Any number will do: sorted sets may hold other scores."""
    bits = f"{int(score) % 2**64 if abs(score) < 2**64 else 0:064b}"
    longitude = _interval_middle(int(bits[::2], 2), LONGITUDE_MAX)
    return GeoPoint(longitude, _interval_middle(int(bits[1::2], 2), LATITUDE_MAX))


def _interval_start(index: int, limit: float, steps: int) -> float:
    return -limit + index / (1 << steps) * (2 * limit)


def _interval_middle(index: int, limit: float) -> float:
    # Equivalent to two calls of _interval_start, but faster: a search decodes many points.
    size, width = 1 << _STEPS, 2 * limit
    edges = (index / size * width - limit) + ((index + 1) / size * width - limit)
    return min(edges / 2, limit)


def to_base32(point: GeoPoint) -> str:
    """The standard 11-character geohash, with latitudes up to the poles. The last is always 0."""
    latitude = _interval_index(point.latitude, _POLE, _STEPS)
    bits = _interleave(latitude, _interval_index(point.longitude, LONGITUDE_MAX, _STEPS))
    return "".join(_LETTERS[bits >> shift & 31] for shift in range(47, 0, -5)) + "0"


# ---- Distances -----------------------------------------------------------------------------------


def _distance_north_m(one: GeoPoint, other: GeoPoint) -> float:
    return _EARTH_RADIUS_M * abs(other.latitude * _RADIAN - one.latitude * _RADIAN)


def distance(one: GeoPoint, other: GeoPoint) -> float:
    """The distance between two points in metres, by the haversine formula."""
    beside = sine((other.longitude * _RADIAN - one.longitude * _RADIAN) / 2)
    if not beside:
        return _distance_north_m(one, other)
    latitude, other_latitude = one.latitude * _RADIAN, other.latitude * _RADIAN
    above = sine((other_latitude - latitude) / 2)
    square = above * above + cosine(latitude) * cosine(other_latitude) * beside * beside
    return 2 * _EARTH_RADIUS_M * arcsine(min(sqrt(square), 1.0))


# ---- Cells ---------------------------------------------------------------------------------------

# Steps to the north and to the east: the cell of the centre, and those around it in Redis' order.
_AROUND: Final = ((0, 0), (1, 0), (-1, 0), (0, 1), (0, -1), (1, 1), (1, -1), (-1, 1), (-1, -1))


class _Axis(NamedTuple):
    """The intervals of longitude or latitude, and the extent of a search area along them."""

    number: int  # of the interval that has the centre
    limit: float
    steps: int
    low: float
    high: float

    def wider(self) -> _Axis:
        return self._replace(number=self.number // 2, steps=self.steps - 1)

    def neighbour(self, step: int) -> int:
        """The index of a neighbouring interval, wrapping around at the ends."""
        return (self.number + step) % (1 << self.steps) if step else self.number

    def edge(self, index: int) -> float:
        return _interval_start(index, self.limit, self.steps)

    @property
    def is_covered(self) -> bool:
        """Whether the centre's interval and its neighbours cover the area."""
        first, last = self.neighbour(-1), self.neighbour(1)
        return self.edge(first) <= self.low and self.high <= self.edge(last + 1)

    def needs(self, step: int) -> bool:
        """Whether the area may reach into a neighbour."""
        if step < 0:
            return self.edge(self.number) >= self.low
        return not step or self.edge(self.number + 1) <= self.high


def _estimate_geohash_precision(center: GeoPoint, area: SearchArea) -> int:
    """After how many halvings a cell is about as large as the area."""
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
    steps -= (abs(center.latitude) > 66) + (abs(center.latitude) > 80)  # cells are narrow there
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

    @property
    def score_range(self) -> tuple[int, int]:
        """Its first geohash, and the next one after its last."""
        number, shift = _interleave(self.row, self.column), 2 * (_STEPS - self.steps)
        return number << shift, number + 1 << shift

    def subcells(self, bounds: BoundingBox) -> list[Cell]:
        """Its quarters that an area may reach into, in the order of their scores."""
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
    north, east = north * 1.01, east * 1.01  # on a sphere it is slightly more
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
