"""Sorted set commands on single members.

The commands on ranges are in ``kvstore/store/data/zset/range_commands.py``, those on several sorted sets
in ``kvstore/store/data/zset/set_algebra_commands.py``.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from kvstore.errors import BadRequestError
from kvstore.protocol.arguments import (
    MultiPop,
    check_timeout,
    parse_block_timeout_ms,
    parse_double,
    parse_doubles,
    parse_multi_pop,
    parse_pop_count,
    parse_sample_count,
    syntax_error,
    wrong_arity,
)
from kvstore.protocol.replies import (
    NULL_ARRAY,
    Argv,
    Double,
    Pairs,
    Reply,
    concatenated,
)
from kvstore.store.data.engine.block_constants import FEW_SCORES_MAX
from kvstore.store.data.engine.command_declaration import CommandGroup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.rng import random_ranks_for_read
from kvstore.store.data.engine.scan_options import check_cursor, scan_collection
from kvstore.store.data.zset.sorted_set import (
    ScoredMember,
    SortedSet,
    open_sorted_set,
    save_sorted_set,
    with_scores,
)
from kvstore.version import REDIS_7_4_LEVEL

commands: Final = CommandGroup("sorted-set")

# ---- Reading -----------------------------------------------------------------------------------


@commands.read("ZCARD key", "1.2.0 fast: RO")
def zcard(keys: Keyspace, key: bytes) -> Reply:
    """Returns the number of members."""
    return len(open_sorted_set(keys, key))


@commands.read("ZSCORE key member", "1.2.0 fast")
def zscore(keys: Keyspace, key: bytes, member: bytes) -> Reply:
    """Returns the score of a member, or null."""
    score = open_sorted_set(keys, key).score(member)
    return None if score is None else keys.context.double(score)


@commands.read("ZMSCORE key member [member ...]", "6.2.0 fast")
def zmscore(keys: Keyspace, key: bytes, names: Argv) -> Reply:
    """Returns the scores of several members."""
    scores = open_sorted_set(keys, key).scores_of(names)
    return [None if score is None else keys.context.double(score) for score in scores]


def parse_zrank(argv: Argv) -> bool:
    """Return whether ZRANK or ZREVRANK has WITHSCORE. Raises BadRequestError."""
    if len(argv) > 4:
        raise wrong_arity(argv[0].decode().lower())
    if len(argv) == 4 and argv[3].upper() != b"WITHSCORE":
        raise syntax_error()
    return len(argv) == 4


def _zrank_level(argv: Argv) -> int:
    return REDIS_7_4_LEVEL if len(argv) > 3 else 1


@commands.read("ZRANK key member [WITHSCORE]", "2.0.0 fast", parse_zrank, level_of=_zrank_level)
@commands.read("ZREVRANK key member [WITHSCORE]", "2.0.0 fast", parse_zrank, level_of=_zrank_level)
def zrank(keys: Keyspace, key: bytes, member: bytes, argv: Argv, has_score: bool) -> Reply:
    """Returns how many members rank below this one, or null if it does not exist.

    ZREVRANK: Returns how many members rank above this one, or null if it does not exist.
    """
    members = open_sorted_set(keys, key)
    rank = members.rank(member)
    if rank is None:
        return NULL_ARRAY if has_score else None
    if argv[0].upper() == b"ZREVRANK":
        rank = len(members) - 1 - rank
    return [rank, zscore(keys, key, member)] if has_score else rank


def parse_zrandmember(argv: Argv) -> tuple[int | None, bool]:
    """Return ZRANDMEMBER's count, and whether it has WITHSCORES. Raises BadRequestError."""
    return parse_sample_count(argv, b"WITHSCORES")


@commands.read("ZRANDMEMBER key [count [WITHSCORES]]", "6.2.0 brief repeats", parse_zrandmember)
def zrandmember(keys: Keyspace, key: bytes, parsed: tuple[int | None, bool]) -> Reply:
    """Returns one random member, or several. With a negative count, members can repeat."""
    (count, has_scores), members = parsed, open_sorted_set(keys, key)
    ranks = random_ranks_for_read(keys, len(members), count)
    # If the count covers all members, ``ranks`` is in ascending order. Reverse it, because Redis
    # then returns the highest score first.
    drawn = members.at_ranks(reversed(ranks))
    if has_scores:
        return with_scores(keys, drawn)
    names = [name for name, _ in drawn]
    return names if count is not None else names[0] if names else None


