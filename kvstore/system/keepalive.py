"""Uses TCP's state to tell whether a client is still there, for a node and for ``kv-proxy``.

A *job* here is an element that a client has popped with a blocking command.

Rule 1: as with Redis, a client is gone when it closes its connection, or when its host answers
nothing for twice ``tcp-keepalive``. While data is in transit, the client is gone only when the
kernel stops retransmitting. A client whose host answers is never gone, however slowly it reads.

Rule 2: the host of a blocked client is probed each second. While the host is *silent*, the client
gets no job. It keeps its connection, because its machine may only be paused.

Rule 3: a job in transit to an ordinary Redis client is requeued only when the client's host has
been silent for twice ``tcp-keepalive``. To requeue the job, the node must drop the connection. If
the network is only briefly down, the client never learns of that, and waits forever. Hence the long
wait.

Why rule 2 probes: a reboot, or a NAT that forgets a connection, kills the connection silently. The
node finds out only when its next packet is answered by a TCP reset. If that packet carried a job,
the node could not tell whether the client had read the job first.
"""

import math
import socket
import struct
import sys
from contextlib import suppress
from typing import Final, NamedTuple

PROBE_INTERVAL_S: Final = 1  # the shortest interval that the kernel allows
# A host counts as silent once this many TCP probes or retransmissions are unanswered. One is not
# enough, because its answer may be on its way.
SILENT_PROBES_MIN: Final = 2
# A client counts as timed out only if it waited at least this long after its request before it
# closed the connection. A client that closes sooner never wanted the reply.
PROMPT_S: Final = 0.1
HOST_GONE: Final = "its host has answered nothing for twice tcp-keepalive"
_USER_TIMEOUT_S_MAX: Final = (2**31 - 1) // 1000  # the kernel's maximum: 24 days
_PROBES_MAX: Final = 120  # Linux allows at most 127
_KEEP_IDLE: Final = getattr(socket, "TCP_KEEPIDLE", 0x10)  # macOS calls it TCP_KEEPALIVE
_TCP_INFO: Final = struct.Struct("=BxBB40xI4xII")  # see tcp_info in linux/tcp.h
_CLOSE, _CLOSE_WAIT = 7, 8  # the TCP states after a reset, and after a FIN


class TransitWatch:
    """Detects that a client's host has died while the reply to a blocking pop is being sent to it.

    The socket option TCP_USER_TIMEOUT normally detects dead hosts. But it also fires if the host is
    alive and the client merely does not read. So while the reply is in transit, this class turns
    the option off, and looks for unanswered retransmissions and probes in TCP_INFO instead.
    """

    __slots__ = ("has_suspended",)

    def __init__(self) -> None:
        self.has_suspended = False

    def check(self, sock: socket.socket, timeout_s: int, *, is_in_transit: bool) -> bool:
        """Return whether the client's host has died while we are sending it a popped element.

        The host counts as dead after ``timeout_s`` without an answer. Call this periodically.
        """
        if not is_in_transit:
            if self.has_suspended and _user_timeout_s(sock) == _USER_TIMEOUT_S_MAX:
                _set_user_timeout(sock, timeout_s)
            self.has_suspended = False
            return False
        if _user_timeout_s(sock):
            self.has_suspended = _set_user_timeout(sock, _USER_TIMEOUT_S_MAX)
        info = _read_tcp_info(sock)
        is_unanswered = info.retransmissions + info.probes >= SILENT_PROBES_MIN
        return is_unanswered and min(info.acknowledgment_ms, info.data_ms) >= 1000 * timeout_s


class _TcpInfo(NamedTuple):
    """Fields of Linux's TCP_INFO. Each time is the age of the last packet of that kind."""

    state: int = 0
    retransmissions: int = 0
    probes: int = 0
    sent_ms: int = 0
    data_ms: int = 0
    acknowledgment_ms: int = 0  # time since the last ACK or FIN was received


def _read_tcp_info(sock: socket.socket) -> _TcpInfo:
    """Read the socket's TCP_INFO.

    Returns all zeros for a Unix socket, on systems other than Linux, and if the result is too
    short, as it is under QEMU.
    """
    if sys.platform == "linux" and hasattr(socket, "TCP_INFO"):
        with suppress(OSError, struct.error):
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            return _TcpInfo._make(_TCP_INFO.unpack(info))
    return _TcpInfo()


