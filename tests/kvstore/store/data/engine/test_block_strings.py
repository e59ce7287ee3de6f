"""Long strings are stored in blocks. Clients see no difference, and small changes stay cheap."""

from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.protocol.replies import ChunkedBytes, Reply
from kvstore.store.commands.dispatch import COMMAND_FUNCTIONS
from kvstore.store.commands.registry import SPECS_BY_NAME
from kvstore.store.data.engine import block_strings, blocks, keyspace
from kvstore.store.data.engine.value_types import unpack
from kvstore.store.state.store import KeyValueStore
from kvstore.version import PROGRAM, USERS_LEVEL
from tests.kvstore.store.state.test_store_model import EVERYWHERE, comparable
from tests.support.states import NOW, flush, load, open_db, read_one, write

KEYS = (b"a", b"b", b"c")


@pytest.fixture(scope="module")
def tiny_blocks() -> Iterator[None]:
    """Shrink the thresholds, so that strings of a few dozen bytes are stored in blocks."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(keyspace, "STRING_BYTES_MAX", 40)
        for module in (blocks, block_strings):
            patch.setattr(module, "STRING_CHUNK_BYTES", 16)
        yield


def store_at(level: int) -> KeyValueStore:
    store = KeyValueStore()
    write(store, b"LEVEL", b"%d" % level, b"test")
    return store


def joined(reply: Reply) -> Reply:
    """Join the chunks of a reply, so that it can be compared."""
    if isinstance(reply, ChunkedBytes):
        return b"".join(reply)
    return [*map(joined, reply)] if isinstance(reply, list) else comparable(reply)


# ---- As other strings --------------------------------------------------------------------------

_KEY = st.sampled_from(KEYS)
_VALUE = st.binary(max_size=70)
_INDEX = st.integers(-100, 100).map(lambda number: b"%d" % number)
_OFFSET = st.integers(0, 100).map(lambda number: b"%d" % number)
_BIT = st.integers(0, 900).map(lambda number: b"%d" % number)
_FIELD = st.tuples(st.sampled_from([b"u1", b"i8", b"u13", b"i64"]), _BIT)


def _command(name: bytes, *parts: st.SearchStrategy[bytes]) -> st.SearchStrategy[list[bytes]]:
    return st.tuples(*parts).map(lambda made: [name, *made])


COMMANDS = st.one_of(
    EVERYWHERE,
    _command(b"SET", _KEY, _VALUE),
    _command(b"SET", _KEY, _VALUE, st.just(b"GET")),
    _command(b"SET", _KEY, _VALUE, st.just(b"IFEQ"), _VALUE),
    _command(b"GETSET", _KEY, _VALUE),
    _command(b"APPEND", _KEY, _VALUE),
    _command(b"SETRANGE", _KEY, _OFFSET, _VALUE),
    _command(b"SETBIT", _KEY, _BIT, st.sampled_from([b"0", b"1"])),
    st.tuples(_KEY, st.lists(_FIELD, min_size=1, max_size=3)).map(
        lambda made: [
            *(b"BITFIELD", made[0]),
            *(arg for kind, bit in made[1] for arg in (b"INCRBY", kind, bit, b"1")),
        ]
    ),
    _command(b"BITOP", st.sampled_from([b"AND", b"OR", b"XOR"]), _KEY, _KEY, _KEY),
    _command(b"BITOP", st.just(b"NOT"), _KEY, _KEY),
    _command(b"FLUSHDB"),
)
READS = st.one_of(
    _command(b"GET", _KEY),
    _command(b"MGET", _KEY, _KEY),
    _command(b"STRLEN", _KEY),
    _command(b"GETRANGE", _KEY, _INDEX, _INDEX),
    _command(b"GETBIT", _KEY, _BIT),
    _command(b"BITCOUNT", _KEY, _INDEX, _INDEX, st.sampled_from([b"BIT", b"BYTE"])),
    _command(b"BITPOS", _KEY, st.sampled_from([b"0", b"1"]), _INDEX),
    _command(b"LCS", _KEY, _KEY),
    _command(b"DUMP", _KEY),
    _command(b"TYPE", _KEY),
    _command(b"OBJECT", st.just(b"REFCOUNT"), _KEY),
)


@pytest.mark.proof
@pytest.mark.usefixtures("tiny_blocks")
@settings(max_examples=150, deadline=None)
@given(
    st.lists(st.one_of(COMMANDS, READS, st.sampled_from(["save", "load"])), max_size=40),
    st.integers(0, 20),
)
def test_splitting_strings_into_blocks_does_not_change_any_reply(
    tmp_path_factory: pytest.TempPathFactory, history: list[list[bytes] | str], upgrade_at: int
) -> None:
    directory = tmp_path_factory.mktemp("state")
    store, other = store_at(USERS_LEVEL), store_at(USERS_LEVEL)
    for number, step in enumerate([*history, "save", "load"]):
        if number == upgrade_at:
            write(store, b"LEVEL", b"%d" % PROGRAM.level, b"test")
            other.context.revision = store.revision
        if isinstance(step, str):
            with open_db(directory) as db:
                flush(store, db)
            if step == "load":
                store = load(directory)
        elif step[0] in SPECS_BY_NAME and "read" in SPECS_BY_NAME[step[0]].flags:
            assert joined(read_one(store, step, NOW)) == joined(read_one(other, step, NOW)), step
        else:
            assert joined(write(store, *step)) == joined(write(other, *step)), step
        check_blocks(store)


def check_blocks(store: KeyValueStore) -> None:
    """Check the state hash, and that the store has exactly the blocks that its strings need."""
    assert store.state_hash == store.recompute_state_hash()
    pointers = [
        unpack(value)[0]
        for keys in store.databases
        for key in keys
        if isinstance(value := keys.peek(key), str)
    ]
    expected = {key for pointer in pointers for key in store._blocks.chunk_keys(pointer)}
    assert {*store._blocks} - {b""} == expected


@pytest.mark.parametrize("bit", [0, 1])
@pytest.mark.parametrize("position", [3, 1023, 1026, 9215, 9219, 700_001])
def test_bitpos_reads_a_long_string_only_about_as_far_as_the_first_match(
    bit: int, position: int
) -> None:
    """BITPOS reads in chunks of growing size. The tested positions lie near the chunk ends."""
    store = store_at(PROGRAM.level)
    write(store, b"SET", b"a", (b"\0" if bit else b"\xff") * 200_000)
    write(store, b"SETBIT", b"a", b"%d" % position, b"%d" % bit)
    write(store, b"SETBIT", b"a", b"1", b"%d" % bit)  # a match just before the searched range
    store.keys.blocks.read_budget = 1 + position // 200

    reply = COMMAND_FUNCTIONS["BITPOS"](store.keys, (b"BITPOS a %d 2 -1 BIT" % bit).split())

    assert reply == position
