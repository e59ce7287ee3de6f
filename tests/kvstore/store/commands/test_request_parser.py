"""The request parser, for RESP and the plain-text protocol, however the bytes are split."""

import time
import tracemalloc
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

import kvstore.protocol.resp
from kvstore.client.repl import parse_line
from kvstore.errors import BadRequestError, KVError
from kvstore.protocol.inline import LINE_BYTES_MAX
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.resp import encode_request
from kvstore.proxy.request_scanner import RequestScanner
from kvstore.store.commands.request_parser import RequestParser

MEBIBYTE = 1024 * 1024
PING = b"*1\r\n$4\r\nPING\r\n"


def split_into_chunks(data: bytes, size: int) -> Iterator[bytes]:
    return (data[at : at + size] for at in range(0, len(data), size))


def parse(chunks: Iterable[bytes], request_bytes_max: int = MEBIBYTE) -> tuple[list[object], bool]:
    """Return the parsed items, with errors as (type, text), and whether the parser gave up."""
    parser = RequestParser(request_bytes_max)
    items: list[object] = []
    for chunk in chunks:
        parser.feed(chunk)
        items += map(comparable, parser.take())
        unread = len(parser._buffer) + len(parser._tail)
        assert unread <= request_bytes_max + LINE_BYTES_MAX + 2
    return items, parser.broken


def comparable(item: ParsedRequest) -> object:
    return (type(item).__name__, str(item)) if isinstance(item, KVError) else item


def outcome(data: bytes, request_bytes_max: int = MEBIBYTE) -> tuple[list[object], bool]:
    """Like ``parse``; also checks that neither splits nor the fast path change the result."""
    whole = parse([data], request_bytes_max)
    for size in (1, 10):
        assert parse(split_into_chunks(data, size), request_bytes_max) == whole
    assert parse_step_by_step([data], request_bytes_max) == whole
    return whole


def parse_step_by_step(
    chunks: Iterable[bytes], request_bytes_max: int
) -> tuple[list[object], bool]:
    """Like ``parse``, without the fast path for short requests."""
    with patch.object(kvstore.protocol.resp, "_SPLIT_BYTES_MAX", 0):
        return parse(chunks, request_bytes_max)


# ---- RESP requests -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    "argv",
    [
        [b"PING"],
        [b"SET", b"k", b""],
        [b"SET", b"", b"\r\n$3\r\n*1\r\n"],
        [b"SET", b"\x00\xff", b"x" * 3000],
        [b"MSET", *[b"%d" % i for i in range(200)]],
    ],
)
def test_resp_parser_returns_binary_arguments_unchanged(argv: list[bytes]) -> None:
    data = PING + encode_request(argv) + PING

    assert outcome(data) == ([[b"PING"], argv, [b"PING"]], False)


