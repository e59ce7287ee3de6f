"""Bulk changes of collections, at sizes around the thresholds between code paths."""

import random
from unittest.mock import patch

import pytest

from kvstore.store.data.engine import block_map
from kvstore.store.data.engine.block_constants import BLOCK_BYTES_MAX
from kvstore.store.data.engine.block_list import BlockList
from kvstore.store.data.engine.block_map import BlockMap
from kvstore.store.data.engine.blocks import Blocks
from kvstore.store.data.engine.collection import _SEPARATOR, escape, escape_all, unescape_all
from kvstore.store.data.zset.sorted_set import SortedSet
from tests.kvstore.store.data.engine.test_blocks import check_blocks

# Suffixes for names. They include bytes that the block encoding reserves, and its separator.
_ENDS = (b"", b"", b"", b"\xfd", b"\xfe\x01", b"\xff", b"\x1e", _SEPARATOR, b"x" * 200)
_COUNTS = (1, 2, 7, 8, 9, 10, 60, 500)


def _some_names(rng: random.Random) -> list[bytes]:
    """Return a random number of shuffled names, which sort either close together or far apart."""
    first, step = rng.randrange(3000), rng.choice((1, 1, 2, 40))
    end = rng.choice(_ENDS)
    numbers = range(first, first + step * rng.choice(_COUNTS), step)
    return rng.sample([b"%05d" % number + end for number in numbers], len(numbers))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_storage_for_large_hashes_behaves_like_a_dict_under_bulk_changes(seed: int) -> None:
    rng = random.Random(seed)
    blocks, part, expected = Blocks(17), b"", dict[bytes, bytes]()
    for _ in range(40):
        names, some = BlockMap(blocks, part), _some_names(rng)
        there = {name: expected[name] for name in some if name in expected}
        assert names.get_all(some) == there
        match rng.choice(("exchange", "exchange", "exchange", "take", "remove", "draw")):
            case "exchange":
                new = {name: rng.choice(_ENDS) + b"%d" % rng.randrange(3) for name in some}
                assert names.put_all_returning_old(new) == there
                expected |= new
            case "take":
                assert names.pop_all([*some, *some]) == there
                expected = {name: value for name, value in expected.items() if name not in there}
            case "remove":
                assert names.remove_all(some) == len(there)
                expected = {name: value for name, value in expected.items() if name not in there}
            case _:
                ranks = rng.sample(range(len(expected)), min(len(some), len(expected)))
                assert len({*names.sample(ranks)} & expected.items()) == len(ranks)
                taken = dict(names.pop_sample(ranks))
                assert len(taken) == len(ranks)
                assert taken.items() <= expected.items()
                expected = {name: value for name, value in expected.items() if name not in taken}
        part = names.part
        assert names.slice(0, len(expected) + 1) == sorted(expected.items())
        assert names.names_between(3, 70) == sorted(expected)[3:70]
    check_blocks(blocks)
    BlockMap(blocks, part).pop_all(expected)

    assert {*blocks} <= {b""}, "only the count of ids is left"


@pytest.mark.parametrize("count", [3, 20, 500, 1990, 2000])
@pytest.mark.parametrize("is_shuffled", [False, True])
def test_deleting_many_fields_leaves_the_same_bytes_as_in_old_logs(
    count: int, is_shuffled: bool
) -> None:
    """Old logs were applied with ``remove_all``, and their blocks must keep their hashes."""
    rng = random.Random(count)
    names = sorted(b"%b%d" % (rng.randbytes(2), number) for number in range(2000))
    removed = rng.sample(names, count) if is_shuffled else names[-count:]
    results = []
    for remove in (BlockMap.remove_all, BlockMap.remove_existing):
        blocks = Blocks(0)
        pairs = BlockMap(blocks)
        pairs.fill((name, name[::-1]) for name in names)
        remove(pairs, removed)
        results.append((pairs.part, len(pairs), blocks.hash, [*map(blocks.get, blocks)]))

    assert results[0] == results[1]


@pytest.mark.parametrize(("start", "stop", "edited_count"), [(100, 2900, 2), (0, 3000, 0)])
def test_deleting_a_range_from_a_sorted_set_rewrites_little_data(
    start: int, stop: int, edited_count: int
) -> None:
    members = SortedSet(Blocks(0))
    members.fill((b"%05d" % number, number) for number in range(3000))

    with patch.object(block_map, "_remove_from_block", wraps=block_map._remove_from_block) as edit:
        members.delete(start, stop)

    assert edit.call_count == edited_count
    assert [score for _, score in members.pairs()] == [*range(start), *range(stop, 3000)]


