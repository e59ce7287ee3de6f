"""The state machine: replies as Redis gives them, versions, the hash, expiry, and what it costs.

Random histories are in ``tests/kvstore/store/state/test_store_model.py``.
"""

import json
import random
import subprocess
import sys

import pytest

from kvstore.errors import KVError, MismatchError, TooLargeError
from kvstore.protocol.replies import OK, Reply, SimpleString
from kvstore.store.commands.dispatch import ENTRY_HANDLERS, validate
from kvstore.store.commands.registry import COMMANDS, INTERNAL
from kvstore.store.data.engine.block_strings import VALUE_BYTES_MAX
from kvstore.store.data.engine.execution_context import ExpiredKeysError, ExpiryTime
from kvstore.store.data.engine.keyspace import EXPIRED_KEYS_BYTES_MAX
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.internal_entries import purge_request
from kvstore.store.state.store import HISTORY_ENTRIES, KeyValueStore
from kvstore.version import PROGRAM
from raft.core.errors import NewerProgramNeededError
from tests.support.program import ROOT
from tests.support.states import apply_one, read_one

NOW = 1_700_000_000_000


class Node:
    """A store, the index of its next entry, and a clock that is frozen until it is set."""

    def __init__(self) -> None:
        self.store = KeyValueStore()
        self.now_ms = NOW

    def write(self, *argv: bytes) -> Reply:
        """Apply a command as the next entry, and return its reply. An error is ``!`` and its text.

        As on a real node, a request that fails validation is not applied.
        """
        try:
            if argv[0] not in INTERNAL:
                validate(argv)
        except TooLargeError:
            pass  # an old log may have entries from before the size limit
        except KVError as error:
            return comparable(error)
        return comparable(apply_one(self.store, encode_payload(self.now_ms, argv)))

    def purge(self, *pairs: tuple[bytes, int]) -> Reply:
        return self.write(*purge_request(pairs))

    def read(self, *argv: bytes) -> Reply:
        return comparable(read_one(self.store, argv, self.now_ms))

    def do(self, line: str) -> Reply:
        """Execute a line of blank-separated arguments; ``""`` is the empty value."""
        argv = [b"" if arg == '""' else arg.encode() for arg in line.split()]
        is_write = argv[0].upper() in ENTRY_HANDLERS
        return self.write(*argv) if is_write else self.read(*argv)


def comparable(reply: Reply) -> Reply:
    return f"!{reply}" if isinstance(reply, KVError) else reply


@pytest.fixture
def node() -> Node:
    return Node()


# ---- Replies ------------------------------------------------------------------------------------

