"""What has become of a client's connection, and of the replies on it.

``raft/transport/sockets.py`` has what peers need too. No thread belongs to this module.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import select
import socket
import termios
import time

from raft.transport.sockets import ESTABLISHED, TCP_INFO, has_closed
from raft.transport.tls import TlsSocket
from raft.util.libc import DONT_WAIT, IS_LINUX, send_in_steps

# Places in TCP_INFO. _HEARD changes whenever data has come.
_HEARD = slice(152, 156) if IS_LINUX else slice(88, 96)
_UNSENT = slice(32, 36)  # on macOS: how many bytes the other host does not have yet
_CLOSE_WAIT = 5  # a state on macOS: only the other side has closed its direction

# ---- The life of a connection ------------------------------------------------------------------


def sends_soon(sock: socket.socket, within_s: float) -> bool:
    """Wait until something has arrived, or the other side has ended. False: nothing came within this time."""
    watch = select.poll()
    watch.register(sock, select.POLLIN)
    return bool(watch.poll(within_s * 1000))


def lasts(sock: socket.socket, duration_s: float) -> bool:
    """Wait for this time. False: both directions have ended meanwhile."""
    if IS_LINUX:
        watch = select.poll()
        watch.register(sock, 0)  # that is always told
        return not watch.poll(duration_s * 1000)
    time.sleep(duration_s)
    if sock.family == socket.AF_UNIX:
        return not has_closed(sock)
    try:
        state = sock.getsockopt(socket.IPPROTO_TCP, TCP_INFO, 1)[0]
    except OSError:
        return False
    return state in (ESTABLISHED, _CLOSE_WAIT)


def has_arrived(sock: socket.socket) -> bool:
    """Whether the other side's host has all that was sent. Its program may have yet to read it.

    On a Unix socket it has read it.
    """
    try:
        if IS_LINUX:
            unsent = fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4))
        elif sock.family == socket.AF_UNIX:
            return not has_closed(sock)
        else:
            unsent = sock.getsockopt(socket.IPPROTO_TCP, TCP_INFO, _UNSENT.stop)[_UNSENT]
    except (OSError, ValueError):  # it is closed
        return False
    return not any(unsent)


def leaves_unread(sock: socket.socket, within_s: float) -> bool:
    """Close this side. Whether the other program then ends without having read all that was sent.

    It has ``within_s`` for that. If it ends later, nobody learns of it.
    """
    heard = _heard(sock)
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_WR)
    time.sleep(within_s)
    if _heard(sock) != heard:
        return False  # it asks for more. As this side reads no more, its own kernel has reset the connection
    # Other errors come from the network: the program may live, and have read it.
    return sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) in (errno.ECONNRESET, errno.EPIPE)


def _heard(sock: socket.socket) -> bytes:
    """Something that changes whenever the other side has sent data."""
    if sock.family == socket.AF_UNIX:
        return b""  # data that nobody reads resets no such connection
    return sock.getsockopt(socket.IPPROTO_TCP, TCP_INFO, _HEARD.stop)[_HEARD]


# ---- Sending and receiving ---------------------------------------------------------------------


def send_part(sock: socket.socket, data: memoryview) -> int:
    """``send_without_waiting`` for longer data: others may run meanwhile."""
    if not IS_LINUX and sock.__class__ is not TlsSocket:
        return send_in_steps(sock, data)
    return sock.send(data, DONT_WAIT)


def receive_some(sock: socket.socket, bytes_max: int) -> bytes:
    """Wait until something has arrived, and take it all: nothing is left that no poll would see.

    b"" is the end. Raises OSError.
    """
    if isinstance(sock, TlsSocket):
        return sock.recv_all(may_wait=True)
    return sock.recv(bytes_max)
