"""Geospatial commands. Points are members of a sorted set, with geohashes as scores."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from kvstore.data.engine.blocks import READ_ALONE, Blocks
from kvstore.data.engine.command_declaration import Commands
from kvstore.data.engine.keyspace import Keyspace
from kvstore.data.zset import geohash
from kvstore.data.zset.geohash import LATITUDE_MAX, LONGITUDE_MAX, Area, Bounds, Cell, Place
from kvstore.data.zset.member_commands import Addition, zadd
from kvstore.data.zset.sorted_set import SortedSet, find, store
from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import options_of, parse_double, parse_int, printable, syntax_error
from kvstore.protocol.replies import NULL_ARRAY, Argv, Double, Reply

commands: Final = Commands("geo", level=6)

# ---- Arguments ---------------------------------------------------------------------------------

_UNITS_M: Final = {b"M": 1.0, b"KM": 1000.0, b"FT": 0.3048, b"MI": 1609.34}


def _parse_unit(word: bytes) -> float:
    """The length of a unit in metres."""
    unit_m = _UNITS_M.get(word.upper())
    if unit_m is None:
        raise BadRequestError("unsupported unit provided. please use M, KM, FT, MI")
    return unit_m


def _parse_place(longitude: bytes, latitude: bytes) -> Place:
    place = Place(parse_double(longitude), parse_double(latitude))
    if abs(place.longitude) > LONGITUDE_MAX or abs(place.latitude) > LATITUDE_MAX:
        raise BadRequestError(
            f"invalid longitude,latitude pair {place.longitude:f},{place.latitude:f}"
        )
    return place


def parse_geoadd(argv: Argv) -> Addition:
    """Raises BadRequestError."""
    at, flags = 2, frozenset[bytes]()
    while at < len(argv) and (word := argv[at].upper()) in {b"NX", b"XX", b"CH"}:
        flags |= {word}
        at += 1
    words = argv[at:]
    if len(words) % 3 or flags >= {b"NX", b"XX"}:
        raise syntax_error()
    places = map(_parse_place, words[::3], words[1::3])
    scores = [float(geohash.encode(place)) for place in places]
    if not scores:
        raise syntax_error()
    return Addition([*zip(words[2::3], scores, strict=True)], flags)


class Search(NamedTuple):
    """The arguments of GEOSEARCH, GEORADIUS and their relatives."""

    source: bytes
    center: Place | bytes | None = None  # or a member of the source
    area: Area | None = None
    unit_m: float = 1.0  # of the distances in the result
    order: bytes = b""  # ASC or DESC
    limit: int | None = None  # COUNT
    is_any: bool = False  # whether any points will do, and not only the nearest
    fields: frozenset[bytes] = frozenset()  # _FIELDS that the reply has
    target: bytes | None = None  # the key that gets the result
    stores_distances: bool = False
    event: str = "geosearchstore"

    def with_circle(self, radius: bytes, unit: bytes) -> Search:
        """Raises BadRequestError."""
        number = parse_double(radius, "need numeric radius")
        if number < 0:
            raise BadRequestError("radius cannot be negative")
        unit_m = _parse_unit(unit)
        radius_m = number * unit_m
        return self._replace(area=Area(radius_m, radius_m, is_circle=True), unit_m=unit_m)

    def with_box(self, width: bytes, height: bytes, unit: bytes) -> Search:
        """Raises BadRequestError."""
        sides = (
            parse_double(width, "need numeric width"),
            parse_double(height, "need numeric height"),
        )
        if min(sides) < 0:
            raise BadRequestError("height or width cannot be negative")
        unit_m = _parse_unit(unit)
        half_width_m, half_height_m = (side * unit_m / 2 for side in sides)
        return self._replace(area=Area(half_width_m, half_height_m, is_circle=False), unit_m=unit_m)


_FIELDS: Final = (b"WITHDIST", b"WITHHASH", b"WITHCOORD")


def _take(rest: Iterator[bytes], count: int) -> list[bytes]:
    words = [*islice(rest, count)]
    if len(words) < count:
        raise syntax_error()
    return words


def _with_option(search: Search, word: bytes, rest: Iterator[bytes]) -> Search:
    """Apply an option that all search commands share."""
    if word in _FIELDS:
        return search._replace(fields=search.fields | {word})
    match word:
        case b"ASC" | b"DESC":
            return search._replace(order=word)
        case b"ANY":
            return search._replace(is_any=True)
        case b"COUNT":
            limit = parse_int(_take(rest, 1)[0])
            if limit <= 0:
                raise BadRequestError("COUNT must be > 0")
            return search._replace(limit=limit)
    raise syntax_error()


def _require_no_fields(search: Search, storing: str) -> None:
    if search.target is not None and search.fields:
        raise BadRequestError(
            f"{storing} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
        )


def _require_limit(search: Search) -> None:
    if search.is_any and search.limit is None:
        raise BadRequestError("the ANY argument requires COUNT argument")


# How many arguments follow an option of GEORADIUS.
_WIDTHS: Final = {b"COUNT": 1, b"STORE": 1, b"STOREDIST": 1}
_STORES: Final = (b"STORE", b"STOREDIST")


def _is_by_member(argv: Argv) -> bool:
    return b"BYMEMBER" in argv[0].upper()


def _radius_options(argv: Argv) -> Iterator[tuple[bytes, Argv]]:
    return options_of(argv[5 if _is_by_member(argv) else 6 :], _WIDTHS)


def parse_georadius(argv: Argv) -> Search:
    """The arguments of GEORADIUS, GEORADIUSBYMEMBER and their _RO forms. Raises BadRequestError."""
    if _is_by_member(argv):
        search = Search(argv[1], argv[2]).with_circle(*argv[3:5])
    else:
        search = Search(argv[1], _parse_place(*argv[2:4])).with_circle(*argv[4:6])
    for word, rest in _radius_options(argv):
        if word in _STORES and rest and not argv[0].upper().endswith(b"_RO"):
            search = search._replace(target=rest[0], stores_distances=word == b"STOREDIST")
        else:
            search = _with_option(search, word, iter(rest))
    _require_no_fields(search, "STORE option in GEORADIUS")
    _require_limit(search)
    return search._replace(event="georadiusstore")


def _stored(argv: Argv) -> Argv:
    """The key that gets the result of GEORADIUS, if there is one. The last STORE counts."""
    return [(), *(rest for word, rest in _radius_options(argv) if word in _STORES)][-1]


def _only_reads(argv: Argv) -> bool:
    return not _stored(argv)


def parse_geosearch(argv: Argv) -> Search:
    """The arguments of GEOSEARCH or GEOSEARCHSTORE. Raises BadRequestError."""
    does_store = argv[0].upper() == b"GEOSEARCHSTORE"
    search = Search(argv[1 + does_store], target=argv[1] if does_store else None)
    rest = iter(argv[2 + does_store :])
    for word in map(bytes.upper, rest):
        match word:
            case b"FROMMEMBER" if not isinstance(search.center, Place):
                search = search._replace(center=_take(rest, 1)[0])
            case b"FROMLONLAT" if not isinstance(search.center, bytes):
                search = search._replace(center=_parse_place(*_take(rest, 2)))
            case b"BYRADIUS" if search.area is None or search.area.is_circle:
                search = search.with_circle(*_take(rest, 2))
            case b"BYBOX" if search.area is None or not search.area.is_circle:
                search = search.with_box(*_take(rest, 3))
            case b"STOREDIST" if does_store:
                search = search._replace(stores_distances=True)
            case _:
                search = _with_option(search, word, rest)
    _require_no_fields(search, "GEOSEARCHSTORE")
    for part, words in (
        (search.center, "FROMMEMBER or FROMLONLAT"),
        (search.area, "BYRADIUS and BYBOX"),
    ):
        if part is None:
            raise BadRequestError(
                f"exactly one of {words} can be specified for {printable(argv[0])}"
            )
    _require_limit(search)
    return search


# ---- Points --------------------------------------------------------------------------------------


class Degrees(Double):
    """A longitude or latitude, with all its digits."""

    __slots__ = ()

    def digits(self) -> bytes:
        return (b"%.17f" % self).rstrip(b"0").rstrip(b".")


def _distance_as_reply(distance_m: float, unit_m: float) -> bytes:
    return b"%d.%04d" % divmod(round(distance_m / unit_m * 10_000), 10_000)


def _place_as_reply(place: Place) -> Reply:
    return [*map(Degrees, place)]


def _place(members: SortedSet, name: bytes) -> Place | None:
    score = members.score(name)
    return None if score is None else geohash.decode(score)


@commands.write(
    "GEOADD key [NX|XX] [CH] longitude latitude member [longitude latitude member ...]",
    "3.2.0: RW update",
    parse_geoadd,
)
def geoadd(keys: Keyspace, key: bytes, addition: Addition) -> Reply:
    """Adds places to a sorted set. Returns how many are new."""
    return zadd(keys, key, addition)


@commands.read("GEOPOS key [member ...]", "3.2.0")
def geopos(keys: Keyspace, key: bytes, names: Argv) -> Reply:
    """Returns the longitude and latitude of places."""
    members = find(keys, key)
    places = [_place(members, name) for name in names]
    return [NULL_ARRAY if place is None else _place_as_reply(place) for place in places]


@commands.read("GEOHASH key [member ...]", "3.2.0")
def geohash_(keys: Keyspace, key: bytes, names: Argv) -> Reply:
    """Returns places as geohashes."""
    members = find(keys, key)
    places = [_place(members, name) for name in names]
    return [None if place is None else geohash.as_text(place).encode() for place in places]


def parse_geodist(argv: Argv) -> float:
    """How many metres its unit has; raises BadRequestError."""
    if len(argv) > 5:
        raise syntax_error()
    return _parse_unit(argv[4]) if len(argv) == 5 else 1.0


@commands.read("GEODIST key member member [M|KM|FT|MI]", "3.2.0", parse_geodist)
def geodist(keys: Keyspace, key: bytes, names: Argv, unit_m: float) -> Reply:
    """Returns the distance between two places."""
    members = find(keys, key)
    one, other = (_place(members, name) for name in names[:2])
    if one is None or other is None:
        return None
    return _distance_as_reply(geohash.distance(one, other), unit_m)


# ---- Searches ------------------------------------------------------------------------------------

# Points are read in pages of this size, because with ANY a few may do. A cell that has more is
# subdivided first, as most of them may lie outside.
_PAGE_PLACES: Final = 200


class _Found(NamedTuple):
    distance_m: float
    member: bytes
    score: float
    place: Place


def _ranks(members: SortedSet, cell: Cell, bounds: Bounds | None) -> Iterator[tuple[int, int]]:
    """The rank ranges of a cell's points that may be within the bounds."""
    start, stop = map(members.count_below, cell.scores)
    if stop - start <= _PAGE_PLACES:
        yield start, stop
    elif bounds is None or cell.is_smallest:
        for rank in range(start, stop, _PAGE_PLACES):
            yield rank, min(rank + _PAGE_PLACES, stop)
    else:
        for part in cell.parts(bounds):
            yield from _ranks(members, part, bounds)


