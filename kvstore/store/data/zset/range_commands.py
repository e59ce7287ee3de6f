"""Sorted set commands on ranges: by rank, by score, by name.

Every kind of range is resolved to two ranks, so all ranges cost the same.
"""

from collections.abc import Callable, Mapping
from functools import partial
from itertools import islice
from operator import methodcaller
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import parse_int, syntax_error, try_parse_double
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.data.engine.bulk_load import is_large
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.zset.sorted_set import (
    SortedByName,
    SortedSet,
    open_sorted_set,
    require_sorted_set,
    save_sorted_set,
    store_members,
    store_sorted_set,
    with_scores,
)
from kvstore.version import NAME_ORDER_LEVEL

commands: Final = CommandGroup("sorted-set")


# ---- The ends of a range -----------------------------------------------------------------------

# A parsed min or max argument, as a function: given a sorted set, it returns the rank at which the
# range begins or ends.
RangeBound = Callable[[SortedSet], int]
# Parses a bound. The second argument is whether it is the range's end. Raises BadRequestError.
BoundParser = Callable[[bytes, bool], RangeBound]


def _rank_bound(text: bytes, is_end: bool) -> RangeBound:
    index = parse_int(text)

    def rank(members: SortedSet) -> int:
        count = len(members)
        return min(max(index + is_end + (count if index < 0 else 0), 0), count)

    return rank


def _reversed_rank_bound(text: bytes, is_end: bool) -> RangeBound:
    """Like ``_rank_bound``, for ranks that count from the highest score."""
    rank = _rank_bound(text, not is_end)
    return lambda members: len(members) - rank(members)


def _score_bound(text: bytes, is_end: bool) -> RangeBound:
    is_open = text.startswith(b"(")
    # Redis reads the score as a C string, which ends at NUL. An empty string counts as 0.
    digits = text[is_open:].partition(b"\0")[0]
    score = try_parse_double(digits.lstrip()) if digits else 0.0
    if score is None:
        raise BadRequestError("min or max is not a float")
    return partial(SortedSet.count_below, score=score, or_equal=is_open != is_end)


def _lex_bound(text: bytes, is_end: bool) -> RangeBound:
    if text == b"-":
        return lambda members: 0
    if text == b"+":
        return len
    is_open = text.startswith(b"(")
    if not is_open and not text.startswith(b"["):
        raise BadRequestError("min or max not valid string range item")
    return methodcaller("count_before", text[1:], or_equal=is_open != is_end)


def _open_for_range(keys: Keyspace, key: bytes, *, is_by_name: bool) -> SortedSet:
    """Open a sorted set so that the members of a range have consecutive ranks."""
    members = open_sorted_set(keys, key)
    may_reorder = is_by_name and keys.context.level >= NAME_ORDER_LEVEL and not members.is_empty
    return SortedByName(members) if may_reorder and members.has_mixed_scores else members


# ---- Reading -----------------------------------------------------------------------------------


class RangeQuery(NamedTuple):
    """The parsed range and options of ZRANGE and its variants."""

    start: RangeBound
    stop: RangeBound
    is_reversed: bool  # the highest score comes first
    has_scores: bool
    offset: int = 0  # LIMIT's offset, counted in the order of the reply
    limit: int = -1  # LIMIT's count; a negative one means all
    is_by_name: bool = False

    def ranks(self, members: SortedSet) -> range:
        """Return the ranks of the requested members, in the order of the reply."""
        ranks = range(self.start(members), self.stop(members))
        if self.offset < 0:
            return range(0)
        if self.is_reversed:
            ranks = ranks[::-1]
        return ranks[self.offset :] if self.limit < 0 else ranks[self.offset :][: self.limit]


def _read_ranks[T](read: Callable[[int, int], list[T]], ranks: range) -> list[T]:
    """Return the items at ``ranks``, which may descend. ``read(start, stop)`` reads ascending."""
    if not ranks:
        return []
    if ranks.step > 0:
        return read(ranks.start, ranks.stop)
    return read(ranks.stop + 1, ranks.start + 1)[::-1]


