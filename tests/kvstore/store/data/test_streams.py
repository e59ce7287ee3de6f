"""Streams: cases that a comparison with Redis can't cover, such as those that depend on time."""

import random
import re
from pathlib import Path
from unittest.mock import patch

import pytest

from benchmarks.blocks import new_store
from kvstore.protocol.replies import OK, Reply
from kvstore.store.data.dump import encode_dump
from kvstore.store.data.engine.blocks import Blocks
from kvstore.store.data.rdb.serialization import RdbConsumerGroup, RdbPendingEntry, StreamValue
from kvstore.store.data.stream.entries import StreamEntries, StreamEntry
from kvstore.store.data.stream.ids import ID_MAX, pack_id, unpack_id
from kvstore.store.data.stream.stream_commands import parse_xread
from kvstore.store.state.store import KeyValueStore
from kvstore.version import IDLE_TIMES_LEVEL
from tests.kvstore.store.data.engine.test_blocks import check_blocks
from tests.support.states import NOW, flush, load, open_db, read_one, write, write_lines


def _id(rng: random.Random) -> int:
    return rng.getrandbits(rng.randrange(129))


def test_packed_stream_ids_sort_in_numeric_order() -> None:
    rng = random.Random(1)
    ids = sorted({0, 1, ID_MAX, *(_id(rng) for _ in range(1000))})
    names = [*map(pack_id, ids)]

    assert names == sorted(names)
    assert [*map(unpack_id, names)] == ids


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_stream_entries_match_a_python_list_under_appends_and_deletes(seed: int) -> None:
    rng = random.Random(seed)
    texts = (b"", b"name", b"age", b"\xfd\xfe\xff", b"x" * 600)
    blocks, number, expected = Blocks(17), 0, list[StreamEntry]()
    entries = StreamEntries(blocks)
    for _ in range(rng.choice((30, 300, 3000))):
        if rng.random() < 0.8 or not expected:
            number += 1 + rng.getrandbits(rng.choice((1, 8, 70)))
            args = [b"%b%d" % (rng.choice(texts), rng.randrange(5)) for _ in range(4)]
            entries.append(number, args)
            expected.append((number, args))
        else:
            entries.discard([expected.pop(rng.randrange(len(expected)))[0]])
        entries = StreamEntries(blocks, entries.part, entries.layouts)
    check_blocks(blocks)
    first, last = sorted((rng.randrange(number), rng.randrange(number)))
    inside = [entry for entry in expected if first <= entry[0] <= last]

    assert [*entries.between(0, ID_MAX)] == expected
    assert [*entries.between(first, last)] == inside
    assert [*entries.between(first, last, latest_first=True)] == inside[::-1]
    assert entries.count_before(first) == sum(entry[0] < first for entry in expected)


_WRITES = (
    *["XADD {key} * {field} {id}"] * 9,
    *("XADD {key} MAXLEN ~ 300 * {field} {id}", "XADD {key} MAXLEN 300 * {field} {id}"),
    *("XDEL {key} {id} {id}", "XTRIM {key} MINID {id}", "COPY {key} {key} REPLACE"),
    *("XGROUP CREATE {key} {group} {id} MKSTREAM", "XGROUP SETID {key} {group} {id}"),
    *["XREADGROUP GROUP {group} {consumer} COUNT {count} STREAMS {key} >"] * 3,
    "XREADGROUP GROUP {group} {consumer} COUNT {count} STREAMS {key} {id}",
    *("XACK {key} {group} {id} {id} {id}", "XCLAIM {key} {group} {consumer} 0 {id} {id} FORCE"),
    *("XAUTOCLAIM {key} {group} {consumer} 0 {id}", "XGROUP DELCONSUMER {key} {group} {consumer}"),
)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_stream_writes_have_the_same_effect_before_and_after_a_restart(
    tmp_path: Path, seed: int
) -> None:
    """A command's effect must depend only on state that is saved to disk."""
    rng = random.Random(seed)
    ids = [f"{NOW}-{number}" for number in range(900)]
    args = {"key": "ab", "group": "gh", "consumer": "cde", "field": "fff", "id": ids}
    args["count"] = [*map(str, (1, 9, 99))]

    def line() -> str:
        template = rng.choice(_WRITES)
        return re.sub("{(.*?)}", lambda match: rng.choice(args[match[1]]), template)

    store = new_store()
    write_lines(store, *(line() for _ in range(1500)))
    with open_db(tmp_path) as db:
        flush(store, db)
    restarted = load(tmp_path)
    for _ in range(300):
        command = line()
        write_lines(store, command)
        write_lines(restarted, command)
        assert restarted.state_hash == store.state_hash, command
    assert store.state_hash == store.recompute_state_hash()


