"""Geospatial commands. Points are members of a sorted set, with geohashes as scores."""

import heapq
from collections.abc import Iterable, Iterator
from itertools import chain, islice, pairwise
from operator import itemgetter
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import (
    iter_options,
    parse_double,
    parse_int,
    printable,
    syntax_error,
)
from kvstore.protocol.replies import NULL_ARRAY, Argv, Double, Reply
from kvstore.store.data.engine.blocks import SINGLE_READ_COST, Blocks
from kvstore.store.data.engine.bulk_load import is_large
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.memory_guard import read_bytes
from kvstore.store.data.zset import geohash
from kvstore.store.data.zset.geohash import (
    ESTIMATE_ERROR_M,
    LATITUDE_MAX,
    LONGITUDE_MAX,
    AreaFilter,
    Cell,
    GeoMatch,
    GeoPoint,
    Origin,
    SearchArea,
)
from kvstore.store.data.zset.member_commands import ZaddArgs, zadd
from kvstore.store.data.zset.sorted_set import SortedSet, open_sorted_set, store_members

commands: Final = CommandGroup("geo")

# ---- Arguments ---------------------------------------------------------------------------------

_UNITS_M: Final = {b"M": 1.0, b"KM": 1000.0, b"FT": 0.3048, b"MI": 1609.34}


def _parse_unit(arg: bytes) -> float:
    """The length of a unit in metres."""
    unit_m = _UNITS_M.get(arg.upper())
    if unit_m is None:
        raise BadRequestError("unsupported unit provided. please use M, KM, FT, MI")
    return unit_m


def _parse_point(longitude: bytes, latitude: bytes) -> GeoPoint:
    point = GeoPoint(parse_double(longitude), parse_double(latitude))
    if abs(point.longitude) > LONGITUDE_MAX or abs(point.latitude) > LATITUDE_MAX:
        raise BadRequestError(
            f"invalid longitude,latitude pair {point.longitude:f},{point.latitude:f}"
        )
    return point


def parse_geoadd(argv: Argv) -> ZaddArgs:
    """Convert the arguments of GEOADD to those of ZADD. Raises BadRequestError."""
    at, flags = 2, frozenset[bytes]()
    while at < len(argv) and (arg := argv[at].upper()) in {b"NX", b"XX", b"CH"}:
        flags |= {arg}
        at += 1
    args = argv[at:]
    if len(args) % 3 or flags >= {b"NX", b"XX"}:
        raise syntax_error()
    points = map(_parse_point, args[::3], args[1::3])
    scores = [float(geohash.encode(point)) for point in points]
    if not scores:
        raise syntax_error()
    return ZaddArgs([*zip(args[2::3], scores, strict=True)], flags)


class GeoSearchOptions(NamedTuple):
    """The arguments of GEOSEARCH, GEORADIUS and their relatives."""

    source: bytes
    center: GeoPoint | bytes | None = None  # a point, or the name of a member
    area: SearchArea | None = None
    unit_m: float = 1.0  # metres per unit of the distances in the result
    order: bytes = b""  # ASC or DESC
    limit: int | None = None  # COUNT
    is_any: bool = False  # ANY: return the first matches found, not the nearest
    fields: frozenset[bytes] = frozenset()  # those of WITHDIST, WITHHASH and WITHCOORD given
    target: bytes | None = None  # the key that gets the result
    stores_distances: bool = False
    event: str = "geosearchstore"

    def with_circle(self, radius: bytes, unit: bytes) -> GeoSearchOptions:
        """Return these options with a circle as the search area. Raises BadRequestError."""
        number = parse_double(radius, "need numeric radius")
        if number < 0:
            raise BadRequestError("radius cannot be negative")
        unit_m = _parse_unit(unit)
        radius_m = number * unit_m
        return self._replace(area=SearchArea(radius_m, radius_m, is_circle=True), unit_m=unit_m)

    def with_box(self, width: bytes, height: bytes, unit: bytes) -> GeoSearchOptions:
        """Return these options with a box as the search area. Raises BadRequestError."""
        sides = (
            parse_double(width, "need numeric width"),
            parse_double(height, "need numeric height"),
        )
        if min(sides) < 0:
            raise BadRequestError("height or width cannot be negative")
        unit_m = _parse_unit(unit)
        half_width_m, half_height_m = (side * unit_m / 2 for side in sides)
        return self._replace(
            area=SearchArea(half_width_m, half_height_m, is_circle=False), unit_m=unit_m
        )


