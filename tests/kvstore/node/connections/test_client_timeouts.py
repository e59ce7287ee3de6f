"""A node enforces each client's timeouts without periodically visiting idle clients."""

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace

import pytest

from kvstore.node.client_state.client import Client, local_clients
from kvstore.node.connections.client_timeouts import IdleQueue
from kvstore.node.connections.listener import TCPServer
from kvstore.node.server_commands.top.node_activity import _summarize
from kvstore.node.service.health_report import _client_load
from kvstore.protocol.resp import encode_request
from kvstore.protocol.timeouts import CLIENT_CHECK_INTERVAL_S, STALL_S
from kvstore.settings.buffer_limits import BufferLimit
from tests.raft.support.clock import SteppedClock
from tests.raft.support.waits import eventually
from tests.support.in_process.prompt_node import blocked, connect

TIMEOUT_S = 100


class Crowd:
    def __init__(self, server: TCPServer, clock: SteppedClock, stack: ExitStack) -> None:
        self._server, self._clock, self._stack = server, clock, stack

    def connect(self, *requests: str) -> socket.socket:
        sock = self._stack.enter_context(connect(self._server))
        for request in requests:
            call(sock, request)
        return sock

    def rest(self) -> None:
        """Wait until all requests have finished and the node counts no client as active."""
        connections = self._server._list_connections
        eventually(lambda: all(each.is_at_rest for each in connections()), "all are at rest")

        def is_nobody_active() -> bool:
            self._clock.advance(CLIENT_CHECK_INTERVAL_S)
            return not self._server.service.active_clients.ids()

        eventually(is_nobody_active, "no client is active")


@pytest.fixture
def crowd(server: TCPServer, clock: SteppedClock) -> Iterator[Crowd]:
    with ExitStack() as stack:
        yield Crowd(server, clock, stack)


def send(sock: socket.socket, request: str) -> None:
    sock.sendall(encode_request(request.encode().split()))


def call(sock: socket.socket, request: str) -> bytes:
    send(sock, request)
    return sock.recv(1 << 20)


def configure(server: TCPServer, **fields: object) -> None:
    server.service.apply_settings(replace(server.service.settings, **fields))