def test_xadd_does_not_rewrite_the_metadata_of_the_stream() -> None:
    """The metadata can be large, so rewriting it would make every XADD slow."""
    store = new_store()
    write(store, b"XADD", b"a", b"*", b"field", b"x" * 5000)
    value = store.keys.peek(b"a")
    with patch.object(store.keys, "put") as put:
        write(store, b"XADD", b"a", b"*", b"field", b"y")

    assert store.keys.peek(b"a") == value
    put.assert_not_called()


def test_count_of_entries_added_to_a_stream_can_exceed_the_signed_64_bit_maximum() -> None:
    """Every node would fail permanently if a log entry could not be applied."""
    store = new_store()
    write(store, b"XADD", b"a", b"1-1", b"field", b"x")
    write(store, b"XDEL", b"a", b"1-1")
    write(store, b"XSETID", b"a", b"5-0", b"ENTRIESADDED", b"%d" % (2**63 - 1))
    for number in range(6, 9):
        write(store, b"XADD", b"a", b"%d-1" % number, b"field", b"x")
        write(store, b"XDEL", b"a", b"%d-1" % number)
    info = read_one(store, b"XINFO STREAM a".split(), NOW)
    assert isinstance(info, dict)
    assert info[b"entries-added"] == 2**63 + 2
    stream = encode_dump(StreamValue([], 5 << 64, 0, 2**63, []))

    assert write(store, b"RESTORE", b"b", b"0", stream) is OK


def test_xadd_generates_increasing_ids_within_one_millisecond() -> None:
    store = new_store()
    ids = [write(store, b"XADD", b"s", b"*", b"a", b"1") for _ in range(3)]

    assert ids == [b"%d-%d" % (NOW, number) for number in range(3)]


def test_approximate_xtrim_removes_as_many_entries_as_redis() -> None:
    """The numbers are from Redis' own tests. Large entries are trimmed exactly, to free memory."""
    store = new_store()
    write_lines(store, *["XADD s MAXLEN ~ 555 * item 1"] * 1000)
    write_lines(store, *[f"XADD long MAXLEN ~ 5 * item {'x' * 2000}"] * 10)
    trims = [f"XTRIM s MAXLEN {threshold}" for threshold in ("= 600", "= 555", "~ 444", "~ 400")]

    assert [write(store, *line.encode().split()) for line in trims] == [0, 45, 55, 100]
    assert write(store, b"XTRIM", b"long", b"MAXLEN", b"0") == 5


# ---- Idle times --------------------------------------------------------------------------------

TEN_MINUTES_MS = 600_000


def store_with_work(level: int = IDLE_TIMES_LEVEL) -> KeyValueStore:
    """Return a store in which consumers ann and bob each read one entry of stream s at NOW."""
    store = KeyValueStore()
    write(store, b"LEVEL", b"%d" % level, b"test")
    write_lines(store, "XADD s 1-1 a 1", "XADD s 1-2 a 2", "XGROUP CREATE s g 0")
    for consumer in (b"ann", b"bob"):
        write(store, *b"XREADGROUP GROUP g".split(), consumer, *b"COUNT 1 STREAMS s >".split())
    return store


def read_at(store: KeyValueStore, line: str, now_ms: int) -> Reply:
    return read_one(store, line.encode().split(), now_ms)


def idle_ms(store: KeyValueStore, now_ms: int) -> list[object]:
    """Return the idle times of all pending entries, followed by those of all consumers."""
    pending = read_at(store, "XPENDING s g - + 9", now_ms)
    consumers = read_at(store, "XINFO CONSUMERS s g", now_ms)
    assert isinstance(pending, list)
    assert isinstance(consumers, list)
    return [*(each[2] for each in pending), *(each[b"idle"] for each in consumers)]


@pytest.mark.parametrize("step_ms", [-TEN_MINUTES_MS, TEN_MINUTES_MS])
def test_xautoclaim_claims_idle_entries_on_time_despite_clock_jumps(
    tmp_path: Path, step_ms: int
) -> None:
    """Unix time jumps, but idle times must not, even on a node that has restarted."""
    store = store_with_work()
    write(store, b"CLOCK", b"%d" % step_ms)
    with open_db(tmp_path) as db:
        flush(store, db)

    for each in (store, load(tmp_path)):
        assert idle_ms(each, NOW + 4999) == [4999] * 4
        assert read_at(each, "XPENDING s g IDLE 5000 - + 9", NOW + 4999) == []
        claim = b"XAUTOCLAIM s g eve 5000 0 JUSTID".split()
        assert write(each, *claim, stamp_ms=NOW + 4999) == [b"0-0", [], []]
        assert write(each, *claim, stamp_ms=NOW + 5000) == [b"0-0", [b"1-1", b"1-2"], []]