def _places_within(
    blocks: Blocks, members: SortedSet, center: Place, area: Area
) -> Iterator[_Found]:
    bounds = geohash.bounds_of(center, area)
    for cell in geohash.cells(center, area):
        for start, stop in _ranks(members, cell, bounds):
            blocks.require_few(READ_ALONE * (stop - start))
            for member, score in members.slice(start, stop):
                place = geohash.decode(score)
                distance_m = area.distance_m(center, place)
                if distance_m is not None:
                    yield _Found(distance_m, member, score, place)


def _find_places(blocks: Blocks, members: SortedSet, search: Search) -> list[_Found]:
    center, area = search.center, search.area
    if isinstance(center, bytes):
        center = _place(members, center)
    if center is None:
        raise BadRequestError("could not decode requested zset member")
    assert area is not None
    places = _places_within(blocks, members, center, area)
    found = [*islice(places, search.limit if search.is_any else None)]
    if search.order or (search.limit is not None and not search.is_any):
        is_reversed = search.order == b"DESC"
        return blocks.in_order(
            found, lambda each: each.distance_m, is_reversed=is_reversed, limit=search.limit
        )
    return found


@commands.read(
    "GEOSEARCH key <FROMMEMBER member|FROMLONLAT longitude latitude> <BYRADIUS radius|BYBOX width "
    "height> M|KM|FT|MI [ASC|DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]",
    "6.2.0",
    parse_geosearch,
)
@commands.write(
    "GEOSEARCHSTORE destination source <FROMMEMBER member|FROMLONLAT longitude latitude> "
    "<BYRADIUS radius|BYBOX width height> M|KM|FT|MI [ASC|DESC] [COUNT count [ANY]] [STOREDIST]",
    "6.2.0: OW update, RO access",
    parse_geosearch,
)
@commands.write(
    "GEORADIUS key longitude latitude radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT "
    "count [ANY]] [ASC|DESC] [STORE key|STOREDIST key]",
    "3.2.0: RO access, OW update",
    parse_georadius,
    more_keys=_stored,
    only_reads=_only_reads,
)
@commands.read(
    "GEORADIUS_RO key longitude latitude radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] "
    "[COUNT count [ANY]] [ASC|DESC]",
    "3.2.10",
    parse_georadius,
)
@commands.write(
    "GEORADIUSBYMEMBER key member radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT "
    "count [ANY]] [ASC|DESC] [STORE key|STOREDIST key]",
    "3.2.0: RO access, OW update",
    parse_georadius,
    more_keys=_stored,
    only_reads=_only_reads,
)
@commands.read(
    "GEORADIUSBYMEMBER_RO key member radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT "
    "count [ANY]] [ASC|DESC]",
    "3.2.10",
    parse_georadius,
)
def geosearch(keys: Keyspace, search: Search) -> Reply:
    """Returns the places within a circle or a box.

    GEOSEARCHSTORE: Stores the result of GEOSEARCH in a key. Returns its size.
    GEORADIUS: Returns or stores the places within a circle.
    GEORADIUS_RO: Like GEORADIUS, but can only read.
    GEORADIUSBYMEMBER: Returns or stores the places within a circle around another place.
    GEORADIUSBYMEMBER_RO: Like GEORADIUSBYMEMBER, but can only read.
    """
    members = find(keys, search.source)
    found = _find_places(keys.blocks, members, search) if len(members) else []
    unit_m, fields = search.unit_m, search.fields
    if search.target is not None:
        by_distance = search.stores_distances
        pairs = [(f.member, f.distance_m / unit_m if by_distance else f.score) for f in found]
        return store(keys, search.target, search.event, pairs)
    if not fields:
        return [each.member for each in found]
    replies: list[Reply] = []
    for distance_m, member, score, place in found:
        values = (_distance_as_reply(distance_m, unit_m), int(score), _place_as_reply(place))
        shown = [value for field, value in zip(_FIELDS, values, strict=True) if field in fields]
        replies.append([member, *shown])
    return replies
