"""The command table, stateless validation, and hash slots."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.errors import BadRequestError, TooLargeError
from kvstore.protocol.arguments import INT64_MAX, INT64_MIN, parse_int
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.glob_patterns import PATTERN_BYTES_MAX
from kvstore.protocol.hash_slot import crc16_slot
from kvstore.protocol.keyless_command_checks import KEY_BYTES_MAX
from kvstore.store.commands.dispatch import COMMAND_FUNCTIONS, can_ack_before_apply, validate
from kvstore.store.commands.registry import (
    COMMANDS,
    INTERNAL,
    help_entries,
    lookup,
    unwrap_session,
)
from kvstore.store.commands.request_parser import RequestParser
from kvstore.version import PROGRAM
from tests.support.usages import least, requests

_KEYS = {"key", "source", "destination", "channel"}


def to_argv(line: str) -> list[bytes]:
    return [arg.encode() for arg in line.split()]


def refusal(line: str) -> str:
    """Return the error message of ``validate`` for a request, or "" if the request is valid."""
    try:
        validate(to_argv(line))
    except BadRequestError as error:
        return str(error)
    return ""


# ---- The table ---------------------------------------------------------------------------------


def test_arity_and_keys_of_each_command_match_its_usage_string() -> None:
    for name, command in COMMANDS.items():
        required = least(command.usage).split()

        assert command.name == name == name.upper() == required[0]
        assert abs(command.arity) == len(required), command.usage
        # QUIT ignores arguments, as in Redis, and CLUSTER checks its own arguments.
        if name not in {"QUIT", "CLUSTER"}:
            assert (command.arity < 0) == ("[" in command.usage), command.usage
        tokens = re.sub(r"[\[\]]", " ", command.usage).split()
        assert not command.first_key or tokens[command.first_key] in _KEYS, command.usage
        assert command.first_key or command.more_keys or "key" not in required, command.usage
        assert command.summary.endswith("."), command.usage


def test_every_keyspace_command_is_flagged_either_read_or_write() -> None:
    """The server routes by these flags: a key command without one would bypass the log."""
    for command in COMMANDS.values():
        assert all(f"``{flag}``" in (CommandSpec.__doc__ or "") for flag in command.flags)
        assert not {"read", "write"} <= command.flags
        names_keys = command.first_key and command.group != "pubsub" and command.name != "WATCH"
        if names_keys or command.name in COMMAND_FUNCTIONS:
            assert command.flags & {"read", "write"}, command.name
            assert command.name in COMMAND_FUNCTIONS, command.name


def test_every_command_is_available_once_all_members_run_the_current_version() -> None:
    for command in COMMANDS.values():
        assert command.level <= PROGRAM.level, command.name


def test_command_syntax_shown_by_help_parses_correctly_as_plain_text() -> None:
    """In plain text, SET's value is the rest of the line, so ``v NX`` is a single value."""
    rows = help_entries("lines")

    assert rows.keys() == {name for name, row in COMMANDS.items() if "resp" not in row.flags}
    assert help_entries("resp").keys() == COMMANDS.keys() - {"BACKUP"}
    for usage, _ in rows.values():
        for request in requests(usage):
            parser = RequestParser(KEY_BYTES_MAX)
            parser.feed(" ".join(request).encode() + b"\n")
            assert parser.take() == [[arg.encode() for arg in request]]


@pytest.mark.parametrize(
    ("argv", "text"),
    [
        ([b"foo"], "unknown command 'foo', with args beginning with: "),
        (
            [b"Foo", b"bar", b"baz"],
            "unknown command 'Foo', with args beginning with: 'bar' 'baz' ",
        ),
        ([b"get"], "wrong number of arguments for 'get' command"),
        ([b"GET", b"a", b"b"], "wrong number of arguments for 'get' command"),
        ([b"mset", b"a"], "wrong number of arguments for 'mset' command"),
        ([b""], "unknown command '', with args beginning with: "),
        ([b"\xff"], r"unknown command '\xff', with args beginning with: "),
    ],
)
def test_unknown_command_and_arity_errors_match_redis(argv: list[bytes], text: str) -> None:
    """Client libraries show these messages, and some parse them."""
    with pytest.raises(BadRequestError) as caught:
        lookup(argv)

    assert str(caught.value) == text


