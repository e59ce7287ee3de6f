"""``Link``: the connection to a client, and what it says about it. From any thread."""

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
    """Where a client comes from, and whether it is still there."""

    def __init__(self, sock: socket.socket, address: str, loop: Loop) -> None:
        self.sock = sock
        self.address = address
        # Whether it has shown one, which was checked: the TLS settings may ask for it.
        self.has_certificate = isinstance(sock, TlsSocket) and sock.has_certificate
        self._loop = loop

    # ---- Where it comes from ----

    @property
    def host(self) -> str:
        """Its own, without the port."""
        return self.address.rpartition(":")[0]

    @cached_property
    def is_local(self) -> bool:
        """Whether it comes through the file of ``--unix-socket``."""
        return self.sock.family == socket.AF_UNIX

    @property
    def source(self) -> str:
        """Its address as MONITOR shows it."""
        return f"unix:{self.host}" if self.is_local else self.address

    @cached_property
    def own_address(self) -> str:
        """The address of this node that it has reached."""
        if self.is_local:
            return self.address
        try:
            host, port = self.sock.getsockname()[:2]
            return str(Address(host, port))
        except (OSError, ValueError):  # it is gone, or no client of the network
            return ""

    @cached_property
    def is_stranger(self) -> bool:
        """Whether it comes from another host, without a certificate."""
        if self.has_certificate or self.is_local:
            return False
        try:
            there, here = self.sock.getpeername()[0], self.sock.getsockname()[0]
        except OSError:  # it is gone
            return True
        return there != here and not is_loopback(there)

    # ---- Whether it is still there ----

    def cut_off(self) -> None:
        """End the connection."""
        cut(self.sock)

    def rest(self, duration_s: float) -> bool:
        """Let the client wait for this time. False: its connection has ended meanwhile."""
        return lasts(self.sock, duration_s)

    def is_gone(self) -> bool:
        """Whether it will send no more, even if what it has sent is not read yet.

        Also if this node hears it no more, because it stops.
        """
        return sends_no_more(self.sock)

    def has_left(self) -> bool:
        """Whether it has closed its side of the connection, or all of it."""
        return has_closed(self.sock)

    def has_arrived(self) -> bool:
        """Whether all that was sent has come to its host."""
        return has_arrived(self.sock)

    def when_gone(self, call: Callable[[], None]) -> None:
        """Have ``raft-loop`` make this call as soon as it will send no more, until ``forget_end``.

        Nobody else may register its connection meanwhile.
        """

        def tell() -> None:
            self.forget_end()
            call()

        self._loop.register(self.sock.fileno(), tell, events=ENDS)

    def forget_end(self) -> None:
        """Make no such call any more."""
        self._loop.unregister(self.sock.fileno())
