"""Two stores that apply the same random history end up in the same state."""

import random
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.errors import KVError
from kvstore.protocol.replies import Reply
from kvstore.store.data.engine.execution_context import ExpiredKeysError
from kvstore.store.state.entry_payload import (
    IN_DATABASE,
    encode_batch,
    encode_payload,
    inline_envelope,
    split_envelope,
)
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import encode_exec
from kvstore.version import PROGRAM, USERS_LEVEL
from tests.support.states import apply_one, read_one, state, write

NOW = 1_700_000_000_000
KEYS = (b"a", b"b", b"c")


def comparable(reply: Reply) -> Reply:
    """Replace each error by ``!`` and its text, so that replies can be compared."""
    if isinstance(reply, list):
        return [*map(comparable, reply)]
    return f"!{reply}" if isinstance(reply, KVError) else reply


# ---- Commands, clocks, histories ----------------------------------------------------------------

Args = st.SearchStrategy[list[bytes]]


def _number(low: int, high: int) -> st.SearchStrategy[bytes]:
    return st.integers(low, high).map(lambda number: b"%d" % number)


def _maybe(*options: bytes) -> Args:
    """Return a strategy that draws one of the options, or none."""
    return st.sampled_from([[], *([option] for option in options)])


def _command(name: bytes, *parts: st.SearchStrategy[bytes] | Args) -> Args:
    def flatten(made: tuple[bytes | list[bytes], ...]) -> list[bytes]:
        argv = [name]
        for part in made:
            argv += part if isinstance(part, list) else [part]
        return argv

    return st.tuples(*parts).map(flatten)


_KEY = st.sampled_from(KEYS)
_VALUE = st.sampled_from([b"", b"1", b"-5", b"01", b"x", b"9223372036854775807", b"long" * 15])
# The ranges are small, so that expiries, purges and the clock often meet in one millisecond.
_TIMESTAMP = _number(NOW - 2, NOW + 12)
_SPAN = _number(1, 8)

COMMANDS = st.one_of(
    _command(b"SET", _KEY, _VALUE),
    _command(
        b"SET",
        _KEY,
        _VALUE,
        st.one_of(_maybe(b"NX", b"XX"), _command(b"IFEQ", _VALUE)),
        _maybe(b"GET"),
        st.one_of(_maybe(b"KEEPTTL"), _command(b"PX", _SPAN), _command(b"PXAT", _TIMESTAMP)),
    ),
    _command(b"GETSET", _KEY, _VALUE),
    _command(b"GETDEL", _KEY),
    _command(b"MSET", _KEY, _VALUE, _KEY, _VALUE),
    _command(b"APPEND", _KEY, _VALUE),
    _command(b"INCRBY", _KEY, _number(-3, 3)),
    _command(b"CAS", _KEY, _number(0, 12), _VALUE),
    _command(b"DEL", _KEY, _KEY),
    _command(b"DELEX", _KEY, st.just(b"IFEQ"), _VALUE),
    _command(b"PEXPIRE", _KEY, _number(-1, 8), _maybe(b"NX", b"XX", b"GT", b"LT")),
    _command(b"PEXPIREAT", _KEY, _TIMESTAMP),
    _command(b"PERSIST", _KEY),
    _command(b"PURGE", _KEY, _TIMESTAMP),
    _command(b"FLUSHALL"),
)
# The histories use only the databases 0 and 3.
_DATABASE = st.sampled_from([b"0", b"3"])
OTHERS = st.one_of(
    _command(b"GETEX", _KEY, st.one_of(_maybe(b"PERSIST"), _command(b"PX", _SPAN))),
    _command(b"MSETNX", _KEY, _VALUE, _KEY, _VALUE),
    _command(b"SETRANGE", _KEY, _number(0, 3), _VALUE),
    _command(b"INCRBYFLOAT", _KEY, st.just(b"0.5")),
    _command(b"RENAME", _KEY, _KEY),
    _command(b"RENAMENX", _KEY, _KEY),
    _command(b"COPY", _KEY, _KEY, _command(b"DB", _DATABASE), _maybe(b"REPLACE")),
    _command(b"MOVE", _KEY, _DATABASE),
    _command(b"SWAPDB", _DATABASE, _DATABASE),
)
# Any command, in either database.
EVERYWHERE = st.one_of(COMMANDS, OTHERS).flatmap(
    lambda argv: st.sampled_from([argv, inline_envelope((IN_DATABASE[3], argv))])
)
TRANSACTIONS = st.lists(EVERYWHERE, max_size=4).map(
    lambda run: encode_exec(map(split_envelope, run))
)
# Each command has a random timestamp, as if the primaries' clocks disagreed and stepped back.
HISTORIES = st.lists(st.tuples(COMMANDS, st.integers(NOW, NOW + 12)), max_size=40)