def test_unknown_command_error_truncates_huge_arguments() -> None:
    """An error quotes at most 128 bytes of the name and about as much of the arguments."""
    with pytest.raises(BadRequestError) as caught:
        lookup([b"x" * 10_000, b"y" * 100, b"z" * 10_000, b"never shown"])

    assert len(str(caught.value)) < 350
    assert "never" not in str(caught.value)


def test_internal_purge_command_is_unknown_to_clients() -> None:
    """PURGE trusts the expiry times in its arguments, so clients must not be able to send it."""
    assert b"PURGE" in INTERNAL
    assert refusal("PURGE k 1").startswith("unknown command 'PURGE'")


@pytest.mark.parametrize(
    ("line", "acks"),
    [
        ("SET k v", True),
        ("set k v ex 10", True),
        ("SET k v KEEPTTL", True),
        ("MSET a 1 b 2", True),
        ("FLUSHALL", True),
        ("SETEX k 1 v", True),
        ("SET k v NX", False),
        ("SET k v XX", False),
        ("SET k v GET", False),
        ("SET k v IFEQ old", False),
        ("SETNX k v", False),
        ("INCR k", False),
        ("DEL k", False),
        ("CAS k 0 v", False),
        ("GET k", False),
    ],
)
def test_only_writes_that_always_reply_ok_may_be_acknowledged_early(line: str, acks: bool) -> None:
    assert can_ack_before_apply(to_argv(line)) is acks


# ---- Arguments ---------------------------------------------------------------------------------


@given(st.integers(INT64_MIN, INT64_MAX))
def test_parse_int_accepts_every_canonical_64_bit_integer(number: int) -> None:
    assert parse_int(str(number).encode()) == number


@pytest.mark.parametrize(
    "text",
    [" 11", "11 ", "011", "+11", "-0", "", "-", "1e3", "1_0", "0x1", "1.0", "--1", "1\n", "\u0663",
     str(2**63), str(-(2**63) - 1), "9" * 5000],
)  # fmt: skip
def test_parse_int_rejects_non_canonical_and_out_of_range_numbers(text: str) -> None:
    """Python's int() would accept some of these."""
    with pytest.raises(BadRequestError, match="value is not an integer"):
        parse_int(text.encode())


NOT_AN_INTEGER = "value is not an integer or out of range"


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("SET k v NX IFEQ a", "syntax error"),
        ("SET k v IFEQ", "syntax error"),
        ("SET k v EX 0", "invalid expire time in 'set' command"),
        ("MSET a 1 b", "wrong number of arguments for 'mset' command"),
        ("INCRBY k +1", NOT_AN_INTEGER),
        ("DELEX k IF v", "Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE"),
        ("DELEX k IFEQ", "wrong number of arguments for 'delex' command"),
        ("CAS k x v", NOT_AN_INTEGER),
        ("CAS k -1 v", "expected version is negative"),
        ("KEYS " + "a" * (PATTERN_BYTES_MAX + 1), "a pattern may have 4096 bytes at most"),
        ("SET k v IFEQ NX GET", ""),
        ("CAS k 0 v", ""),
        ("KEYS " + "a" * PATTERN_BYTES_MAX, ""),
    ],
)
def test_invalid_arguments_are_rejected_before_they_reach_the_log(line: str, text: str) -> None:
    """``tests/compatibility/redis_replies`` checks the errors of commands that Redis has too."""
    assert refusal(line) == text


