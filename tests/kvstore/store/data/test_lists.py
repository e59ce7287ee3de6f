"""List commands, compared with Python's lists."""

import random

import pytest

from benchmarks.blocks import new_store, write
from kvstore.protocol.replies import Reply
from kvstore.store.state.store import KeyValueStore
from tests.support.states import NOW, read_one


def ask(store: KeyValueStore, line: str) -> Reply:
    return read_one(store, line.encode().split(), NOW)


def positions(
    values: list[bytes], value: bytes, rank: int, count: int, length: int = 0
) -> list[int]:
    """Return the reply to LPOS, computed in the simplest way."""
    numbered = [*enumerate(values)][:: 1 if rank > 0 else -1][: length or None]
    return [i for i, each in numbered if each == value][abs(rank) - 1 :][: count or None]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_list_commands_match_a_python_list_at_any_length(seed: int) -> None:
    rng = random.Random(seed)
    store = new_store()
    expected = [b"%d" % rng.randrange(50) for _ in range(rng.choice((20, 1000, 5000)))]
    write(store, b"RPUSH", b"a", *expected)
    for _ in range(40):
        value, rank, count = b"%d" % rng.randrange(50), rng.choice((-2, -1, 1, 2)), 30
        match rng.choice(("LREM", "LINSERT", "LTRIM", "RPOP", "LMOVE")):
            case "LREM":
                write(store, b"LREM", b"a", b"%d" % (count * rank), value)
                for at in sorted(positions(expected, value, rank // abs(rank), count * abs(rank)))[
                    ::-1
                ]:
                    del expected[at]
            case "LINSERT":
                write(store, b"LINSERT", b"a", b"AFTER", value, b"new")
                if value in expected:
                    expected.insert(expected.index(value) + 1, b"new")
            case "LTRIM":
                write(store, b"LTRIM", b"a", b"%d" % (count // 9), b"-2")
                expected = expected[count // 9 : -1]
            case "RPOP":
                write(store, b"RPOP", b"a", b"%d" % count)
                del expected[-count:]
            case _:
                write(store, b"LMOVE", b"a", b"a", b"LEFT", b"RIGHT")
                expected = expected[1:] + expected[:1]
        length = rng.randrange(len(expected) + 2)
        found = ask(store, f"LPOS a {value.decode()} RANK {rank} COUNT 3 MAXLEN {length}")
        assert found == positions(expected, value, rank, 3, length)
        assert ask(store, "LRANGE a 0 -1") == expected

    assert store.state_hash == store.recompute_state_hash()


def test_ltrim_that_removes_nothing_does_not_advance_the_revision() -> None:
    """Applications send LTRIM after each LPUSH. A new revision would abort a client's WATCH."""
    store = new_store()
    write(store, b"RPUSH", b"a", b"1", b"2")
    revision = store.revision
    write(store, b"LTRIM", b"a", b"0", b"99")
    write(store, b"LREM", b"a", b"0", b"x")

    assert store.revision == revision
