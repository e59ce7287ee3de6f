"""Socket helpers: listening, dialling, detecting dead connections, and non-blocking I/O.

Peer connections use these, and so can an application that serves clients. No thread belongs to this
module.
"""

import contextlib
import errno
import math
import os
import select
import socket
from ipaddress import ip_address
from typing import Any, Final, Protocol

from raft.transport.tls import TlsSocket
from raft.util.libc import DONT_WAIT, IS_LINUX, ReceiveBuffer, send_without_blocking

ACCEPT_TIMEOUT_S = 0.5
# How many connections may wait to be accepted. Python's default of 128 is too low for a burst, such
# as the workers of a reloaded web server. The kernel caps the value at net.core.somaxconn.
LISTEN_BACKLOG = 4096
# One non-blocking send encrypts about this much at most. That holds the event loop for half a
# millisecond.
TLS_SEND_BYTES_MAX: Final = 512 * 1024
# The socket option that returns a connection's TCP state in its first byte, and the value for an
# established connection. See tcp_info in tcp(7), and tcp_connection_info in netinet/tcp.h of macOS.
TCP_INFO, ESTABLISHED = (socket.TCP_INFO, 1) if IS_LINUX else (0x106, 4)
KEEP_IDLE = socket.TCP_KEEPIDLE if IS_LINUX else 0x10  # TCP_KEEPALIVE of macOS
# TCP_RXT_CONNDROPTIME, the macOS equivalent of TCP_USER_TIMEOUT. Its unit is seconds, not
# milliseconds.
_DROP_TIME = 0x80

# ---- What a kernel may not offer ---------------------------------------------------------------


def set_option(sock: socket.socket, level: int, option: int, value: int | bytes) -> None:
    """Set a socket option if the kernel has it. Emulators and sandboxes lack some."""
    with contextlib.suppress(OSError):
        sock.setsockopt(level, option, value)


def tcp_state(sock: socket.socket) -> int | None:
    """Return the kernel's number for the TCP state, such as ESTABLISHED; None if unknown."""
    try:
        return sock.getsockopt(socket.IPPROTO_TCP, TCP_INFO, 1)[0]
    except OSError, IndexError:
        return None


# ---- Listening ---------------------------------------------------------------------------------


class ListeningSocket(Protocol):
    """The methods of a listening socket that a node uses."""

    def accept(self) -> tuple[socket.socket, Any]: ...

    def getsockname(self) -> Any: ...

    def shutdown(self, how: int, /) -> None: ...

    def close(self) -> None: ...


class Transport(Protocol):
    """How nodes listen and connect: over TCP, or over an in-memory network in tests.

    See ``TCP`` below, and ``raft/testing.py``.
    """

    def listen(self, host: str, port: int) -> ListeningSocket:
        """Open a listening socket. Raises AddressError."""

    def dial(self, address: tuple[str, int], timeout_s: float) -> socket.socket:
        """Connect. Raises OSError; ConnectionRefusedError only if nobody listens there."""


class AddressError(Exception):
    """Listening on this address failed; the message says why."""


class AddressNotAvailableError(AddressError):
    """This host lacks the address or can't resolve the name. During boot that may be temporary."""


class PortTakenError(AddressError):
    """Another socket has the port. Its process may be about to exit."""

    def __init__(self, text: str, port: int) -> None:
        super().__init__(text)
        self.port = port