_BOUNDS: Final[Mapping[bytes, BoundParser]] = {
    b"": _rank_bound,
    b"BYSCORE": _score_bound,
    b"BYLEX": _lex_bound,
}
# What the names of the older commands imply: the kind of range, and whether it is reversed.
_LEGACY_RANGE_COMMANDS: Final = {
    b"ZREVRANGE": (b"", True),
    b"ZRANGEBYSCORE": (b"BYSCORE", False),
    b"ZREVRANGEBYSCORE": (b"BYSCORE", True),
    b"ZRANGEBYLEX": (b"BYLEX", False),
    b"ZREVRANGEBYLEX": (b"BYLEX", True),
}


def parse_zrange(argv: Argv) -> RangeQuery:
    """The arguments of ZRANGE, its older relatives, and ZRANGESTORE. Raises BadRequestError."""
    name = argv[0].upper()
    by, is_reversed = _LEGACY_RANGE_COMMANDS.get(name, (None, None))
    does_store = name == b"ZRANGESTORE"
    first, last, *options = argv[2 + does_store :]
    has_scores, offset, limit = False, 0, -1
    rest = iter(options)
    for option in rest:
        match option.upper():
            case b"WITHSCORES" if not does_store:
                has_scores = True
            case b"LIMIT" if len(numbers := [*islice(rest, 2)]) == 2:
                offset, limit = map(parse_int, numbers)
            case b"REV" if is_reversed is None:
                is_reversed = True
            case (b"BYSCORE" | b"BYLEX") as keyword if by is None:
                by = keyword
            case _:
                raise syntax_error()
    if not by:
        if limit != -1:
            raise BadRequestError(
                "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX"
            )
        offset = 0
    if has_scores and by == b"BYLEX":
        raise BadRequestError("syntax error, WITHSCORES not supported in combination with BYLEX")
    bound = _BOUNDS[by or b""]
    if is_reversed:
        first, last = last, first
        bound = bound if by else _reversed_rank_bound
    start, stop = bound(first, False), bound(last, True)
    return RangeQuery(start, stop, bool(is_reversed), has_scores, offset, limit, by == b"BYLEX")


@commands.read(
    "ZRANGE key start stop [<BYSCORE|BYLEX> [LIMIT offset count]] [REV] [WITHSCORES]",
    "1.2.0 brief",
    parse_zrange,
)
@commands.read("ZREVRANGE key start stop [WITHSCORES]", "1.2.0 brief", parse_zrange)
@commands.read(
    "ZRANGEBYSCORE key min max [WITHSCORES] [LIMIT offset count]", "1.0.5 brief", parse_zrange
)
@commands.read(
    "ZREVRANGEBYSCORE key max min [WITHSCORES] [LIMIT offset count]", "2.2.0 brief", parse_zrange
)
@commands.read("ZRANGEBYLEX key min max [LIMIT offset count]", "2.8.9 brief", parse_zrange)
@commands.read("ZREVRANGEBYLEX key max min [LIMIT offset count]", "2.8.9 brief", parse_zrange)
def zrange(keys: Keyspace, key: bytes, query: RangeQuery) -> Reply:
    """Returns members by rank, by score or by name.

    ZREVRANGE: Returns members by rank, highest score first.
    ZRANGEBYSCORE: Returns the members with a score from min to max.
    ZREVRANGEBYSCORE: Like ZRANGEBYSCORE, highest score first.
    ZRANGEBYLEX: Returns the members between two names.
    ZREVRANGEBYLEX: Like ZRANGEBYLEX, in reverse order.
    """
    members = _open_for_range(keys, key, is_by_name=query.is_by_name)
    ranks = query.ranks(members)

    def read(start: int, stop: int) -> Reply:
        if query.has_scores:
            return with_scores(keys, _read_ranks(members.slice, ranks[start:stop]))
        return _read_ranks(members.members_between, ranks[start:stop])

    return keys.blocks.build_reply(read(*step) for step in keys.blocks.chunk_ranges(len(ranks)))