@commands.read(
    "ZSCAN key cursor [MATCH pattern] [COUNT count]", "2.8.0 brief pages", check=check_cursor
)
def zscan(keys: Keyspace, argv: Argv) -> Reply:
    """Returns the next cursor, and some members with their scores.

    Each member that is there from the first call of a scan to the last is in one of the replies.
    """
    cursor, pairs = scan_collection(open_sorted_set(keys, argv[1]), argv)
    # ZSCAN returns scores as strings, even in RESP3.
    double = keys.context.double
    return [cursor, concatenated([(member, double(score).digits()) for member, score in pairs])]


# ---- Adding ------------------------------------------------------------------------------------


@dataclass(slots=True)
class ZaddArgs:
    """The pairs and the options of ZADD, ZINCRBY or GEOADD."""

    pairs: Sequence[ScoredMember]
    flags: frozenset[bytes] = frozenset()

    def new_score(self, old_score: float | None, score: float) -> float | None:
        """Return a member's new score, or None if NX, XX, GT or LT prevents the change.

        Raises BadRequestError if INCR would give NaN.
        """
        if old_score is None:
            return None if b"XX" in self.flags else score
        if b"NX" in self.flags:
            return None
        if b"INCR" in self.flags:
            score += old_score
            if math.isnan(score):
                raise BadRequestError("resulting score is not a number (NaN)")
        if (b"GT" in self.flags and score <= old_score) or (
            b"LT" in self.flags and score >= old_score
        ):
            return None
        return score