def record_visits(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """Return a set that collects the id of each ``Client`` whose attributes are read."""
    visited: set[int] = set()

    def read(client: Client, name: str) -> object:
        visited.add(object.__getattribute__(client, "id"))
        return object.__getattribute__(client, name)

    monkeypatch.setattr(Client, "__getattribute__", read, raising=False)
    return visited


OCCASIONS: dict[str, Callable[[TCPServer, SteppedClock], object]] = {
    "tick": lambda _, clock: clock.advance(CLIENT_CHECK_INTERVAL_S),
    "sample of the load": lambda server, _: [*server.cron._current_work()],
    "health check": lambda server, _: _client_load(server.service),
    "TOP": lambda server, _: _summarize(server.service),
    "tick without a primary": lambda server, _: server.service.disconnect_waiting_clients(),
    "new connection": lambda server, _: connect(server).close(),
}


@pytest.mark.parametrize("occasion", OCCASIONS)
def test_periodic_checks_do_no_work_for_idle_clients(
    server: TCPServer,
    clock: SteppedClock,
    crowd: Crowd,
    monkeypatch: pytest.MonkeyPatch,
    occasion: str,
) -> None:
    """The settings turn on the checks for maxclients, idle timeouts and output buffer limits."""
    limits = {**server.service.settings.buffer_limits, "pubsub": BufferLimit(0, 1000, 60)}
    configure(server, max_clients=11, idle_s_max=10**6, buffer_limits=limits)
    for _ in range(10):
        crowd.connect("SET k v")
    crowd.rest()
    idle_ids, visited = {*server.service.clients}, record_visits(monkeypatch)

    OCCASIONS[occasion](server, clock)

    assert not visited & idle_ids


def test_timeout_check_does_no_work_for_subscribers_or_blocked_clients(
    server: TCPServer, clock: SteppedClock, crowd: Crowd, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure(server, idle_s_max=TIMEOUT_S)
    crowd.connect("SUBSCRIBE news")
    send(crowd.connect(), "BLPOP jobs 0")
    eventually(lambda: blocked(server) == 1, "the client waits")
    crowd.rest()
    clock.advance(2 * TIMEOUT_S)
    visited = record_visits(monkeypatch)

    clock.advance(CLIENT_CHECK_INTERVAL_S)

    assert not visited
    assert len(server.service.clients) == 2


def test_periodic_check_of_blocked_clients_skips_a_client_already_served(
    server: TCPServer, clock: SteppedClock, crowd: Crowd, monkeypatch: pytest.MonkeyPatch
) -> None:
    crowd.connect("RPUSH jobs job", "BLPOP jobs 0")
    crowd.rest()
    visited = record_visits(monkeypatch)

    clock.advance(CLIENT_CHECK_INTERVAL_S)

    assert not visited


def test_enabling_the_idle_timeout_closes_an_already_idle_client(
    server: TCPServer, clock: SteppedClock, crowd: Crowd
) -> None:
    sock = crowd.connect()
    crowd.rest()
    (client,) = server.service.clients.values()
    clock.advance(TIMEOUT_S)

    configure(server, idle_s_max=TIMEOUT_S)
    clock.advance(CLIENT_CHECK_INTERVAL_S)

    assert client.socket.is_closed_on_purpose
    assert sock.recv(1) == b""


def test_idle_timeout_counts_from_the_last_request(
    server: TCPServer, clock: SteppedClock, crowd: Crowd
) -> None:
    sock = crowd.connect()
    crowd.rest()
    clock.advance(TIMEOUT_S)
    call(sock, "PING")
    crowd.rest()
    (client,) = server.service.clients.values()
    configure(server, idle_s_max=TIMEOUT_S)

    clock.advance(client.last_request.at_s + TIMEOUT_S - 1 - clock.now_s())
    assert not client.socket.is_read_closed()

    clock.advance(2)
    assert sock.recv(1) == b""


def test_idle_timeout_applies_again_after_unsubscribe(
    server: TCPServer, clock: SteppedClock, crowd: Crowd
) -> None:
    sock = crowd.connect()
    crowd.rest()
    call(sock, "SUBSCRIBE news")
    crowd.rest()
    configure(server, idle_s_max=TIMEOUT_S)
    clock.advance(2 * TIMEOUT_S)
    configure(server, idle_s_max=0)
    assert b"unsubscribe" in call(sock, "UNSUBSCRIBE")
    crowd.rest()

    configure(server, idle_s_max=TIMEOUT_S)
    clock.advance(2 * TIMEOUT_S)

    assert sock.recv(1) == b""


def test_idle_timeout_applies_again_after_a_blocking_pop(
    server: TCPServer, clock: SteppedClock, crowd: Crowd
) -> None:
    """The client sends nothing after BLPOP returns, so unblocking must re-arm its timeout."""
    sock = crowd.connect()
    send(sock, "BLPOP jobs 0")
    eventually(lambda: blocked(server) == 1, "the client waits")
    crowd.rest()
    configure(server, idle_s_max=TIMEOUT_S)
    clock.advance(2 * TIMEOUT_S)
    (client,) = server.service.clients.values()
    configure(server, idle_s_max=0)
    crowd.connect("RPUSH jobs job")
    assert b"job" in sock.recv(100)
    crowd.rest()

    configure(server, idle_s_max=TIMEOUT_S)
    clock.advance(2 * TIMEOUT_S)

    assert client.socket.is_closed_on_purpose


def test_client_that_stalls_in_the_middle_of_a_request_is_disconnected(
    server: TCPServer, clock: SteppedClock, crowd: Crowd
) -> None:
    sock = crowd.connect()
    crowd.rest()
    sock.sendall(encode_request([b"SET", b"k", bytes(1000)])[:500])
    eventually(server.service.active_clients.ids, "the request has begun")

    clock.advance(CLIENT_CHECK_INTERVAL_S)
    clock.advance(STALL_S)

    assert sock.recv(1) == b""


def test_node_without_a_primary_disconnects_idle_subscribers(
    server: TCPServer, crowd: Crowd
) -> None:
    sock = crowd.connect("SUBSCRIBE news")
    crowd.rest()

    server.service.disconnect_waiting_clients(is_sure=False)
    sock.sendall(b"PING\r\n")
    assert b"pong" in sock.recv(100), "a short outage only delays its messages"
    crowd.rest()
    server.service.disconnect_waiting_clients(is_sure=True)

    assert sock.recv(1) == b""


def test_idle_subscriber_over_its_soft_output_buffer_limit_is_disconnected(
    server: TCPServer, clock: SteppedClock, crowd: Crowd
) -> None:
    limits = {**server.service.settings.buffer_limits, "pubsub": BufferLimit(0, 1000, 60)}
    configure(server, buffer_limits=limits)
    crowd.connect("SUBSCRIBE news")
    crowd.rest()
    (client,) = local_clients(server.service).values()
    client.push(bytes(20 << 20))  # more than the socket buffers hold

    clock.advance(CLIENT_CHECK_INTERVAL_S)
    clock.advance(61)

    eventually(lambda: not server.service.clients, "the subscriber is closed")
    eventually(lambda: not server.service.replies.backlogged, "its buffer is forgotten")


def test_activity_report_shows_the_new_name_of_a_renamed_client(
    server: TCPServer, crowd: Crowd
) -> None:
    renamed, _ = crowd.connect("CLIENT SETNAME old"), crowd.connect("CLIENT SETNAME old")
    crowd.rest()

    call(renamed, "CLIENT SETNAME new")

    assert sorted(_summarize(server.service)["connections"]) == [
        ("127.0.0.1", "new", "default", 1),
        ("127.0.0.1", "old", "default", 1),
    ]


def test_node_keeps_no_record_of_a_disconnected_idle_client(
    server: TCPServer, crowd: Crowd
) -> None:
    sock = crowd.connect()
    crowd.rest()

    sock.close()
    eventually(lambda: not server._connections, "the connection is closed")
    crowd.rest()

    assert server.service.active_clients.busiest_host() is None
    assert not server.service.active_clients.group_sizes()
    assert not server.cron._timeouts._idle.take_older_than(float("inf"))


def test_idle_timeout_selects_only_clients_that_have_been_idle_long_enough() -> None:
    queue = IdleQueue()
    for client_id, at_s in (1, 30.0), (2, 10.0), (3, 10.0), (4, 20.0), (2, 40.0):
        queue.add(client_id, at_s)
    queue.discard(3)

    assert queue.take_older_than(30.0) == [2, 4]
    assert queue.take_older_than(50.0) == [1]
