"""``ClientSocket``: a client's address and connection status. Any thread may use it."""

import logging
import socket
from collections.abc import Callable
from functools import cached_property

from kvstore.node.access.access_control import is_loopback
from kvstore.node.feeds.client_sockets import sleep_unless_disconnected
from kvstore.settings.address import Address
from kvstore.system import keepalive
from raft.transport.event_loop import EventLoop
from raft.transport.poll import HANGUP
from raft.transport.sockets import (
    has_hung_up,
    is_closed_by_peer,
    plain_host,
    set_option,
    shutdown_socket,
)
from raft.transport.tls import TlsSocket

log = logging.getLogger(__name__)


class ClientSocket:
    """A client's socket: where it comes from, and whether it is still connected."""

    def __init__(self, sock: socket.socket, address: str, loop: EventLoop) -> None:
        self.sock = sock
        self.address = address  # A proxy may replace this with the address of the real client.
        self._peer_address = address
        # Whether this node closed the connection deliberately, as with CLIENT KILL. A proxy must
        # then pass the close on to its own client, instead of reconnecting to another node.
        self.is_closed_on_purpose = False
        self.is_closed_as_idle = False  # The only reason for that was the setting ``timeout``.
        # Whether the client presented a verified certificate, which the TLS settings may require.
        self.has_certificate = isinstance(sock, TlsSocket) and sock.has_certificate
        self._loop = loop
        self._has_logged_close = False
        self._is_probed = False

    # ---- Address ----

    @property
    def host(self) -> str:
        """The host at the other end of the socket, which may be a proxy's."""
        return self._peer_address.rpartition(":")[0]

    @property
    def origin(self) -> str:
        """The client's address for the log. Behind a proxy, the proxy's address is added."""
        is_named = self.address != self._peer_address
        return f"{self.address}/via/{self._peer_address}" if is_named else self.address

    def set_remote_client(self, address: str) -> None:
        """Record the address of the real client behind a proxy.

        That client counts as remote and without a certificate, even if the proxy is local or has
        one.
        """
        self.address, self.is_untrusted_remote = address, True

    @cached_property
    def is_unix_socket(self) -> bool:
        """Whether the client connected through ``--unix-socket``."""
        return self.sock.family == socket.AF_UNIX

    @property
    def monitor_address(self) -> str:
        """The address as MONITOR shows it."""
        return f"unix:{self.host}" if self.is_unix_socket else self.address

    @cached_property
    def local_address(self) -> str:
        """The address of this node that the client connected to."""
        if self.is_unix_socket:
            return self.address
        try:
            host, port = self.sock.getsockname()[:2]
            return str(Address(plain_host(host), port))
        except OSError, ValueError:  # disconnected, or not a network client
            return ""

    @cached_property
    def is_untrusted_remote(self) -> bool:
        """Whether the client is on another host and has no certificate."""
        if self.has_certificate or self.is_unix_socket:
            return False
        try:
            there, here = self.sock.getpeername()[0], self.sock.getsockname()[0]
        except OSError:  # disconnected
            return True
        return there != here and not is_loopback(there)

    # ---- Connection status ----

    def configure(self, timeout_s: int) -> None:
        """Set TCP_NODELAY, and make TCP give up on a host that is silent for ``timeout_s``."""
        if not self.is_unix_socket:
            set_option(self.sock, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            keepalive.keep_alive(self.sock, timeout_s)

    def disconnect(self, reason: str, *, on_purpose: bool = True) -> None:
        """Shut the connection down, and log why. The arguments are those of ``record_close``."""
        self.record_close(reason, on_purpose=on_purpose)
        shutdown_socket(self.sock)

    def disconnect_for_unread_replies(self) -> None:
        self.disconnect("it does not read, and too many replies wait")

    def record_idle_close(self) -> None:
        """Log that this node closes the connection because of the setting ``timeout``."""
        if not self.is_closed_on_purpose:
            self.record_close("it was idle for the setting timeout")
            self.is_closed_as_idle = True

    def record_close(self, reason: str, *, on_purpose: bool = True) -> None:
        """Log why this node closes the connection. Only the first reason is logged.

        ``reason`` must be a fixed text, because the log's rate limit is per text.

        ``on_purpose`` matters if the client is behind kv-proxy. If True, the proxy disconnects the
        client too. If False, the proxy may move the client to another node.
        """
        self.is_closed_on_purpose |= on_purpose
        self.is_closed_as_idle &= not on_purpose
        if not self._has_logged_close:
            self._has_logged_close = True
            # Put the reason into the format string, because the log's rate limit is per format
            # string.
            text = f"closed a client: {reason} from=%s"
            log.info(text, self.origin)

    def sleep_while_connected(self, duration_s: float) -> bool:
        """Sleep for ``duration_s``. Returns False if the connection ends meanwhile."""
        return sleep_unless_disconnected(self.sock, duration_s)

    def is_read_closed(self) -> bool:
        """Whether no more input will arrive, even if some is still unread.

        Also true if this node has stopped reading because it is shutting down.
        """
        return has_hung_up(self.sock)

    def has_peer_closed(self) -> bool:
        """Whether the client has closed or half-closed the connection."""
        return is_closed_by_peer(self.sock)

    def start_probing(self, timeout_s: int) -> None:
        """Send frequent TCP keepalives, to notice within seconds if the client's host vanishes.

        This is called for commands such as BLPOP. Probing stays on after the command, because such
        a client is usually a queue worker that will soon block again.
        """
        if not self._is_probed:
            self._is_probed = True
            keepalive.probe_often(self.sock, timeout_s)

    def stop_probing(self, timeout_s: int) -> None:
        if self._is_probed:
            self._is_probed = False
            keepalive.probe_seldom(self.sock, timeout_s)

    def is_silent(self) -> bool:
        """Return whether the client's host has stopped answering TCP probes. It may come back."""
        return keepalive.is_silent(self.sock)

    def watch_disconnect(self, call: Callable[[], None]) -> None:
        """Have the event loop call ``call`` when the client hangs up.

        ``unwatch_disconnect`` cancels this. Until then, nothing else may register the socket with
        the event loop.
        """

        def on_hangup() -> None:
            self.unwatch_disconnect()
            call()

        self._loop.register(self.sock.fileno(), on_hangup, events=HANGUP)

    def unwatch_disconnect(self) -> None:
        self._loop.unregister(self.sock.fileno())
