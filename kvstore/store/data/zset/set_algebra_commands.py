"""Commands that combine sorted sets: ZUNION, ZINTER, ZDIFF, their STORE forms, ZINTERCARD.

An input may also be an ordinary set. Each of its members then has the score 1.
"""

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice, repeat
from operator import itemgetter
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import parse_double, parse_int, parse_limit, syntax_error
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.data.basic_types.sets import (
    charge_inline_sets,
    each_that_fits,
    intersection_size,
    require_memory_to_read,
)
from kvstore.store.data.engine.block_map import BlockMap
from kvstore.store.data.engine.blocks import SINGLE_READ_COST
from kvstore.store.data.engine.bulk_load import partitions
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.value_types import SET, type_of
from kvstore.store.data.zset.sorted_set import (
    ScoredMember,
    SortedSet,
    open_sorted_set,
    store_members,
    with_scores,
)

commands: Final = CommandGroup("sorted-set")

# ---- Arguments ---------------------------------------------------------------------------------


def _nan_to_zero(score: float) -> float:
    """Replace NaN with 0, as Redis does for inf - inf and inf * 0."""
    return 0.0 if math.isnan(score) else score


Aggregate = Callable[[float, float], float]
# A weighted score can be NaN (inf * 0). ``min`` and ``max`` then keep the earlier score, as Redis
# does, because they return their first argument if the second is NaN.
_AGGREGATES: Final[Mapping[bytes, Aggregate]] = {
    b"SUM": lambda one, other: _nan_to_zero(one + other),
    b"MIN": min,
    b"MAX": max,
}


class CombineArgs(NamedTuple):
    """The arguments of a command that combines sorted sets."""

    name: str  # the command's name in lower case
    keys: Argv
    weights: Sequence[float]  # one for each key
    aggregate: Aggregate = _AGGREGATES[b"SUM"]
    has_scores: bool = False
    limit: int | None = None  # ZINTERCARD's LIMIT

    @property
    def does_store(self) -> bool:
        return self.name.endswith("store")


def parse_combine_args(argv: Argv) -> CombineArgs:
    """Parse the arguments of ZUNION, ZINTER, ZDIFF or a variant. Raises BadRequestError."""
    name = argv[0].decode().upper()
    does_store, does_count = name.endswith("STORE"), name == "ZINTERCARD"
    has_weights = not does_count and "DIFF" not in name
    first, *args = argv[1 + does_store :]
    key_count = parse_int(first)
    if key_count < 1:
        raise BadRequestError(f"at least 1 input key is needed for '{name.lower()}' command")
    if key_count > len(args):
        raise syntax_error()
    operation = CombineArgs(name.lower(), args[:key_count], [1.0] * key_count)
    rest = iter(args[key_count:])
    for arg in rest:
        match arg.upper():
            case b"WEIGHTS" if (
                has_weights and len(texts := [*islice(rest, key_count)]) == key_count
            ):
                weights = [parse_double(text, "weight value is not a float") for text in texts]
                operation = operation._replace(weights=weights)
            case b"AGGREGATE" if has_weights and (text := next(rest, b"").upper()) in _AGGREGATES:
                operation = operation._replace(aggregate=_AGGREGATES[text])
            case b"WITHSCORES" if not does_store and not does_count:
                operation = operation._replace(has_scores=True)
            case b"LIMIT" if does_count and (values := [*islice(rest, 1)]):
                operation = operation._replace(limit=parse_limit(values[0], "LIMIT") or None)
            case _:
                raise syntax_error()
    return operation


# ---- Sorted sets and sets ----------------------------------------------------------------------


class _UnitScoreSet:
    """A set, as a sorted set in which each score is 1."""

    def __init__(self, members: BlockMap) -> None:
        self.members = members

    def __len__(self) -> int:
        return len(self.members)

    def with_members(self, members: BlockMap) -> _UnitScoreSet:
        return _UnitScoreSet(members)

    def scores(self, members: Iterable[bytes]) -> dict[bytes, float]:
        return dict.fromkeys(self.members.get_all(members), 1.0)

    def pairs(self) -> Iterator[ScoredMember]:
        return zip(self.members.iter_names(), repeat(1.0))


_Members = SortedSet | _UnitScoreSet
_Weighted = Sequence[tuple[_Members, float]]  # the sources, each with its weight


def _open_source(keys: Keyspace, key: bytes) -> _Members:
    value = keys.get(key)
    if isinstance(value, str) and type_of(value) is SET:
        return _UnitScoreSet(BlockMap(keys.blocks, *keys.parts(key, SET)))
    return open_sorted_set(keys, key)


def _scores_of(members: _Members, names: Collection[bytes]) -> Mapping[bytes, float]:
    """Map each of ``names`` to its score in ``members``. Missing names are left out."""
    if len(members) < SINGLE_READ_COST * len(names):
        wanted = {*names}
        return {member: score for member, score in members.pairs() if member in wanted}
    return members.scores(names)


# ---- Union, intersection, difference -------------------------------------------------------------------


