"""Connections to ``--http-port`` that stay open between commands. The server runs in this process."""

import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from http.client import HTTPResponse
from pathlib import Path

import pytest

from kvstore.node.access.users import new_user, with_rules
from kvstore.node.connections.connection_limit import SLOTS_MAX
from kvstore.node.http import base_handler
from kvstore.node.http.server import HttpServer
from kvstore.store.state.system_keys import USER
from tests.kvstore.node.http.test_access import add_user, ask, http_port
from tests.kvstore.node.http.test_command_route import do, service_of
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually
from tests.support.states import write

pytestmark = pytest.mark.slow


@pytest.fixture
def port(tmp_path: Path) -> Iterator[HttpServer]:
    with http_port(tmp_path) as port:
        yield port


@pytest.fixture
def sock(port: HttpServer) -> Iterator[socket.socket]:
    with connect(port) as sock:
        yield sock


def connect(port: HttpServer) -> socket.socket:
    return socket.create_connection(port.socket.getsockname(), timeout=WAIT_TIMEOUT_S)


def post(*args: str, query: str = "", head: str = "") -> bytes:
    body = json.dumps(args)
    return (
        f"POST /command{query} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(body)}\r\n{head}\r\n{body}"
    ).encode()


def exchange(sock: socket.socket, request: bytes) -> tuple[object, str | None]:
    """Return the command's value, or else the HTTP status, and the header Connection."""
    sock.sendall(request)
    with HTTPResponse(sock) as response:
        response.begin()
        body = response.read()
    found = json.loads(body).get("value") if response.status == 200 else response.status
    return found, response.getheader("Connection")


def read_to_end(sock: socket.socket) -> bytes:
    with sock.makefile("rb") as file:
        return file.read()


def test_commands_share_a_connection_that_counts_once(
    port: HttpServer, sock: socket.socket
) -> None:
    for number in (1, 2, 3):
        assert exchange(sock, post("INCR", "n")) == (number, "keep-alive")

    service = service_of(port)
    assert (service.statistics.connections_count, len(service.clients)) == (1, 1)


def test_pipelined_requests_are_answered_in_order(sock: socket.socket) -> None:
    sock.sendall(post("INCR", "n") * 2 + post("INCR", "n", head="Connection: close\r\n"))

    assert [part[:1] for part in read_to_end(sock).split(b'"value": ')[1:]] == [b"1", b"2", b"3"]


def test_request_inherits_no_database_transaction_or_user(
    port: HttpServer, sock: socket.socket
) -> None:
    as_ann = f"Authorization: {add_user(port, '~ann:* +@all')['Authorization']}\r\n"

    assert exchange(sock, post("SET", "ann:k", "v", query="?database=1", head=as_ann))[0] == "OK"
    assert exchange(sock, post("EXISTS", "ann:k"))[0] == 0
    assert exchange(sock, post("SET", "other", "v"))[0] == "OK"
    assert exchange(sock, post("MULTI")) == (400, "close")


def test_removed_password_fails_on_an_open_connection(
    port: HttpServer, sock: socket.socket
) -> None:
    request = post(
        "INCR", "n", head=f"Authorization: {add_user(port, '~* +@all')['Authorization']}\r\n"
    )
    assert exchange(sock, request) == (1, "keep-alive")

    store = service_of(port).store
    ann = with_rules(new_user("ann"), b"on >new ~* +@all".split())
    version = b"%d" % store.system_version(USER + b"ann")
    assert write(store, b"SYSTEM", USER + b"ann", version, ann.stored_text.encode())

    assert exchange(sock, request) == (401, "close")
    assert do(port, "GET", "n") == "1"


@pytest.mark.parametrize(
    "start",
    [
        b"POST /command HTTP/1.1\r\nContent-Type: text/plain",
        b"POST /command HTTP/1.1\r\nContent-Type: application/json\r\nSec-Fetch-Site: cross-site",
        b"POST /command HTTP/1.1\r\nContent-Type: application/json",
        b"POST /other HTTP/1.1",
        b"GET /livez HTTP/1.1",
        b"PUT /command HTTP/1.1",
    ],
)
def test_body_of_a_later_request_is_never_taken_for_a_request(
    port: HttpServer, sock: socket.socket, start: bytes
) -> None:
    assert exchange(sock, post("EXISTS", "stolen")) == (0, "keep-alive")
    body = post("SET", "stolen", "1")

    sock.sendall(
        b"%b\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%b" % (start, len(body), body)
    )

    assert read_to_end(sock).count(b"HTTP/1.") == 1
    assert do(port, "EXISTS", "stolen") == 0


@pytest.mark.parametrize(
    "header", ["Content-Length: 200", "Transfer-Encoding: chunked", "Transfer-Encoding : chunked"]
)
def test_request_of_ambiguous_length_is_the_last(sock: socket.socket, header: str) -> None:
    sock.sendall(post("INCR", "n", head=f"{header}\r\n") + post("INCR", "n"))

    assert read_to_end(sock).count(b"HTTP/1.") == 1


@pytest.mark.parametrize(
    "head",
    [
        "no colon\r\n",
        "A: b\r\n c\r\n",
        "A: b\rC: d\r\n",
        "A: b\r\n" * 100,
        f"A: {'b' * 70_000}\r\n",
    ],
    ids=["no colon", "folded", "lone CR", "too many", "too long"],
)
def test_request_with_malformed_headers_is_refused(
    port: HttpServer, sock: socket.socket, head: str
) -> None:
    assert exchange(sock, post("INCR", "n", head=head)) == (400, "close")
    assert do(port, "EXISTS", "n") == 0


def test_http_1_0_closes_by_default(sock: socket.socket) -> None:
    assert exchange(sock, post("INCR", "n").replace(b"HTTP/1.1", b"HTTP/1.0")) == (1, "close")


def test_blocking_pop_that_gets_an_element_closes(sock: socket.socket) -> None:
    assert exchange(sock, post("RPUSH", "jobs", "1")) == (1, "keep-alive")
    assert exchange(sock, post("BLPOP", "jobs", "0")) == (["jobs", "1"], "close")


def test_idle_connections_leave_room_for_health_checks_and_other_clients(port: HttpServer) -> None:
    service, kept = service_of(port), SLOTS_MAX + 1
    service.settings = replace(service.settings, max_clients=4 * kept)
    with ExitStack() as stack:
        socks = [stack.enter_context(connect(port))]
        for _ in range(kept):
            assert exchange(socks[-1], post("EXISTS", "k")) == (0, "keep-alive")
            socks.append(stack.enter_context(connect(port)))

        assert exchange(socks[-1], post("EXISTS", "k")) == (0, "close")
        assert [ask(port, path) for path in ("/livez", "/metrics")] == [200, 200]
        assert exchange(socks[0], post("EXISTS", "k")) == (0, "keep-alive")
    eventually(lambda: not service.http_clients_count, "all have closed")
    with connect(port) as sock:
        assert exchange(sock, post("EXISTS", "k")) == (0, "keep-alive")


def test_idle_connection_is_closed(sock: socket.socket, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base_handler, "KEEP_ALIVE_S", 0.01)

    assert exchange(sock, post("INCR", "n")) == (1, "keep-alive")
    assert not sock.recv(1)


def test_stopping_node_executes_no_more_commands(port: HttpServer, sock: socket.socket) -> None:
    assert exchange(sock, post("INCR", "n")) == (1, "keep-alive")

    service_of(port).is_stopping = True
    assert exchange(sock, post("INCR", "n")) == (503, "close")

    service_of(port).is_stopping = False
    assert do(port, "GET", "n") == "1"
