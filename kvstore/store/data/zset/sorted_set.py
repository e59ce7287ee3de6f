"""``SortedSet``: the storage of sorted sets.

A sorted set consists of two ``BlockMap``s. The first maps each member to its score. The second is
the *order map*: each of its names is a score followed by a member, so it is sorted by score and
gives the ranks. Scores are encoded as eight bytes that sort like the numbers.
"""

import struct
from bisect import bisect_left
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from copy import copy
from itertools import chain, repeat
from operator import add, itemgetter, neg
from typing import Final

from kvstore.protocol.replies import Pairs, concatenated
from kvstore.store.data.engine.block_constants import FEW_NAMES_MAX
from kvstore.store.data.engine.block_map import BlockMap
from kvstore.store.data.engine.blocks import Blocks
from kvstore.store.data.engine.bulk_load import ExternalSort, require_to_load, split_if_large
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.value_types import SORTED_SET

ScoredMember = tuple[bytes, float]  # a member and its score

_SCORE_BYTES: Final = 8
# The keys of ``SortedSet._order`` consist of an encoded score followed by a member. These two
# functions extract the score and the member.
_code_of: Final = itemgetter(slice(_SCORE_BYTES))
_member_of: Final = itemgetter(slice(_SCORE_BYTES, None))
_DOUBLE: Final = struct.Struct(">d")
# ``_encode_score(0)``. Encoded scores below this are negative.
_ZERO: Final = _DOUBLE.pack(-0.0)
_INVERTED: Final = bytes(range(255, -1, -1))  # a translation table that flips every bit