@pytest.mark.parametrize("option", ["IDLE 3000", f"TIME {NOW - 3000}"])
def test_idle_time_set_by_xclaim_is_unaffected_by_clock_jumps(option: str) -> None:
    store = store_with_work()
    write_lines(store, f"XCLAIM s g bob 0 1-1 {option} RETRYCOUNT 7", "CLOCK -600000")

    assert read_at(store, "XPENDING s g - + 1", NOW + 5) == [[b"1-1", b"bob", 3005, 7]]


def test_stream_delivery_times_survive_dump_and_restore() -> None:
    """A dump has Unix times, as in Redis, because the target's cluster time may differ."""
    day_ms, store, other = 86_400_000, store_with_work(), KeyValueStore()
    write(store, *f"XCLAIM s g bob 0 1-1 TIME {NOW - 3000}".encode().split())
    write(other, b"LEVEL", b"%d" % IDLE_TIMES_LEVEL, b"test", stamp_ms=0)
    write(other, b"CLOCK", b"%d" % day_ms, stamp_ms=0)
    dump = read_at(store, "DUMP s", NOW)
    assert isinstance(dump, bytes)

    write(other, b"RESTORE", b"s", b"0", dump, stamp_ms=NOW - day_ms)

    for line in ("DUMP s", "XINFO STREAM s FULL"):
        assert read_at(other, line, NOW - day_ms) == read_at(store, line, NOW)
    write(other, b"CLOCK", b"0", stamp_ms=0)
    assert idle_ms(other, NOW - day_ms + 5) == idle_ms(store, NOW + 5) == [3005, 5, 5, 5]


def test_stream_with_extreme_delivery_times_can_be_dumped_and_restored() -> None:
    """RESTORE and XCLAIM accept such times, so a DUMP in the log must not crash on them."""
    store = store_with_work()
    write_lines(store, "CLOCK 5000", "XCLAIM s g bob 0 1-1 TIME 0")
    late = RdbConsumerGroup(
        b"g", 0, 0, {b"ann": 2**64 - 1}, [RdbPendingEntry(1 << 64, 2**64 - 1, 1, b"ann")]
    )
    stream = StreamValue([(1 << 64, [b"a", b"1"])], 1 << 64, 0, 1, [late])
    write(store, b"RESTORE", b"late", b"0", encode_dump(stream))

    for offset_ms in (5000, 0, 9000):
        write(store, b"CLOCK", b"%d" % offset_ms)
        for key in ("s", "late"):
            dump = read_at(store, f"DUMP {key}", NOW)
            assert isinstance(dump, bytes)
            assert write(store, b"RESTORE", b"copy", b"0", dump, b"REPLACE") is OK


def test_stream_idle_times_from_level_6_stay_valid_after_an_upgrade(
    tmp_path: Path,
) -> None:
    """Before the upgrade, the state must be identical to the one recorded at level 6."""
    store = store_with_work(level=6)
    write_lines(store, "CLOCK -600000", "XCLAIM s g bob 0 1-2 TIME 5 FORCE")
    assert store.state_hash == 0x2267F3B3B

    write(store, b"LEVEL", b"%d" % IDLE_TIMES_LEVEL, b"test")
    with open_db(tmp_path) as db:
        flush(store, db)

    for each in (store, load(tmp_path)):
        # The clock was set back, so the delivery time lies in the future.
        assert idle_ms(each, NOW + 5)[0] == 0
        assert idle_ms(each, NOW + TEN_MINUTES_MS + 5)[0] == 5
        write_lines(each, "XREADGROUP GROUP g ann STREAMS s 0", "CLOCK 0")
        assert idle_ms(each, NOW + 5)[::2] == [5, 5]


@pytest.mark.parametrize(("key", "is_cached"), [(b"s", True), (b"s" * 1000, False)])
def test_parsed_xreadgroup_request_is_cached_only_if_it_is_short(
    key: bytes, *, is_cached: bool
) -> None:
    argv = [b"XREADGROUP", b"GROUP", b"g", b"c", b"STREAMS", key, b">"]

    assert (parse_xread(argv) is parse_xread([*argv])) == is_cached
