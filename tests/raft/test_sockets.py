"""Sockets: names and their addresses."""

from __future__ import annotations

import socket
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from raft import sockets
from raft.libc import send_in_steps
from raft.sockets import leaves_unread, listen
from raft.trust import Trust


def test_listen_when_the_name_has_an_address_of_ipv6_only_then_takes_that(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A name without a colon in it can be of either kind."""
    found = [(socket.AF_INET6, socket.SOCK_STREAM, 0, "", ("::1", 0, 0, 0))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)

    with listen("six.example", 0) as sock:
        assert sock.getsockname()[0] == "::1"


def test_connection_to_a_node_sends_small_messages_without_delay() -> None:
    """Else each question between nodes takes 40 ms: it has several."""
    with listen("127.0.0.1", 0) as there, Trust().connect(there.getsockname(), 5) as sock:
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


@pytest.mark.parametrize(
    ("reads", "ends", "is_unread"),
    [
        (True, lambda other: other.sendall(b"more"), False),
        (True, socket.socket.close, False),
        (False, socket.socket.close, True),
    ],
    ids=["asks for more", "has read it", "has not"],
)
def test_program_that_is_sent_away_has_read_all_if_it_asks_for_more(
    monkeypatch: pytest.MonkeyPatch,
    ends: Callable[[socket.socket], None],
    *,
    reads: bool,
    is_unread: bool,
) -> None:
    """Its next request gets a reset, as this side reads no more. That says nothing of the last reply."""
    with (
        listen("127.0.0.1", 0) as port,
        socket.create_connection(port.getsockname()) as other,
        port.accept()[0] as sock,
    ):
        sock.sendall(b"reply")
        if reads:
            assert other.recv(10) == b"reply"
        sock.shutdown(socket.SHUT_RD)
        monkeypatch.setattr(sockets, "time", Mock(sleep=lambda _: ends(other)))

        assert leaves_unread(sock, 1.0) == is_unread


def test_send_in_steps_when_nobody_reads_then_sends_what_there_is_room_for_and_does_not_wait() -> (
    None
):
    """Without a flag for that: macOS ignores it."""
    with (
        listen("127.0.0.1", 0) as port,
        socket.create_connection(port.getsockname()) as other,
        port.accept()[0] as sock,
    ):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 << 10)
        data = bytes(range(256)) * (64 << 10)

        sent = send_in_steps(sock, data)

        assert 0 < sent < len(data)
        with pytest.raises(BlockingIOError):
            while True:
                sent += send_in_steps(sock, data[sent:])
        assert other.recv(sent, socket.MSG_WAITALL) == data[:sent]