class SortedSet:
    """A sorted set: members ordered by score, and by their bytes if the scores are equal.

    A member's *rank* is the number of members before it. No score is NaN, and -0.0 is stored as
    0.0.
    """

    def __init__(self, blocks: Blocks, parts: Sequence[bytes] = (b"", b"")) -> None:
        """Open a sorted set from two encoded maps: one by member, and one in score order.

        The default is an empty set.
        """
        self._scores = BlockMap(blocks, parts[0])
        self._order = BlockMap(blocks, parts[1])

    @property
    def parts(self) -> tuple[bytes, bytes]:
        """The encoded sorted set: (map from member to score, members in order of score)."""
        return self._scores.part, self._order.part

    @property
    def members(self) -> BlockMap:
        """The map from members to encoded scores, for use as a read-only plain set."""
        return self._scores

    def with_members(self, members: BlockMap) -> SortedSet:
        """Return a view of this sorted set in which ``pairs`` yields only ``members``.

        ``members`` must be a slice of ``self.members``. Only ``pairs`` and ``scores`` may be called
        on the view, and ``scores`` still sees the whole set.
        """
        view = copy(self)
        view._scores = members
        return view

    @property
    def is_empty(self) -> bool:
        """Whether there are no members. Unlike ``len``, this does not count them."""
        return not self._scores.part

    def __len__(self) -> int:
        return len(self._scores)

    def score(self, member: bytes) -> float | None:
        code = self._scores.get(member)
        return None if code is None else _decode_score(code)

    def scores(self, members: Iterable[bytes]) -> dict[bytes, float]:
        """The scores of the members that exist."""
        return {
            member: _decode_score(code) for member, code in self._scores.get_all(members).items()
        }

    def scores_of(self, members: Sequence[bytes]) -> list[float | None]:
        """Return the score of each member, or None for a missing member."""
        codes = self._scores.values_of(members)
        scores = iter(_decode_scores([*filter(None, codes)]))
        return [None if code is None else next(scores) for code in codes]

    def put(self, member: bytes, score: float) -> float | None:
        """Set a member's score; returns the old one, or None if the member is new."""
        code = _encode_score(score)
        old_code = self._scores.exchange(member, code)
        if code != old_code:
            if old_code is not None:
                self._order.pop(old_code + member)
            self._order.add(code + member)
        return None if old_code is None else _decode_score(old_code)

    def put_all(self, scores: Mapping[bytes, float]) -> tuple[int, int]:
        """Set all scores; returns how many members are new, and how many changed their score."""
        codes = dict(zip(scores, _encode_scores([*scores.values()]), strict=True))
        old = self._scores.put_all_returning_old(codes)
        moved = {member: code for member, code in old.items() if code != codes[member]}
        if moved:
            self._order.remove_all([code + member for member, code in moved.items()])
        if len(old) > len(moved):
            codes = {m: code for m, code in codes.items() if m in moved or m not in old}
        self._order.put_all([(code + member, b"") for member, code in codes.items()])
        return len(scores) - len(old), len(moved)

    def remove(self, member: bytes) -> bool:
        """Remove a member; returns whether it existed."""
        code = self._scores.pop(member)
        if code is None:
            return False
        self._order.remove(code + member)
        return True

    def remove_all(self, members: Sequence[bytes]) -> int:
        """Remove the members; returns how many existed."""
        if len(members) == 1:
            return int(self.remove(members[0]))
        codes = self._scores.pop_all(members)
        self._order.remove_all([code + member for member, code in codes.items()])
        return len(codes)

    def pairs(self) -> Iterator[ScoredMember]:
        """All members, in no order."""
        return chain.from_iterable(
            zip(flat[::2], _decode_scores(flat[1::2]), strict=True)
            for flat in self._scores.flat_items_by_block()
        )

    def fill(self, pairs: Iterable[ScoredMember]) -> None:
        """Replace the contents with ``pairs``, each member once. Faster than ``put`` for each."""
        scores = dict(pairs)
        codes = _encode_scores([*scores.values()])
        self._scores.fill(zip(scores, codes, strict=True))
        self._order.fill(zip(map(add, codes, scores), repeat(b""), strict=False))

    def bulk_load(self, keys: Keyspace, slices: Iterable[Sequence[ScoredMember]]) -> None:
        """Fill a new sorted set from batches of distinct members, with little temporary memory.

        If the result would exceed the memory limit, raise OutOfMemoryError before anything is
        changed.
        """
        by_member, by_score = ExternalSort(), ExternalSort()
        for part in slices:
            names, codes = [name for name, _ in part], _encode_scores([s for _, s in part])
            by_member.add(zip(names, codes, strict=True))
            by_score.add(zip(map(add, codes, names), repeat(b"")))
            require_to_load(keys, by_member.stored_bytes + by_score.stored_bytes)
        by_member.load_into(self._scores)
        by_score.load_into(self._order)

    def fill_from(self, other: SortedSet, start: int, stop: int) -> None:
        """Replace the contents with the members of ``other`` that have ranks in [start, stop)."""
        names = other._order.names_between(start, stop)
        self._scores.fill((name[_SCORE_BYTES:], name[:_SCORE_BYTES]) for name in names)
        self._order.fill(zip(names, repeat(b"")))

    # ---- By rank ----

    def rank(self, member: bytes) -> int | None:
        code = self._scores.get(member)
        return None if code is None else self._order.rank(code + member)

    def slice(self, start: int, stop: int) -> list[ScoredMember]:
        """The members with ranks in [start, stop), with their scores."""
        return _decode_order_names(self._order.names_between(start, stop))

    def columns(self, start: int, stop: int) -> tuple[list[bytes], list[float]]:
        """Return the members with ranks in [start, stop) and their scores, as two parallel lists."""
        names = self._order.names_between(start, stop)
        return [*map(_member_of, names)], [*_decode_scores([*map(_code_of, names)])]

    def members_between(self, start: int, stop: int) -> list[bytes]:
        """Like ``slice``, without the scores."""
        return [*map(_member_of, self._order.names_between(start, stop))]

    def iter_slice(self, start: int, stop: int) -> Iterator[ScoredMember]:
        """Like ``slice``, but decode one block at a time. The ranks must be in range."""
        names = self._order.iter_names_between(start, stop)
        return ((name[_SCORE_BYTES:], _decode_score(name[:_SCORE_BYTES])) for name in names)

    def at_ranks(self, ranks: Iterable[int]) -> list[ScoredMember]:
        """The members that have these ranks, in the order of ``ranks``."""
        return _decode_order_names([name for name, _ in self._order.at_ranks(ranks)])

    def delete(self, start: int, stop: int) -> None:
        """Remove the members with ranks in [start, stop)."""
        # Clearing the maps is the fastest way to remove all members. But at every level, a set of
        # up to FEW_NAMES_MAX members is emptied one member at a time. Such a removal can merge and
        # split blocks, and a split takes a new block id. All nodes, and every replay of the log,
        # must agree on the next free id.
        if start <= 0 and stop >= len(self) > FEW_NAMES_MAX:
            self._scores.clear()
            self._order.clear()
        else:
            self._remove_range(start, stop)

    def pop_first(self) -> ScoredMember:
        """Remove and return the member with the lowest rank. The set must not be empty."""
        name = self._order.first_name()
        member = name[_SCORE_BYTES:]
        self._scores.pop(member)
        self._order.remove_first()
        return member, _decode_score(name[:_SCORE_BYTES])

    def pop_range(self, start: int, stop: int) -> list[ScoredMember]:
        """Remove and return the members with ranks in [start, stop)."""
        return _decode_order_names(self._remove_range(start, stop))

    def _remove_range(self, start: int, stop: int) -> list[bytes]:
        names = self._order.names_between(start, stop)
        if len(names) == 1:  # the common case for ZPOPMAX, and a third faster this way
            self._scores.remove(names[0][_SCORE_BYTES:])
            self._order.remove(names[0])
        else:
            self._scores.remove_existing([name[_SCORE_BYTES:] for name in names])
            self._order.delete(start, stop)
        return names

    def count_below(self, score: float, *, or_equal: bool = False) -> int:
        """Return how many members have a score below ``score``, or equal to it if ``or_equal``."""
        code = int.from_bytes(_encode_score(score)) + or_equal
        return self._order.rank(code.to_bytes(_SCORE_BYTES))

    def count_before(self, name: bytes, *, or_equal: bool = False) -> int:
        """Return how many members sort before ``name``, or are equal to it if ``or_equal``.

        This assumes that the members' rank order is also their name order, as it is when all have
        the same score.
        """
        if or_equal:
            name += b"\0"  # the smallest name that sorts after it
        if not len(self):
            return 0
        code = _code_of(self._name_at(0))
        if code == _code_of(self._name_at(len(self) - 1)):
            return self._order.rank(code + name)
        return bisect_left(range(len(self)), name, key=lambda rank: _member_of(self._name_at(rank)))

    @property
    def has_mixed_scores(self) -> bool:
        """Whether the scores are not all equal. The set must not be empty."""
        return self._name_at(0)[:_SCORE_BYTES] != self._name_at(len(self) - 1)[:_SCORE_BYTES]

    def _name_at(self, rank: int) -> bytes:
        return self._order.names_between(rank, rank + 1)[0]

    # ---- Scanning ----

    def scan(self, position: int, count: int) -> tuple[list[ScoredMember], int]:
        """Do one step of a scan, like ``BlockMap.scan``.

        As in Redis, a small sorted set is returned whole, in score order.
        """
        if self._scores.is_inline:
            return self.slice(0, len(self)), 0
        pairs, position = self._scores.scan(position, count)
        flat = concatenated(pairs)
        return [*zip(flat[::2], _decode_scores(flat[1::2]), strict=True)], position