@pytest.mark.parametrize("count", [3, 4, 5, 9])
def test_emptying_a_sorted_set_gives_the_same_checksum_as_in_old_logs(
    count: int,
) -> None:
    """Old logs were applied by popping the members, which can split a block and change the hash."""
    for seed in range(60):
        results = []
        for remove in (SortedSet.pop_range, SortedSet.delete):
            rng, blocks = random.Random(seed), Blocks(0)
            members = SortedSet(blocks)
            for number in range(count):
                prefix = rng.choice((b"a", b"b")) * rng.choice((1, 600, 1500, 3000))
                members.put(b"%b%d" % (prefix, number), rng.randrange(3))
            remove(members, 0, count)
            results.append((blocks.hash, blocks.get(b"")))

        assert results[0] == results[1], seed


def test_bulk_insert_leaves_storage_blocks_neither_too_large_nor_too_small() -> None:
    blocks = Blocks(17)
    names = BlockMap(blocks)
    names.fill([(b"%05d" % number, b"") for number in range(0, 10_000, 10)])
    names.put_all([(b"04000+%04d" % number, b"") for number in range(1000)])

    sizes = [len(block) for key, block in names._directory.blocks.items()]  # type: ignore[union-attr]
    assert max(sizes) <= BLOCK_BYTES_MAX
    assert sum(size < BLOCK_BYTES_MAX // 3 for size in sizes) <= 1
    check_blocks(blocks)


def test_hash_is_compacted_after_most_of_its_fields_are_deleted() -> None:
    blocks = Blocks(17)
    names = BlockMap(blocks)
    names.fill([(b"%05d" % number, b"") for number in range(3000)])
    names.remove_all([b"%05d" % n for n in range(3000) if n < 1000 or n >= 2000 or n % 10])

    sizes = [len(block) for block in names._directory.blocks.values()]  # type: ignore[union-attr]
    assert len(names) == 100
    assert len(sizes) <= 4
    check_blocks(blocks)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_sorted_set_behaves_like_a_dict_under_bulk_changes(seed: int) -> None:
    rng = random.Random(seed)
    blocks, parts, expected = Blocks(17), (b"", b""), dict[bytes, float]()
    for _ in range(40):
        members, some = SortedSet(blocks, parts), _some_names(rng)
        ordered = sorted(expected.items(), key=lambda pair: (pair[1], pair[0]))
        there = {name: expected[name] for name in some if name in expected}
        assert members.scores(some) == there
        match rng.choice(("put", "put", "remove", "take")):
            case "put":
                lowest = rng.choice((-5, 0))
                new = {name: rng.randrange(lowest, 9) / 3 for name in some}
                moved = sum(there[name] != new[name] for name in there)
                assert members.put_all(new) == (len(some) - len(there), moved)
                expected |= new
            case "remove":
                assert members.remove_all([*some, b"none"]) == len(there)
                expected = {name: score for name, score in expected.items() if name not in there}
            case _:
                start = rng.randrange(len(expected) + 1)
                taken = members.pop_range(start, start + len(some))
                assert taken == ordered[start : start + len(some)]
                expected = dict(ordered[:start] + ordered[start + len(some) :])
        parts = members.parts
        assert dict(members.slice(0, len(expected))) == expected
        assert dict(members.pairs()) == expected
    check_blocks(blocks)


@pytest.mark.parametrize("left", [True, False])
@pytest.mark.parametrize("count", _COUNTS)
def test_bulk_push_onto_a_list_keeps_the_element_order(count: int, left: bool) -> None:
    blocks = Blocks(17)
    values, expected = BlockList(blocks), list[bytes]()
    for number in range(20):
        new = [b"%d:%d" % (number, at) + _ENDS[at % len(_ENDS)] for at in range(count)]
        values.push(new, left=left)
        expected = new[::-1] + expected if left else expected + new

    assert values.slice(0, len(expected)) == expected
    check_blocks(blocks)


@pytest.mark.parametrize("ends", [(b"a",), _ENDS, (b"\xff", b"")])
def test_escaping_many_strings_at_once_matches_escaping_them_one_by_one(
    ends: tuple[bytes, ...],
) -> None:
    texts = [b"%d" % number + end for number in range(5) for end in ends]

    assert [*escape_all(texts)] == [*map(escape, texts)]
    assert [*unescape_all(escape_all(texts))] == texts
    assert [*escape_all([])] == []