_FLAGS: Final = frozenset((b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"))


def _check_flags(flags: frozenset[bytes], pair_count: int) -> None:
    """Raises BadRequestError for flags that exclude each other."""
    if flags >= {b"NX", b"XX"}:
        raise BadRequestError("XX and NX options at the same time are not compatible")
    if len(flags & {b"GT", b"LT", b"NX"}) > 1:
        raise BadRequestError("GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in flags and pair_count > 1:
        raise BadRequestError("INCR option supports a single increment-element pair")


def parse_zadd(argv: Argv) -> ZaddArgs:
    """Parse the flags and the score-member pairs of ZADD. Raises BadRequestError."""
    if len(argv) == 4 and argv[2].isdigit():  # the common case: one member, no flags
        return ZaddArgs([(argv[3], parse_double(argv[2]))])
    at = 2
    flags: frozenset[bytes] = frozenset()
    while at < len(argv) and (arg := argv[at].upper()) in _FLAGS:
        flags |= {arg}
        at += 1
    scores, members = argv[at::2], argv[at + 1 :: 2]
    if len(scores) != len(members) or not scores:
        raise syntax_error()
    if flags:
        _check_flags(flags, len(scores))
    return ZaddArgs([*zip(members, parse_doubles(scores), strict=True)], flags)


def parse_zincrby(argv: Argv) -> ZaddArgs:
    """Convert the arguments of ZINCRBY to those of ZADD INCR. Raises BadRequestError."""
    return ZaddArgs([(argv[3], parse_double(argv[2]))], frozenset((b"INCR",)))


@commands.write(
    "ZADD key [NX|XX] [GT|LT] [CH] [INCR] score member [score member ...]",
    "1.2.0 fast: RW update",
    parse_zadd,
)
@commands.write("ZINCRBY key increment member", "1.2.0 fast", parse_zincrby)
def zadd(keys: Keyspace, key: bytes, addition: ZaddArgs) -> Reply:
    """Sets the scores of members. Returns how many are new, or with INCR the new score.

    ZINCRBY: Adds to a member's score. Returns the result.
    """
    pairs, flags = addition.pairs, addition.flags
    members = open_sorted_set(keys, key)
    if len(pairs) == 1 and not flags:  # the common case
        member, amount = pairs[0]
        if (old_score := members.put(member, amount)) != amount:
            save_sorted_set(keys, key, members, "zadd")
        return 1 if old_score is None else 0
    has_conditions = not flags <= {b"CH"}
    added = changed = 0
    score: float | None = None
    if (
        not has_conditions
        and len(pairs) > FEW_SCORES_MAX
        and len(scores := dict(pairs)) == len(pairs)
    ):
        added, moved = members.put_all(scores)
        changed, pairs = added + moved, ()
    for member, amount in pairs:
        if has_conditions:
            old_score = members.score(member)
            score = addition.new_score(old_score, amount)
            if score is None:
                continue
            members.put(member, score)
        else:
            score, old_score = amount, members.put(member, amount)
        added += old_score is None
        changed += score != old_score
    does_sum = b"INCR" in flags
    if changed:
        save_sorted_set(keys, key, members, "zincr" if does_sum else "zadd")
    if does_sum:
        return None if score is None else keys.context.double(score)
    return changed if b"CH" in flags else added


# ---- Removing ----------------------------------------------------------------------------------

_ENDS: Final = (b"MIN", b"MAX")


@commands.write("ZREM key member [member ...]", "1.2.0 fast allow_oom: RW delete")
def zrem(keys: Keyspace, key: bytes, names: Argv) -> Reply:
    """Removes members. Returns how many existed."""
    members = open_sorted_set(keys, key)
    count = members.remove_all(names)
    if count:
        save_sorted_set(keys, key, members, "zrem")
    return count


def _pop_first(keys: Keyspace, key: bytes, members: SortedSet) -> tuple[bytes, Double]:
    """Remove and return the member with the lowest score. The sorted set must not be empty."""
    member, score = members.pop_first()
    save_sorted_set(keys, key, members, "zpopmin")
    return member, keys.context.double(score)


def _pop(keys: Keyspace, key: bytes, end: bytes, count: int) -> Pairs:
    """Remove the members with the lowest or the highest scores: ``end`` is MIN or MAX."""
    members = open_sorted_set(keys, key)
    if not count or members.is_empty:
        return Pairs()
    if count == 1 and end == b"MIN":
        return Pairs((_pop_first(keys, key, members),))
    count = min(count, len(members))
    start = len(members) - count if end == b"MAX" else 0
    popped = members.pop_range(start, start + count)
    save_sorted_set(keys, key, members, f"zpop{end.decode().lower()}")
    return with_scores(keys, popped if end == b"MIN" else popped[::-1])


@commands.write(
    "ZPOPMIN key [count]", "5.0.0 fast allow_oom takes: RW access delete", parse_pop_count
)
@commands.write(
    "ZPOPMAX key [count]", "5.0.0 fast allow_oom takes: RW access delete", parse_pop_count
)
def zpop(keys: Keyspace, key: bytes, argv: Argv, count: int | None) -> Reply:
    """Removes the member with the lowest score, or several, and returns them.

    ZPOPMAX: Removes the member with the highest score, or several, and returns them.
    """
    if count is None and argv[0][-1] in b"nN":
        members = open_sorted_set(keys, key)
        return [] if members.is_empty else [*_pop_first(keys, key, members)]
    popped = _pop(keys, key, argv[0][-3:].upper(), 1 if count is None else count)
    return popped.flat() if count is None else popped


def _pop_from_first_nonempty(
    keys: Keyspace, names: Argv, end: bytes, count: int = 1
) -> tuple[bytes, Pairs] | None:
    """Pop from the first key that has members. Return (key, popped pairs), or None if none has."""
    for key in names:
        if popped := _pop(keys, key, end, count):
            return key, popped
    return None


def parse_zmpop(argv: Argv) -> MultiPop:
    """Parse the arguments of ZMPOP. Raises BadRequestError."""
    return parse_multi_pop(argv[1:], _ENDS)


def parse_bzmpop(argv: Argv) -> MultiPop:
    """Parse the arguments of BZMPOP, and validate its timeout. Raises BadRequestError."""
    pop = parse_multi_pop(argv[2:], _ENDS)
    parse_block_timeout_ms(argv[1])
    return pop


@commands.write(
    "ZMPOP numkeys key [key ...] MIN|MAX [COUNT count]",
    "7.0.0 allow_oom takes: RW access delete",
    parse_zmpop,
)
@commands.write(
    "BZMPOP timeout numkeys key [key ...] MIN|MAX [COUNT count]",
    "7.0.0 allow_oom takes: RW access delete",
    parse_bzmpop,
)
def zmpop(keys: Keyspace, pop: MultiPop) -> Reply:
    """Removes members from the first sorted set that is not empty, and returns them.

    BZMPOP: Like ZMPOP, but waits as BLPOP does.
    """
    found = _pop_from_first_nonempty(keys, pop.keys, pop.end, pop.limit)
    return NULL_ARRAY if found is None else [found[0], [*found[1]]]


@commands.write(
    "BZPOPMIN key [key ...] timeout",
    "5.0.0 fast allow_oom takes: RW access delete",
    check=check_timeout,
)
@commands.write(
    "BZPOPMAX key [key ...] timeout",
    "5.0.0 fast allow_oom takes: RW access delete",
    check=check_timeout,
)
def bzpop(keys: Keyspace, argv: Argv) -> Reply:
    """Like ZPOPMIN, from the first sorted set that is not empty. Waits as BLPOP does.

    BZPOPMAX: Like ZPOPMAX, from the first sorted set that is not empty. Waits as BLPOP does.
    """
    found = _pop_from_first_nonempty(keys, argv[1:-1], argv[0][-3:].upper())
    return NULL_ARRAY if found is None else [found[0], *found[1].flat()]
