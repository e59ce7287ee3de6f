"""TCP keepalive for blocked clients, at a node and at ``kv-proxy``: is the worker's host still there?

A machine that reboots closes no connection, and neither does a NAT that forgets one. The next packet
is answered with a reset, which does not tell whether that packet was read. So it has to be a probe,
and not a job. Probes that get no answer end nothing sooner: a network may be down for a while.
"""

from __future__ import annotations

import socket
import sys
from contextlib import suppress
from typing import Final

PROBE_INTERVAL_S: Final = 1  # the least that the kernel takes
_PROBES_MAX: Final = 60  # counts only without TCP_USER_TIMEOUT
_KEEP_IDLE: Final = getattr(socket, "TCP_KEEPIDLE", 0x10)  # macOS calls it TCP_KEEPALIVE


def probe_often(sock: socket.socket) -> None:
    """From now on, probe the other host each second while the connection is idle."""
    with suppress(OSError):  # it is closed, or a Unix socket
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _PROBES_MAX)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_INTERVAL_S)
        sock.setsockopt(socket.IPPROTO_TCP, _KEEP_IDLE, PROBE_INTERVAL_S)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def unanswered_count(sock: socket.socket) -> int:
    """The probes and retransmissions since the other host last answered. A reset is no answer.

    It is known also after the connection has ended, but only on Linux: elsewhere it is 0.
    """
    if sys.platform == "linux" and hasattr(socket, "TCP_INFO"):
        with suppress(OSError):
            # See tcp_info in linux/tcp.h.
            _, _, retransmits, probes = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 4)
            return retransmits + probes
    return 0
