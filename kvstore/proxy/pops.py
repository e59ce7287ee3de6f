"""Returns the element of a blocking pop to the cluster if it did not reach the application (G12).

Rule 1: an element goes back only if it was certainly not read. A reset alone does not prove that:
some libraries close every connection with one.
Rule 2: the node requeues an element by itself until ONCE ACK. After that it takes ONCE NACK.
Rule 3: nobody sends that after the proxy's exit, which may come at any time. So whenever the proxy gives
up on an ONCE ACK, it hands the element out, although that may deliver it twice. And a stopping proxy
returns what has not arrived.
Rule 4: ONCE NACK needs the pop's session, which expires sooner than a silent worker is gone
(``kvstore/system/keepalive.py``). So the proxy renews the session while the element is on its way.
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

RETURN_S: Final = 2.0  # the end of a stop, for the elements that have not arrived to go back
_ARRIVAL_S: Final = 0.5  # a host may delay its acknowledgment for so long (RFC 1122)
_RETRY_S: Final = 1.0
_SO_NWRITE: Final = 0x1024  # macOS


@dataclass(slots=True)
class _Delivery:
    """An element that was written to an application."""

    pop: Pop
    end_bytes: int  # the offset of its reply's end in the output
    sent_s: float
    renewed_s: float  # when its session was last used


class Deliveries:
    """The elements that were written to one application, until its host is known to have them."""

    __slots__ = ("_pops", "written_bytes")

    def __init__(self) -> None:
        self.written_bytes = 0  # of all replies
        self._pops: list[_Delivery] = []

    def __bool__(self) -> bool:
        return bool(self._pops)

    def add(self, pop: Pop, end_bytes: int) -> None:
        """Record an element that ends at this offset of the next write."""
        time_s = now_s()
        self._pops.append(_Delivery(pop, self.written_bytes + end_bytes, time_s, time_s))

    def settle(self, undelivered_bytes: int) -> None:
        """Forget the elements that have arrived, if at least this much of the output has not."""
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
    """How much of a socket's output has certainly not reached its peer. ``error`` has ended it."""
    if sock.family == socket.AF_UNIX:  # here a reset does mean unread data
        return int(isinstance(error, ConnectionResetError))
    if isinstance(error, ConnectionResetError) and not unanswered_count(sock):
        return 0  # its acknowledgment may only have been delayed
    with suppress(OSError, ValueError, struct.error):
        if sys.platform == "darwin":
            return int(sock.getsockopt(socket.SOL_SOCKET, _SO_NWRITE))
        return int(struct.unpack("i", fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4)))[0])
    return 0


async def _renew(shared: Shared, pop: Pop) -> None:
    """A failure needs no retry, because several more renewals are due before the session expires."""
    await ask(shared, pop.logins, pop.renewal)


def requeue(shared: Shared, pops: Sequence[Pop]) -> None:
    """Return these elements to the cluster, in the background."""
    if pops:
        shared.start_cleanup(_requeue(shared, pops))


async def _requeue(shared: Shared, pops: Sequence[Pop]) -> None:
    until_s = now_s() + REQUEUE_S_MAX
    for pop in reversed(pops):  # each goes back to the front
        while not (reply := await ask(shared, pop.logins, pop.nack)).startswith(b":"):
            if now_s() >= until_s or not reply.startswith((b"-UNKNOWN", b"-LOADING")):
                log.warning("the element of an abandoned blocking pop may be lost reply=%r", reply)
                break
            await asyncio.sleep(_RETRY_S)
        if reply == b":1\r\n":
            shared.counters.requeued_pops += 1