@pytest.mark.parametrize(
    ("data", "items"),
    [
        (b"\r\n\n\r\n", []),
        (b"*0\r\n*-1\r\n*-10\r\n", []),
        (b"PING\n", [[b"PING"]]),
        (b"  PING \t x \r\n", [[b"PING", b"x"]]),
        (b'echo "a b"\r\n', [[b"echo", b"a b"]]),
        (b"echo 'a\\'b\\n'\r\n", [[b"echo", b"a'b\\n"]]),
        (b'echo "\\x41\\n\\"\\q"\r\n', [[b"echo", b'A\n"q']]),
        (b"echo foo\"bar\" ''\r\n", [[b"echo", b"foobar", b""]]),
        (b"*2\r\n$4\r\nECHO\r\n$1\r\nzXX", [[b"ECHO", b"z"]]),
    ],
)
def test_resp_parser_accepts_inline_and_empty_requests_like_redis(
    data: bytes, items: list[object]
) -> None:
    """Redis 7.0.15 also does not check the CR LF at the end of a bulk string."""
    assert outcome(PING + data + PING) == ([[b"PING"], *items, [b"PING"]], False)


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"*abc\r\n", "invalid multibulk length"),
        (b"*+1\r\n", "invalid multibulk length"),
        (b"*01\r\n", "invalid multibulk length"),
        (b"*\r\n", "invalid multibulk length"),
        (b"*2147483648\r\n", "invalid multibulk length"),
        (b"*99999999999999999999\r\n", "invalid multibulk length"),
        (b"*1\r\n$abc\r\n", "invalid bulk length"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\n$+4\r\n", "invalid bulk length"),
        (b"*1\r\n$04\r\nPING\r\n", "invalid bulk length"),
        (b"*1\r\n$ 4\r\n", "invalid bulk length"),
        (b"*1\r\n$536870913\r\n", "invalid bulk length"),
        (b"*1\r\nPING\r\n", "expected '$', got 'P'"),
        (b"*1\r\n+PING\r\n", "expected '$', got '+'"),
        (b"*1\r\n:1\r\n", "expected '$', got ':'"),
        (b"*1\r\n*1\r\n$4\r\nPING\r\n", "expected '$', got '*'"),
        (b"*1\r\n\r\n", "expected '$', got ' '"),
        (b'PING "a\r\n', "unbalanced quotes in request"),
        (b'PING "foo"bar\r\n', "unbalanced quotes in request"),
        (b"PING 'a\\'\r\n", "unbalanced quotes in request"),
    ],
)
def test_resp_parser_stops_at_malformed_input_with_the_same_error_as_redis(
    data: bytes, text: str
) -> None:
    """The requests before the error are still returned, and the input after it is ignored."""
    fault = ("ProtocolError", f"Protocol error: {text}")

    assert outcome(PING + data + PING) == ([[b"PING"], fault], True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"P" * (LINE_BYTES_MAX + 1), "too big inline request"),
        (b"*" + b"1" * (LINE_BYTES_MAX + 2), "too big mbulk count string"),
        (b"*1\r\n$" + b"1" * (LINE_BYTES_MAX + 2), "too big bulk count string"),
    ],
)
def test_resp_parser_rejects_a_line_longer_than_64_kib(data: bytes, text: str) -> None:
    fault = ("ProtocolError", f"Protocol error: {text}")

    assert outcome(PING + data) == outcome(PING + data + b"\r\n") == ([[b"PING"], fault], True)


@pytest.mark.parametrize(
    "line", [b"POST / HTTP/1.1\r\n", b"post x\n", b"Host: x\r\n", b"GET / HTTP/1.1\r\n"]
)
@pytest.mark.parametrize("start", [PING, b"PING\n"])
def test_http_request_on_the_client_port_closes_the_connection_without_a_reply(
    line: bytes, start: bytes
) -> None:
    """A malicious web page can make a browser send HTTP requests whose body holds commands."""
    assert outcome(start + line + b"SET k v\r\n") == ([[b"PING"]], True)


def test_resp_parser_enforces_the_request_size_limit_to_the_byte() -> None:
    """The limit is for one request, not for all bytes that arrive at once."""
    request = encode_request([b"SET", b"k", b"v" * 500])

    taken, broken = outcome(request * 5, len(request))
    refused = outcome(PING + request, len(request) - 1)

    assert len(taken) == 5
    assert not broken
    assert refused == (
        [
            [b"PING"],
            (
                "TooLargeError",
                f"the request is larger than {len(request) - 1} bytes: send it in parts, and a value with APPEND",
            ),
        ],
        True,
    )


@pytest.mark.parametrize(
    "claim", [b"*1\r\n$500000000\r\n", b"*1000000000\r\n", b"*1048577\r\n$4\r\n"]
)
@pytest.mark.parametrize("request_bytes_max", [64 * MEBIBYTE, 1024 * MEBIBYTE])
def test_resp_parser_allocates_no_memory_for_a_huge_announced_length(
    claim: bytes, request_bytes_max: int
) -> None:
    tracemalloc.start()
    try:
        parse([claim], request_bytes_max)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert peak_bytes < 100_000