# ---- The store against itself -------------------------------------------------------------------


@pytest.mark.proof
@settings(max_examples=300, deadline=None)
@given(HISTORIES, st.randoms(use_true_random=False))
def test_two_stores_applying_the_same_log_are_equal_at_every_index(
    history: list[tuple[list[bytes], int]], rng: random.Random
) -> None:
    """Only one of the stores serves reads in between, which must make no difference."""
    log = [encode_payload(stamp_ms, argv) for argv, stamp_ms in history]
    quiet, busy = KeyValueStore(), KeyValueStore()
    replies = [comparable(apply_one(quiet, data)) for data in log]

    for index, data in enumerate(log, 1):
        assert comparable(apply_one(busy, data)) == replies[index - 1]
        assert busy.state_hash == quiet.hash_at(index)
        busy.expired_keys(NOW * 2, rng.randrange(4))
        for argv in ([b"GET", b"a"], [b"MGET", b"a", b"b"], [b"KEYS", b"*"]):
            with suppress(ExpiredKeysError):
                read_one(busy, argv, NOW + rng.randrange(-20, 20))

    assert (busy.memory_bytes, len(busy)) == (quiet.memory_bytes, len(quiet))
    assert (busy.last_stamp_ms, busy.applied_index) == (quiet.last_stamp_ms, len(log))


# ---- Entries of many commands -------------------------------------------------------------------

ENTRIES = st.lists(
    st.tuples(
        st.lists(st.one_of(EVERYWHERE, TRANSACTIONS), min_size=1, max_size=6),
        st.integers(NOW, NOW + 12),
    ),
    max_size=12,
)


@pytest.mark.proof
@settings(max_examples=300, deadline=None)
@given(ENTRIES, st.randoms(use_true_random=False))
def test_commands_batched_in_one_entry_behave_as_in_separate_entries(
    entries: list[tuple[list[list[bytes]], int]], rng: random.Random
) -> None:
    together, alone = KeyValueStore(), KeyValueStore()
    level = rng.choice((USERS_LEVEL, PROGRAM.level))
    for store in (together, alone):
        write(store, b"LEVEL", b"%d" % level, b"test", stamp_ms=NOW)
    for commands, stamp_ms in entries:
        results = []
        for reply, revision in together.apply_steps(
            together.applied_index + 1,
            encode_batch(stamp_ms, [*map(split_envelope, commands)]),
        ):
            results.append((comparable(reply), revision))
            with suppress(ExpiredKeysError):
                read_one(together, [b"MGET", *KEYS], NOW + rng.randrange(-20, 20))

        for argv, result in zip(commands, results, strict=True):
            ((reply, revision),) = alone.apply(
                alone.applied_index + 1, encode_payload(stamp_ms, argv)
            )
            assert (argv, result) == (argv, (comparable(reply), revision))
        assert state(together)[1:] == state(alone)[1:]
        assert together.hash_at(together.applied_index) == alone.state_hash
        assert (together.revision, together.memory_bytes) == (alone.revision, alone.memory_bytes)