_FIELDS: Final = (b"WITHDIST", b"WITHHASH", b"WITHCOORD")


def _take_args(rest: Iterator[bytes], count: int) -> list[bytes]:
    args = [*islice(rest, count)]
    if len(args) < count:
        raise syntax_error()
    return args


def _with_option(search: GeoSearchOptions, arg: bytes, rest: Iterator[bytes]) -> GeoSearchOptions:
    """Apply an option that all search commands share."""
    if arg in _FIELDS:
        return search._replace(fields=search.fields | {arg})
    match arg:
        case b"ASC" | b"DESC":
            return search._replace(order=arg)
        case b"ANY":
            return search._replace(is_any=True)
        case b"COUNT":
            limit = parse_int(_take_args(rest, 1)[0])
            if limit <= 0:
                raise BadRequestError("COUNT must be > 0")
            return search._replace(limit=limit)
    raise syntax_error()


def _reject_with_flags_on_store(search: GeoSearchOptions, storing: str) -> None:
    if search.target is not None and search.fields:
        raise BadRequestError(
            f"{storing} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
        )


def _require_count_with_any(search: GeoSearchOptions) -> None:
    if search.is_any and search.limit is None:
        raise BadRequestError("the ANY argument requires COUNT argument")


# How many arguments follow an option of GEORADIUS.
_WIDTHS: Final = {b"COUNT": 1, b"STORE": 1, b"STOREDIST": 1}
_STORES: Final = (b"STORE", b"STOREDIST")


def _is_by_member(argv: Argv) -> bool:
    return b"BYMEMBER" in argv[0].upper()


def _radius_options(argv: Argv) -> Iterator[tuple[bytes, Argv]]:
    return iter_options(argv[5 if _is_by_member(argv) else 6 :], _WIDTHS)


def parse_georadius(argv: Argv) -> GeoSearchOptions:
    """The arguments of GEORADIUS, GEORADIUSBYMEMBER and their _RO forms. Raises BadRequestError."""
    if _is_by_member(argv):
        search = GeoSearchOptions(argv[1], argv[2]).with_circle(*argv[3:5])
    else:
        search = GeoSearchOptions(argv[1], _parse_point(*argv[2:4])).with_circle(*argv[4:6])
    for arg, rest in _radius_options(argv):
        if arg in _STORES and rest and not argv[0].upper().endswith(b"_RO"):
            search = search._replace(target=rest[0], stores_distances=arg == b"STOREDIST")
        else:
            search = _with_option(search, arg, iter(rest))
    _reject_with_flags_on_store(search, "STORE option in GEORADIUS")
    _require_count_with_any(search)
    return search._replace(event="georadiusstore")


def _store_key(argv: Argv) -> Argv:
    """Return the key after the last STORE or STOREDIST of GEORADIUS; an empty sequence if none."""
    return [(), *(rest for arg, rest in _radius_options(argv) if arg in _STORES)][-1]


def _only_reads(argv: Argv) -> bool:
    return not _store_key(argv)


