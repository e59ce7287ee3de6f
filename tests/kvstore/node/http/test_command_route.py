"""POST /command treats its caller like any other client. The server runs in this process."""

import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from http.client import HTTPResponse
from unittest.mock import Mock

import pytest

from kvstore.node.access.users import new_user, with_rules
from kvstore.node.connections.connection_limit import SLOTS_MAX
from kvstore.node.feeds.client_sockets import reset_on_close
from kvstore.node.http import command_route
from kvstore.node.http.server import HttpServer
from kvstore.node.service.service import Service
from kvstore.store.state.system_keys import USER
from tests.kvstore.node.http.test_access import answer, ask, http_port, login
from tests.raft.support.clock import SteppedClock
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually
from tests.support.states import write


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpServer]:
    with http_port(tmp_path_factory.mktemp("node")) as port:
        yield port


def service_of(port: HttpServer) -> Service:
    assert port.service is not None
    return port.service


def clock_of(port: HttpServer) -> SteppedClock:
    assert isinstance(port.clock, SteppedClock)
    return port.clock


def begin(port: HttpServer, *args: str, head: str = "") -> socket.socket:
    """Send a command over HTTP, and return the connection without reading the response."""
    body = json.dumps(args)
    sock = socket.create_connection(port.socket.getsockname(), timeout=WAIT_TIMEOUT_S)
    sock.sendall(
        f"POST /command HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(body)}\r\n{head}\r\n{body}".encode()
    )
    return sock


def wait(port: HttpServer, *args: str, head: str = "") -> socket.socket:
    """Send a blocking command over HTTP, and return the connection once the client is blocked."""
    clients = service_of(port).clients
    known = set(clients)
    sock = begin(port, *args, head=head)

    def waits() -> bool:
        new = [clients[each] for each in [*clients] if each not in known]
        return any(each.blocked and each.blocked.wait_entries for each in new)

    eventually(waits, "it waits")
    return sock


def value(sock: socket.socket) -> object:
    """Read a successful response, close the connection, and return the command's value."""
    with closing(sock), HTTPResponse(sock) as response:
        response.begin()
        assert response.status == 200
        fields = json.loads(response.read())
        assert fields["status"] == "OK"
        return fields["value"]


def do(port: HttpServer, *args: str) -> object:
    return value(begin(port, *args))


@pytest.mark.slow
def test_slow_http_reader_gets_a_large_value_whole_without_blocking_others(
    port: HttpServer,
) -> None:
    """GETDEL has already deleted the value, so a truncated response would lose it for good."""
    text = "\udcff2345678" * 1_000_000  # more than the socket buffers hold
    stored = text.encode("utf-8", "surrogateescape")
    assert write(service_of(port).store, b"SET", b"long", stored)
    sock = begin(port, "GETDEL", "long")
    sock.recv(1, socket.MSG_PEEK)

    assert do(port, "SET", "other", "1") == "OK"
    assert do(port, "EXISTS", "long") == 0

    assert value(sock) == text