def bind(host: str, port: int) -> socket.socket:
    """A socket that is bound to the address and does not listen yet. Raises AddressError."""
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except socket.gaierror as error:
        text = f"can't listen on {host}: no address is known for that name ({error.strerror})"
        raise AddressNotAvailableError(text) from error
    # A name such as localhost may have both IPv4 and IPv6 addresses. People then expect IPv4.
    family, _, _, _, address = min(found, key=lambda each: each[0] != socket.AF_INET)
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        set_option(sock, socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            # "::" then takes IPv4 connections as well, on hosts that can do that.
            set_option(sock, socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sock.bind(address)
    except OSError as error:
        sock.close()
        raise _address_error(host, port, error) from error
    return sock


def listen(host: str, port: int) -> socket.socket:
    """A socket that listens on the address. Raises AddressError."""
    sock = bind(host, port)
    try:
        sock.listen(LISTEN_BACKLOG)
    except OSError as error:  # two sockets can bind the same port, but only one can listen
        sock.close()
        raise _address_error(host, port, error) from error
    return sock


def is_beyond_loopback(host: str) -> bool:
    """Whether other machines may reach a socket on ``host``. False if the name has no address."""
    try:
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except socket.gaierror:
        return False
    return not all(ip_address(plain_host(str(each[4][0]))).is_loopback for each in found)


def plain_host(host: str) -> str:
    """Return ``host`` without the IPv6 prefix that a dual-stack socket adds to IPv4 addresses.

    For example, ``::ffff:10.0.0.1`` becomes ``10.0.0.1``.
    """
    return host.removeprefix("::ffff:") if "." in host else host


def _address_error(host: str, port: int, error: OSError) -> AddressError:
    text = f"can't listen on {host}:{port}: "
    if error.errno == errno.EADDRINUSE:
        return PortTakenError(f"{text}the port is in use", port)
    if error.errno == errno.EADDRNOTAVAIL:
        return AddressNotAvailableError(f"{text}this host does not have that address")
    return AddressError(f"{text}{error.strerror}")


# ---- The life of a connection ------------------------------------------------------------------


def dial(address: tuple[str, int], timeout_s: float) -> socket.socket:
    """Connect to ``address`` with TCP_NODELAY set. Raises OSError.

    Without that option, the system holds a second small message back until the first is
    acknowledged, which can take 40 ms.
    """
    sock = socket.create_connection(address, timeout_s)
    set_option(sock, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


class _Tcp:
    """The transport between machines."""

    dial = staticmethod(dial)

    def listen(self, host: str, port: int) -> ListeningSocket:
        sock = listen(host, port)
        if not IS_LINUX:
            # On other systems, shutdown does not interrupt accept, so accept needs a timeout.
            sock.settimeout(ACCEPT_TIMEOUT_S)
        return sock


TCP: Final[Transport] = _Tcp()


def configure_socket(sock: socket.socket, silence_s: float) -> None:
    """Set TCP_NODELAY, and time out once the other host is silent for ``silence_s``.

    On Linux, the timeout also applies to a host that is reachable but reads nothing.
    """
    if sock.family == socket.AF_UNIX:
        return  # not needed: a Unix socket has no Nagle delay, and its peer can't vanish unnoticed
    set_option(sock, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    # TCP retransmits at growing intervals, up to two minutes. After a partition the connection
    # would stay mute long after the network has healed, so drop it and dial again.
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        set_option(sock, socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(silence_s * 1000))
    elif not IS_LINUX:
        set_option(sock, socket.IPPROTO_TCP, _DROP_TIME, math.ceil(silence_s))
    # We get no notice if the other machine loses power, or if a router forgets the connection.
    # While we send nothing ourselves, only TCP keepalive shows that the other side is gone.
    set_option(sock, socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    interval_s = max(1, int(silence_s / 5))
    set_option(sock, socket.IPPROTO_TCP, KEEP_IDLE, 2 * interval_s)
    set_option(sock, socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval_s)
    set_option(sock, socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3)


def refuse_self_connection(sock: socket.socket) -> None:
    """Raise ConnectionRefusedError if the socket is connected to itself.

    That can happen when dialling a local port on which nobody listens, because the kernel may pick
    the same port as the source port. The connection would then block the port for the server that
    wants to listen on it.
    """
    if sock.family != socket.AF_UNIX and sock.getsockname() == sock.getpeername():
        raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))


def shutdown_socket(sock: socket.socket | ListeningSocket) -> None:
    """Shut down a connection that another thread uses. That thread notices, and closes it."""
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


def is_at_eof(sock: socket.socket) -> bool:
    """Whether the other side has closed the connection and nothing is left to read.

    It only peeks, so it is safe to call while another thread owns the socket.
    """
    try:
        return not sock.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except BlockingIOError:
        return False
    except OSError:
        return True


def is_closed_by_peer(sock: socket.socket) -> bool:
    """Whether the other side has closed the connection, or has shut down its sending.

    Unlike ``has_hung_up``, this stays False if only our own side has shut down reading, provided
    that the kernel reports the TCP state. On a Unix socket, only a full close is detected.
    """
    try:
        if sock.family == socket.AF_UNIX:
            watch = select.poll()
            # macOS reports a hangup only if the poll asks for some event.
            watch.register(sock, select.POLLOUT)
            return any(events & (select.POLLHUP | select.POLLERR) for _, events in watch.poll(0))
        if (state := tcp_state(sock)) is not None:
            return state != ESTABLISHED
        return has_hung_up(sock) if IS_LINUX else is_at_eof(sock)
    except OSError, ValueError:
        return True


def has_hung_up(sock: socket.socket) -> bool:
    """Whether the other side will send no more, even if what it has sent is not read yet.

    Also true if this side has shut down its reading.
    """
    if not IS_LINUX:
        return is_at_eof(sock) or is_closed_by_peer(sock)
    watch = select.poll()
    watch.register(sock, select.POLLRDHUP)
    return bool(watch.poll(0))


def describe_error(error: Exception) -> str:
    """A short description of an error, for the log."""
    return getattr(error, "strerror", None) or str(error) or type(error).__name__


# ---- Sending and receiving ---------------------------------------------------------------------


def send_nonblocking(sock: socket.socket, data: bytes) -> int:
    """Send what the kernel takes at once; returns how many bytes. Raises OSError."""
    if sock.__class__ is not TlsSocket:
        return send_without_blocking(sock, data)
    # ``TlsSocket.send`` encrypts at most 64 KiB per call, even if the kernel would take more. So
    # call it repeatedly.
    sent = sock.send(data, DONT_WAIT)
    if sent < len(data):
        with contextlib.suppress(BlockingIOError):
            while sent < min(len(data), TLS_SEND_BYTES_MAX):
                sent += sock.send(memoryview(data)[sent:], DONT_WAIT)
    return sent


class SocketReader:
    """Reads plain or TLS sockets without blocking, into one reused buffer. Not thread-safe."""

    def __init__(self, bytes_max: int) -> None:
        self._buffer = ReceiveBuffer(bytes_max)

    def receive(self, sock: socket.socket) -> bytes:
        """The bytes that have arrived; b"" at the end.

        Raises OSError, and BlockingIOError if there are none yet.
        """
        data = self._buffer.receive_now(sock)
        return sock.feed_and_decrypt(data) if sock.__class__ is TlsSocket else data