def parse_geosearch(argv: Argv) -> GeoSearchOptions:
    """The arguments of GEOSEARCH or GEOSEARCHSTORE. Raises BadRequestError."""
    does_store = argv[0].upper() == b"GEOSEARCHSTORE"
    search = GeoSearchOptions(argv[1 + does_store], target=argv[1] if does_store else None)
    rest = iter(argv[2 + does_store :])
    for arg in map(bytes.upper, rest):
        match arg:
            case b"FROMMEMBER" if not isinstance(search.center, GeoPoint):
                search = search._replace(center=_take_args(rest, 1)[0])
            case b"FROMLONLAT" if not isinstance(search.center, bytes):
                search = search._replace(center=_parse_point(*_take_args(rest, 2)))
            case b"BYRADIUS" if search.area is None or search.area.is_circle:
                search = search.with_circle(*_take_args(rest, 2))
            case b"BYBOX" if search.area is None or not search.area.is_circle:
                search = search.with_box(*_take_args(rest, 3))
            case b"STOREDIST" if does_store:
                search = search._replace(stores_distances=True)
            case _:
                search = _with_option(search, arg, rest)
    _reject_with_flags_on_store(search, "GEOSEARCHSTORE")
    for part, args in (
        (search.center, "FROMMEMBER or FROMLONLAT"),
        (search.area, "BYRADIUS and BYBOX"),
    ):
        if part is None:
            raise BadRequestError(
                f"exactly one of {args} can be specified for {printable(argv[0])}"
            )
    _require_count_with_any(search)
    return search


# ---- Points --------------------------------------------------------------------------------------


class Degrees(Double):
    """A longitude or latitude in a reply, which is printed with 17 decimal places."""

    __slots__ = ()

    def digits(self) -> bytes:
        return (b"%.17f" % self).rstrip(b"0").rstrip(b".")


def _distance_as_reply(distance_m: float, unit_m: float) -> bytes:
    return b"%d.%04d" % divmod(round(distance_m / unit_m * 10_000), 10_000)


def _point_as_reply(point: GeoPoint) -> Reply:
    return [*map(Degrees, point)]


def _point_of(members: SortedSet, name: bytes) -> GeoPoint | None:
    score = members.score(name)
    return None if score is None else geohash.decode(score)


@commands.write(
    "GEOADD key [NX|XX] [CH] longitude latitude member [longitude latitude member ...]",
    "3.2.0: RW update",
    parse_geoadd,
)
def geoadd(keys: Keyspace, key: bytes, addition: ZaddArgs) -> Reply:
    """Adds places to a sorted set. Returns how many are new."""
    return zadd(keys, key, addition)


@commands.read("GEOPOS key [member ...]", "3.2.0 brief")
def geopos(keys: Keyspace, key: bytes, names: Argv) -> Reply:
    """Returns the longitude and latitude of places."""
    members = open_sorted_set(keys, key)
    points = [_point_of(members, name) for name in names]
    return [NULL_ARRAY if point is None else _point_as_reply(point) for point in points]


@commands.read("GEOHASH key [member ...]", "3.2.0 brief")
def geohash_(keys: Keyspace, key: bytes, names: Argv) -> Reply:
    """Returns places as geohashes."""
    members = open_sorted_set(keys, key)
    points = [_point_of(members, name) for name in names]
    return [None if point is None else geohash.to_base32(point).encode() for point in points]


def parse_geodist(argv: Argv) -> float:
    """Return the length of GEODIST's unit in metres. Raises BadRequestError."""
    if len(argv) > 5:
        raise syntax_error()
    return _parse_unit(argv[4]) if len(argv) == 5 else 1.0


@commands.read("GEODIST key member member [M|KM|FT|MI]", "3.2.0 brief", parse_geodist)
def geodist(keys: Keyspace, key: bytes, names: Argv, unit_m: float) -> Reply:
    """Returns the distance between two places."""
    members = open_sorted_set(keys, key)
    one, other = (_point_of(members, name) for name in names[:2])
    if one is None or other is None:
        return None
    return _distance_as_reply(Origin(*one).distance_m(*other), unit_m)


# ---- Searches ------------------------------------------------------------------------------------

# A search reads this many points at a time, so that it can stop early with ANY. A geohash cell with
# more points is first split into quarters, to skip those outside the search area.
_PAGE_POINTS: Final = 200
# To estimate a geo search's memory, each match is counted as this many collection elements. All
# nodes must use the same number, because the estimate decides whether a write is refused.
_ELEMENTS_PER_MATCH: Final = 3
_DISTANCE: Final = itemgetter(0)  # the distance in a GeoMatch