def test_http_blpop_element_is_requeued_if_the_response_cannot_be_sent(
    port: HttpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert do(port, "RPUSH", "jobs1", "1") == 1
    with monkeypatch.context() as patch:
        patch.setattr(command_route, "_send_reply", Mock(side_effect=BrokenPipeError))
        with closing(begin(port, "BLPOP", "jobs1", "0")) as sock:
            assert not sock.recv(1)

    clock_of(port).advance_until(lambda: do(port, "EXISTS", "jobs1"), "the element is back")
    assert do(port, "LPOP", "jobs1") == "1"


def test_http_blpop_takes_no_element_after_its_client_disconnects(port: HttpServer) -> None:
    wait(port, "BLPOP", "jobs2", "0").close()
    eventually(lambda: not service_of(port).clients, "the wait has ended")
    assert do(port, "RPUSH", "jobs2", "1") == 1
    assert do(port, "LLEN", "jobs2") == 1


@pytest.mark.parametrize("resets", [False, True])
def test_element_delivered_by_blpop_over_http_is_not_requeued(
    port: HttpServer, *, resets: bool
) -> None:
    sock = wait(port, "BLPOP", "jobs3", "0")
    if resets:
        reset_on_close(sock)
    assert do(port, "RPUSH", "jobs3", "1") == 1
    assert value(sock) == ["jobs3", "1"]
    service = service_of(port)
    service.clock.advance_until(
        lambda: not service.store.deliveries, "it is known that it was read", step_s=0.001
    )
    assert do(port, "EXISTS", "jobs3") == 0


@pytest.mark.slow
def test_http_blpop_is_disconnected_when_its_user_is_deleted(port: HttpServer) -> None:
    service = service_of(port)
    ann = with_rules(new_user("ann"), b"on >pw ~* +@all".split())
    write(service.store, b"SYSTEM", USER + b"ann", b"0", ann.text.encode())
    code = login("pw", "ann")["Authorization"]
    sock = wait(port, "BLPOP", "jobs4", "0", head=f"Authorization: {code}\r\n")

    version = b"%d" % service.store.system_version(USER + b"ann")
    assert write(service.store, b"SYSTEM", USER + b"ann", version, b"")
    service.on_acl_change()

    assert not sock.recv(1), "the connection has ended"
    assert do(port, "RPUSH", "jobs4", "1") == 1
    assert do(port, "LLEN", "jobs4") == 1


@pytest.mark.slow
def test_liveness_probe_is_answered_while_blocked_http_clients_fill_maxclients(
    port: HttpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A blocked HTTP client counts toward --max-clients, and gives up its HTTP connection slot."""
    with ExitStack() as stack:
        for _ in range(SLOTS_MAX + 1):
            stack.enter_context(begin(port, "BLPOP", "none", "0"))
        clients = service_of(port).clients
        eventually(lambda: len(clients) == SLOTS_MAX + 1, "all of them wait")
        assert ask(port, "/livez") == 200

        full = replace(port.settings, max_clients=SLOTS_MAX + 1)
        monkeypatch.setattr(service_of(port), "settings", full)
        assert answer(port, "/command", '["SET", "late", "1"]') == (
            503,
            "max number of clients reached\n",
        )
        assert do(port, "CONFIG", "GET", "maxclients") == ["maxclients", str(SLOTS_MAX + 1)]
        assert ask(port, "/livez") == 200
    eventually(lambda: not clients, "they have gone")
    assert do(port, "EXISTS", "late") == 0


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["GET"], "wrong number of arguments for 'get' command"),
        (["NONSENSE"], "unknown command 'NONSENSE', with args beginning with: "),
        (["EXPIRE", "k", "soon"], "value is not an integer or out of range"),
    ],
)
def test_invalid_http_command_gets_the_same_error_as_over_resp(
    port: HttpServer, args: list[str], message: str
) -> None:
    status, text = answer(port, "/command", json.dumps(args))
    assert status == 200
    assert json.loads(text) == {"status": "ERROR", "code": "BAD_REQUEST", "message": message}


@pytest.mark.parametrize(
    ("body", "content_type", "status", "advice"),
    [
        (None, "", 405, "with POST"),
        ('["GET", "k"]', "text/plain", 415, "Content-Type: application/json"),
        (" " * 1_000_000, "application/json", 413, "under 1 MB"),
        ("GET k", "application/json", 400, "(char 0). Send a JSON list of strings"),
        ('["EXPIRE", "k", 60]', "application/json", 400, '["EXPIRE", "city", "60"]'),
        ('["PING"]', "application/json", 400, "PING is not available over HTTP"),
    ],
    ids=["GET", "content type", "too long", "not JSON", "number", "not about keys"],
)
def test_refused_http_command_says_what_to_change(
    port: HttpServer, body: str | None, content_type: str, status: int, advice: str
) -> None:
    found, text = answer(port, "/command", body, {"Content-Type": content_type})

    assert found == status
    assert advice in text


@pytest.mark.parametrize("query", ["db=3", "database="])
def test_http_command_never_falls_back_to_database_0(port: HttpServer, query: str) -> None:
    json_type = {"Content-Type": "application/json"}

    assert answer(port, f"/command?{query}", '["SET", "k", "v"]', json_type)[0] == 400


def test_http_client_gets_its_response_despite_unread_request_bytes(
    port: HttpServer,
) -> None:
    """Closing a socket with unread bytes sends a reset, which can discard the response."""
    assert ask(port, "/command", " " * 2_000_000) == 413
    sock = begin(port, "SET", "k", "1")
    sock.sendall(b"POST /command HTTP/1.1\r\n" + b"x" * 100_000)
    assert value(sock) == "OK"


@pytest.mark.slow
def test_http_command_supports_expect_100_continue(port: HttpServer) -> None:
    with socket.create_connection(port.socket.getsockname(), timeout=WAIT_TIMEOUT_S) as sock:
        sock.sendall(
            b"POST /command HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
            b"Content-Length: 14\r\nExpect: 100-continue\r\n\r\n"
        )
        assert sock.recv(100) == b"HTTP/1.1 100 Continue\r\n\r\n"
        sock.sendall(b'["LLEN", "no"]')
        assert value(sock) == 0


@pytest.mark.parametrize(("name", "is_use"), [("GET", True), ("EXISTS", False)])
def test_read_over_http_counts_as_a_use_of_the_key(
    port: HttpServer, name: str, is_use: bool
) -> None:
    with closing(begin(port, name, f"used by {name}")) as sock:
        HTTPResponse(sock).begin()

    uses = service_of(port).machine.key_access
    other, used = uses.eviction_ranks(0, {b"other": 0, f"used by {name}".encode(): 0}, 1000)
    assert (used > other) == is_use
