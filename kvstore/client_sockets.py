"""Helpers for client sockets: detect disconnects, and whether replies were delivered.

``raft/transport/sockets.py`` has the helpers that peers need too. No thread belongs to this module.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import select
import socket
import termios
import time

from raft.transport.sockets import ESTABLISHED, TCP_INFO, is_closed_by_peer
from raft.transport.tls import TlsSocket
from raft.util.libc import DONT_WAIT, IS_LINUX, send_nonblocking_macos

# Offsets in TCP_INFO. _RECEIVED changes whenever data has arrived.
_RECEIVED = slice(152, 156) if IS_LINUX else slice(88, 96)
_UNSENT = slice(32, 36)  # on macOS: how many bytes the other host does not have yet
_CLOSE_WAIT = 5  # a state on macOS: only the other side has closed its direction

# ---- The life of a connection ------------------------------------------------------------------


def wait_readable(sock: socket.socket, within_s: float) -> bool:
    """Wait until data arrives or the other side closes. False on timeout."""
    watch = select.poll()
    watch.register(sock, select.POLLIN)
    return bool(watch.poll(within_s * 1000))


def sleep_unless_disconnected(sock: socket.socket, duration_s: float) -> bool:
    """Wait for ``duration_s``. False if both directions have closed meanwhile."""
    if IS_LINUX:
        watch = select.poll()
        watch.register(sock, 0)  # hangups are always reported
        return not watch.poll(duration_s * 1000)
    time.sleep(duration_s)
    if sock.family == socket.AF_UNIX:
        return not is_closed_by_peer(sock)
    try:
        state = sock.getsockopt(socket.IPPROTO_TCP, TCP_INFO, 1)[0]
    except OSError:
        return False
    return state in (ESTABLISHED, _CLOSE_WAIT)


def is_all_delivered(sock: socket.socket) -> bool:
    """Whether the other host has received all that was sent. The client may not have read it.

    On a Unix socket it has read it.
    """
    try:
        if IS_LINUX:
            unsent = fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4))
        elif sock.family == socket.AF_UNIX:
            return not is_closed_by_peer(sock)
        else:
            unsent = sock.getsockopt(socket.IPPROTO_TCP, TCP_INFO, _UNSENT.stop)[_UNSENT]
    except (OSError, ValueError):  # it is closed
        return False
    return not any(unsent)


def half_close_and_detect_unread(sock: socket.socket, within_s: float) -> bool:
    """Shut down our direction; return whether the client then closes without reading everything.

    It has ``within_s`` for that. A later close goes unnoticed.
    """
    received = _receive_activity_marker(sock)
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_WR)
    time.sleep(within_s)
    if _receive_activity_marker(sock) != received:
        return False  # it asks for more. As this side reads no more, its own kernel has reset the connection
    # Other errors come from the network: the client may be alive, and have read it.
    return sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) in (errno.ECONNRESET, errno.EPIPE)


def _receive_activity_marker(sock: socket.socket) -> bytes:
    """Something that changes whenever the other side has sent data."""
    if sock.family == socket.AF_UNIX:
        return b""  # data that nobody reads resets no such connection
    return sock.getsockopt(socket.IPPROTO_TCP, TCP_INFO, _RECEIVED.stop)[_RECEIVED]


# ---- Sending and receiving ---------------------------------------------------------------------


def send_nonblocking_without_gil(sock: socket.socket, data: memoryview) -> int:
    """Like ``send_nonblocking``, but releases the interpreter lock, for longer data."""
    if not IS_LINUX and sock.__class__ is not TlsSocket:
        return send_nonblocking_macos(sock, data)
    return sock.send(data, DONT_WAIT)


def receive_some(sock: socket.socket, bytes_max: int) -> bytes:
    """Wait until something has arrived, and take it all: nothing is left that no poll would see.

    b"" is the end. Raises OSError.
    """
    if isinstance(sock, TlsSocket):
        return sock.recv_all(may_wait=True)
    return sock.recv(bytes_max)