def _candidate_ranks(
    members: SortedSet, cell: Cell, within: AreaFilter
) -> Iterator[tuple[int, int]]:
    """Yield (start, stop) ranges of ranks that cover the points in a cell that may match.

    No range has more than _PAGE_POINTS points. Parts of the cell outside the search area are
    skipped where possible.
    """
    scores, bounds = within.score_range(cell), within.bounds
    if scores is None:
        return
    start, stop = map(members.count_below, scores)
    if stop - start <= _PAGE_POINTS:
        if start < stop:
            yield start, stop
    elif bounds is None or cell.is_smallest:
        for rank in range(start, stop, _PAGE_POINTS):
            yield rank, min(rank + _PAGE_POINTS, stop)
    else:
        for part in cell.subcells(bounds):
            yield from _candidate_ranks(members, part, within)


def _pages(
    blocks: Blocks, members: SortedSet, cells: Iterable[Cell], within: AreaFilter
) -> Iterator[tuple[int, int]]:
    """Yield the (start, stop) ranks of the members to examine in these geohash cells.

    Raises LongReadError if there are too many members to read under the store lock.
    """
    for cell in cells:
        for start, stop in _candidate_ranks(members, cell, within):
            blocks.charge_read(SINGLE_READ_COST * (stop - start))
            yield start, stop


def _sort_by_estimates(
    blocks: Blocks, found: list[GeoMatch], within: AreaFilter, search: GeoSearchOptions
) -> list[GeoMatch]:
    """Sort matches by their exact distances, although ``found`` has only approximate ones.

    Exact distances are slow, so they are computed only where two approximations are too close to
    tell the order.
    """
    doubt_m, is_reversed = 2 * ESTIMATE_ERROR_M, search.order == b"DESC"

    def sort(matches: list[GeoMatch], limit: int | None = None) -> list[GeoMatch]:
        return blocks.sort_items(matches, _DISTANCE, is_reversed=is_reversed, limit=limit)

    if search.limit is not None and search.limit < len(found):
        best = sort(found, search.limit)
        low_m, high_m = sorted((best[0][0], best[-1][0]))
        found = [each for each in found if low_m - doubt_m <= each[0] <= high_m + doubt_m]
    ordered = sort(found)
    pairs = pairwise(map(_DISTANCE, ordered))
    if close := {each for pair in pairs if abs(pair[0] - pair[1]) <= doubt_m for each in pair}:
        ordered = sort([within.measured(each) if each[0] in close else each for each in found])
    return ordered[: search.limit]


def _while_they_fit(keys: Keyspace, points: Iterable[GeoMatch]) -> Iterator[GeoMatch]:
    """Yield the points, and raise OutOfMemoryError once there are too many to hold in memory."""
    names_bytes = 0
    for count, point in enumerate(points, 1):
        names_bytes += len(point[1])
        if count % _PAGE_POINTS == 0:
            keys.require_memory(0, read_bytes(_ELEMENTS_PER_MATCH * count, names_bytes))
        yield point


def _search_points(
    keys: Keyspace, members: SortedSet, search: GeoSearchOptions
) -> Iterable[GeoMatch]:
    center, area = search.center, search.area
    if isinstance(center, bytes):
        center = _point_of(members, center)
    if center is None:
        raise BadRequestError("could not decode requested zset member")
    assert area is not None
    within, has_distances = AreaFilter(center, area), b"WITHDIST" in search.fields
    # Estimated distances are faster than exact ones, so use estimates except in two cases:
    #
    # - The search stores its result. Estimates come from the C math library, and so may differ
    #   between nodes.
    # - The reply shows the exact distance of every match, so estimates would save nothing.
    shows_all = has_distances and (search.limit is None or search.is_any)
    estimates = within.can_estimate and search.target is None and not shows_all
    select = within.estimate if estimates else within.select
    pages = _pages(keys.blocks, members, geohash.covering_cells(center, area), within)
    # A search that is too large to run under the store lock is aborted, and retried on a snapshot.
    # Collect all ranges of members before computing any distance, so that an abort comes early and
    # wastes little work. With ANY, fetch the ranges lazily, because the search may stop early.
    points: Iterator[GeoMatch] = chain.from_iterable(
        select(*members.columns(*page)) for page in (pages if search.is_any else [*pages])
    )
    if search.target is not None and is_large(keys, len(members), 0):
        if search.limit is None or search.is_any:
            # The matches are stored in a sorted set, so they need no sorting here.
            return islice(points, search.limit)
        nearest = heapq.nlargest if search.order == b"DESC" else heapq.nsmallest
        held = chain(_while_they_fit(keys, islice(points, search.limit)), points)
        return nearest(search.limit, held, key=_DISTANCE)
    if search.target is not None:
        points = _while_they_fit(keys, points)
    found = [*islice(points, search.limit if search.is_any else None)]
    if not search.order and (search.limit is None or search.is_any):
        return found
    if not estimates:
        is_reversed = search.order == b"DESC"
        return keys.blocks.sort_items(found, _DISTANCE, is_reversed=is_reversed, limit=search.limit)
    found = _sort_by_estimates(keys.blocks, found, within, search)
    return map(within.measured, found) if has_distances else found


