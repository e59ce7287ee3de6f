"""Sorted sets, compared with dicts."""

import random
import re
from math import inf
from pathlib import Path
from unittest.mock import patch

import pytest

from benchmarks.blocks import new_store, write
from kvstore.store.data.engine import block_map
from kvstore.store.data.engine.blocks import Blocks
from kvstore.store.data.zset.sorted_set import SortedSet
from tests.kvstore.store.data.engine.test_blocks import check_blocks
from tests.support.states import NOW, flush, load, open_db, read_made, write_lines

_SCORES = (-inf, -1e300, -2.5, -1.0, -5e-324, -0.0, 0.0, 5e-324, 0.1, 1.0, 2.0, 3.5, 1e300, inf)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_sorted_set_behaves_like_a_dict_ordered_by_score(seed: int) -> None:
    rng = random.Random(seed)
    blocks, parts, expected = Blocks(17), (b"", b""), dict[bytes, float]()
    for step in range(rng.choice((30, 300, 3000))):
        members = SortedSet(blocks, parts)
        member, score = b"\xff%d" % rng.randrange(500), rng.choice(_SCORES)
        if rng.random() < 0.7:
            assert members.put(member, score) == expected.get(member)
            expected[member] = score
        else:
            assert members.remove(member) == (expected.pop(member, None) is not None)
        if step % 97 == 0:
            pairs = sorted(expected.items(), key=lambda pair: (pair[1], pair[0]))
            start, stop = sorted(rng.choices(range(len(pairs) + 1), k=2))
            assert members.slice(start, stop) == pairs[start:stop]
            assert [members.rank(name) for name, _ in pairs] == [*range(len(pairs))]
            assert members.count_below(score) == sum(each < score for _, each in pairs)
            assert members.count_below(score, or_equal=True) == sum(s <= score for _, s in pairs)
            if rng.random() < 0.3:
                members.delete(start, stop)
                expected = dict(pairs[:start] + pairs[stop:])
            some = {b"\xff%d" % number: rng.choice(_SCORES) for number in range(0, 500, 7)}
            moved = [name for name in some.keys() & expected if expected[name] != some[name]]
            assert members.put_all(some) == (len(some.keys() - expected), len(moved))
            expected |= some
            assert {name: members.score(name) for name in expected} == expected
            assert len(members) == len(expected)
            check_blocks(blocks)
        parts = members.parts
    SortedSet(blocks, parts).delete(0, len(expected))

    assert {*blocks} <= {b""}, "only the count of ids is left"


@pytest.mark.slow
def test_lexicographic_rank_is_correct_in_small_and_large_sorted_sets() -> None:
    """The scores are either all equal, or rise in the same order as the names."""
    for count, step in ((5, 0), (5, 1), (1000, 0), (1000, 1)):
        members = SortedSet(Blocks(17))
        members.fill((b"%04d" % number, step * number) for number in range(count))

        assert [members.count_before(b"%04d" % number) for number in range(count)] == [
            *range(count)
        ]
        assert members.count_before(b"0003", or_equal=True) == 4
        assert members.count_before(b"x") == count


def test_bulk_filled_sorted_set_equals_one_built_member_by_member() -> None:
    pairs = [(b"%d" % number, _SCORES[number % len(_SCORES)]) for number in range(1000)]
    filled, other = SortedSet(Blocks(17)), SortedSet(Blocks(17))
    filled.fill(pairs)
    for pair in pairs:
        other.put(*pair)

    assert filled.slice(0, 1000) == other.slice(0, 1000)


_WRITES = (
    *("ZADD {key} {score} {member} {score} {member}", "ZADD {key} GT {score} {member}"),
    *("ZINCRBY {key} 0.1 {member}", "ZREM {key} {member} {member}", "ZPOPMIN {key} {count}"),
    *("ZREMRANGEBYSCORE {key} {score} {score}", "ZREMRANGEBYRANK {key} {count} 30"),
    *("ZUNIONSTORE {key} 2 {key} {key} WEIGHTS 1 0.1", "ZINTERSTORE {key} 2 {key} {key}"),
    *("ZDIFFSTORE {key} 2 {key} {key}", "ZRANGESTORE {key} {key} {count} -1"),
    *("COPY {key} {key} REPLACE", "RENAME {key} {key}"),
)
_ARGS = {"key": "aabc", "score": range(99), "member": range(999), "count": range(9)}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_sorted_set_writes_give_the_same_state_on_a_restarted_node(
    tmp_path: Path, seed: int
) -> None:
    """A command's effect must depend only on state that is saved to disk."""
    rng = random.Random(seed)
    store = new_store()
    for key in (b"a", b"b"):
        pairs = ((b"%d" % rng.randrange(99), b"%d" % rng.randrange(999)) for _ in range(700))
        write(store, b"ZADD", key, *(arg for pair in pairs for arg in pair))
    with open_db(tmp_path) as db:
        flush(store, db)
    restarted = load(tmp_path)
    for _ in range(300):
        line = re.sub(
            "{(.*?)}", lambda match: str(rng.choice(_ARGS[match[1]])), rng.choice(_WRITES)
        )
        write_lines(store, line)
        write_lines(restarted, line)
        assert restarted.state_hash == store.state_hash, line
    assert store.state_hash == store.recompute_state_hash()


def test_zrangebyscore_returns_the_new_order_after_a_score_changes() -> None:
    store = new_store()
    write_lines(store, "ZADD z 3 c 1 a 2 b")
    block_map._cached_sorted_names.cache_clear()

    with patch.object(block_map, "_names", side_effect=block_map._names) as parsed:
        before = read_made(store, b"ZRANGEBYSCORE z 2 3".split(), NOW)
        write_lines(store, "ZADD z 2.5 a")
        after = read_made(store, b"ZRANGEBYSCORE z 2 3".split(), NOW)

    assert (before, after) == ([b"b", b"c"], [b"b", b"a", b"c"])
    assert parsed.call_count == 2
