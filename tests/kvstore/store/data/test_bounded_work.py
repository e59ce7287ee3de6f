"""Work stops at a LIMIT, and long reads release the store lock. The tests count blocks, not time."""

import random
from typing import Any
from unittest.mock import patch

import pytest

from benchmarks.blocks import new_store
from kvstore.errors import KVError, TooLargeError
from kvstore.protocol.replies import LazyReply, Reply
from kvstore.protocol.resp import encode_reply
from kvstore.store.commands import registry
from kvstore.store.data.basic_types import strings
from kvstore.store.data.basic_types.lcs import backtrack_matches, lcs_rows
from kvstore.store.data.engine.blocks import Blocks
from kvstore.store.data.engine.execution_context import ExpiredKeysError
from kvstore.store.data.stream.stream_state import open_stream
from kvstore.store.state import store as store_module
from kvstore.store.state.entry_payload import NO_ENVELOPE
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import encode_exec
from tests.support.states import NOW, read_made, read_one, write, write_lines

_NUMBERS = [b"%d" % number for number in range(5000)]


def _to_argv(line: str) -> list[bytes]:
    return line.encode().split()


@pytest.fixture(scope="module")
def large() -> KeyValueStore:
    """Return a store with collections of 5,000 elements. Tests must not change it."""
    store = new_store()
    write(store, b"SADD", b"s", *_NUMBERS)
    write(store, b"ZADD", b"z", *(arg for number in _NUMBERS for arg in (number, number)))
    write(store, b"RPUSH", b"l", *_NUMBERS)
    return store


@pytest.mark.parametrize(
    ("line", "reply"),
    [
        ("SINTERCARD 2 s s LIMIT 10", 10),
        ("ZINTERCARD 2 z s LIMIT 10", 10),
        ("LPOS l 4000 MAXLEN 10", None),
        ("LPOS l 7 RANK -1 MAXLEN 10", None),
        ("LPOS l 4995 RANK -1 MAXLEN 5", 4995),
    ],
)
def test_sintercard_zintercard_and_lpos_stop_early_when_given_a_limit(
    large: KeyValueStore, line: str, reply: object
) -> None:
    with patch.object(Blocks, "read", autospec=True, side_effect=Blocks.read) as read:
        assert read_made(large, _to_argv(line), NOW) == reply

    assert read.call_count < 8


@pytest.mark.parametrize("limit", [1, 64, 65, 4999, 5000, 5001])
def test_zintercard_counts_up_to_its_limit(large: KeyValueStore, limit: int) -> None:
    assert read_made(large, _to_argv(f"ZINTERCARD 2 s z LIMIT {limit}"), NOW) == min(limit, 5000)


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> KeyValueStore:
    """Return a store in which a read of more than 20 elements counts as long."""
    monkeypatch.setattr(store_module, "READ_MAX", 20)
    store = new_store()
    write(store, b"RPUSH", b"l", *_NUMBERS[:30])
    write(store, b"SET", b"bits", bytes(200_000) + b"\x10")
    write_lines(store, *(f"SET w{n} {n % 7}" for n in range(30)))
    write_lines(store, *(f"HSET h{n} f {-n} pad {'x' * 5000}" for n in range(30)))
    write_lines(store, "SET w3 9 PX 10", "HSET w-hash f 1", "HPEXPIRE w-hash 10 FIELDS 1 f")
    return store


@pytest.mark.slow
# Depending on the number of keys, SORT copies either all of them or only those that it needs.
@pytest.mark.parametrize("other_keys", [0, 2000])
@pytest.mark.parametrize(
    "line",
    [
        *("KEYS w*", "SCAN 0 COUNT 9000 MATCH w*", "SCAN 0 COUNT 9000 TYPE hash"),
        *("BITCOUNT bits", "BITPOS bits 1", "GETRANGE bits 0 -1", "DUMP bits", "LPOS l 29"),
        *("SORT_RO l BY w* GET # GET w*", "SORT l BY h*->f DESC", "SORT l BY no GET h*->f"),
    ],
)
def test_long_read_does_not_see_writes_made_after_it_started(
    store: KeyValueStore, line: str, other_keys: int
) -> None:
    write(store, b"MSET", b"k", b"", *(arg for n in _NUMBERS[:other_keys] for arg in (n, n)))
    # By this time, w3 and w-hash have expired.
    write(store, b"SET", b"now", b"later", stamp_ms=NOW + 10)

    reply = read_one(store, _to_argv(line), NOW + 10)
    in_transaction: Any = write(
        store, *encode_exec([(NO_ENVELOPE, _to_argv(line))]), stamp_ms=NOW + 10
    )
    write_lines(store, "SET w1 99", "HSET h2 f 99", "SETBIT bits 0 1", "LPOP l", "DEL w5")

    assert isinstance(reply, LazyReply)
    assert [reply.make()] == in_transaction