NOT_SERIALS = "session, serial and first unanswered serial are positive integers"
NOT_IN_ORDER = "serials begin with 1, and the first unanswered is not after its own"


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("SESSION FOO", "unknown subcommand 'FOO'. Try HELP SESSION."),
        ("SESSION OPEN now", "wrong number of arguments for 'session|open' command"),
        ("SESSION CLOSE", "wrong number of arguments for 'session|close' command"),
        ("SESSION CLOSE x", NOT_AN_INTEGER),
        ("SESSION DO", "wrong number of arguments for 'session|do' command"),
        ("SESSION DO 1 1 1", "wrong number of arguments for 'session|do' command"),
        ("SESSION DO 1 1 1 SET k", "wrong number of arguments for 'set' command"),
        ("SESSION DO 1 1 1 SET k v EX 0", "invalid expire time in 'set' command"),
        ("SESSION DO 1 1 1 GET k", "'get' is no write, and needs no session"),
        ("SESSION DO 1 1 1 PING", "'ping' is no write, and needs no session"),
        (
            "SESSION DO 1 1 1 PURGE k 5",
            "unknown command 'PURGE', with args beginning with: 'k' '5' ",
        ),
        ("SESSION DO 1 1 1 SESSION OPEN", "SESSION DO cannot run another SESSION"),
        ("SESSION DO x 1 1 INCR n", NOT_SERIALS),
        ("SESSION DO 1 -1 1 INCR n", NOT_SERIALS),
        ("SESSION DO 1 1_0 1 INCR n", NOT_SERIALS),
        (f"SESSION DO {'1' * 5000} 1 1 INCR n", NOT_SERIALS),
        ("SESSION DO 1 0 0 INCR n", NOT_IN_ORDER),
        ("SESSION DO 1 1 0 INCR n", NOT_IN_ORDER),
        ("SESSION DO 1 1 2 INCR n", NOT_IN_ORDER),
        ("SESSION DO 1 9223372036854775808 1 INCR n", NOT_IN_ORDER),
        ("session open", ""),
        ("session close 5", ""),
        ("session do 0 9223372036854775807 1 set k v nx", ""),
    ],
)
def test_malformed_request_in_a_client_session_is_rejected_before_replication(
    line: str, text: str
) -> None:
    assert refusal(line) == text


def test_parser_extracts_the_actual_command_from_a_request_with_a_session_id() -> None:
    assert unwrap_session(to_argv("session do 1 2 1 set k v")) == to_argv("set k v")
    for line in ("set k v", "session open", "mset a 1 b 2 c 3"):
        assert unwrap_session(to_argv(line)) == to_argv(line)


@pytest.mark.parametrize(
    "line",
    [
        "SET {} v",
        "INCR {}",
        "MSET a 1 {} 2",
        "DEL a {}",
        "EXPIRE {} 9",
        "SESSION DO 1 1 1 SET {} v",
    ],
)
def test_write_to_a_key_longer_than_64_kib_is_rejected(line: str) -> None:
    """KEYS matches its pattern against a whole key while no other thread runs."""
    longest = "k" * KEY_BYTES_MAX

    assert refusal(line.format(longest)) == ""
    with pytest.raises(TooLargeError, match="a key may have 65536 bytes at most"):
        validate(to_argv(line.format(longest + "k")))


def test_key_length_limit_applies_only_to_keys_that_are_written() -> None:
    longer = "k" * (KEY_BYTES_MAX + 1)

    for line in ("SET k {}", "MSET a {} b {}", "GET {}", "MGET a {}"):
        assert refusal(line.format(longer, longer)) == ""


# ---- Slots ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("key", "slot"),
    [
        (b"123456789", 0x31C3),
        (b"", 0),
        (b"foo", 12182),
        (b"{foo}.bar", 12182),
        (b"a{foo}{bar}", 12182),
    ],
)
def test_hash_slots_match_the_redis_cluster_specification(key: bytes, slot: int) -> None:
    """Source: Redis cluster specification; 0x31C3 is CRC16/XMODEM's check value."""
    assert crc16_slot(key) == slot


def test_hash_slot_uses_the_whole_key_if_the_hash_tag_is_empty_or_unclosed() -> None:
    """Only a non-empty tag groups keys. Source: Redis cluster specification, "Hash tags"."""
    assert crc16_slot(b"{}foo") != crc16_slot(b"{}bar")
    assert crc16_slot(b"{foo") != crc16_slot(b"foo")
    assert crc16_slot(b"x{{foo}}") == crc16_slot(b"{foo")
