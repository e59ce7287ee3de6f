"""Tests of the helpers that listen, connect and send on sockets."""

import socket

import pytest

from raft.transport.peer_auth import PeerAuth
from raft.transport.sockets import listen
from raft.util.libc import send_nonblocking_macos


def test_server_can_listen_on_an_ipv6_only_host_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Only name resolution can tell whether a host name is IPv4 or IPv6."""
    found = [(socket.AF_INET6, socket.SOCK_STREAM, 0, "", ("::1", 0, 0, 0))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)

    with listen("six.example", 0) as sock:
        assert sock.getsockname()[0] == "::1"


def test_connection_to_a_node_sets_tcp_nodelay() -> None:
    """With Nagle's algorithm, each query between nodes would be delayed by 40 ms."""
    with listen("127.0.0.1", 0) as there, PeerAuth().connect(there.getsockname(), 5) as sock:
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


def test_macos_nonblocking_send_writes_what_fits_without_blocking() -> None:
    """On macOS, ``send`` ignores MSG_DONTWAIT."""
    with (
        listen("127.0.0.1", 0) as port,
        socket.create_connection(port.getsockname()) as other,
        port.accept()[0] as sock,
    ):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 << 10)
        data = bytes(range(256)) * (64 << 10)

        sent = send_nonblocking_macos(sock, data)

        assert 0 < sent < len(data)
        with pytest.raises(BlockingIOError):
            while True:
                sent += send_nonblocking_macos(sock, data[sent:])
        assert other.recv(sent, socket.MSG_WAITALL) == data[:sent]