@pytest.mark.parametrize("line", ["KEYS w*", "SCAN 0 COUNT 9000", "SORT_RO l BY w*"])
def test_large_read_does_not_trust_the_local_clock_to_expire_a_key(
    store: KeyValueStore, line: str
) -> None:
    with pytest.raises(ExpiredKeysError):
        read_one(store, _to_argv(line), NOW + 10)


def _assert_made_later(store: KeyValueStore, argv: list[bytes]) -> None:
    """Check that the reply is lazy, and equals the reply that a transaction computes at once."""
    reply = read_one(store, argv, NOW)
    in_transaction: Any = read_one(store, encode_exec([(NO_ENVELOPE, argv)]), NOW)

    assert isinstance(reply, LazyReply)
    assert _encoded(reply.make()) == _encoded(in_transaction[0])


def _encoded(reply: Reply) -> bytes:
    assert not isinstance(reply, KVError)
    return encode_reply(reply)


_OF_SMALL_VALUES = {
    "PFCOUNT": "p1 p2",
    **dict.fromkeys(("SINTER", "SUNION", "SDIFF"), "s1 s2 s3"),
    "SINTERCARD": "3 s1 s2 s3",
    **dict.fromkeys(("ZINTER", "ZUNION", "ZDIFF", "ZINTERCARD"), "3 z1 z2 s3"),
    "XREAD": "STREAMS x1 x2 x3 0 0 0",
    "LCS": "t1 t2",
}


@pytest.mark.parametrize("name", _OF_SMALL_VALUES)
def test_reading_many_small_values_does_not_block_writes(store: KeyValueStore, name: str) -> None:
    for n in (1, 2, 3):
        write_lines(store, f"PFADD p{n} {n}", f"SADD s{n} a b c d e f g {n}", f"SET t{n} {n:020}")
        write_lines(store, f"ZUNIONSTORE z{n} 1 s{n}", f"XADD x{n} 1 f v", f"XADD x{n} 2 f v")

    _assert_made_later(store, _to_argv(f"{name} {_OF_SMALL_VALUES[name]}"))


def test_every_multi_key_read_is_tested_for_not_blocking_writes() -> None:
    reads = (spec for spec in registry.TABLE if "read" in spec.flags)
    names = {s.name for s in reads if s.more_keys or s.first_key != s.last_key}

    # MGET, EXISTS, TOUCH and VERSIONS decode no value, and SORT_RO has only one key.
    assert names - {*_OF_SMALL_VALUES} == {"MGET", "EXISTS", "TOUCH", "VERSIONS", "SORT_RO"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    [
        *("LRANGE long-l 0 -1", "LINDEX long-l 0", "LPOS long-l x", "SORT_RO long-l ALPHA"),
        *("HGETALL long-h", "HKEYS long-h", "HVALS long-h", "HGET long-h f", "HMGET long-h f"),
        *("SMEMBERS long-s", "SRANDMEMBER long-s", "SUNION long-s", "SINTER long-s long-s"),
        *("ZRANGE long-z 0 -1", "ZRANDMEMBER long-z", "ZUNION 1 long-z", "ZDIFF 1 long-z"),
        *("XRANGE long-x - +", "XREVRANGE long-x + -", "XREAD STREAMS long-x 0"),
        *("XINFO STREAM long-x", "XRANGE fields - +", "DUMP long-l", "DUMP fields"),
        pytest.param("BITFIELD_RO bits" + " GET u8 0" * 400, id="BITFIELD_RO"),
    ],
)
def test_reading_a_few_large_elements_does_not_block_writes(
    store: KeyValueStore, line: str
) -> None:
    for start in (
        "RPUSH long-l",
        "HSET long-h f",
        "SADD long-s",
        "ZADD long-z 1",
        "XADD long-x 1 f",
    ):
        write(store, *_to_argv(start), b"e" * 8000)
    write(store, b"XADD", b"fields", b"1", *_NUMBERS[:400])

    _assert_made_later(store, _to_argv(line))