# Each line is "request -> reply". A reply is +simple string, !error, or JSON, whose strings stand
# for bulk strings. Each block runs on a new store, at the Unix time 1700000000. Most blocks cover
# what tests/compatibility/redis_replies cannot compare with Redis 7.0.15: exact times, IFEQ, DELEX,
# CAS and GETS.
CONVERSATIONS = """
# set nx
SET a 1 NX -> +OK
SET a 2 NX -> null
GET a -> "1"
SET a 2 NX GET -> "1"
GET a -> "1"
SET b 1 NX GET -> null
GET b -> "1"

# set ifeq
SET a 1 IFEQ 1 -> null
GET a -> null
SET a 1 -> +OK
SET a 2 IFEQ x -> null
SET a 2 IFEQ x GET -> "1"
GET a -> "1"
SET a 2 IFEQ 1 -> +OK
SET a 3 IFEQ 2 GET -> "2"
GET a -> "3"
SET a "" IFEQ 3 -> +OK
SET a 4 IFEQ "" -> +OK

# set and the ttl
SET a 1 EX 10 -> +OK
TTL a -> 10
SET a 2 -> +OK
TTL a -> -1
SET a 2 PX 1500 -> +OK
PTTL a -> 1500
SET a 3 KEEPTTL -> +OK
PTTL a -> 1500
SET a 3 NX EX 99 -> null
PTTL a -> 1500
SET a 3 XX -> +OK
TTL a -> -1
SET a 3 EX 5 -> +OK
SET a 4 GET -> "3"
TTL a -> -1
SET a 3 EX 5 -> +OK
SET a 4 IFEQ 3 -> +OK
TTL a -> -1
SET b 3 KEEPTTL -> +OK
TTL b -> -1
SET a 1 EXAT 1700000007 -> +OK
PTTL a -> 7000
SET a 1 PXAT 1700000000007 -> +OK
PTTL a -> 7

# set in the past
SET a 1 -> +OK
SET a 2 PXAT 1700000000000 -> +OK
GET a -> null
DBSIZE -> 0
SET b 1 EXAT 1 -> +OK
EXISTS b -> 0
SET a 1 -> +OK
SET a 2 GET EXAT 1 -> "1"
DBSIZE -> 0

# incr
INCR a -> 1
EXPIRE a 9 -> 1
INCRBY a 41 -> 42
DECR a -> 41
DECRBY a 50 -> -9
GET a -> "-9"
TTL a -> 9
DECR b -> -1

# msetex
MSETEX 2 a 1 b 2 NX EX 9 -> 1
MSETEX 2 a 3 c 3 NX -> 0
MSETEX 2 a 3 c 3 XX -> 0
MSETEX 2 a 3 b 4 KEEPTTL XX -> 1
MGET a b c -> ["3", "4", null]
TTL b -> 9
MSETEX 1 b 5 -> 1
TTL b -> -1
MSETEX 0 a 1 -> !invalid numkeys value
MSETEX 2 a 1 b -> !wrong number of key-value pairs
MSETEX 1 a 1 GET -> !syntax error
MSETEX 1 a 1 EX 0 -> !invalid expire time in 'msetex' command

# increx
INCREX a UBOUND 1 EX 9 ENX -> [1, 1]
INCREX a UBOUND 1 EX 99 ENX -> [1, 0]
INCREX a BYINT 5 EX 99 ENX -> [6, 5]
TTL a -> 9
INCREX a BYINT -9 LBOUND 0 SATURATE PERSIST -> [0, -6]
TTL a -> -1
INCREX a BYFLOAT 0.1 EX 5 -> [0.1, 0.1]
INCREX a BYFLOAT 0.2 UBOUND inf -> [0.3, 0.2]
GET a -> "0.3"
TTL a -> 5
INCREX a -> !value is not an integer or out of range
INCREX a BYFLOAT 1 LBOUND inf SATURATE -> !LBOUND can't be greater than UBOUND
INCREX a BYFLOAT 1 LBOUND inf UBOUND inf SATURATE -> !increment would produce NaN or Infinity
INCREX b BYINT 9223372036854775807 -> [9223372036854775807, 9223372036854775807]
INCREX b -> [9223372036854775807, 0]
INCREX b BYINT 1 UBOUND -2 SATURATE -> !applied increment would overflow
INCREX c UBOUND 0 -> [0, 0]
EXISTS c -> 0
INCREX c ENX -> !ENX flag requires an expiration
INCREX c ENX PERSIST -> !syntax error

# fields that expire
LEVEL 6 test -> +OK
HEXPIRE h 9 FIELDS 1 a -> [-2]
HSET h a 1 b 2 c 3 -> 3
HPEXPIRE h 8001 FIELDS 3 a b x -> [1, 1, -2]
HTTL h FIELDS 4 a b c x -> [9, 9, -1, -2]
HSCAN h 0 NOVALUES MATCH [ab] -> ["0", ["a", "b"]]
HEXPIRE h 9 GT FIELDS 2 a c -> [1, 0]
HEXPIRE h 8 FIELDS 3 a b c LT -> [1, 1, 1]
HEXPIRE h 8 NX FIELDS 1 a -> [0]
HPERSIST h FIELDS 3 b b x -> [1, -1, -2]
HEXPIRE h 8 XX FIELDS 1 b -> [0]
HEXPIREAT h 1700000007 FIELDS 1 a -> [1]
HPTTL h FIELDS 1 a -> [7000]
HPEXPIRETIME h FIELDS 1 a -> [1700000007000]
HINCRBY h a 1 -> 2
HEXPIRETIME h FIELDS 1 a -> [1700000007]
HSET h a 1 -> 0
HTTL h FIELDS 1 a -> [-1]
HEXPIREAT h 1 FIELDS 2 a a -> [2, -2]
HGETEX h EX 5 FIELDS 2 b x -> ["2", null]
HSETEX h FNX FIELDS 2 b 3 d 4 -> 0
HSETEX h FXX FIELDS 2 b 3 d 4 -> 0
HSETEX h KEEPTTL FIELDS 2 b 3 d 4 -> 1
HTTL h FIELDS 2 b d -> [5, -1]
HGETEX h PERSIST FIELDS 1 b -> ["3"]
HTTL h FIELDS 1 b -> [-1]
HSETEX h EX 5 FIELDS 1 b 3 -> 1
HTTL h FIELDS 1 b -> [5]
HGETDEL h FIELDS 5 b c d b x -> ["3", "3", "4", null, null]
EXISTS h -> 0
HEXPIRE h 1 GT LT FIELDS 1 a -> !Multiple condition flags specified
HEXPIRE h 1 FIELDS 2 a -> !wrong number of arguments
HEXPIRE h -1 FIELDS 1 a -> !invalid expire time, must be >= 0
HEXPIRE h 99999999999999 FIELDS 1 a -> !invalid expire time in 'hexpire' command
HGETEX h EX 1 PERSIST FIELDS 1 a -> !Only one of EX, PX, EXAT, PXAT or PERSIST arguments can be specified
HTTL h FIELDS 2 a -> !The `numfields` parameter must match the number of arguments

# del
DEL a -> 0
MSET a 1 b 2 c 3 -> +OK
DEL a x a b -> 2
DELETE c -> 1
UNLINK c -> 0
DBSIZE -> 0

# delex
DELEX a -> 0
DELEX a IFEQ 1 -> 0
SET a 1 -> +OK
DELEX a IFEQ 2 -> 0
EXISTS a -> 1
DELEX a IFEQ 1 -> 1
SET a 1 -> +OK
DELEX a -> 1
EXISTS a -> 0

# expire
EXPIRE a 10 -> 0
SET a 1 -> +OK
EXPIRE a 10 -> 1
PTTL a -> 10000
PEXPIRE a 1499 -> 1
TTL a -> 1
PEXPIRE a 1500 -> 1
TTL a -> 2
PEXPIRE a 499 -> 1
TTL a -> 0
EXPIREAT a 1700000005 -> 1
PTTL a -> 5000
PEXPIREAT a 1700000000005 -> 1
PTTL a -> 5
PEXPIREAT a 9223372036854775807 -> 1
PTTL a -> 9223370336854775807
EXPIRE a 9223372036854775807 -> !invalid expire time in 'expire' command
EXPIRE a x -> !value is not an integer or out of range
EXPIRE a 1 FOO -> !Unsupported option FOO
TTL b -> -2
PTTL b -> -2

# persist
PERSIST a -> 0
SET a 1 -> +OK
PERSIST a -> 0
EXPIRE a 9 -> 1
PERSIST a -> 1
TTL a -> -1

# object
OBJECT ENCODING a -> null
MSET a -12 b 12x c 12345678901234567890123456789012345678901234 -> +OK
APPEND c 5 -> 45
OBJECT ENCODING a -> "int"
OBJECT ENCODING b -> "embstr"
OBJECT encoding c -> "raw"
OBJECT REFCOUNT b -> 1
OBJECT IDLETIME b -> 0
OBJECT FREQ x -> null
OBJECT FOO -> !unknown subcommand 'FOO'. Try OBJECT HELP.
OBJECT ENCODING -> !wrong number of arguments for 'object|encoding' command

# rename
RENAME a a -> !no such key
RENAMENX a b -> !no such key
SET a 1 EX 9 -> +OK
RENAME a a -> +OK
RENAMENX a a -> 0
SET b 2 -> +OK
RENAMENX a b -> 0
RENAME a b -> +OK
MGET a b -> [null, "1"]
TTL b -> 9
RENAMENX b a -> 1
TTL a -> 9
EXISTS b -> 0

# cas, whose versions are indexes of the log
GETS a -> null
CAS a 5 x -> !the key is missing, not at version 5
CAS a 0 x -> 2
GETS a -> ["x", 2]
CAS a 0 y -> !the key is at version 2, not at version 0
CAS a 2 y -> 4
CAS a 2 z -> !the key is at version 4, not at version 2
EXPIRE a 9 -> 1
CAS a 4 z -> !the key is at version 6, not at version 4
CAS a 6 z -> 8
TTL a -> -1
CAS a x z -> !value is not an integer or out of range
GETS a -> ["z", 8]
"""
BLOCKS = [block.splitlines() for block in CONVERSATIONS.strip().split("\n\n")]


