"""The event loop parses long pipelines a little at a time, so that short requests go first."""

import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest.mock import Mock

import pytest

from kvstore.node.connections import connection
from kvstore.node.connections.listener import TCPServer
from kvstore.node.overload import fair_queue
from kvstore.protocol.resp import encode_request
from raft.transport.sockets import SocketReader
from tests.support.in_process.prompt_node import connect
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually

PIPELINES, DEPTH = 8, 200


@pytest.fixture
def clients(server: TCPServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[socket.socket]]:
    """Yield idle clients of a node that parses about one pipeline per event loop iteration."""
    monkeypatch.setattr(fair_queue, "QUANTUM_S", 0.0009)
    server.service.fair_queue.set_latency(0)
    with ExitStack() as stack:
        yield [stack.enter_context(connect(server)) for _ in range(PIPELINES + 1)]


@contextmanager
def in_one_iteration(server: TCPServer) -> Iterator[None]:
    """Pause the event loop, so that it reads all that is sent meanwhile in one iteration."""
    connections = server._list_connections
    eventually(lambda: all(c.state is connection.IDLE for c in connections()), "all are idle")
    has_stopped, may_go_on = threading.Event(), threading.Event()
    server.service.node.loop.call_at(0, lambda: (has_stopped.set(), may_go_on.wait(WAIT_TIMEOUT_S)))
    assert has_stopped.wait(WAIT_TIMEOUT_S)
    try:
        yield
    finally:
        may_go_on.set()


def increments(key: int, count: int = DEPTH) -> bytes:
    return encode_request([b"INCR", b"n%d" % key]) * count


def read_lines(sock: socket.socket, count: int) -> list[bytes]:
    with sock.makefile("rb") as replies:
        return [replies.readline() for _ in range(count)]


def counted(count: int) -> list[bytes]:
    return [b":%d\r\n" % number for number in range(1, count + 1)]


@pytest.mark.parametrize("value", [b"v", 5000 * b"v"], ids=["short", "long value"])
def test_single_request_does_not_wait_for_all_long_pipelines_to_be_parsed(
    server: TCPServer, clients: list[socket.socket], monkeypatch: pytest.MonkeyPatch, value: bytes
) -> None:
    *pipelines, lone = clients
    # The number of commands in each parsed input. A 0 marks the reply to the single SET.
    events: list[int] = []
    send = connection.send_nonblocking
    monkeypatch.setattr(connection, "record_arrival", lambda _, items: events.append(len(items)))
    monkeypatch.setattr(
        connection,
        "send_nonblocking",
        lambda sock, data: (data == b"+OK\r\n" and events.append(0)) or send(sock, data),
    )

    with in_one_iteration(server):
        for number, sock in enumerate(pipelines):
            sock.sendall(increments(number))
        lone.sendall(encode_request([b"SET", b"key", value]))

    assert read_lines(lone, 1) == [b"+OK\r\n"]
    assert all(read_lines(sock, DEPTH) == counted(DEPTH) for sock in pipelines)
    assert sum(events[: events.index(0)]) < PIPELINES * DEPTH / 2


def test_pipeline_is_parsed_immediately_if_no_other_client_is_active(
    server: TCPServer, clients: list[socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server.reader, "postpone", postpone := Mock(wraps=server.reader.postpone))

    for number in range(5):
        with in_one_iteration(server):
            clients[0].sendall(increments(number))
        assert read_lines(clients[0], DEPTH) == counted(DEPTH)

    assert not postpone.called


def test_requests_stay_in_order_when_a_long_pipeline_is_parsed_in_parts(
    server: TCPServer, clients: list[socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each socket read ends in the middle of a command, and the client half-closes at the end."""
    monkeypatch.setattr(server.reader, "_receiver", SocketReader(len(increments(0)) + 7))

    with in_one_iteration(server):
        for number, sock in enumerate(clients):
            sock.sendall(increments(number, 3 * DEPTH))
            sock.shutdown(socket.SHUT_WR)

    assert all(read_lines(sock, 3 * DEPTH + 1) == [*counted(3 * DEPTH), b""] for sock in clients)


def test_pipeline_sent_while_a_write_is_pending_is_parsed_off_the_event_loop(
    server: TCPServer, clients: list[socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    sock, gate = clients[0], server.service.scripts.gate
    monkeypatch.setattr(server.reader, "try_charge_parsing", lambda _: False)
    gate.close()
    sock.sendall(increments(0, 1))
    eventually(lambda: gate._deferred, "the first write waits")
    sock.sendall(increments(0))
    eventually(lambda: any(c._unparsed for c in server._list_connections()), "the rest is kept")
    gate.open()

    assert read_lines(sock, DEPTH + 1) == counted(DEPTH + 1)