def keep_alive(sock: socket.socket, timeout_s: int) -> None:
    """Make the kernel end an idle connection once the peer has not answered for ``timeout_s``."""
    _set_probes(sock, max(1, timeout_s // 2), max(1, timeout_s // 6), 3)


def probe_often(sock: socket.socket, timeout_s: int) -> None:
    """Probe an idle connection each second, and end it after ``timeout_s`` without an answer."""
    # With TCP_USER_TIMEOUT, the kernel goes by that timeout and ignores the number of probes.
    # Without it, space the probes so that they add up to the timeout.
    if _set_user_timeout(sock, timeout_s):
        _set_probes(sock, PROBE_INTERVAL_S, PROBE_INTERVAL_S, _PROBES_MAX)
    else:
        interval_s = math.ceil(timeout_s / _PROBES_MAX)
        _set_probes(sock, PROBE_INTERVAL_S, interval_s, timeout_s // interval_s)


def probe_seldom(sock: socket.socket, timeout_s: int) -> None:
    """Go back to ordinary TCP keepalive, for a client that has become a subscriber.

    ``probe_often`` sets TCP_USER_TIMEOUT, which would disconnect a subscriber that merely reads
    slowly.
    """
    _set_user_timeout(sock, 0)
    keep_alive(sock, timeout_s)


def _set_user_timeout(sock: socket.socket, timeout_s: int) -> bool:
    """Set TCP_USER_TIMEOUT, and return whether the kernel accepted it."""
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * timeout_s)
            return True
    return False


def _user_timeout_s(sock: socket.socket) -> int:
    """Return the socket's TCP_USER_TIMEOUT in seconds, or 0 if it has none."""
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        with suppress(OSError):
            return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) // 1000
    return 0


def _set_probes(sock: socket.socket, idle_s: int, interval_s: int, count: int) -> None:
    # The order matters, because the kernel may refuse any option and the rest are then skipped. If
    # the short interval were set but the probe count were not, the kernel would end the connection
    # too soon. So set the count first.
    with suppress(OSError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, count)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval_s)
        sock.setsockopt(socket.IPPROTO_TCP, _KEEP_IDLE, idle_s)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def unanswered_count(sock: socket.socket) -> int:
    """Return the number of probes and retransmissions since the peer last answered.

    A reset does not count as an answer. This also works after the connection has ended. On systems
    other than Linux, the result is 0.
    """
    info = _read_tcp_info(sock)
    return info.retransmissions + info.probes


def is_connected(sock: socket.socket) -> bool:
    """Return False once the connection was reset, or both of its sides are closed."""
    try:
        sock.getpeername()
    except OSError:
        return False
    return True


def is_silent(sock: socket.socket) -> bool:
    """Return whether the client's host is currently not answering TCP keepalive probes.

    This is meant for sockets that are probed each second. A silent host is not necessarily dead.
    """
    info = _read_tcp_info(sock)
    # Linux counts unanswered probes in one byte, so after about 255 the count is back at 0. If the
    # host has sent nothing for that long, go by the time instead.
    may_have_wrapped = min(info.acknowledgment_ms, info.data_ms) > 250 * 1000 * PROBE_INTERVAL_S
    if may_have_wrapped and _is_probed_often(sock):
        return True
    return info.retransmissions + info.probes >= SILENT_PROBES_MIN


def _is_probed_often(sock: socket.socket) -> bool:
    """Return whether this socket is set to send a TCP keepalive probe each second.

    Without probes, a long silence proves nothing, because a healthy idle peer sends nothing either.
    """
    try:
        is_on = bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))
        return is_on and sock.getsockopt(socket.IPPROTO_TCP, _KEEP_IDLE) == PROBE_INTERVAL_S
    except OSError:
        return False


def seconds_since_close(sock: socket.socket) -> float:
    """Return how long ago the client closed the connection, judged by its last packet.

    Call this only if ``has_timed_out`` is true.
    """
    return _read_tcp_info(sock).acknowledgment_ms / 1000


def has_timed_out(sock: socket.socket) -> bool:
    """Return whether the client gave up waiting for a reply, and closed the connection.

    A client that sends and closes at once, as ``echo SET k v | nc`` does, has not timed out. This
    works only on Linux.
    """
    info = _read_tcp_info(sock)
    if info.state != _CLOSE_WAIT:
        return info.state == _CLOSE and info.data_ms >= 1000 * PROMPT_S
    # The client gave up if these events happened in this order:
    #
    # 1. We last sent data, ``sent_ms`` ago.
    # 2. The client sent a request, ``data_ms`` ago.
    # 3. At least PROMPT_S later, the client closed the connection, ``acknowledgment_ms`` ago.
    #
    # If we have sent data since the request, the client may have only half-closed, and still be
    # reading.
    return info.sent_ms >= info.data_ms >= info.acknowledgment_ms + 1000 * PROMPT_S