class SortedByName(SortedSet):
    """A view of a sorted set in which ranks follow the members' names, whatever their scores.

    It offers only what the BYLEX commands need: the methods below, ``len`` and ``parts``.
    """

    def __init__(self, members: SortedSet) -> None:
        self._scores, self._order = members._scores, members._order

    def count_before(self, name: bytes, *, or_equal: bool = False) -> int:
        return self._scores.rank(name + b"\0" if or_equal else name)

    def members_between(self, start: int, stop: int) -> list[bytes]:
        return self._scores.names_between(start, stop)

    def iter_slice(self, start: int, stop: int) -> Iterator[ScoredMember]:
        for name in self._scores.iter_names_between(start, stop):
            score = self.score(name)
            assert score is not None
            yield name, score

    def delete(self, start: int, stop: int) -> None:
        if stop - start == len(self):
            super().delete(start, stop)
        else:
            self.remove_all(self.members_between(start, stop))


def open_sorted_set(keys: Keyspace, key: bytes) -> SortedSet:
    """The sorted set that a key holds; an empty one if there is no such key. Raises WrongTypeError."""
    return keys.open(key, SORTED_SET, _from_parts)


def _from_parts(keys: Keyspace, parts: Sequence[bytes]) -> SortedSet:
    return SortedSet(keys.blocks, parts)


