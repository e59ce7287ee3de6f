"""Helpers for client sockets: detect disconnects, and whether replies were delivered.

``raft/transport/sockets.py`` has the helpers that peers need too. No thread belongs to this module.
"""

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
# The largest factor by which TLS can grow output. Each TLS record has a fixed overhead, so the
# worst case is a record that holds just one tiny reply.
_TLS_EXPANSION_MAX = 32
# The ioctl on Linux that returns how many queued bytes were never transmitted.
_SIOCOUTQNSD = 0x894B
# The offset, in macOS's TCP_INFO, of the number of bytes that the other host has not acknowledged.
_UNACKED_OFFSET = 32
_CLOSED = 7 if IS_LINUX else 0  # the TCP state after a reset or a timeout
_CLOSE_WAIT = 5  # a state on macOS: only the other side has closed its direction

# ---- The life of a connection ------------------------------------------------------------------


def wait_readable(sock: socket.socket, within_s: float) -> bool:
    """Wait until data arrives or the other side closes. False on timeout."""
    watch = select.poll()
    watch.register(sock, select.POLLIN)
    return bool(watch.poll(within_s * 1000))


def sleep_unless_disconnected(sock: socket.socket, duration_s: float) -> bool:
    """Sleep for ``duration_s``. Return False if the connection has closed in both directions."""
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


# ---- Whether a reply has reached the client ------------------------------------------------------


def bytes_in_transit(sock: socket.socket, later_bytes: int) -> float:
    """Return how many bytes of a reply, at least, have not reached the client's host.

    ``later_bytes`` is how much was written to the socket after that reply. For a closed socket this
    returns infinity, so that the reply never counts as arrived.
    """
    try:
        return max(0, _unacked_bytes(sock) - _later_bytes_in_kernel(sock, later_bytes))
    except OSError, ValueError:
        return math.inf


def has_arrived(sock: socket.socket, later_bytes: int) -> bool:
    """Whether the client's host has acknowledged a reply. On a Unix socket: whether it was read.

    ``later_bytes`` is how much was written to the socket after the reply. In doubt, the answer is
    True. There is doubt if the kernel does not count unacknowledged bytes, or if the bytes that it
    counts might all belong to the later output.
    """
    if bytes_in_transit(sock, later_bytes):
        return False
    # The reply has left the send queue. But a Unix socket also empties its queue when the client
    # closes without reading. So the last reply on a Unix socket does not count as arrived if the
    # client has closed.
    return sock.family != socket.AF_UNIX or bool(later_bytes) or not is_closed_by_peer(sock)


def has_certainly_arrived(sock: socket.socket, later_bytes: int) -> bool:
    """Like ``has_arrived``, but under TLS the answer is False if in doubt.

    ``later_bytes`` is how much plain text was written after the reply. The kernel counts encrypted
    bytes, so it is unknown how many of the unacknowledged bytes belong to that later output. This
    function assumes that at most ``later_bytes`` do, and that any others belong to the reply.
    """
    if not isinstance(sock, TlsSocket):
        return has_arrived(sock, later_bytes)
    try:
        return _unacked_bytes(sock) <= later_bytes + 1  # a FIN counts as a byte
    except OSError, ValueError:  # the socket is closed
        return False


def await_arrival(sock: socket.socket, later_bytes: int) -> bool:
    """Wait until the client's host has acknowledged a reply, or the connection has ended.

    The wait also ends after FINAL_ACK_WAIT_S without progress.

    Returns True if the client's host has reset the connection. The caller needs to know, because a
    reset can overtake the ACK for a reply that was received. A reset after an orderly close (FIN)
    gives False, because the FIN has already acknowledged all that the client received.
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
    """Return True only if it is certain that the client has not read a reply.

    Call this only after the connection has ended. ``later_bytes`` is how much was sent after the
    reply.
    """
    # A Unix socket is reset if the client closes it with data unread. So a reset proves that the
    # reply is unread, provided that it was the last output.
    if sock.family == socket.AF_UNIX:
        return was_reset and not later_bytes
    # A missing TCP ACK proves that the reply is lost, in two cases: there was no reset, or the
    # client's host had stopped answering before the reset. In both cases the ACK can't have been
    # merely delayed.
    if not was_reset or unanswered_count(sock):
        return not has_arrived(sock, later_bytes)
    # A missing ACK proves nothing here. A client may read the reply and then close with a reset,
    # before its host has sent the delayed ACK. So the reply is certainly lost only if part of it
    # never left this host.
    return IS_LINUX and _ioctl(sock, _SIOCOUTQNSD) > _later_bytes_in_kernel(sock, later_bytes)


def _later_bytes_in_kernel(sock: socket.socket, later_bytes: int) -> float:
    """Return the most space that writing ``later_bytes`` can take up in the kernel's send queue."""
    # For a Unix socket the kernel counts whole buffers, not the bytes in them. So even a small
    # write may count as any size.
    if sock.family == socket.AF_UNIX:
        return math.inf if later_bytes else 0
    # TLS enlarges the output by an unknown amount, and we normally assume the most. But the higher
    # this result, the more unacknowledged bytes are attributed to the later output, and the sooner
    # the reply before it counts as arrived. If that reply has a popped job for a dead worker, the
    # job would be lost. So assume no overhead if the client's host has stopped answering.
    is_in_doubt = later_bytes and isinstance(sock, TlsSocket) and not is_silent(sock)
    expansion = _TLS_EXPANSION_MAX if is_in_doubt else 1
    return later_bytes * expansion + 1  # a FIN counts as a byte


def _unacked_bytes(sock: socket.socket) -> int:
    if IS_LINUX:
        return _ioctl(sock, termios.TIOCOUTQ)
    if sock.family == socket.AF_UNIX:
        return 0  # macOS has no such counter for Unix sockets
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
    """Handle a failed query for a socket's queued bytes: raise for a closed socket, else return 0.

    Some kernels do not support the query, and 0 makes every reply count as delivered there. If
    those replies counted as lost instead, the element of every blocking pop would be requeued and
    delivered twice.
    """
    if error.errno == errno.EBADF:
        raise error
    return 0


# ---- Sending and receiving ---------------------------------------------------------------------


def send_nonblocking_without_gil(sock: socket.socket, data: memoryview) -> int:
    """Like ``send_nonblocking``, but release the GIL during the call. Use this for longer data."""
    if not IS_LINUX and sock.__class__ is not TlsSocket:
        return send_nonblocking_macos(sock, data)
    return sock.send(data, DONT_WAIT)


def receive_some(sock: socket.socket, bytes_max: int) -> bytes:
    """Wait for data and return it, or b"" at the end of the stream. Raises OSError.

    With TLS, this returns all decrypted data, even beyond ``bytes_max``. A poll of the socket would
    not report data that is left in the TLS buffer.
    """
    if isinstance(sock, TlsSocket):
        return sock.recv_all(may_wait=True)
    return sock.recv(bytes_max)
