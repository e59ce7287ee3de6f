"""Commands that read many elements at once agree with the commands that read one element."""

import math
import random

import pytest

from benchmarks.blocks import new_store
from kvstore.protocol.replies import Reply, result_size_bytes
from kvstore.store.data.engine.execution_context import ExpiredKeysError
from kvstore.store.state.store import KeyValueStore, Result
from tests.support.states import NOW, read_made, write

SIZES = (20, 600)  # small enough to be stored inline, and large enough for blocks


def read(store: KeyValueStore, *argv: bytes) -> Reply:
    return read_made(store, argv, NOW)


def names_of(rng: random.Random, count: int) -> list[bytes]:
    """Return distinct names, many of which contain bytes that the block encoding escapes."""
    tails = (b"", b"\xff", b"\xfe\xfd", b"\xfd\x00", b"\x1e\x1d\x1c\x1b")
    return [b"", *(b"%d%b" % (number, rng.choice(tails)) for number in range(1, count))]


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize(
    ("add", "many", "one"),
    [
        (b"HSET", b"HMGET", b"HGET"),
        (b"SADD", b"SMISMEMBER", b"SISMEMBER"),
        (b"ZADD", b"ZMSCORE", b"ZSCORE"),
    ],
)
def test_hmget_smismember_and_zmscore_match_single_lookups(
    add: bytes, many: bytes, one: bytes, size: int
) -> None:
    rng, store = random.Random(size), new_store()
    names = names_of(rng, size)
    elements = {
        b"HSET": lambda name: (name, rng.choice(names)),
        b"SADD": lambda name: (name,),
        b"ZADD": lambda name: (b"%f" % rng.uniform(-1, 99), name),
    }
    write(store, add, b"key", *(arg for name in names[::2] for arg in elements[add](name)))
    asked = [b"", b"\xff" * 3, *rng.choices(names, k=60)]

    for key in (b"key", b"missing"):
        assert read(store, many, key, *asked) == [read(store, one, key, name) for name in asked]


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("lowest", [0.0, -math.inf])
def test_zrange_and_zscan_return_the_exact_scores(lowest: float, size: int) -> None:
    rng, store = random.Random(size), new_store()
    scores = {
        name: rng.choice((lowest, math.inf, 5e-324, rng.uniform(max(lowest, -9), 9)))
        for name in names_of(rng, size)
    }
    write(store, b"ZADD", b"z", *(a for n, score in scores.items() for a in (b"%r" % score, n)))
    ordered = sorted(scores.items(), key=lambda pair: pair[::-1])

    assert read(store, b"ZRANGE", b"z", b"0", b"-1", b"WITHSCORES") == ordered
    assert read(store, b"ZREVRANGE", b"z", b"0", b"-1") == [name for name, _ in ordered[::-1]]
    _, flat = read(store, b"ZSCAN", b"z", b"0", b"COUNT", b"1000")
    assert dict(zip(flat[::2], map(float, flat[1::2]), strict=True)) == dict(ordered)


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("score_step", [0, 1])
def test_lexicographic_ranges_start_and_end_exactly_at_the_given_member(
    score_step: int, size: int
) -> None:
    store, names = new_store(), sorted(names_of(random.Random(size), size))
    scored = ((b"%d" % (rank * score_step - 3), name) for rank, name in enumerate(names))
    write(store, b"ZADD", b"z", *(arg for pair in scored for arg in pair))

    for rank in (0, 1, size // 2, size - 1):
        assert read(store, b"ZRANGEBYLEX", b"z", b"[" + names[rank], b"+") == names[rank:]
        assert read(store, b"ZLEXCOUNT", b"z", b"-", b"(" + names[rank]) == rank


@pytest.mark.parametrize(
    ("member", "is_integer"),
    [
        *((text, True) for text in (b"0", b"-5", b"9223372036854775807", b"-9223372036854775808")),
        *((text, False) for text in (b"", b"-0", b"07", b"+7", b"1,2", b"1_0", b" 1", b"1\n")),
        (b"9223372036854775808", False),
    ],
)
def test_smembers_is_sorted_only_if_all_members_are_integers(
    member: bytes, is_integer: bool
) -> None:
    store, members = new_store(), [b"30", b"4", member]
    write(store, b"SADD", b"set", *members)

    assert read(store, b"SMEMBERS", b"set") == (sorted(members, key=int) if is_integer else members)


@pytest.mark.parametrize("expiry", [b"PX", b"PXAT"])
@pytest.mark.parametrize("command", ["MGET", "KEYS", "SCAN"])
def test_reads_of_many_keys_never_return_an_expired_key(command: str, expiry: bytes) -> None:
    store, names = new_store(), [b"key:%d" % number for number in range(30)]
    write(store, b"MSET", *(arg for name in names for arg in (name, name)))
    write(store, b"SET", names[7], names[7], expiry, b"%d" % (10 if expiry == b"PX" else NOW + 10))
    argv = {
        "MGET": [b"MGET", *names],
        "KEYS": [b"KEYS", b"key:*"],
        "SCAN": [b"SCAN", b"0", b"COUNT", b"99"],
    }[command]

    def found(now_ms: int, *, stale: bool = False) -> set[Reply]:
        results: list[Result] = []
        store.read_commands([argv], now_ms, results, stale=stale)
        ((reply, _),) = results
        return {*(reply[1] if command == "SCAN" else reply)} - {None}

    assert found(NOW + 9) == {*names}
    assert found(NOW + 10, stale=True) == {*names} - {names[7]}
    with pytest.raises(ExpiredKeysError):
        found(NOW + 10)


def test_mget_of_many_keys_returns_each_string_or_nil_in_order() -> None:
    store = new_store()
    values = {b"%d" % number: b"v" * 100 * number for number in range(20)}
    write(store, b"MSET", *(arg for pair in values.items() for arg in pair))
    write(store, b"SADD", b"set", b"a")

    for names in ([*values, b"missing", *values], [*values, b"set"]):
        assert read(store, b"MGET", *names) == [*map(values.get, names)]


def test_size_of_a_read_reply_is_computed_only_once() -> None:
    store, results = new_store(), list[Result]()
    write(store, b"RPUSH", b"list", b"abc", b"de")
    store.read_commands([[b"LRANGE", b"list", b"0", b"-1"]], NOW, results)
    results[0][0].clear()

    assert result_size_bytes(results[0]) == 5
