"""Helpers for client sockets: detect disconnects, and whether replies were delivered.

``raft/transport/sockets.py`` has the helpers that peers need too. No thread belongs to this module.
"""

from __future__ import annotations

import errno
import fcntl
import math
import select
import socket
import struct
import sys
import termios
import time

from kvstore.protocol.timeouts import FINAL_ACK_WAIT_S
from kvstore.system.keepalive import is_silent, unanswered_count
from raft.transport.sockets import ESTABLISHED, TCP_INFO, is_closed_by_peer, set_option, tcp_state
from raft.transport.tls import TlsSocket
from raft.util.clock import RealDeadline
from raft.util.libc import DONT_WAIT, IS_LINUX, send_nonblocking_macos

_FINAL_ACK_POLL_S = 0.01
_TLS_EXPANSION_MAX = 32  # of the shortest reply, in a record of its own
_SIOCOUTQNSD = 0x894B  # on Linux: how many bytes were never transmitted
_UNACKED_OFFSET = 32  # in macOS's TCP_INFO: how many bytes the other host does not have yet
_CLOSED = 7 if IS_LINUX else 0  # the TCP state after a reset or a timeout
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
    if sock.family == socket.AF_UNIX or (state := tcp_state(sock)) is None:
        return not is_closed_by_peer(sock)
    return state in (ESTABLISHED, _CLOSE_WAIT)


def reset_on_close(sock: socket.socket) -> None:
    """Make ``close`` discard the output that has not arrived, instead of delivering it later."""
    set_option(sock, socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


# ---- Whether a reply has arrived. ``later_bytes`` of other output have followed it ---------------


def bytes_in_transit(sock: socket.socket, later_bytes: int) -> float:
    """How much has certainly not arrived, up to the end of a reply. Infinite if the socket is closed."""
    try:
        return max(0, _unacked_bytes(sock) - _later_bytes_in_kernel(sock, later_bytes))
    except (OSError, ValueError):
        return math.inf


def has_arrived(sock: socket.socket, later_bytes: int) -> bool:
    """Whether the client's host has acknowledged a reply. On a Unix socket: the client has read it.

    Where the later output hides that, or the kernel does not tell, the answer is yes.
    """
    if bytes_in_transit(sock, later_bytes):
        return False
    # Closing a Unix socket empties its queue too.
    return sock.family != socket.AF_UNIX or bool(later_bytes) or not is_closed_by_peer(sock)


def has_certainly_arrived(sock: socket.socket, later_bytes: int) -> bool:
    """Like ``has_arrived``, but no while the overhead of later TLS records may hide the reply."""
    if not isinstance(sock, TlsSocket):
        return has_arrived(sock, later_bytes)
    try:
        return _unacked_bytes(sock) <= later_bytes + 1  # a FIN counts as a byte
    except (OSError, ValueError):  # it is closed
        return False


def await_arrival(sock: socket.socket, later_bytes: int) -> bool:
    """Wait until a reply has arrived, or never will. Returns whether the client's host sent a reset.

    It gives up after FINAL_ACK_WAIT_S without progress. A reset after a FIN does not count: that
    FIN has acknowledged all that the client had.
    """
    least_bytes, deadline = math.inf, RealDeadline(FINAL_ACK_WAIT_S)
    try:
        while sock.family != socket.AF_UNIX and not has_arrived(sock, later_bytes):
            if (unacked_bytes := _unacked_bytes(sock)) < least_bytes:
                least_bytes, deadline = unacked_bytes, RealDeadline(FINAL_ACK_WAIT_S)
            if tcp_state(sock) == _CLOSED or not deadline.left_s:
                break
            time.sleep(_FINAL_ACK_POLL_S)
        return sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNRESET
    except OSError:
        return False


def is_reply_lost(sock: socket.socket, later_bytes: int, *, was_reset: bool) -> bool:
    """Whether the client of a connection that has ended has certainly not read a reply."""
    if sock.family == socket.AF_UNIX:  # here a reset does mean that the last output is unread
        return was_reset and not later_bytes
    # A host that was silent before its reset has delayed no acknowledgment.
    if not was_reset or unanswered_count(sock):
        return not has_arrived(sock, later_bytes)
    # A reset acknowledges nothing, and may overtake a delayed acknowledgment. Some libraries close
    # every connection with one. So only bytes that never left prove anything.
    return IS_LINUX and _ioctl(sock, _SIOCOUTQNSD) > _later_bytes_in_kernel(sock, later_bytes)


def _later_bytes_in_kernel(sock: socket.socket, later_bytes: int) -> float:
    """The most that the kernel's counters may show for so much output."""
    if sock.family == socket.AF_UNIX:  # they count whole buffers
        return math.inf if later_bytes else 0
    # A silent host does not get the benefit of the doubt, which would lose its job.
    is_in_doubt = later_bytes and isinstance(sock, TlsSocket) and not is_silent(sock)
    expansion = _TLS_EXPANSION_MAX if is_in_doubt else 1
    return later_bytes * expansion + 1  # a FIN counts as a byte


def _unacked_bytes(sock: socket.socket) -> int:
    if IS_LINUX:
        return _ioctl(sock, termios.TIOCOUTQ)
    if sock.family == socket.AF_UNIX:
        return 0  # macOS does not tell
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, TCP_INFO, _UNACKED_OFFSET + 4)
        return int.from_bytes(info[_UNACKED_OFFSET:], sys.byteorder)
    except OSError as error:
        return _zero_unless_closed(error)


def _ioctl(sock: socket.socket, request: int) -> int:
    try:
        return int.from_bytes(fcntl.ioctl(sock, request, bytes(4)), sys.byteorder)
    except OSError as error:
        return _zero_unless_closed(error)


def _zero_unless_closed(error: OSError) -> int:
    """The count of a kernel that does not tell. Any other would have each job delivered again."""
    if error.errno == errno.EBADF:
        raise error
    return 0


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
