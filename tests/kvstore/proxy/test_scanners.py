"""The proxy's scanners of requests and replies, by example. ``tests/fuzzing/targets.py`` fuzzes them."""

import tracemalloc
from collections.abc import Callable, Iterable
from typing import Final

import pytest

from kvstore.failover.commands import pack
from kvstore.failover.errors import LinkError, ReplyError
from kvstore.protocol.inline import LINE_BYTES_MAX, UNBALANCED_QUOTES
from kvstore.proxy.reply_scanner import ReplyScanner, decode
from kvstore.proxy.request_scanner import RequestScanner

LONG_BYTES: Final = 256 * 1024
CHUNK_BYTES: Final = 256
# A scanner may copy a long input this many times. Quadratic copying would make 500 copies.
COPIES_MAX: Final = 16


def _halves(data: bytes) -> list[tuple[bytes, bytes]]:
    return [(data[:at], data[at:]) for at in range(len(data) + 1)]


def _chunks(data: bytes) -> list[bytes]:
    return [data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES)]


def _feed_all[T](feed: Callable[[bytes], list[T]], chunks: Iterable[bytes]) -> tuple[list[T], int]:
    """Feed all chunks. Return the results and the bytes allocated, a deterministic measure of cost."""
    found: list[T] = []
    allocated_bytes = 0
    tracemalloc.start()
    try:
        for chunk in chunks:
            tracemalloc.reset_peak()
            before_bytes, _ = tracemalloc.get_traced_memory()
            found += feed(chunk)
            allocated_bytes += tracemalloc.get_traced_memory()[1] - before_bytes
    finally:
        tracemalloc.stop()
    return found, allocated_bytes


# ---- Requests ----


def test_request_scanner_finds_requests_split_at_any_byte() -> None:
    """An inline request becomes RESP, and a request for nothing is dropped."""
    first, last = pack(b"set", b"k", b"*1\r\n$1\r\n"), pack(b"GET", b"")
    data = first + b"*0\r\n*-1\r\n\r\n" + b'echo "a\\x20b"\n' + last
    for head, tail in _halves(data):
        scanner = RequestScanner()

        requests = scanner.feed(head) + scanner.feed(tail)

        assert requests == [(b"SET", first), (b"ECHO", pack(b"echo", b"a b")), (b"GET", last)]
        assert not scanner.has_rest


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"*x\r\n", "Protocol error: invalid multibulk length"),
        (b"*1\r\n:1\r\n", "Protocol error: expected '$', got ':'"),
        (b"*1\r\n$-1\r\n", "Protocol error: invalid bulk length"),
        (b'ECHO "a\n', UNBALANCED_QUOTES),
        (b"POST / HTTP/1.1\r\n", ""),
    ],
)
def test_proxy_stops_parsing_at_a_malformed_request(data: bytes, error: str) -> None:
    scanner, ping = RequestScanner(), pack(b"PING")

    assert scanner.feed(ping + data + ping) == [(b"PING", ping)]
    assert scanner.error == error


def test_request_scanner_does_not_preallocate_an_announced_long_value() -> None:
    scanner, head = RequestScanner(), b"*2\r\n$4\r\nECHO\r\n$500000000\r\n"

    _, allocated_bytes = _feed_all(scanner.feed, [head])

    assert scanner.announced_bytes == len(head) + 500_000_000 + 2
    assert allocated_bytes < LONG_BYTES


@pytest.mark.parametrize(
    "arguments", [[b"v" * LONG_BYTES], [b"v" * 500] * 512], ids=["long", "many"]
)
def test_proxy_parses_a_fragmented_request_without_excessive_copying(
    arguments: list[bytes],
) -> None:
    request = pack(b"RPUSH", b"k", *arguments)

    found, allocated_bytes = _feed_all(RequestScanner().feed, _chunks(request))

    assert found == [(b"RPUSH", request)]
    assert allocated_bytes < COPIES_MAX * len(request)


