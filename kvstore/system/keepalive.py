"""Whether a client is still there, by what TCP knows. A node and ``kv-proxy`` have the same rules.

Rule 1: as with Redis, a client is gone when it closes, or when its host answers nothing for twice
``tcp-keepalive``; with data on its way, for as long as the kernel retransmits. A host that answers
is never gone, however slowly its program reads.
Rule 2: the host of a blocked client is probed each second. While it is *silent* it gets no job, but
it keeps its connection: its machine may only be paused.
Rule 3: a job that is on its way to a plain client returns only when that client is gone: its host has
been silent for twice ``tcp-keepalive``. Taking it back takes a reset, which a silent host misses, so
an earlier one would leave a worker that is only cut off waiting for ever.

A machine that reboots closes no connection, and neither does a NAT that forgets one. The next packet
is answered with a reset, which does not tell whether that packet was read. So it has to be a probe,
and not a job.
"""

from __future__ import annotations

import math
import socket
import struct
import sys
from contextlib import suppress
from typing import Final, NamedTuple

from kvstore.protocol.timeouts import KEEPALIVE_S as KEEPALIVE_S  # released here

PROBE_INTERVAL_S: Final = 1  # the least that the kernel takes
SILENT_PROBES_MIN: Final = 2  # the answer to one may be on its way
PROMPT_S: Final = 0.1  # a client that closes sooner after its request has not timed out
HOST_GONE: Final = "its host has answered nothing for twice tcp-keepalive"
_USER_TIMEOUT_S_MAX: Final = (2**31 - 1) // 1000  # the most that the kernel takes: 24 days
_PROBES_MAX: Final = 120  # Linux takes 127 at most
_KEEP_IDLE: Final = getattr(socket, "TCP_KEEPIDLE", 0x10)  # macOS calls it TCP_KEEPALIVE
_TCP_INFO: Final = struct.Struct("=BxBB40xI4xII")  # see tcp_info in linux/tcp.h
_CLOSE, _CLOSE_WAIT = 7, 8  # the states after a reset, and after a FIN


class TransitWatch:
    """Applies rule 3 to one connection.

    TCP_USER_TIMEOUT can't do that, because it also runs while a host answers that its program has
    not read yet. So that option is suspended for as long as a job is on its way.
    """

    __slots__ = ("has_suspended",)

    def __init__(self) -> None:
        self.has_suspended = False

    def check(self, sock: socket.socket, timeout_s: int, *, is_in_transit: bool) -> bool:
        """Return whether a job is on its way to a client that is gone. Call this periodically."""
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
    """What Linux tells of a connection. The times are since the last packet of that kind."""

    state: int = 0
    retransmissions: int = 0
    probes: int = 0
    sent_ms: int = 0
    data_ms: int = 0
    acknowledgment_ms: int = 0  # a FIN has one too


def _read_tcp_info(sock: socket.socket) -> _TcpInfo:
    """All zeros for a Unix socket, on other systems, and if the answer is short, as QEMU's is."""
    if sys.platform == "linux" and hasattr(socket, "TCP_INFO"):
        with suppress(OSError, struct.error):
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            return _TcpInfo._make(_TCP_INFO.unpack(info))
    return _TcpInfo()


def keep_alive(sock: socket.socket, timeout_s: int) -> None:
    """End an idle connection once the other host has answered nothing for this long (rule 1)."""
    _set_probes(sock, max(1, timeout_s // 2), max(1, timeout_s // 6), 3)


def probe_often(sock: socket.socket, timeout_s: int) -> None:
    """Like ``keep_alive``, but probe each second while the connection is idle (rule 2)."""
    if _set_user_timeout(sock, timeout_s):  # which replaces the count of probes
        _set_probes(sock, PROBE_INTERVAL_S, PROBE_INTERVAL_S, _PROBES_MAX)
    else:
        interval_s = math.ceil(timeout_s / _PROBES_MAX)
        _set_probes(sock, PROBE_INTERVAL_S, interval_s, timeout_s // interval_s)


def probe_seldom(sock: socket.socket, timeout_s: int) -> None:
    """Undo ``probe_often`` for a subscriber: to TCP_USER_TIMEOUT, a slow reader is silent too."""
    _set_user_timeout(sock, 0)
    keep_alive(sock, timeout_s)


def _set_user_timeout(sock: socket.socket, timeout_s: int) -> bool:
    """Returns whether the kernel has taken the option."""
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * timeout_s)
            return True
    return False


def _user_timeout_s(sock: socket.socket) -> int:
    """0 if the socket has none."""
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        with suppress(OSError):
            return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) // 1000
    return 0


def _set_probes(sock: socket.socket, idle_s: int, interval_s: int, count: int) -> None:
    # After a refusal the rest is left out: a short interval with the default count would end too soon.
    with suppress(OSError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, count)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval_s)
        sock.setsockopt(socket.IPPROTO_TCP, _KEEP_IDLE, idle_s)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def unanswered_count(sock: socket.socket) -> int:
    """The probes and retransmissions since the other host last answered. A reset is no answer.

    It is known also after the connection has ended, but only on Linux: elsewhere it is 0.
    """
    info = _read_tcp_info(sock)
    return info.retransmissions + info.probes


def is_silent(sock: socket.socket) -> bool:
    """Whether a host that is probed often has stopped answering, for now or for good."""
    info = _read_tcp_info(sock)
    # Linux counts probes in one byte, which wraps around.
    may_have_wrapped = min(info.acknowledgment_ms, info.data_ms) > 250 * 1000 * PROBE_INTERVAL_S
    if may_have_wrapped and _is_probed_often(sock):
        return True
    return info.retransmissions + info.probes >= SILENT_PROBES_MIN


def _is_probed_often(sock: socket.socket) -> bool:
    """False if the kernel has refused the probes. Then a healthy host sends nothing either."""
    try:
        is_on = bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))
        return is_on and sock.getsockopt(socket.IPPROTO_TCP, _KEEP_IDLE) == PROBE_INTERVAL_S
    except OSError:
        return False


def seconds_since_close(sock: socket.socket) -> float:
    """How long ago a client that has timed out sent its last packet."""
    return _read_tcp_info(sock).acknowledgment_ms / 1000


def has_timed_out(sock: socket.socket) -> bool:
    """Whether the client has waited in vain after its last bytes, and then closed. Only Linux tells.

    A client that sends and closes without waiting, as ``echo SET k v | nc`` does, has not.
    """
    info = _read_tcp_info(sock)
    if info.state != _CLOSE_WAIT:
        return info.state == _CLOSE and info.data_ms >= 1000 * PROMPT_S
    # One that has taken replies may have closed only its own direction.
    return info.sent_ms >= info.data_ms >= info.acknowledgment_ms + 1000 * PROMPT_S
