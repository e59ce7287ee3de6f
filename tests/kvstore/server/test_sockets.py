"""What a node can learn from a client's socket about which replies were read."""

from __future__ import annotations

import socket
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from kvstore import client_sockets
from kvstore.client_sockets import half_close_and_detect_unread
from raft.transport.sockets import listen


@pytest.mark.parametrize(
    ("reads", "ends", "is_unread"),
    [
        (True, lambda other: other.sendall(b"more"), False),
        (True, socket.socket.close, False),
        (False, socket.socket.close, True),
    ],
    ids=["asks for more", "has read it", "has not"],
)
def test_client_that_is_disconnected_has_read_all_if_it_asks_for_more(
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
        monkeypatch.setattr(client_sockets, "time", Mock(sleep=lambda _: ends(other)))

        assert half_close_and_detect_unread(sock, 1.0) == is_unread
