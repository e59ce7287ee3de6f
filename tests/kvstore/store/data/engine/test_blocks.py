"""Maps and lists in blocks, compared with dicts and lists."""

import gc
import random
from collections.abc import Iterator
from contextlib import nullcontext

import pytest

from benchmarks.blocks import new_store, write
from kvstore.protocol import resp
from kvstore.protocol.replies import ChunkedList, LazyReply, Reply, join_encoded
from kvstore.protocol.resp import encode_chunked, encode_reply
from kvstore.store.commands import text_protocol
from kvstore.store.commands.dispatch import find_handler
from kvstore.store.data.engine import blocks as blocks_module
from kvstore.store.data.engine import collection
from kvstore.store.data.engine.block_list import BlockList
from kvstore.store.data.engine.block_map import BlockMap
from kvstore.store.data.engine.blocks import BlockDirectory, Blocks
from kvstore.store.data.engine.dirty_rows import KeyRow
from kvstore.store.data.engine.value_types import WrongTypeError
from kvstore.store.state import store as store_module
from kvstore.store.state.store import KeyValueStore
from tests.support.states import NOW, read_one

pytestmark = pytest.mark.usefixtures("short_pages")

# The alphabet of random strings. It includes the bytes that the block encoding reserves.
_LETTERS = (b"a", b"b", b"\0", b"\1", b"\xfc", b"\xfd", b"\xfe", b"\xff")


def _text(rng: random.Random) -> bytes:
    """Return a random string. Some fill a whole block, and some share a long prefix."""
    start = b"y" * rng.choice((0, 0, 0, 400))
    return (
        start
        + b"".join(rng.choices(_LETTERS, k=rng.randrange(6)))
        + b"x" * rng.choice((0, 0, 0, 0, 30, 300, 2000))
    )


def _loaded(blocks: Blocks) -> Blocks:
    """Return a copy of ``blocks`` as a restarted node would load it."""
    loaded = Blocks(17)
    loaded.load((key, 1, 0, blocks.get(key)) for key in blocks)
    return loaded


def _columns(blocks: Blocks) -> dict[int, list[object]]:
    names = ("boundaries", "keys", "counts", "by_age")
    return {
        number: [directory.count, *([*getattr(directory, name)] for name in names)]
        for number, directory in blocks._rows.items()
        if isinstance(directory, BlockDirectory)
    }


def check_blocks(blocks: Blocks) -> None:
    """Check that a restarted node would have the same block directories, hash and memory count."""
    loaded = _loaded(blocks)
    assert _columns(loaded) == _columns(blocks)
    assert (loaded.hash, loaded.memory_bytes) == (blocks.hash, blocks.memory_bytes)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_storage_for_large_hashes_behaves_like_a_python_dict(seed: int) -> None:
    rng = random.Random(seed)
    blocks, part, expected = Blocks(17), b"", dict[bytes, bytes]()
    for step in range(rng.choice((30, 300, 3000))):
        names = BlockMap(blocks, part)
        name, value = _text(rng), _text(rng)
        if rng.random() < 0.6:
            assert names.put(name, value) == (name not in expected)
            expected[name] = value
        else:
            assert names.remove(name) == (expected.pop(name, None) is not None)
        assert names.get(name) == expected.get(name)
        part = names.part
        if step % 37 == 0:
            check_blocks(blocks)
            _check_map(names, expected, rng)
    BlockMap(blocks, part).clear()

    assert {*blocks} <= {b""}, "only the count of ids is left"


def _check_map(names: BlockMap, expected: dict[bytes, bytes], rng: random.Random) -> None:
    pairs = sorted(expected.items())
    start, stop, other = rng.randrange(50), rng.randrange(100), _text(rng)
    assert len(names) == len(expected)
    assert sorted(zip(names.flat_items()[::2], names.flat_items()[1::2], strict=True)) == pairs
    assert names.slice(start, stop) == pairs[start:stop]
    ranks = rng.choices(range(len(pairs)), k=5) if pairs else []
    assert names.at_ranks(ranks) == [pairs[rank] for rank in ranks]
    assert names.rank(other) == sum(name < other for name in expected)
    assert {pair for page in _pages(names) for pair in page} == {*pairs}