@pytest.mark.parametrize("line", ["KEYS *", "SCAN 0", "RANDOMKEY", "HLEN h"])
def test_hash_still_exists_when_only_its_largest_field_has_expired(
    line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_module, "READ_MAX", 20)
    store, name = new_store(), "f" * 8000
    write_lines(store, f"HSET h {name} v g v", f"HPEXPIRE h 10 FIELDS 1 {name}")
    write(store, b"DEL", b"other", stamp_ms=NOW + 10)

    assert read_made(store, _to_argv(line), NOW + 10) in ([b"h"], [b"0", [b"h"]], b"h", 1)


def test_bitcount_and_bitpos_work_across_chunk_boundaries() -> None:
    rng, store = random.Random(1), new_store()
    size = 8 * 200_000
    ones = sorted({*rng.sample(range(size), 6), 8 * 65536 - 1, 8 * 65536, size - 1})
    write_lines(store, *(f"SETBIT k {at} 1" for at in ones), "BITOP NOT inverse k")
    for _ in range(20):
        start, end = sorted(rng.choice(ones) - rng.randrange(2) for _ in range(2))
        inside = [at for at in ones if start <= at <= end]
        lines = ("BITCOUNT k", "BITPOS k 1", "BITPOS inverse 0")

        found = [read_made(store, _to_argv(f"{each} {start} {end} BIT"), NOW) for each in lines]

        assert found == [len(inside), *[min(inside, default=-1)] * 2]


@pytest.mark.parametrize("order", ["ASC", "DESC", "ALPHA", "ALPHA DESC", "BY no* ALPHA DESC"])
def test_sort_with_a_small_limit_returns_a_slice_of_the_full_sort(
    large: KeyValueStore, order: str
) -> None:
    whole: Any = read_made(large, _to_argv(f"SORT l {order}"), NOW)

    assert read_made(large, _to_argv(f"SORT l {order} LIMIT 2 5"), NOW) == whole[2:7]


def test_lcs_skips_a_long_run_of_unmatched_characters_in_few_steps() -> None:
    class CountedRows(list[int]):
        reads = 0

        def __getitem__(self, index: Any) -> Any:
            self.reads += 1
            return super().__getitem__(index)

    one, another = b"abc", b"a" + b"x" * 10_000 + b"cb"
    rows = CountedRows(lcs_rows(one, another))

    assert [*backtrack_matches(one, another, rows)] == [(2, 10_001), (0, 0)]
    assert rows.reads < 20


def test_mget_stops_reading_once_the_reply_exceeds_the_size_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(strings, "VALUE_BYTES_MAX", 250_000)
    store = new_store()
    write(store, b"SET", b"k", bytes(100_000))

    with patch.object(
        Blocks, "string_chunks", autospec=True, side_effect=Blocks.string_chunks
    ) as pieces:
        assert isinstance(read_one(store, [b"MGET", *[b"k"] * 1000], NOW), TooLargeError)

    assert pieces.call_count == 3


@pytest.mark.parametrize("claim", ["", "CLAIM 999"])
def test_xgroup_delconsumer_leaves_no_trace_of_its_pending_entries(claim: str) -> None:
    store = new_store()
    write_lines(store, *(f"XADD s {n} f v" for n in range(1, 401)), "XGROUP CREATE s g 0")
    write_lines(store, *(f"XREADGROUP GROUP g {c} COUNT 100 {claim} STREAMS s >" for c in "cdcd"))

    assert write(store, *_to_argv("XGROUP DELCONSUMER s g c")) == 200
    assert read_one(store, _to_argv("XPENDING s g"), NOW) == [
        200,
        b"101-0",
        b"400-0",
        [[b"d", b"200"]],
    ]
    assert write(store, *_to_argv("XGROUP DELCONSUMER s g d")) == 200
    assert {name[:1] for name in open_stream(store.keys, b"s").groups.names()} == {b"g", b"n"}


@pytest.mark.parametrize(
    "line",
    [
        "MGET long long long gone",
        "SINTERCARD 3 set missing gone LIMIT 1",
        "ZINTERCARD 3 set missing gone LIMIT 1",
        "LCS missing gone",
        "BITOP AND to missing gone",
        "SORT set BY go* LIMIT 0 0",
        "KEYS g*",
    ],
)
def test_transaction_deletes_the_expired_keys_that_its_commands_name(
    line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A log of level 7 was applied by deleting them, and its replay must reach the same state."""
    monkeypatch.setattr(strings, "VALUE_BYTES_MAX", 250_000)
    store = new_store()
    write(store, b"SET", b"long", bytes(100_000))
    write_lines(store, "SADD set ne", "SET gone 1 PX 1")

    write(store, *encode_exec([(NO_ENVELOPE, _to_argv(line))]), stamp_ms=NOW + 10)

    assert sorted(store.databases[0]) == [b"long", b"set"]