def test_resp_parser_rejects_too_many_arguments_from_the_header_alone() -> None:
    """Tiny arguments take far more memory than their bytes, so their number is limited too."""
    assert outcome(b"*100000\r\n", 1000) == (
        [("TooLargeError", "a request may have 1055 arguments at most")],
        True,
    )
    assert outcome(b"*1048577\r\n", 64 * MEBIBYTE) == ([], False)  # Redis accepts this count too


def is_linear(work: Callable[[int], object], amount: int) -> bool:
    """Return whether the time of ``work`` grows about linearly from ``amount / 16`` to ``amount``.

    Quadratic work would take 256 times as long.
    """

    def shortest_s(amount: int) -> float:
        began_s = [time.thread_time()]
        for _ in range(3):
            work(amount)
            began_s.append(time.thread_time())
        return min(later - earlier for earlier, later in pairwise(began_s))

    return shortest_s(amount) < 64 * shortest_s(amount // 16)


@pytest.mark.slow
def test_parsing_a_large_value_in_tiny_chunks_takes_linear_time() -> None:
    def send(size: int) -> None:
        value = b"v" * size
        resp = parse(split_into_chunks(encode_request([b"SET", b"k", value]), 64), 8 * MEBIBYTE)
        line = parse(split_into_chunks(b"SET k " + value + b"\n", 64), 8 * MEBIBYTE)
        assert resp == line == ([[b"SET", b"k", value]], False)

    assert is_linear(send, MEBIBYTE)


@pytest.mark.slow
def test_parsing_a_long_pipeline_takes_linear_time() -> None:
    """No request may copy or rescan the rest of the buffer, even if the fast path declines it."""
    odd = b"*2\r\n$4\r\nECHO\r\n$2\r\n\r\n\r\n"

    def send(count: int) -> None:
        for request in (odd, PING):
            items, _ = parse([request * count])
            assert len(items) == count

    assert is_linear(send, 20_000)


@pytest.mark.parametrize(
    ("data", "requests"),
    [
        (b"get a", [[b"get", b"a"]]),
        (b"GET a\nSTATUS", [[b"GET", b"a"], [b"STATUS"]]),
        (b"PING", [[b"PING"]]),  # too short to have decided the protocol
        (b"GET a\n", [[b"GET", b"a"]]),
        (b"*1\r\n$4\r\nPIN", []),
        (b"", []),
    ],
)
def test_parser_accepts_a_last_plain_text_request_without_a_newline(
    data: bytes, requests: list[object]
) -> None:
    """``printf 'GET x' | nc`` sends such a line. A fragment of a RESP request is not answered."""
    parser = RequestParser(MEBIBYTE)
    parser.feed(data)

    assert parser.take() + parser.take_at_eof() == requests


@pytest.mark.parametrize("before", [b"", b"GET a\n" * 1000])
@pytest.mark.parametrize(
    "line",
    [
        *(b"SET balance 1000", b"DEL user:1", b"SESSION DO 1 1 1 INCR a", b"PUBLISH a 1"),
        *(b"EXEC", b"MEMBER REMOVE node1", b"CONFIG SET maxmemory 1", b"FLUSHAL", b'SET "a'),
    ],
)
def test_plain_text_write_without_a_final_newline_is_refused_at_eof(
    before: bytes, line: bytes
) -> None:
    """The line may be truncated: the sender may have meant ``SET balance 1000000``."""
    parser = RequestParser(MEBIBYTE)
    parser.feed(before + line)
    parser.take()

    (refusal,) = parser.take_at_eof()

    assert isinstance(refusal, BadRequestError)
    assert "not done" in str(refusal)


def test_request_parser_discards_all_input_after_a_protocol_error() -> None:
    parser = RequestParser(MEBIBYTE)
    parser.feed(b"*x\r\n")

    first, second = parser.take(), parser.take()
    parser.feed(PING)

    assert len(first) == 1
    assert second == parser.take() == []
    assert not parser._buffer


TOKENS = st.sampled_from(
    [b"*1\r\n", b"*2\r\n", b"*3\r\n", b"*0\r\n", b"*-1\r\n", b"*9999999\r\n", b"$4\r\n", b"$0\r\n",
     b"$1\r\n", b"$-1\r\n", b"$99999\r\n", b"PING\r\n", b"SET k v v\n", b"\r\n", b"\n", b"\r", b" ",
     b'"', b"'", b"\\", b"*", b"$", b"4", b"x", b"SET ", b"CAS k 1 ", PING,
     encode_request([b"SET", b"key", b"value"]), b"\x00\xff", b"POST ", b"Host:"]
)  # fmt: skip
STREAMS = st.lists(TOKENS | st.binary(max_size=8), max_size=20).map(b"".join)


@pytest.mark.slow
@given(STREAMS, st.lists(st.integers(1, 12), max_size=60), st.sampled_from([20, 60, MEBIBYTE]))
def test_request_parser_result_does_not_depend_on_chunk_boundaries(
    data: bytes, sizes: list[int], request_bytes_max: int
) -> None:
    chunks = []
    rest = data
    for size in sizes:
        chunks.append(rest[:size])
        rest = rest[size:]
    chunks.append(rest)

    whole = parse([data], request_bytes_max)

    assert parse(chunks, request_bytes_max) == whole
    assert parse_step_by_step(chunks, request_bytes_max) == whole


@pytest.mark.slow
@given(st.lists(st.lists(st.binary(max_size=30), min_size=1, max_size=70), max_size=5))
def test_request_round_trips_through_the_resp_encoder_and_parser(
    requests: list[list[bytes]],
) -> None:
    data = b"".join(map(encode_request, requests))

    assert parse([data]) == (requests, False)


# ---- Lines -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "argv"),
    [
        (b"GET k", [b"GET", b"k"]),
        (b"  get \t k  ", [b"get", b"k"]),
        (b"SET k hello  world ", [b"SET", b"k", b"hello  world "]),
        (b"set k  v", [b"set", b"k", b" v"]),
        (b"SET k ", [b"SET", b"k", b""]),
        (b"SET k", [b"SET", b"k"]),
        (b"SET", [b"SET"]),
        (b"SET k \"quoted\" 'v'", [b"SET", b"k", b"\"quoted\" 'v'"]),
        (b'SET "a b" v w', [b"SET", b"a b", b"v w"]),
        (b'SET "a\\"b\\\\\\x00" v', [b"SET", b'a"b\\\x00', b"v"]),
        (b'SET k {"a": [1, 2]}', [b"SET", b"k", b'{"a": [1, 2]}']),
        (b"CAS k 7 new value", [b"CAS", b"k", b"7", b"new value"]),
        (b"CAS k 7", [b"CAS", b"k", b"7"]),
        (
            b'MSET a {"x": "} "} b [1, [2]] c',
            [b"MSET", b"a", b'{"x": "} "}', b"b", b"[1, [2]]", b"c"],
        ),
        (b'DELEX k IFEQ { "x": 1 }', [b"DELEX", b"k", b"IFEQ", b'{ "x": 1 }']),
        (b'SETNX {"a": 1 b', [b"SETNX", b'{"a":', b"1", b"b"]),
        (
            b"MGET {tag}a [a-c]* [0-9] {} [1]x [2, 3]",
            b"MGET {tag}a [a-c]* [0-9] {} [1]x [2, 3]".split(),
        ),
        (b'DELETE "a b" c"d it\'s', [b"DELETE", b"a b", b'c"d', b"it's"]),
        (b'GET ""', [b"GET", b""]),
        (b"SET \xc3\xa9 \xff", [b"SET", b"\xc3\xa9", b"\xff"]),
        (b"SESSION OPEN", [b"SESSION", b"OPEN"]),
        (b"session do 7 2 1 set k a  'b", [*b"session do 7 2 1 set k".split(), b"a  'b"]),
        (b"SESSION  DO 7 2 1 CAS k 5 a b", [*b"SESSION DO 7 2 1 CAS k 5".split(), b"a b"]),
        (b'SESSION DO 7 2 1 DEL "a b" c', [*b"SESSION DO 7 2 1 DEL".split(), b"a b", b"c"]),
        (b"SESSION DO 7 2 1", b"SESSION DO 7 2 1".split()),
    ],
)
@pytest.mark.parametrize("ending", [b"\n", b"\r\n"])
def test_plain_text_protocol_takes_the_rest_of_the_line_as_the_value(
    line: bytes, argv: list[bytes], ending: bytes
) -> None:
    """This applies to SET and CAS. A key in double quotes may contain spaces."""
    assert outcome(b"PING\n" + line + ending) == ([[b"PING"], argv], False)