def _union(keys: Keyspace, weighted: _Weighted, operation: CombineArgs) -> Collection[ScoredMember]:
    found: dict[bytes, float] = {}
    sets: Iterable[BlockMap] = [source.members for source, _ in weighted]
    if operation.does_store:
        sets = each_that_fits(keys, sets, found)
    for _, (members, weight) in zip(sets, weighted, strict=True):
        for member, score in members.pairs():
            score = _nan_to_zero(weight * score)
            old_score = found.get(member)
            found[member] = score if old_score is None else operation.aggregate(old_score, score)
    return found.items()


def _intersect(
    keys: Keyspace, weighted: _Weighted, operation: CombineArgs
) -> Collection[ScoredMember]:
    (smallest, weight), *others = weighted
    if operation.does_store:
        require_memory_to_read(keys, smallest.members, copies=3)
    pairs = [(member, _nan_to_zero(weight * score)) for member, score in smallest.pairs()]
    # Intersect with one input at a time. Fetching the members' scores from all inputs first could
    # take too much memory.
    for members, weight in others:
        others_scores = _scores_of(members, [member for member, _ in pairs])
        pairs = [
            (member, operation.aggregate(score, weight * others_scores[member]))
            for member, score in pairs
            if member in others_scores
        ]
    return pairs


def _diff(keys: Keyspace, weighted: _Weighted, operation: CombineArgs) -> Collection[ScoredMember]:
    (first, _), *others = weighted
    if operation.does_store:
        require_memory_to_read(keys, first.members)
    found = dict(first.pairs())
    for members, _ in others:
        if len(members) < len(found):
            gone = [member for member, _ in members.pairs()]
        else:
            gone = [*_scores_of(members, found)]
        for member in gone:
            found.pop(member, None)
    return found.items()


_FUNCTIONS: Final = {"zunion": _union, "zinter": _intersect, "zdiff": _diff}


def _combine(keys: Keyspace, operation: CombineArgs) -> Iterable[ScoredMember]:
    """Return the (member, score) pairs of a union, intersection or difference, in any order.

    For the STORE variants, a large result is computed one range of members at a time, to save
    memory.
    """
    found_by_key = {key: _open_source(keys, key) for key in operation.keys}
    sources = [found_by_key[key] for key in operation.keys]
    charge_inline_sets(keys, (source.members for source in sources))
    weighted = [*zip(sources, operation.weights, strict=True)]
    combine = _FUNCTIONS[operation.name.removesuffix("store")]
    # Process the smallest set first, as Redis does. The order affects how sums are rounded.
    if combine is not _diff:
        weighted.sort(key=lambda source: len(source[0]))
    if not operation.does_store:
        return combine(keys, weighted, operation)

    def combine_slices(slices: Sequence[BlockMap]) -> Iterable[ScoredMember]:
        pairs = zip(weighted, slices, strict=True)
        views = [(source.with_members(part), weight) for (source, weight), part in pairs]
        return combine(keys, views, operation)

    maps = [source.members for source, _ in weighted]
    parts = partitions(keys, maps, maps if combine is _union else maps[:1])
    return chain.from_iterable(map(combine_slices, parts))


@commands.read(
    "ZUNION numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM|MIN|MAX>] "
    "[WITHSCORES]",
    "6.2.0",
    parse_combine_args,
)
@commands.read(
    "ZINTER numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM|MIN|MAX>] "
    "[WITHSCORES]",
    "6.2.0",
    parse_combine_args,
)
@commands.read("ZDIFF numkeys key [key ...] [WITHSCORES]", "6.2.0", parse_combine_args)
def zcombine(keys: Keyspace, operation: CombineArgs) -> Reply:
    """Returns the members that any of these sorted sets has.

    ZINTER: Returns the members that all of these sorted sets have.
    ZDIFF: Returns the members of the first sorted set that no other has.
    """
    found = keys.blocks.sort_items(_combine(keys, operation), itemgetter(1, 0))
    return with_scores(keys, found) if operation.has_scores else [member for member, _ in found]


@commands.write(
    "ZUNIONSTORE destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE "
    "<SUM|MIN|MAX>]",
    "2.0.0 amplifies: OW update, RO access",
    parse_combine_args,
)
@commands.write(
    "ZINTERSTORE destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE "
    "<SUM|MIN|MAX>]",
    "2.0.0 amplifies: OW update, RO access",
    parse_combine_args,
)
@commands.write(
    "ZDIFFSTORE destination numkeys key [key ...]",
    "6.2.0 amplifies: OW update, RO access",
    parse_combine_args,
)
def zcombinestore(keys: Keyspace, destination: bytes, operation: CombineArgs) -> Reply:
    """Stores the result of ZUNION in a key. Returns its size.

    ZINTERSTORE: Stores the result of ZINTER in a key. Returns its size.
    ZDIFFSTORE: Stores the result of ZDIFF in a key. Returns its size.
    """
    pairs = _combine(keys, operation)
    return store_members(keys, destination, operation.name, pairs, operation.keys)


@commands.read("ZINTERCARD numkeys key [key ...] [LIMIT limit]", "7.0.0", parse_combine_args)
def zintercard(keys: Keyspace, operation: CombineArgs) -> Reply:
    """Returns how many members all of these sorted sets have in common."""
    sets = [_open_source(keys, key).members for key in dict.fromkeys(operation.keys)]
    charge_inline_sets(keys, sets)
    return intersection_size(sets, operation.limit)
