"""What a node can learn from a client's TCP socket about which replies have arrived."""

import socket
from collections.abc import Iterator
from contextlib import suppress

import pytest

from kvstore.node.feeds import client_sockets
from kvstore.node.feeds.client_sockets import (
    await_arrival,
    has_arrived,
    is_reply_lost,
    reset_on_close,
)
from raft.transport.sockets import listen
from raft.util.libc import IS_LINUX
from tests.raft.support.waits import WAIT_TIMEOUT_S

pytestmark = pytest.mark.skipif(not IS_LINUX, reason="only Linux keeps its counts after a reset")

Pair = tuple[socket.socket, socket.socket]


@pytest.fixture
def pair(monkeypatch: pytest.MonkeyPatch) -> Iterator[Pair]:
    """Yield the node's socket and the client's socket, which delays its TCP acknowledgments."""
    monkeypatch.setattr(client_sockets, "FINAL_ACK_WAIT_S", WAIT_TIMEOUT_S)
    with (
        listen("127.0.0.1", 0) as port,
        socket.create_connection(port.getsockname()) as client,
        port.accept()[0] as sock,
    ):
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
        yield sock, client


def is_lost(sock: socket.socket, later_bytes: int = 0) -> bool:
    return is_reply_lost(sock, later_bytes, was_reset=await_arrival(sock, later_bytes))


def fill(sock: socket.socket) -> int:
    """Send until the socket buffers are full, and return the number of bytes sent."""
    size_bytes = 0
    with suppress(BlockingIOError):
        while True:
            size_bytes += sock.send(bytes(65536), socket.MSG_DONTWAIT)
    return size_bytes


@pytest.mark.parametrize("ending", ["close", "reset", "half-close", "the node's shutdown"])
def test_reply_counts_as_delivered_once_it_is_read_even_if_the_tcp_ack_is_delayed(
    pair: Pair, ending: str
) -> None:
    sock, client = pair
    if ending == "half-close":
        client.shutdown(socket.SHUT_WR)
    sock.sendall(b"reply")
    assert client.recv(5) == b"reply"

    if ending == "reset":
        reset_on_close(client)
    if ending in ("close", "reset"):
        client.close()
    elif ending == "the node's shutdown":
        sock.shutdown(socket.SHUT_RDWR)

    assert not is_lost(sock)


@pytest.mark.parametrize("closes", [False, True])
def test_reply_counts_as_delivered_even_if_later_replies_are_unread(
    pair: Pair, *, closes: bool
) -> None:
    sock, client = pair
    sock.sendall(b"reply")
    later_bytes = fill(sock)
    assert client.recv(5) == b"reply"
    if closes:
        client.close()

    assert not is_lost(sock, later_bytes)


def test_reply_to_a_disconnected_client_counts_as_lost(pair: Pair) -> None:
    sock, client = pair
    client.close()
    assert sock.recv(1) == b""

    sock.sendall(b"reply")

    assert is_lost(sock)


@pytest.mark.parametrize("closes", [False, True])
def test_reply_counts_as_lost_if_the_connection_ends_before_it_is_fully_sent(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, *, closes: bool
) -> None:
    sock, client = pair
    fill(sock)
    if closes:
        client.close()
    else:
        monkeypatch.setattr(client_sockets, "FINAL_ACK_WAIT_S", 0.0)

    assert not has_arrived(sock, 0)
    assert is_lost(sock)