def _pages(names: BlockMap) -> Iterator[list[tuple[bytes, bytes]]]:
    position = 0
    while True:
        page, position = names.scan(position, 5)
        yield page
        if not position:
            return


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_map_stored_in_blocks_matches_a_dict_after_bulk_inserts_and_removals(seed: int) -> None:
    rng = random.Random(seed)
    blocks, expected = Blocks(17), dict[bytes, bytes]()
    names = BlockMap(blocks)
    for _ in range(60):
        first, step = rng.randrange(9000), rng.choice((1, 1, 50))
        some = [b"%04d" % number for number in range(first, first + step * 90, step)]
        rng.shuffle(some)
        if rng.random() < 0.7:
            pairs = [(name, _text(rng)) for name in some]
            assert names.put_all(pairs) == len({*some} - {*expected})
            expected.update(pairs)
        else:
            assert names.remove_all(some) == len({*some} & {*expected})
            expected = {name: value for name, value in expected.items() if name not in some}
        names = BlockMap(blocks, names.part)
    check_blocks(blocks)

    assert names.slice(0, len(expected)) == sorted(expected.items())


@pytest.mark.parametrize("position", range(40, 60))
def test_many_fields_can_be_deleted_from_a_hash_that_holds_one_huge_value(
    position: int,
) -> None:
    blocks = Blocks(17)
    names = BlockMap(blocks)
    expected = {b"%03d" % number: b"x" * 50 for number in range(200)}
    names.fill(expected.items())
    expected[b"%03d" % position] = b"x" * 2000
    names.put(b"%03d" % position, b"x" * 2000)

    gone = [b"%03d" % number for number in (position + 1, *range(100, 140))]
    assert names.remove_all(gone) == len(gone)

    for name in gone:
        del expected[name]
    assert dict(names.slice(0, 200)) == expected
    check_blocks(blocks)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_list_stored_in_blocks_behaves_like_a_python_list(seed: int) -> None:
    rng = random.Random(seed)
    blocks, part, expected = Blocks(17), b"", list[bytes]()
    for step in range(rng.choice((30, 300, 3000))):
        values = BlockList(blocks, part)
        value, left = _text(rng), rng.random() < 0.5
        at, end = sorted(rng.choices(range(len(expected) + 1), k=2))
        kind = rng.random()
        if kind < 0.6 or not expected:
            pushed = [value, *(_text(rng) for _ in range(rng.choice((0, 0, 0, 40))))]
            values.push(pushed, left=left)
            expected = [*pushed[::-1], *expected] if left else [*expected, *pushed]
        elif kind < 0.75:
            assert values.pop(left=left) == expected.pop(0 if left else -1)
        elif kind > 0.99:
            values.delete(at, end)
            del expected[at:end]
        elif kind > 0.97:
            found = [i for i, each in enumerate(expected) if each == b"a"][:: -1 if left else 1]
            assert values.remove(b"a", 3, backwards=left) == len(found[:3])
            for position in sorted(found[:3], reverse=True):
                del expected[position]
        elif at < len(expected):
            if kind < 0.9:
                values.insert(at, value)
                expected.insert(at, value)
            else:
                values.replace(at, value)
                expected[at] = value
        part = values.part
        if step % 37 == 0:
            check_blocks(blocks)
            assert len(values) == len(expected)
            assert values.slice(0, len(expected)) == expected
            assert values.slice(at, end) == expected[at:end]
            positions = [i for i, each in enumerate(expected) if each == value]
            assert [*values.indexes(value)] == positions
            assert [*values.indexes(value, backwards=True)] == positions[::-1]
    BlockList(blocks, part).clear()

    assert {*blocks} <= {b""}


@pytest.mark.slow
def test_list_metadata_stays_small_after_many_inserts_at_the_same_position() -> None:
    """Each insert at the same position lengthens the block boundaries, which must stay bounded."""
    blocks = Blocks(17)
    values = BlockList(blocks)
    values.push([b"first", b"last"], left=False)
    for number in range(2000):
        values.insert(1, b"%0600d" % number)

    assert [int(value) for value in values.slice(1, 2001)] == [*range(2000)][::-1]
    assert max(map(len, blocks.directory(values.part).boundaries)) <= 64
    check_blocks(blocks)


def test_hash_scan_misses_no_field_while_other_fields_are_added_and_deleted() -> None:
    rng = random.Random(1)
    names = BlockMap(Blocks(17))
    names.fill((b"%04d" % number, b"x" * 50) for number in range(5000))
    found, position = set(), 0
    while True:
        page, position = names.scan(position, 10)
        found |= {name for name, _ in page if name.endswith(b"0")}
        if not position:
            break
        for _ in range(60):
            names.remove(b"%03d%d" % (rng.randrange(500), rng.randrange(1, 10)))
        names.put(b"%03d%d" % (rng.randrange(500), rng.randrange(1, 10)), b"x" * 900)

    assert len(found) == 500


