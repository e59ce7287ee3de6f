"""The route that each kind of client and command takes, and when admission may be skipped."""

import socket
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvstore.errors import NoSpaceError
from kvstore.node.access.users import default_user, parse_stored_user
from kvstore.node.client_state.client import Client
from kvstore.node.connections.connection import ClientConnection
from kvstore.node.connections.listener import TCPServer
from kvstore.node.execution.admission import CONDITIONS, Condition, Shortcut
from kvstore.node.execution.pipeline import REQUEST_COMMANDS_MAX
from kvstore.node.execution.routing import Route, choose_route
from kvstore.protocol.resp import encode_request
from kvstore.store.state.transactions import CommandQueue
from raft.core.limits import STEP_ITEM_BYTES_MAX

COMMANDS = ("SET k v", "GET k", "INCR n", "BLPOP q 0", "EVAL return 0", "KEYS *", "PING", "NOSUCH")
ROUTES = {
    "ordinary":          (Route.FAST_PATH, Route.FAST_PATH, Route.SIMPLE,   Route.ADMITTED, Route.ADMITTED, Route.THREAD, Route.LOCAL,  Route.LOCAL),
    "in database 1":     (Route.FAST_PATH, Route.FAST_PATH, Route.SIMPLE,   Route.ADMITTED, Route.ADMITTED, Route.THREAD, Route.LOCAL,  Route.LOCAL),
    "plain text":        (Route.SIMPLE,    Route.SIMPLE,    Route.SIMPLE,   Route.THREAD,   Route.LOCAL,    Route.THREAD, Route.LOCAL,  Route.LOCAL),
    "restricted by ACL": (Route.ADMITTED,  Route.ADMITTED,  Route.LOCAL,    Route.LOCAL,    Route.ADMITTED, Route.THREAD, Route.LOCAL,  Route.LOCAL),
    "not logged in":     (Route.LOCAL,     Route.LOCAL,     Route.LOCAL,    Route.LOCAL,    Route.LOCAL,    Route.LOCAL,  Route.LOCAL,  Route.LOCAL),
    "after MULTI":       (Route.LOCAL,     Route.LOCAL,     Route.LOCAL,    Route.LOCAL,    Route.LOCAL,    Route.LOCAL,  Route.LOCAL,  Route.LOCAL),
    "stale reads":       (Route.FAST_PATH, Route.THREAD,    Route.SIMPLE,   Route.ADMITTED, Route.ADMITTED, Route.THREAD, Route.LOCAL,  Route.LOCAL),
    "tracking":          (Route.FAST_PATH, Route.FAST_PATH, Route.SIMPLE,   Route.THREAD,   Route.ADMITTED, Route.THREAD, Route.THREAD, Route.THREAD),
    "tracking NOLOOP":   (Route.THREAD,    Route.THREAD,    Route.THREAD,   Route.THREAD,   Route.THREAD,   Route.THREAD, Route.THREAD, Route.THREAD),
    "closing":           (Route.THREAD,    Route.THREAD,    Route.THREAD,   Route.THREAD,   Route.THREAD,   Route.THREAD, Route.THREAD, Route.THREAD),
    "writes paused":     (Route.THREAD,    Route.THREAD,    Route.THREAD,   Route.THREAD,   Route.THREAD,   Route.THREAD, Route.LOCAL,  Route.LOCAL),
    "disk full":         (Route.LOCAL,     Route.FAST_PATH, Route.LOCAL,    Route.ADMITTED, Route.ADMITTED, Route.THREAD, Route.LOCAL,  Route.LOCAL),
}  # fmt: skip


@pytest.fixture
def connection(server: TCPServer) -> Iterator[ClientConnection]:
    """A connection that the server does not read from, of a client without ACL restrictions."""
    with socket.socket() as sock:
        made = ClientConnection(sock, "a test", server.service, server.reader, Mock(), Mock())
        made.client.wire_protocol, made.client.user = "resp", default_user()
        made._parser.feed(encode_request([b"PING"]))  # The first request tells it the protocol.
        made._parser.take()
        yield made