def save_sorted_set(keys: Keyspace, key: bytes, members: SortedSet, event: str) -> None:
    """Store a sorted set that a command has changed."""
    keys.update(key, SORTED_SET, members.parts, event)


def require_sorted_set(keys: Keyspace, count: int, names_bytes: int) -> None:
    """Raise OutOfMemoryError if there is not enough memory to build a sorted set of this size."""
    keys.require_collection(2 * count, 2 * (names_bytes + count * _SCORE_BYTES))


def store_members(
    keys: Keyspace, key: bytes, event: str, pairs: Iterable[ScoredMember], sources: Container[bytes]
) -> int:
    """Replace a key with these members, and return their count. Raises OutOfMemoryError."""
    members = SortedSet(keys.blocks)
    found = split_if_large(keys, pairs, lambda pair: len(pair[0]))
    if isinstance(found, list):
        require_sorted_set(keys, len(found), sum(len(member) for member, _ in found))
        members.fill(found)
    else:
        members.bulk_load(keys, found)
    return store_sorted_set(keys, key, event, members, sources)


def store_sorted_set(
    keys: Keyspace, key: bytes, event: str, members: SortedSet, sources: Container[bytes]
) -> int:
    """Replace a key with a sorted set that was built from the keys ``sources``; returns its size."""
    keys.replace(key, SORTED_SET, members.parts, event, sources)
    return len(members)


def with_scores(keys: Keyspace, members: Iterable[ScoredMember]) -> Pairs:
    """The members and scores as a WITHSCORES reply."""
    double = keys.context.double
    return Pairs([(member, double(score)) for member, score in members])


def _decode_order_names(names: Sequence[bytes]) -> list[ScoredMember]:
    """Decode keys of ``SortedSet._order``, each a score and a member, into (member, score)."""
    scores = _decode_scores([*map(_code_of, names)])
    return [*zip(map(_member_of, names), scores, strict=True)]


# ---- Scores as bytes in the order of the numbers -------------------------------------------------


def order_key(member: bytes, score: float) -> bytes:
    """Bytes that compare as the members of a sorted set do: by score, then by name."""
    return _encode_score(score) + member


def _encode_score(score: float) -> bytes:
    """Encode a score as eight bytes that sort like the numbers.

    The big-endian bytes of positive doubles already sort correctly, and setting the sign bit puts
    them above the negative ones. Negative doubles sort in reverse, so all their bits are flipped.
    """
    assert score == score, "NaN has no place in an order"
    score += 0.0  # -0.0 becomes 0.0
    return _DOUBLE.pack(-score) if score >= 0 else _DOUBLE.pack(score).translate(_INVERTED)


def _encode_scores(scores: Sequence[float]) -> list[bytes]:
    """``_encode_score`` for many, with a fast path if none is negative."""
    if not scores or not min(scores) >= 0:
        return [*map(_encode_score, scores)]
    data = struct.pack(f">{len(scores)}d", *[-(score + 0.0) for score in scores])
    return [data[at : at + _SCORE_BYTES] for at in range(0, len(data), _SCORE_BYTES)]


def _decode_score(code: bytes) -> float:
    score: float = _DOUBLE.unpack(code if code >= _ZERO else code.translate(_INVERTED))[0]
    return -score if code >= _ZERO else score


def _decode_scores(codes: Sequence[bytes]) -> Iterable[float]:
    """``_decode_score`` for many, with a fast path if none is negative."""
    if len(codes) <= FEW_NAMES_MAX or min(codes) < _ZERO:
        return map(_decode_score, codes)
    return map(neg, struct.unpack(f">{len(codes)}d", b"".join(codes)))