@pytest.mark.parametrize("seed", range(12))
def test_snapshot_of_a_list_is_unaffected_by_writes_made_during_the_save(seed: int) -> None:
    """Every third save fails, and the next save must then include its changes."""
    rng, blocks, disk = random.Random(seed), Blocks(17), dict[bytes, KeyRow]()
    parts = [b""] * 4

    def change() -> None:
        at, other = rng.choices(range(len(parts)), k=2)
        values, kind = BlockList(blocks, parts[at]), rng.random()
        if kind < 0.5:
            values.push([b"%0500d" % rng.randrange(9) for _ in range(20)], left=kind < 0.2)
        elif kind < 0.7:
            values.delete(rng.randrange(9), rng.randrange(99))
        elif kind < 0.9:
            values.clear()
        elif at != other:
            blocks.drop(parts[other])
            parts[other] = blocks.copy(parts[at])
        parts[at] = values.part

    for step in range(40):
        change()
        expected = {key: blocks.get(key) for key in blocks}
        found = dict(disk)
        flush = blocks.begin_flush()
        for part in flush.slices(nullcontext(), rows_max=3):
            found.update((row[0], row) for row in part.rows)  # type: ignore[misc]
            for key in part.deleted:
                found.pop(key, None)  # type: ignore[arg-type]
            if rng.random() < 0.1:
                change()
        assert {key: row[-1] for key, row in found.items()} == expected
        blocks.dirty.end_flush(flush, saved=step % 3 > 0)
        if step % 3:
            disk = found
    check_blocks(blocks)


def test_element_of_a_large_collection_is_found_by_its_index() -> None:
    directory, rng = BlockDirectory(1), random.Random(1)
    for number in range(700):
        directory.insert_all([(number, (b"%03d" % number, b"%03d" % number, rng.randrange(1, 5)))])
    positions = [(at, i) for at, count in enumerate(directory.counts) for i in range(count)]

    assert [directory.find(index) for index in range(directory.count)] == positions
    assert [*directory.locate_ranks(range(directory.count))] == positions
    assert all(directory.count_before(at) + i == index for index, (at, i) in enumerate(positions))


@pytest.mark.parametrize("in_order", [True, False])
def test_hash_fields_with_a_long_common_prefix_have_little_memory_overhead(in_order: bool) -> None:
    """Each block boundary repeats the common prefix, so the boundaries are counted too."""
    names = [b"x" * 500 + b"%05d" % number for number in range(2000)]
    blocks = Blocks(17)
    elements = BlockMap(blocks)
    if in_order:
        elements.fill((name, b"") for name in names)
    else:
        for name in random.Random(1).sample(names, len(names)):
            elements.put(name)

    in_directory = sum(map(len, blocks.directory(elements.part).boundaries))
    assert blocks.memory_bytes + in_directory < 1.6 * sum(map(len, names))


def test_sequential_inserts_leave_spare_room_in_each_storage_block() -> None:
    """Without spare room, nearly every later insert would split a block and write two."""
    blocks = Blocks(17)
    elements = BlockMap(blocks)
    for number in range(0, 100_000, 20):
        elements.put(b"%06d" % number)
    directory = blocks.directory(elements.part)
    count = len(directory.keys)
    for number in range(1, 100_000, 200):
        elements.put(b"%06d" % number)

    assert len(directory.keys) == count


def test_stored_hashes_add_no_work_for_the_python_garbage_collector() -> None:
    """Each object that the collector tracks makes its pauses longer."""
    store = new_store()
    for number in range(100):
        write(store, b"HSET", b"%d" % number, b"field", b"value")

    assert not any(map(gc.is_tracked, gc.get_referents(*store.keys._table.shards)))
    assert len(store._blocks._rows) == 1, "the one that counts ids"


def test_reads_return_current_data_after_rename_copy_or_swapdb() -> None:
    store = new_store()
    scores = {b"%030d" % number: number for number in range(500)}

    def fill() -> None:
        write(store, b"ZADD", b"a", *(w for m, s in scores.items() for w in (b"%d" % s, m)))

    def ask(*args: bytes) -> Reply:
        return read_one(store, args, NOW)

    fill()
    assert ask(b"ZCARD", b"a") == 500
    write(store, b"RENAME", b"a", b"b")
    assert (ask(b"ZCARD", b"a"), ask(b"ZCARD", b"b")) == (0, 500)
    write(store, b"COPY", b"b", b"c")
    write(store, b"ZPOPMIN", b"c", b"100")
    assert (ask(b"ZCARD", b"b"), ask(b"ZCARD", b"c")) == (500, 400)
    fill()
    write(store, b"SWAPDB", b"0", b"1")
    write(store, b"ZADD", b"a", b"1", b"other")
    assert ask(b"ZCARD", b"a") == 1
    write(store, b"SWAPDB", b"0", b"1")
    write(store, b"ZREMRANGEBYRANK", b"a", b"0", b"-1")
    write(store, b"ZADD", b"a", b"1", b"one")
    assert ask(b"ZCARD", b"a") == 1
    assert isinstance(ask(b"SCARD", b"b"), WrongTypeError)
    write(store, b"FLUSHALL")
    assert not store._blocks.open_keys, "its memory would stay in use"