def become(client: Client, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    service = client.service
    match kind:
        case "in database 1":
            client.database = 1
        case "plain text":
            client.wire_protocol = "lines"
        case "restricted by ACL":
            client.user = parse_stored_user("app", "on ~k +@all")
        case "not logged in":
            client.user = None
        case "after MULTI":
            client.queue = CommandQueue(0, service.store.databases.check)
        case "stale reads":
            monkeypatch.setattr(Client, "allows_stale_reads", True)
            client.is_readonly = True
        case "tracking" | "tracking NOLOOP":
            client.cache = Mock(mode=SimpleNamespace(no_loop="NOLOOP" in kind))
        case "closing":
            client.drain()
        case "writes paused":
            service.pause_clients(60_000, only_writes=True)
        case "disk full":
            monkeypatch.setattr(service, "write_rejection", lambda: NoSpaceError("full"))


def route(connection: ClientConnection, *lines: str) -> object:
    """Return the route of commands that arrive together, parsed as the connection would."""
    client, argvs = connection.client, [line.encode().split() for line in lines]
    received = client.wire_protocol == "resp" and connection._parser.parse_resp_fast_path(
        b"".join(map(encode_request, argvs))
    )
    connection.items = []
    return choose_route(connection, received or argvs, Shortcut(client.service))[0]


@pytest.mark.parametrize("kind", ROUTES)
def test_each_kind_of_client_and_command_is_routed_to_the_expected_handler(
    connection: ClientConnection, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    become(connection.client, kind, monkeypatch)

    found = {command: route(connection, command) for command in COMMANDS}

    assert found == dict(zip(COMMANDS, ROUTES[kind], strict=True))


@pytest.mark.parametrize(
    ("lines", "wanted", "left_count"),
    [
        (["SET a 1", "SET b 2"], Route.FAST_PATH, 0),
        (["SET a 1", "INCR n"], Route.SIMPLE, 0),
        (["SET a 1", "GET a"], Route.SIMPLE, 0),
        (["SET a 1", "GET a", "MULTI", "INCR n", "EXEC"], Route.ADMITTED, 0),
        (["MULTI", "INCR n", "EXEC"], Route.ADMITTED, 0),
        (["MULTI", "INCR n", "EXPIRE n 9", "EXEC"] * 2, Route.SIMPLE, 0),
        (["MULTI", "INCR n", "GET n", "EXEC", "MULTI", "INCR n"], Route.SIMPLE, 2),
        (["MULTI", "INCR n", "GET n", "EXEC", "INCR n"], Route.ADMITTED, 0),
        (["MULTI", "GET n", "GET n", "EXEC"], Route.ADMITTED, 0),
        (["WATCH k", "GET k"], Route.ADMITTED, 1),
        (["MULTI", "INCR n"], Route.LOCAL, 2),
        (["PING", "GET k"], Route.LOCAL, 2),
        (["SUBSCRIBE news", "PING", "UNSUBSCRIBE", "GET k"], Route.SUBSCRIPTION, 1),
        ([f"PSUBSCRIBE {'?' * 4000}"], Route.THREAD, 1),
        (["MONITOR"], Route.THREAD, 1),
        (["WAIT 1 0"], Route.THREAD, 1),
        (["GET k"] * (REQUEST_COMMANDS_MAX + 1), Route.THREAD, REQUEST_COMMANDS_MAX + 1),
        ([f"EVAL {'-' * STEP_ITEM_BYTES_MAX} 0"], Route.THREAD, 1),
    ],
)
def test_first_commands_of_a_pipeline_decide_which_thread_runs_it(
    connection: ClientConnection, lines: list[str], wanted: object, left_count: int
) -> None:
    assert route(connection, *lines) is wanted
    assert len(connection.items) == left_count


@pytest.mark.parametrize(
    ("applies_to", "options", "open_kinds"),
    [
        (lambda spec: spec.name == "HSET", {}, ["read"]),
        (lambda spec: spec.name == "GET", {}, ["write"]),
        (lambda spec: spec.name == "EVAL", {}, ["read", "write"]),
        (lambda spec: True, {"node_passes": lambda service: True}, ["read", "write"]),
        (lambda spec: True, {"node_passes": lambda service: False}, []),
        (lambda spec: True, {"client_passes": lambda client: False}, []),
    ],
)
def test_optimized_reads_and_writes_cannot_skip_a_precondition(
    connection: ClientConnection,
    applies_to: Callable[..., bool],
    options: dict[str, Callable[..., bool]],
    open_kinds: list[str],
) -> None:
    client = connection.client
    shortcut = Shortcut(client.service, [*CONDITIONS, Condition(applies_to, Mock(), **options)])

    kinds = ("read", "write") if shortcut.is_open_for_client(client) else ()

    assert [kind for kind in kinds if shortcut.is_open_for_kind(kind)] == open_kinds