def expectation(text: str) -> object:
    """Parse an expected reply in the notation of ``CONVERSATIONS``."""
    if text[0] in "+!":
        return SimpleString(text[1:]) if text[0] == "+" else text

    def bulk(value: object) -> object:
        if isinstance(value, list):
            return [bulk(item) for item in value]
        return value.encode() if isinstance(value, str) else value

    return bulk(json.loads(text))


@pytest.mark.parametrize("steps", [b[1:] for b in BLOCKS], ids=[b[0][2:] for b in BLOCKS])
def test_store_replies_to_commands_as_redis_does(node: Node, steps: list[str]) -> None:
    for step in steps:
        line, answer = step.split(" -> ")
        reply, expected = node.do(line), expectation(answer)

        assert (line, reply, type(reply)) == (line, expected, type(expected))
        assert node.store.state_hash == node.store.recompute_state_hash(), line


def test_failed_compare_and_swap_reports_the_current_version_of_the_key(node: Node) -> None:
    node.write(b"SET", b"a", b"1")

    reply = apply_one(node.store, encode_payload(NOW, [b"CAS", b"a", b"7", b"2"]))

    assert isinstance(reply, MismatchError)
    assert reply.version == 1


def test_append_beyond_512_mb_is_rejected(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """The limit is Redis' default for proto-max-bulk-len."""
    assert VALUE_BYTES_MAX == 512 * 1024 * 1024
    monkeypatch.setattr("kvstore.store.data.engine.block_strings.VALUE_BYTES_MAX", 4)
    node.write(b"APPEND", b"a", b"1234")

    reply = node.write(b"APPEND", b"a", b"5")

    assert reply == "!string exceeds maximum allowed size (proto-max-bulk-len)"
    assert node.read(b"GET", b"a") == b"1234"


def test_mget_of_more_than_512_mb_is_rejected(node: Node) -> None:
    """An MGET that names one key many times could otherwise fill the memory."""
    count = 32
    value = bytes(VALUE_BYTES_MAX // count)
    node.write(b"SET", b"a", value)
    node.write(b"SET", b"b", b"1")

    assert node.read(b"MGET", *[b"a"] * count, b"none") == [value] * count + [None]
    reply = read_one(node.store, [b"MGET", *[b"a"] * count, b"b"], NOW)
    # The error is returned, not raised, because one thread reads for many clients.
    assert isinstance(reply, TooLargeError)
    assert str(reply) == "the values of one MGET may have 536870912 bytes at most"


# ---- Versions, and writes that change nothing ---------------------------------------------------


@pytest.mark.parametrize(
    "line",
    [
        "SET a 2 NX",
        "SET b 2 XX",
        "SET a 2 IFEQ x",
        "SET a 2 NX GET",
        "SETNX a 2",
        "GETDEL b",
        "INCR a",
        "DEL b",
        "DELEX a IFEQ y",
        "EXPIRE b 9",
        "EXPIRE a 9 GT",
        "PERSIST a",
        "CAS a 99 x",
        "GETEX a",
        "GETEX a PERSIST",
        "MSETNX b 1 a 1",
        'SETRANGE a 9 ""',
        "INCRBYFLOAT a 1",
        "RENAME a a",
        "RENAMENX a a",
        "COPY b a REPLACE",
        "MOVE b 1",
        "SWAPDB 0 0",
        "SWAPDB 1 2",
        f"PURGE a {NOW - 1}",
    ],
)
def test_no_op_write_leaves_the_key_version_and_state_hash_unchanged(node: Node, line: str) -> None:
    node.do("SET a text")
    before = (node.read(b"GETS", b"a"), node.store.state_hash, node.store.memory_bytes)

    node.do(line)

    assert (node.read(b"GETS", b"a"), node.store.state_hash, node.store.memory_bytes) == before
    assert node.store.applied_index == 2


# ---- The log ------------------------------------------------------------------------------------


def test_applying_entries_out_of_order_raises_an_assertion(node: Node) -> None:
    node.write(b"SET", b"a", b"1")

    for index in (1, 3):
        with pytest.raises(AssertionError):
            node.store.apply(index, encode_payload(NOW, [b"SET", b"a", b"2"]))
        with pytest.raises(AssertionError):
            node.store.skip(index)


@pytest.mark.parametrize(
    "data",
    [b"", b"junk", encode_payload(NOW, [b"NEWCOMMAND", b"a"]), encode_payload(NOW, [b"GET", b"a"])],
)
def test_applying_an_entry_that_is_not_a_known_write_raises(node: Node, data: bytes) -> None:
    """Such an entry is damaged or from a newer version. Skipping it would make the state diverge."""
    with pytest.raises(NewerProgramNeededError):
        node.store.apply(1, data)

    assert node.store.applied_index == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [command.name for command in COMMANDS.values() if "write" in command.flags],
)
def test_applying_a_command_with_invalid_arguments_raises_and_changes_nothing(
    node: Node, name: str
) -> None:
    """A primary that logged the command runs a newer version. An error reply here would diverge."""
    node.do("SET x 1")
    for argc in range(6):
        argv = [name.encode(), *[b"x"] * argc]
        index, state_hash = node.store.applied_index, node.store.state_hash
        try:
            validate(argv)
        except KVError:
            with pytest.raises(NewerProgramNeededError):
                node.store.apply(index + 1, encode_payload(NOW, argv))

            assert (node.store.applied_index, node.store.state_hash) == (index, state_hash)


@pytest.mark.slow
def test_state_hash_history_covers_only_recent_log_indexes(node: Node) -> None:
    hashes = {0: 0}
    for index in range(1, HISTORY_ENTRIES + 101):
        node.write(b"INCR", b"a")
        hashes[index] = node.store.state_hash

    assert len(set(hashes.values())) == len(hashes)
    oldest = 101
    for index in (-1, 0, oldest - 1, HISTORY_ENTRIES + 101):
        assert node.store.hash_at(index) is None
    for index in (oldest, 5000, HISTORY_ENTRIES + 100):
        assert node.store.hash_at(index) == hashes[index]
    assert KeyValueStore().hash_at(0) == 0
    assert KeyValueStore().hash_at(-1) is None


# ---- The state hash -----------------------------------------------------------------------------


def store_of(*rows: tuple[bytes, bytes, int, int], level: int = 1) -> KeyValueStore:
    """Return a store with these rows of (key, value, version, expiry or 0), written in order.

    The rows are put in directly, because commands would assign versions in the order of writing.
    """
    store = KeyValueStore()
    if level > 1:
        store.keys.enable_crc_hash()
    for row in rows:
        key, value, store.context.next_revision, deadline_ms = row
        store.keys.put(key, value, ExpiryTime(deadline_ms) if deadline_ms else None)
    return store


def test_state_hash_does_not_depend_on_write_order() -> None:
    rows = [(b"k%d" % i, b"v%d" % i, i + 1, NOW + i if i % 3 else 0) for i in range(50)]
    shuffled = rows[:]
    random.Random(7).shuffle(shuffled)
    detour = [(b"k3", b"other", 99, NOW), (b"k4", b"other", 98, 0), *shuffled]

    expected = store_of(*rows).state_hash

    assert store_of(*shuffled).state_hash == expected
    assert store_of(*detour).state_hash == expected
    assert 0 < expected < 2**64


@pytest.mark.parametrize("level", [1, PROGRAM.level])
def test_data_checksum_changes_if_any_part_of_a_key_changes(level: int) -> None:
    states: list[list[tuple[bytes, bytes, int, int]]] = [
        [],
        [(b"ab", b"c", 1, 0)],
        [(b"a", b"bc", 1, 0)],
        [(b"ab", b"d", 1, 0)],
        [(b"ab", b"c", 2, 0)],
        [(b"ab", b"c", 1, 5)],
        [(b"ab", b"c", 5, 1)],
        [(b"a", b"x", 1, 0), (b"b", b"y", 1, 0)],
        [(b"a", b"y", 1, 0), (b"b", b"x", 1, 0)],
    ]

    assert len({store_of(*rows, level=level).state_hash for rows in states}) == len(states)


# ---- Expiry -------------------------------------------------------------------------------------


def test_entry_with_an_older_timestamp_does_not_turn_back_the_clock(node: Node) -> None:
    """A new primary with a slower clock must not revive expired keys or shorten new TTLs."""
    node.write(b"SET", b"a", b"1", b"PX", b"100")
    node.now_ms = NOW + 100
    node.write(b"SET", b"other", b"1")
    node.now_ms = NOW - 3_600_000

    assert node.write(b"GETSET", b"a", b"2") is None
    assert node.write(b"SET", b"b", b"1", b"PX", b"50") == OK
    assert node.store.last_stamp_ms == NOW + 100
    assert node.read(b"PTTL", b"b") == 50


@pytest.mark.parametrize(
    ("line", "reply"),
    [
        ("SET a 2 NX", OK),
        ("SET a 2 XX", None),
        ("SET a 2 GET", None),
        ("SET a 2 IFEQ 1", None),
        ("SET a 2 KEEPTTL", OK),
        ("SETNX a 2", 1),
        ("GETSET a 2", None),
        ("GETDEL a", None),
        ("APPEND a 2", 1),
        ("INCR a", 1),
        ("DEL a", 0),
        ("DELEX a IFEQ 1", 0),
        ("EXPIRE a 10", 0),
        ("PERSIST a", 0),
        ("GETEX a EX 9", None),
        ("MSETNX a 2 b 2", 1),
        ("SETRANGE a 1 2", 2),
        ("INCRBYFLOAT a 2", b"2"),
        ("RENAME a b", "!no such key"),
        ("COPY a b", 0),
        ("MOVE a 1", 0),
        ("CAS a 1 2", "!the key is missing, not at version 1"),
        ("CAS a 0 2", 2),
    ],
)
def test_write_treats_an_expired_key_as_missing(node: Node, line: str, reply: object) -> None:
    node.write(b"SET", b"a", b"1", b"PX", b"100")
    node.now_ms = NOW + 100

    assert node.do(line) == reply
    left = node.read(b"PTTL", b"a")  # this would raise if the old expiry were still set
    assert left == (-1 if node.read(b"EXISTS", b"a") else -2)
    assert node.store.state_hash == node.store.recompute_state_hash()


def test_write_does_not_delete_unrelated_expired_keys(node: Node) -> None:
    """The cost of applying an entry must depend only on the keys that the entry names."""
    node.write(b"SET", b"a", b"1", b"PX", b"100")
    node.now_ms = NOW + 1000
    node.write(b"SET", b"b", b"1")

    assert node.read(b"DBSIZE") == 2
    assert len(node.store) == 2


def test_active_expiry_deletes_a_key_only_after_its_exact_deadline(node: Node) -> None:
    """A purge names a key and its expiry. That expiry must match the stored one, and have passed."""
    node.write(b"SET", b"a", b"1", b"PX", b"100")

    replies = [node.purge((b"a", NOW + 100))]  # the key has not expired yet
    node.now_ms = NOW + 100
    replies += [node.purge((b"a", NOW + 99)), node.purge((b"a", NOW + 101))]
    before = len(node.store)
    replies.append(node.purge((b"a", NOW + 100), (b"a", NOW + 100), (b"missing", NOW)))

    assert replies == [0, 0, 0, 1]
    assert (before, len(node.store)) == (1, 0)


@pytest.mark.parametrize(
    "line", ["SET a 2", "SET a 2 EX 100", "PERSIST a", "EXPIRE a 100", "DEL a"]
)
def test_rewritten_key_is_not_deleted_because_of_its_old_ttl(node: Node, line: str) -> None:
    """A purge that was proposed earlier must not delete a value that was written since."""
    node.write(b"SET", b"a", b"1", b"PX", b"100")
    node.do(line)
    node.now_ms = NOW + 100
    before = node.store.state_hash

    assert node.purge((b"a", NOW + 100)) == 0
    assert node.purge((b"a", NOW + 100)) == 0
    assert node.store.state_hash == before


@pytest.mark.parametrize(
    ("line", "seen"),
    [
        ("GET a", None),
        ("GETS a", None),
        ("STRLEN a", 0),
        ("TYPE a", "none"),
        ("TTL a", -2),
        ("PTTL a", -2),
        ("MGET b a", [b"1", None]),
        ("EXISTS b a", 1),
        ("KEYS *", [b"b"]),
        ("SCAN 0", [b"0", [b"b"]]),
        ("GETRANGE a 0 0", b""),
        ("PEXPIRETIME a", -2),
        ("OBJECT ENCODING a", None),
    ],
)
def test_consistent_read_does_not_expire_a_key_by_the_local_clock_alone(
    node: Node, line: str, seen: object
) -> None:
    """Only a log entry can expire a key. Only stale reads may go by the reader's clock."""
    node.do("SET b 1 EX 1000")
    node.do("SET a 1 PX 100")
    node.now_ms = NOW + 99
    assert node.do(line) != seen
    node.now_ms = NOW + 100
    before = node.store.state_hash

    with pytest.raises(ExpiredKeysError):
        node.do(line)
    assert read_one(node.store, line.encode().split(), node.now_ms, stale=True) == seen

    assert node.store.state_hash == before
    node.purge()
    assert node.do(line) == seen


@pytest.mark.parametrize(
    ("line", "reply"),
    [
        *(("GET b", b"1"), ("MGET b", [b"1"]), ("EXISTS b c", 1), ("KEYS b*", [b"b"])),
        ("DBSIZE", 2),  # as in Redis, an expired key counts until it is deleted
        ("TTL b", -1),
    ],
)
def test_read_is_not_delayed_by_unrelated_expired_keys(node: Node, line: str, reply: Reply) -> None:
    node.do("SET b 1")
    node.do("SET a 1 PX 100")
    node.now_ms = NOW + 1000

    assert node.do(line) == reply


def test_log_entry_that_deletes_expired_keys_has_a_size_limit(node: Node) -> None:
    """A PURGE entry has to fit into one Raft message."""
    part = EXPIRED_KEYS_BYTES_MAX // 4
    large = [b"%d" % number + bytes(part) for number in range(9)]
    huge = b"huge" + bytes(2 * EXPIRED_KEYS_BYTES_MAX)
    for key in (*large, huge, b"small"):
        node.write(b"SET", key, b"v", b"PX", b"1")
    node.now_ms = NOW + 1
    rounds = []
    while pairs := node.store.expired_keys(node.now_ms, 500):
        rounds.append([len(key) for key, _ in pairs])
        node.purge(*pairs)

    assert sum(map(len, rounds)) == 11
    assert [sum(sizes) for sizes in rounds if len(sizes) > 1 and sum(sizes) > 4 * part] == []
    assert [len(huge)] in rounds
    assert node.read(b"KEYS", b"*") == []


def test_keys_that_expired_first_are_offered_for_deletion_first(node: Node) -> None:
    for number in (3, 1, 4, 2):
        node.write(b"SET", b"k%d" % number, b"v", b"PX", b"%d" % number)
    # This sets the expiry that k1 already has, which must not list k1 twice.
    node.write(b"PEXPIREAT", b"k1", b"%d" % (NOW + 1))
    node.write(b"PERSIST", b"k2")
    expected = [(b"k1", NOW + 1), (b"k3", NOW + 3)]

    assert node.store.expired_keys(NOW, 10) == []
    assert node.store.expired_keys(NOW + 3, 10) == expected
    assert node.store.expired_keys(NOW + 3, 10) == expected
    assert node.store.expired_keys(NOW + 3, 1) == expected[:1]
    node.now_ms = NOW + 3
    node.purge(*expected)
    assert node.store.expired_keys(NOW, 10) == []
    assert node.store.expired_keys(NOW + 4, 10) == [(b"k4", NOW + 4)]


@pytest.mark.slow
@pytest.mark.parametrize("line", ["SET a 1 EX 9", "PERSIST a", "SET a 1", "DEL a", "FLUSHALL"])
def test_replacing_a_ttl_many_times_does_not_leak_memory(node: Node, line: str) -> None:
    for number in range(3000):
        node.write(b"SET", b"a", b"1", b"EX", b"%d" % (number + 1))
        node.do(line)

    assert [*node.store.keys._table.expiries] == ([b"a"] if "EX" in line else [])


@pytest.mark.slow
def test_key_still_expires_after_all_other_ttls_are_removed(node: Node) -> None:
    """The expiry index merges its chunks as they empty, and must not lose a key in a merge."""
    for number in range(3000):
        node.write(b"SET", b"k%d" % number, b"1", b"PX", b"%d" % (number + 1))
    for number in range(2999):
        node.do(f"PERSIST k{number}")

    assert [key for key, _ in node.store.expired_keys(NOW + 10_000, 10)] == [b"k2999"]


# ---- Memory -------------------------------------------------------------------------------------


def test_memory_estimate_returns_to_zero_after_all_keys_are_deleted(node: Node) -> None:
    node.do("MSET a 1 b 22 c 333")
    three = node.store.memory_bytes
    node.do("EXPIRE a 100")
    node.do("EXPIRE a 200")
    with_deadline = node.store.memory_bytes
    node.do("APPEND b 4444")
    node.do("PERSIST a")

    assert node.store.memory_bytes == three + 4
    assert with_deadline > three > 6
    node.do("EXPIRE c 100")
    node.do("DEL a b c")
    assert node.store.memory_bytes == 0
    node.do("SET a 1 EX 5")
    node.do("FLUSHALL")
    assert node.store.memory_bytes == 0


MEMORY_PROGRAM = """
import json, sys
import psutil
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.store import LEVEL_1, KeyValueStore
from kvstore.version import PROGRAM

store = KeyValueStore.load(0, 0, {}, cluster_level=LEVEL_1._replace(level=PROGRAM.level))
process = psutil.Process()
before = process.memory_info().rss
for index in range(1, 1_000_001):
    argv = [b"SET", b"key:%012d" % index, b"v" * 64, *sys.argv[1].encode().split()]
    store.apply(index, encode_payload(1_700_000_000_000, argv))
    if index % 100_000 == 0:  # as a node's saves do
        store.begin_flush()
        store.end_flush(saved=True)
rss = process.memory_info().rss - before
print(json.dumps({"rss": rss, "estimate": store.memory_bytes}))
"""


@pytest.mark.proof
@pytest.mark.parametrize(
    ("options", "megabytes_max"),
    [("", 250), pytest.param("EX 1000", 300, marks=pytest.mark.exhaustive)],
)
def test_million_small_keys_fit_in_the_expected_amount_of_memory(
    options: str, megabytes_max: int
) -> None:
    """A node with a million small keys should fit in 400 MB, of which 150 are for log and threads."""
    run = subprocess.run(
        [sys.executable, "-c", MEMORY_PROGRAM, options],
        cwd=ROOT,
        capture_output=True,
        check=True,
        timeout=600,
    )

    measured = json.loads(run.stdout)
    assert measured["rss"] < megabytes_max << 20
    assert measured["estimate"] == pytest.approx(measured["rss"], rel=0.15)
