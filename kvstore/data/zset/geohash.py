"""Geohashes: points on the earth as numbers.

Longitude and latitude are bisected repeatedly: each bit says which half has the point. Their bits,
interleaved, make a *geohash* of 52 bits. Points with the same prefix share a cell, so a search
scans the cells around its centre. All of it is as in Redis.
"""

from __future__ import annotations

import struct
from binascii import unhexlify
from collections.abc import Iterator, Sequence
from math import inf, sqrt
from typing import Final, NamedTuple

from kvstore.data.zset.trigonometry import arcsine, cosine, sine

LONGITUDE_MAX: Final = 180.0
LATITUDE_MAX: Final = 85.05112878  # of the maps on the web, which leave out the poles
_POLE: Final = 90.0

_STEPS: Final = 26  # bisections of each axis
_SMALLEST_SHARE: Final = 2.0 ** (1 - _STEPS)  # of half an axis, that its smallest interval has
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


# For each byte of a geohash, its four bits of one axis as a hexadecimal digit.
_LONGITUDE_DIGITS, _LATITUDE_DIGITS = (
    b"".join(b"%x" % int(f"{byte:08b}"[first::2], 2) for byte in range(256)) for first in (0, 1)
)


def _deinterleave(geohashes: Sequence[int]) -> tuple[Sequence[int], Sequence[int]]:
    """The interval indexes of these geohashes: those of the longitudes, and of the latitudes."""
    data, layout = struct.pack(f">{len(geohashes)}Q", *geohashes), f">{len(geohashes)}I"
    return (
        struct.unpack(layout, unhexlify(data.translate(_LONGITUDE_DIGITS))),
        struct.unpack(layout, unhexlify(data.translate(_LATITUDE_DIGITS))),
    )


def decode(score: float) -> GeoPoint:
    """The middle of the smallest cell. Any number will do: sorted sets may hold other scores."""
    (column,), (row,) = _deinterleave([int(score) % 2**64 if abs(score) < 2**64 else 0])
    return GeoPoint(_interval_middle(column, LONGITUDE_MAX), _interval_middle(row, LATITUDE_MAX))


def _interval_start(index: int, limit: float, steps: int) -> float:
    return -limit + index / (1 << steps) * (2 * limit)


def _interval_middle(index: int, limit: float) -> float:
    # Equivalent to two calls of _interval_start, but faster: a search decodes many points.
    width = limit * _SMALLEST_SHARE
    middle = ((index * width - limit) + ((index + 1) * width - limit)) / 2
    return min(limit, middle)


def to_base32(point: GeoPoint) -> str:
    """The standard 11-character geohash, with latitudes up to the poles. The last is always 0."""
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
        """The distance to a latitude."""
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


# ---- Searches ------------------------------------------------------------------------------------

GeoMatch = tuple[float, bytes, float]  # a point's distance in metres, its member and its score

_ALL_INDEXES: Final = range(2**32)


def _index_range(low: float, high: float, limit: float) -> range:
    """The smallest intervals of an axis that reach into [low, high], and one more at each end."""
    first, last = (_interval_index(degrees, limit, _STEPS) for degrees in (low, high))
    # The intervals beyond the end of the axis count as its end.
    return range(first - 1, last + 2 if last + 2 < 1 << _STEPS else _ALL_INDEXES.stop)


class AreaFilter:
    """Selects the points that lie in an area around a centre."""

    def __init__(self, center: GeoPoint, area: SearchArea) -> None:
        self.bounds = bounds = bounding_box(center, area)
        self._center, self._origin, self._area = center, Origin(*center), area
        self._columns = self._rows = _ALL_INDEXES
        if bounds is not None:
            self._columns = _index_range(bounds.west, bounds.east, LONGITUDE_MAX)
            self._rows = _index_range(bounds.south, bounds.north, LATITUDE_MAX)

    def select(self, members: Sequence[tuple[bytes, float]]) -> Iterator[GeoMatch]:
        """The members that are in the area. Each comes with its score, which must lie in a cell.

        A distance takes long, and the cells of a search are much larger than its area. So only the
        points in the bounding box are measured.
        """
        columns, rows = self._columns, self._rows
        indexes = _deinterleave([int(score) for _, score in members])
        for member, column, row in zip(members, *indexes, strict=True):
            if column in columns and row in rows:
                distance_m = self.distance_m(
                    _interval_middle(column, LONGITUDE_MAX), _interval_middle(row, LATITUDE_MAX)
                )
                if distance_m is not None:
                    yield distance_m, *member

    def distance_m(self, longitude: float, latitude: float) -> float | None:
        """A point's distance from the centre; None if it is outside the area."""
        origin, (half_width_m, half_height_m, is_circle) = self._origin, self._area
        north_m = origin.north_m(latitude)
        if north_m > half_height_m * 1.000001:  # much faster than what follows
            return None
        if is_circle:
            distance_m = origin.distance_m(longitude, latitude)
            return distance_m if distance_m <= half_width_m else None
        east_m = Origin(longitude, latitude).distance_m(self._center.longitude, latitude)
        if north_m > half_height_m or east_m > half_width_m:
            return None
        return origin.distance_m(longitude, latitude)