@commands.write(
    "ZRANGESTORE destination source min max [<BYSCORE|BYLEX> [LIMIT offset count]] [REV]",
    "6.2.0 amplifies: OW update, RO access",
    parse_zrange,
)
def zrangestore(keys: Keyspace, destination: bytes, source: bytes, query: RangeQuery) -> Reply:
    """Stores the result of ZRANGE in a key. Returns its size."""
    members = _open_for_range(keys, source, is_by_name=query.is_by_name)
    stored = SortedSet(keys.blocks)
    if ranks := query.ranks(members):
        names_bytes = members.members.size_bytes * len(ranks) // len(members)
        start, stop = min(ranks[0], ranks[-1]), max(ranks[0], ranks[-1]) + 1
        if isinstance(members, SortedByName) or is_large(keys, len(ranks), names_bytes):
            pairs = members.iter_slice(start, stop)
            return store_members(keys, destination, "zrangestore", pairs, (source,))
        require_sorted_set(keys, len(ranks), names_bytes)
        stored.fill_from(members, start, stop)
    return store_sorted_set(keys, destination, "zrangestore", stored, (source,))


# ---- Counting and removing ---------------------------------------------------------------------

_BOUND_PARSERS: Final[Mapping[bytes, BoundParser]] = {
    b"ZCOUNT": _score_bound,
    b"ZLEXCOUNT": _lex_bound,
    b"ZREMRANGEBYRANK": _rank_bound,
    b"ZREMRANGEBYSCORE": _score_bound,
    b"ZREMRANGEBYLEX": _lex_bound,
}


class Bounds(NamedTuple):
    """The parsed range of a command that counts or removes members."""

    start: RangeBound
    stop: RangeBound
    is_by_name: bool


def parse_bounds(argv: Argv) -> Bounds:
    """The bounds of ZCOUNT, ZLEXCOUNT or ZREMRANGEBY*. Raises BadRequestError."""
    bound = _BOUND_PARSERS[argv[0].upper()]
    return Bounds(bound(argv[2], False), bound(argv[3], True), bound is _lex_bound)


@commands.read("ZCOUNT key min max", "2.0.0 fast", parse_bounds)
@commands.read("ZLEXCOUNT key min max", "2.8.9 fast", parse_bounds)
def zcount(keys: Keyspace, key: bytes, bounds: Bounds) -> Reply:
    """Returns how many members have a score from min to max.

    ZLEXCOUNT: Returns how many members are between two names.
    """
    members = _open_for_range(keys, key, is_by_name=bounds.is_by_name)
    return max(bounds.stop(members) - bounds.start(members), 0)


@commands.write("ZREMRANGEBYRANK key start stop", "2.0.0 allow_oom: RW delete", parse_bounds)
@commands.write("ZREMRANGEBYSCORE key min max", "1.2.0 allow_oom: RW delete", parse_bounds)
@commands.write("ZREMRANGEBYLEX key min max", "2.8.9 allow_oom: RW delete", parse_bounds)
def zremrange(keys: Keyspace, key: bytes, argv: Argv, bounds: Bounds) -> Reply:
    """Removes members by rank. Returns how many.

    ZREMRANGEBYSCORE: Removes members by score. Returns how many.
    ZREMRANGEBYLEX: Removes members by name. Returns how many.
    """
    members = _open_for_range(keys, key, is_by_name=bounds.is_by_name)
    start, stop = bounds.start(members), bounds.stop(members)
    if start >= stop:
        return 0
    event, modified = argv[0].decode().lower(), keys.dirty.modified
    is_partly_by_name = bounds.is_by_name and stop - start < len(members)
    if is_partly_by_name and modified is not None and members.has_mixed_scores:
        # Redis leaves this case unspecified, so Redis replicas must be told which members are gone.
        modified.removed_members = members.members_between(start, stop)
    members.delete(start, stop)
    save_sorted_set(keys, key, members, event)
    return stop - start