@pytest.mark.parametrize("arg", [b"[1 ", b"[1]x ", b'{"', b'["\\"] ', b"[1] "])
def test_parsing_a_plain_text_line_full_of_brackets_takes_linear_time(arg: bytes) -> None:
    """Text that only begins like JSON must be scanned once, not again at each bracket."""
    line = b"MGET " + arg * (LINE_BYTES_MAX // len(arg) - 2) + b"\n"
    began_s = time.process_time()

    parse([line])

    assert time.process_time() - began_s < 5


def test_plain_text_parser_ignores_blank_lines() -> None:
    assert outcome(b"\n  \r\n\t\nPING\n\n") == ([[b"PING"]], False)


@pytest.mark.parametrize("line", [b'SET "k v', b'GET "k"v', b'"', b'CAS "k\\" 1 v'])
def test_plain_text_parser_continues_after_a_line_with_unbalanced_quotes(line: bytes) -> None:
    items, broken = outcome(b"PING\n" + line + b"\nPING\n")

    assert items[::2] == [[b"PING"], [b"PING"]]
    assert str(items[1]).startswith("('BadRequestError', 'unbalanced quotes")
    assert not broken


def test_connection_that_begins_in_plain_text_never_switches_to_resp() -> None:
    parser = RequestParser(MEBIBYTE)
    parser.feed(b"PING\n*1\r\n")

    assert parser.take() == [[b"PING"], [b"*1"]]
    assert parser.wire_protocol == "lines"


@pytest.mark.parametrize(
    ("begin", "wire_protocol"),
    [
        (b"PING\r\n", "resp"),
        (b"PING\r\nGET k\r\n", "resp"),
        (b"PING\n", "lines"),
        (b"ping\r\n", "lines"),
        (b"PING x\r\n", "lines"),
        (b"PI\n", "lines"),
        (b"AUTH secret\r\n", "resp"),
        (b"AUTH ann secret\r\nPING\r\n", "resp"),
        (b'set """k""" v\r\n', "resp"),
        (b'get "k\n', "lines"),
        (b"AUTH secret\n", "lines"),
        (b"AUTHOR\r\n", "lines"),
        (b"P", None),
        (b"PING\r", None),
        (b"AUTH secret\r", None),
    ],
)
def test_inline_ping_ending_in_crlf_is_treated_as_redis_protocol(
    begin: bytes, wire_protocol: str | None
) -> None:
    """HAProxy and redis-benchmark send inline requests, and expect ``+OK`` and ``+PONG``."""
    for chunks in ([begin], split_into_chunks(begin, 1)):
        parser = RequestParser(MEBIBYTE)
        taken: list[object] = []
        for chunk in chunks:
            parser.feed(chunk)
            taken += parser.take()

        assert parser.wire_protocol == wire_protocol
        assert parser.has_partial is (wire_protocol is None)
        assert bool(taken) is (wire_protocol is not None)


def test_unterminated_auth_line_is_rejected_at_the_request_size_limit() -> None:
    data = b"AUTH " + b"x" * 3000
    fault = ("TooLargeError", "the request is larger than 2000 bytes")

    assert parse([data], 2000) == ([fault], True)
    assert parse(split_into_chunks(data, 999), 2000) == ([fault], True)


def test_plain_text_line_may_exceed_64_kib_only_for_the_set_and_cas_commands() -> None:
    value = b"v" * (LINE_BYTES_MAX + 100)

    assert parse([b"cas k 0 " + value + b"\n"]) == ([[b"cas", b"k", b"0", value]], False)
    once = b"session do 1234567 12 11 set k".split()
    assert parse(split_into_chunks(b" ".join([*once, value]) + b"\n", 999)) == (
        [[*once, value]],
        False,
    )
    for data in (b"GET " + value, b"GET " + value + b"\n"):
        for chunks in ([b"PING\n" + data], split_into_chunks(b"PING\n" + data, 1000)):
            items, broken = parse(chunks)
            assert items == [
                [b"PING"],
                ("TooLargeError", f"the request is larger than {LINE_BYTES_MAX} bytes"),
            ]
            assert broken


@pytest.mark.parametrize("ending", [b"", b"\n", b"x" * LINE_BYTES_MAX])
def test_oversized_set_command_is_rejected_in_the_plain_text_protocol(ending: bytes) -> None:
    data = b"SET k " + b"v" * LINE_BYTES_MAX + b"v" * 100 + ending
    fault = ("TooLargeError", f"the request is larger than {LINE_BYTES_MAX + 50} bytes")

    assert parse([data], LINE_BYTES_MAX + 50) == ([fault], True)
    assert parse(split_into_chunks(data, 999), LINE_BYTES_MAX + 50) == ([fault], True)


# ---- Lines that could mean something else --------------------------------------------------------


@pytest.mark.parametrize("end", [b"\n", b"\r\n"])
@pytest.mark.parametrize(
    "line",
    [
        *(b"SET lock me NX EX 60", b"set k v px 5", b"SET k v KEEPTTL", b"SET k v GET"),
        *(b"SET k v IFEQ 'a b'", b'SET k "a b" XX', b'SET k {"a": [1, 2]} nx', b"SET k v EX 1.5"),
        *(b'"SET" "k" "v" "EX" "60"', b"SET k hello world EX 60 NX", b"CAS k 0 v EX 60"),
        *(b"SESSION DO 1 2 3 SET k v NX", b"RPUSH jobs 'a b'", b"SET 'my key' v"),
    ],
)
def test_line_that_redis_would_read_otherwise_is_refused(line: bytes, end: bytes) -> None:
    items, is_broken = outcome(line + end + b"SET k a b\n")

    assert "this line is ambiguous" in str(items[0])
    assert (items[1:], is_broken) == ([[b"SET", b"k", b"a b"]], False)


@pytest.mark.parametrize(
    "value",
    [
        *(b"go get it", b"what you see is what you get", b"my ex wife", b"my ex", b"use HTTP GET"),
        *(b"NX", b'"me NX EX 60"', b'{"cmd": "SET k v NX", "n": 1}', b'[ "IFEQ" ]', b"HTTP/1.1"),
        b"'tis rock 'n' roll",
    ],
)
def test_sentence_or_json_that_has_the_name_of_an_option_remains_a_value(value: bytes) -> None:
    assert outcome(b"SET k %b\r\n" % value) == ([[b"SET", b"k", value]], False)


def test_first_line_of_http_is_not_executed_whatever_its_method() -> None:
    line = b"DEL /page HTTP/1.1\r\n"

    assert outcome(line + b"FLUSHALL\r\n") == ([], True)
    assert outcome(b"GET k\n" + line) == ([[b"GET", b"k"], line.split()], False)
    assert RequestScanner().feed(line + b"FLUSHALL\r\n") == []


@pytest.mark.parametrize("line", ["CAS k 0 v EX 60", '"SET" "k" "v" "EX" "60"'])
def test_prompt_does_not_store_options_as_the_value(line: str) -> None:
    with pytest.raises(BadRequestError, match="of SET"):
        parse_line(line)
