"""The request size limit for unauthenticated clients ends right after a successful login."""

import json
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.errors import TooLargeError
from kvstore.node.connections.listener import TCPServer
from kvstore.protocol.limits import UNAUTHENTICATED_BYTES_MAX
from kvstore.protocol.resp import encode_request
from kvstore.store.commands.request_parser import RequestParser
from tests.support.in_process.prompt_node import PromptNode, serving
from tests.support.processes.cluster import WAIT_TIMEOUT_S
from tests.support.states import read_one

VALUE = b"v" * (UNAUTHENTICATED_BYTES_MAX + 1)
AUTH = encode_request([b"AUTH", b"pw"])
SET = encode_request([b"SET", b"k", VALUE])
TOO_LARGE = b"-ERR the request is larger than 16384 bytes: log in first\r\n"

# Each request exceeds the limit for unauthenticated clients in a different way.
LARGE = {
    "one long argument": SET,
    "many short arguments": encode_request([b"MSET", *[b"k", b"v" * 20] * 700]),
    "too many arguments": encode_request([b"MSET", *[b"k", b"v"] * 1000]),
    "an inline request": b"SET k %b\r\n" % VALUE,
    "more than one read": encode_request([b"SET", b"k", b"v" * 300_000]),
}


@pytest.fixture
def guarded(node: PromptNode, tmp_path: Path) -> Iterator[TCPServer]:
    (tmp_path / "passwords").write_text("pw\n")
    with serving(node, tmp_path, f"--password-file={tmp_path}/passwords") as server:
        yield server


def exchange(server: TCPServer, data: bytes) -> bytes:
    """Send ``data`` in one piece, and return all replies."""
    with socket.create_connection(server.socket.getsockname(), timeout=WAIT_TIMEOUT_S) as sock:
        sock.sendall(data)
        sock.shutdown(socket.SHUT_WR)
        with sock.makefile("rb") as replies:
            return replies.read()


@pytest.mark.parametrize("name", LARGE)
def test_large_request_pipelined_after_auth_is_executed(guarded: TCPServer, name: str) -> None:
    assert exchange(guarded, AUTH + LARGE[name] + b"EXISTS k\r\n") == b"+OK\r\n+OK\r\n:1\r\n"


@pytest.mark.parametrize(
    "before",
    [
        encode_request([b"HELLO", b"3", b"AUTH", b"default", b"pw"]),
        encode_request([b"GET", b"k"]) + AUTH,
        encode_request([b"MULTI"]) + AUTH,
        AUTH + encode_request([b"RESET"]) + AUTH,
        AUTH + encode_request([b"CLIENT", b"SETNAME", b"a"]) + encode_request([b"SELECT", b"0"]),
    ],
    ids=["hello", "after a refusal", "after multi", "after reset", "with a handshake"],
)
def test_large_request_pipelined_after_any_successful_login_is_executed(
    guarded: TCPServer, node: PromptNode, before: bytes
) -> None:
    assert exchange(guarded, before + SET).endswith(b"\r\n+OK\r\n")
    assert read_one(node.store, [b"GET", b"k"], 0) == VALUE


def test_large_plain_text_request_pipelined_after_auth_is_executed(
    guarded: TCPServer, node: PromptNode
) -> None:
    replies = exchange(guarded, b"AUTH pw\nSET k %b\n" % VALUE).splitlines()

    assert [json.loads(reply)["status"] for reply in replies] == ["OK", "OK"]
    assert read_one(node.store, [b"GET", b"k"], 0) == VALUE


@pytest.mark.parametrize(
    ("before", "first_reply"),
    [
        (encode_request([b"AUTH", b"wrong"]), b"-WRONGPASS"),
        (encode_request([b"DBSIZE"]), b"-NOAUTH"),
    ],
)
def test_large_request_without_a_successful_login_is_refused(
    guarded: TCPServer, before: bytes, first_reply: bytes
) -> None:
    first, *others = exchange(guarded, before + SET + AUTH).splitlines(keepends=True)

    assert first.startswith(first_reply)
    assert others == [TOO_LARGE]


def test_large_requests_are_refused_again_after_a_client_logs_out(
    guarded: TCPServer,
) -> None:
    with socket.create_connection(guarded.socket.getsockname(), timeout=WAIT_TIMEOUT_S) as sock:
        replies = sock.makefile("rb")
        sock.sendall(AUTH + encode_request([b"RESET"]))
        assert [replies.readline(), replies.readline()] == [b"+OK\r\n", b"+RESET\r\n"]

        sock.sendall(encode_request([b"SET", b"k", b"v" * 100_000]))
        assert replies.readline() == TOO_LARGE


@pytest.mark.slow
@pytest.mark.parametrize("is_accepted", [True, False])
@pytest.mark.parametrize("name", LARGE)
def test_request_size_limit_before_login_does_not_depend_on_packet_boundaries(
    name: str, is_accepted: bool
) -> None:
    data = AUTH + LARGE[name]
    for cut in (*range(1, len(AUTH) + 30), 10_000, UNAUTHENTICATED_BYTES_MAX + 100, len(data) - 1):
        parser, items = RequestParser(1 << 20), []
        parser.set_authenticated(False)
        for piece in (data[:cut], data[cut:]):
            parser.feed(piece)
            items += parser.take()
            parser.set_authenticated(is_accepted and bool(items))
            if parser.is_paused:
                items += parser.take()

        auth, large = items
        assert auth == [b"AUTH", b"pw"]
        assert isinstance(large, list) == is_accepted
        assert isinstance(large, TooLargeError) == (not is_accepted and "inline" not in name)