@pytest.mark.parametrize(
    ("head", "what"),
    [(b"", "inline request"), (b"*", "mbulk count string"), (b"*1\r\n$", "bulk count string")],
)
def test_request_scanner_refuses_an_unterminated_line_at_the_size_limit(
    head: bytes, what: str
) -> None:
    """Each chunk of a line copies the earlier chunks, so only the size limit bounds the cost."""
    scanner = RequestScanner()
    for chunk in _chunks(head + b"1" * (LINE_BYTES_MAX - 1)):
        scanner.feed(chunk)
    assert scanner.error is None

    assert scanner.feed(b"11") == []
    assert scanner.error == f"Protocol error: too big {what}"


# ---- Replies ----


def test_reply_scanner_finds_frames_split_at_any_byte() -> None:
    frames = [
        *(b"+OK\r\n", b"-ERR x\r\n", b":-1\r\n", b"$-1\r\n", b"*-1\r\n", b"*0\r\n", b"$0\r\n\r\n"),
        *(b"$5\r\n+OK\r\n\r\n", b"*2\r\n*1\r\n:1\r\n$-1\r\n", b"_\r\n", b",1.5\r\n", b"#t\r\n"),
        *(b"(12\r\n", b"=5\r\ntxt:x\r\n", b"%1\r\n+a\r\n~1\r\n:1\r\n", b">1\r\n!1\r\nE\r\n"),
    ]
    for head, tail in _halves(b"".join(frames)):
        scanner = ReplyScanner()

        assert scanner.feed(head) + scanner.feed(tail) == frames


@pytest.mark.parametrize(
    "odd_one",
    [b"$1\r\n\r\r\n", b"$9\r\n\r\n$1\r\na\r\n\r\n", b"$-1\r\n", b":1\r\n", b"*1\r\n$0\r\n\r\n"],
)
def test_reply_scanner_finds_the_end_of_a_long_array_split_at_any_byte(odd_one: bytes) -> None:
    short = b"$1\r\na\r\n"
    frames = [b"*35\r\n" + short * 17 + odd_one + short * 17, short, short]
    for head, tail in _halves(b"".join(frames)):
        scanner = ReplyScanner()

        assert scanner.feed(head) + scanner.feed(tail) == frames


@pytest.mark.parametrize("data", [b"HTTP/1.1 400\r\n", b"$x\r\n", b"*-2\r\n", b"$" + b"1" * 30])
def test_proxy_treats_a_malformed_reply_as_a_connection_error(data: bytes) -> None:
    with pytest.raises(LinkError, match="does not speak"):
        ReplyScanner().feed(data)


@pytest.mark.parametrize(
    "frame",
    [
        b"$%d\r\n%b\r\n" % (LONG_BYTES, b"v" * LONG_BYTES),
        b"+%b\r\n" % (b"v" * LONG_BYTES),
        pack(*[b"v" * 500] * 512),
    ],
    ids=["value", "line", "array"],
)
def test_proxy_parses_a_fragmented_reply_without_excessive_copying(frame: bytes) -> None:
    found, allocated_bytes = _feed_all(ReplyScanner().feed, _chunks(frame))

    assert found == [frame]
    assert allocated_bytes < COPIES_MAX * len(frame)


def test_proxy_does_not_repeat_the_part_of_a_reply_that_was_already_forwarded() -> None:
    scanner = ReplyScanner()
    scanner.feed(b"$4\r\nab")
    scanner.take_begun()

    assert scanner.feed(b"cd\r\n:1\r\n") == [b"cd\r\n", b":1\r\n"]


def test_proxy_can_decode_a_reply_without_decoding_its_nested_arrays() -> None:
    frame = b"*5\r\n:-1\r\n$1\r\na\r\n_\r\n*1\r\n+b\r\n-ERR c\r\n"

    *values, error = decode(frame, depth=1)

    assert values == [-1, b"a", None, b"*1\r\n+b\r\n"]
    assert isinstance(error, ReplyError)
    assert decode(frame)[3] == [b"b"]