def test_slow_read_of_a_large_list_appears_in_the_slowlog() -> None:
    store = new_store()
    write(store, b"RPUSH", b"l", *(b"%d" % number for number in range(store_module.READ_MAX + 1)))
    store.local.slow_log.slower_than_s = 0.0

    reply = read_one(store, [b"SORT", b"l", b"LIMIT", b"0", b"1"], NOW)
    assert isinstance(reply, LazyReply)
    assert not store.local.slow_log.entries
    reply.make()

    assert [entry.args[0] for entry in store.local.slow_log.entries] == [b"SORT"]


@pytest.mark.parametrize("request_line", ["HRANDFIELD h 60", "HRANDFIELD h -60"])
def test_hrandfield_with_a_large_count_releases_the_store_lock(
    monkeypatch: pytest.MonkeyPatch, request_line: str
) -> None:
    monkeypatch.setattr(store_module, "READ_MAX", 50)
    monkeypatch.setattr(collection, "INLINE_BYTES_MAX", 100)
    store = new_store()
    for number in range(100):
        write(store, b"HSET", b"h", b"%03d" % number, b"")

    reply = read_one(store, request_line.encode().split(), NOW)

    assert isinstance(reply, LazyReply)
    made = reply.make()
    assert isinstance(made, list)
    assert len(made) == 60


_AT_ONCE = {b"SUNION", b"SORT", b"ZUNION", b"ZINTER", b"HMGET", b"SMISMEMBER"}


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize(
    "request_line",
    [
        *("HGETALL h", "HKEYS h", "HVALS h", "SMEMBERS s", "LRANGE l 5 -1"),
        "SUNION t t",  # Each operand is below READ_MAX, but their sum is above it.
        *("ZRANGE z 5 70 WITHSCORES", "ZREVRANGE z 3 -1", "ZRANGE z 20 90 BYSCORE LIMIT 2 60"),
        *("XRANGE x - +", "XREVRANGE x + - COUNT 75"),
        *("SORT l ALPHA DESC GET #", "SORT l DESC", "SORT l BY nosort LIMIT 5 80"),
        *("ZUNION 2 z t WITHSCORES", "ZINTER 2 z z WEIGHTS 1 -1"),
        *("HMGET h 001 050 x 002 003 004", "SMISMEMBER s m001 m002 m003 m004 x"),
    ],
)
def test_reading_a_large_collection_does_not_block_writes(
    monkeypatch: pytest.MonkeyPatch, request_line: str, protocol: int
) -> None:
    """The reply is built lazily, usually in chunks, from the state at the time of the request."""
    monkeypatch.setattr(store_module, "READ_MAX", 50)
    monkeypatch.setattr(store_module, "READ_ARGS_MAX", 6)
    monkeypatch.setattr(blocks_module, "REPLY_CHUNK_MAX", 20)
    monkeypatch.setattr(blocks_module, "SORT_CHUNK_MAX", 7)
    monkeypatch.setattr(resp, "_CHUNK_ITEMS", 20)
    monkeypatch.setattr(collection, "INLINE_BYTES_MAX", 100)
    store = new_store()
    for number in range(100):
        name = b"%03d" % number
        write(store, b"HSET", b"h", name, b"old")
        write(store, b"RPUSH", b"l", name)
        write(store, b"SADD", b"s", b"m" + name)
        write(store, b"SADD", b"t", b"%03d" % (number % 30))
        write(store, b"ZADD", b"z", b"%d" % number, name)
        write(store, b"XADD", b"x", b"%d-1" % (number + 1), b"field", name)
    argv = request_line.encode().split()
    at_once = read_now(store, argv)

    reply = read_one(store, argv, NOW)
    assert isinstance(reply, LazyReply)
    write(store, b"HSET", b"h", b"050", b"new")
    write(store, b"LTRIM", b"l", b"90", b"-1")
    write(store, b"DEL", b"s", b"t", b"x", b"z")
    made = reply.make()
    assert isinstance(made, ChunkedList) or argv[0] in _AT_ONCE

    assert join_encoded([encode_chunked(reply, protocol)]) == encode_reply(at_once, protocol)
    assert text_protocol.value_to_json(reply.make()) == text_protocol.value_to_json(at_once)


def read_now(store: KeyValueStore, argv: list[bytes]) -> Reply:
    return find_handler(argv)(store.keys, argv)  # type: ignore[misc]
