"""``ClientSocket``: a client's address and connection status. Any thread."""

from __future__ import annotations

import socket
from collections.abc import Callable
from functools import cached_property

from kvstore.access.access_control import is_loopback
from kvstore.settings.address import Address
from kvstore.sockets import has_arrived, lasts
from raft.transport.event_loop import Loop
from raft.transport.poll import ENDS
from raft.transport.sockets import cut, has_closed, sends_no_more
from raft.transport.tls import TlsSocket


class Link:
    """A client's socket: where it comes from, and whether it is still connected."""

    def __init__(self, sock: socket.socket, address: str, loop: Loop) -> None:
        self.sock = sock
        self.address = address
        # Whether the client presented a verified certificate, which the TLS settings may require.
        self.has_certificate = isinstance(sock, TlsSocket) and sock.has_certificate
        self._loop = loop

    # ---- Address ----

    @property
    def host(self) -> str:
        """The client's host, without the port."""
        return self.address.rpartition(":")[0]

    @cached_property
    def is_local(self) -> bool:
        """Whether the client connected through ``--unix-socket``."""
        return self.sock.family == socket.AF_UNIX

    @property
    def source(self) -> str:
        """The address as MONITOR shows it."""
        return f"unix:{self.host}" if self.is_local else self.address

    @cached_property
    def own_address(self) -> str:
        """The address of this node that the client connected to."""
        if self.is_local:
            return self.address
        try:
            host, port = self.sock.getsockname()[:2]
            return str(Address(host, port))
        except (OSError, ValueError):  # disconnected, or not a network client
            return ""

    @cached_property
    def is_stranger(self) -> bool:
        """Whether the client is on another host and has no certificate."""
        if self.has_certificate or self.is_local:
            return False
        try:
            there, here = self.sock.getpeername()[0], self.sock.getsockname()[0]
        except OSError:  # disconnected
            return True
        return there != here and not is_loopback(there)

    # ---- Connection status ----

    def cut_off(self) -> None:
        cut(self.sock)

    def rest(self, duration_s: float) -> bool:
        """Sleep for ``duration_s``. Returns False if the connection ends meanwhile."""
        return lasts(self.sock, duration_s)

    def is_gone(self) -> bool:
        """Whether no more input will arrive, even if some is still unread.

        Also true if this node has stopped reading because it is shutting down.
        """
        return sends_no_more(self.sock)

    def has_left(self) -> bool:
        """Whether the client has closed or half-closed the connection."""
        return has_closed(self.sock)

    def has_arrived(self) -> bool:
        """Whether the client's host has acknowledged everything sent."""
        return has_arrived(self.sock)

    def when_gone(self, call: Callable[[], None]) -> None:
        """Have the event loop call ``call`` once no more input will arrive, until ``unwatch_disconnect``.

        Nothing else may register the socket meanwhile.
        """

        def tell() -> None:
            self.forget_end()
            call()

        self._loop.register(self.sock.fileno(), tell, events=ENDS)

    def forget_end(self) -> None:
        self._loop.unregister(self.sock.fileno())
