"""Returns the element of a blocking pop to the cluster if it did not reach the application (G12).

Rule 1: an element is requeued only if it was certainly not read. A reset alone does not prove that,
because some libraries close every connection with a reset.
Rule 2: until ONCE ACK, the node requeues an element by itself. After that, the proxy has to send
ONCE NACK.
Rule 3: the proxy may exit at any time, and then nobody sends ONCE NACK. So when the proxy gives up
on an ONCE ACK, it hands the element to the application, although that may deliver it twice. And a
stopping proxy requeues the elements that have not arrived.
Rule 4: ONCE NACK needs the pop's session, which would expire before a silent worker is declared
gone (``kvstore/system/keepalive.py``). So the proxy renews the session while the element is on its
way.
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import socket
import struct
import sys
import termios
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from kvstore.failover.clock import now_s
from kvstore.failover.session import Pop
from kvstore.protocol.timeouts import REQUEUE_S_MAX, SESSION_RENEWAL_S
from kvstore.proxy.own_requests import ask
from kvstore.proxy.shared import Shared
from kvstore.system.keepalive import unanswered_count

log = logging.getLogger(__name__)

RETURN_S: Final = 2.0  # the last seconds of a stop are for requeuing undelivered elements
_ARRIVAL_S: Final = 0.5  # a host may delay its TCP acknowledgment for this long (RFC 1122)
_RETRY_S: Final = 1.0
_SO_NWRITE: Final = 0x1024  # macOS


@dataclass(slots=True)
class _Delivery:
    """An element that was written to an application."""

    pop: Pop
    end_bytes: int  # the offset in the client's output at which its reply ends
    sent_s: float
    renewed_s: float  # when its session was last used


class Deliveries:
    """Tracks the popped elements sent to one application until its host has received them."""

    __slots__ = ("_pops", "written_bytes")

    def __init__(self) -> None:
        self.written_bytes = 0  # the total size of all replies written so far
        self._pops: list[_Delivery] = []

    def __bool__(self) -> bool:
        return bool(self._pops)

    def add(self, pop: Pop, end_bytes: int) -> None:
        """Record an element that ends at this offset of the next write."""
        time_s = now_s()
        self._pops.append(_Delivery(pop, self.written_bytes + end_bytes, time_s, time_s))

    def settle(self, undelivered_bytes: int) -> None:
        """Forget the elements that lie before the last ``undelivered_bytes`` of the output."""
        self._pops = self._in_transit(undelivered_bytes)

    def _in_transit(self, undelivered_bytes: int) -> list[_Delivery]:
        delivered_bytes = self.written_bytes - undelivered_bytes
        return [each for each in self._pops if each.end_bytes > delivered_bytes]

    def is_in_transit(self, undelivered_bytes: int) -> bool:
        """Whether an element has not arrived."""
        return bool(self._in_transit(undelivered_bytes))

    def is_too_late(self, undelivered_bytes: int, time_s: float, exit_s: float) -> bool:
        """Whether an element that has not arrived must go back now, because the proxy exits."""
        return time_s >= exit_s - RETURN_S and any(
            time_s >= each.sent_s + _ARRIVAL_S for each in self._in_transit(undelivered_bytes)
        )

    def renew_sessions(self, shared: Shared, undelivered_bytes: int, time_s: float) -> None:
        """Keep the sessions of the elements that have not arrived from expiring (rule 4)."""
        for each in self._in_transit(undelivered_bytes):
            if time_s >= each.renewed_s + SESSION_RENEWAL_S:
                each.renewed_s = time_s
                shared.start(_renew(shared, each.pop))

    def take(self) -> list[Pop]:
        pops, self._pops = self._pops, []
        return [each.pop for each in pops]


def unacknowledged_bytes(sock: Any, error: BaseException | None = None) -> int:
    """Return how many bytes of a socket's output have certainly not reached its peer.

    ``error`` is the exception that ended the connection, if any.
    """
    if sock.family == socket.AF_UNIX:  # on a Unix socket, a reset does prove unread data
        return int(isinstance(error, ConnectionResetError))
    if isinstance(error, ConnectionResetError) and not unanswered_count(sock):
        return 0  # the data may have arrived, with only its TCP acknowledgment delayed
    with suppress(OSError, ValueError, struct.error):
        if sys.platform == "darwin":
            return int(sock.getsockopt(socket.SOL_SOCKET, _SO_NWRITE))
        return int(struct.unpack("i", fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4)))[0])
    return 0


async def _renew(shared: Shared, pop: Pop) -> None:
    """Renew the pop's session. A failure is ignored, as more renewals come before it expires."""
    await ask(shared, pop.logins, pop.renewal)


def requeue(shared: Shared, pops: Sequence[Pop]) -> None:
    """Return these elements to the cluster, in the background."""
    if pops:
        shared.start_cleanup(_requeue(shared, pops))


async def _requeue(shared: Shared, pops: Sequence[Pop]) -> None:
    until_s = now_s() + REQUEUE_S_MAX
    for pop in reversed(pops):  # reversed, because each goes back to the front of its list
        while not (reply := await ask(shared, pop.logins, pop.nack)).startswith(b":"):
            if now_s() >= until_s or not reply.startswith((b"-UNKNOWN", b"-LOADING")):
                log.warning("the element of an abandoned blocking pop may be lost reply=%r", reply)
                break
            await asyncio.sleep(_RETRY_S)
        if reply == b":1\r\n":
            shared.counters.requeued_pops += 1