@commands.read(
    "GEOSEARCH key <FROMMEMBER member|FROMLONLAT longitude latitude> <BYRADIUS radius|BYBOX width "
    "height> M|KM|FT|MI [ASC|DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]",
    "6.2.0 brief",
    parse_geosearch,
)
@commands.write(
    "GEOSEARCHSTORE destination source <FROMMEMBER member|FROMLONLAT longitude latitude> "
    "<BYRADIUS radius|BYBOX width height> M|KM|FT|MI [ASC|DESC] [COUNT count [ANY]] [STOREDIST]",
    "6.2.0 amplifies: OW update, RO access",
    parse_geosearch,
)
@commands.write(
    "GEORADIUS key longitude latitude radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT "
    "count [ANY]] [ASC|DESC] [STORE key|STOREDIST key]",
    "3.2.0 amplifies: RO access, OW update",
    parse_georadius,
    more_keys=_store_key,
    only_reads=_only_reads,
)
@commands.read(
    "GEORADIUS_RO key longitude latitude radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] "
    "[COUNT count [ANY]] [ASC|DESC]",
    "3.2.10 brief",
    parse_georadius,
)
@commands.write(
    "GEORADIUSBYMEMBER key member radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT "
    "count [ANY]] [ASC|DESC] [STORE key|STOREDIST key]",
    "3.2.0 amplifies: RO access, OW update",
    parse_georadius,
    more_keys=_store_key,
    only_reads=_only_reads,
)
@commands.read(
    "GEORADIUSBYMEMBER_RO key member radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT "
    "count [ANY]] [ASC|DESC]",
    "3.2.10 brief",
    parse_georadius,
)
def geosearch(keys: Keyspace, search: GeoSearchOptions) -> Reply:
    """Returns the places within a circle or a box.

    GEOSEARCHSTORE: Stores the result of GEOSEARCH in a key. Returns its size.
    GEORADIUS: Returns or stores the places within a circle.
    GEORADIUS_RO: Like GEORADIUS, but can only read.
    GEORADIUSBYMEMBER: Returns or stores the places within a circle around another place.
    GEORADIUSBYMEMBER_RO: Like GEORADIUSBYMEMBER, but can only read.
    """
    members = open_sorted_set(keys, search.source)
    found = _search_points(keys, members, search) if len(members) else []
    unit_m, fields = search.unit_m, search.fields
    if search.target is not None:
        by_distance = search.stores_distances
        pairs = ((name, far_m / unit_m if by_distance else score) for far_m, name, score in found)
        return store_members(keys, search.target, search.event, pairs, (search.source,))
    if not fields:
        return [member for _, member, _ in found]
    replies: list[Reply] = []
    for distance_m, member, score in found:
        reply: list[Reply] = [member]
        if b"WITHDIST" in fields:
            reply.append(_distance_as_reply(distance_m, unit_m))
        if b"WITHHASH" in fields:
            reply.append(int(score))
        if b"WITHCOORD" in fields:
            reply.append(_point_as_reply(geohash.decode(score)))
        replies.append(reply)
    return replies
