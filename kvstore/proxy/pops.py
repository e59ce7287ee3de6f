"""Requeues the element of a blocking pop if it did not reach the application.

Two requests to the node are involved. ONCE ACK confirms that the proxy has received an element, and
ONCE NACK puts a confirmed element back.

Rule 1: an element is put back only if it was certainly not read. A TCP reset alone does not prove
that, because some libraries close every connection with a reset.

Rule 2: the proxy confirms each element with ONCE ACK before passing it on. Until then, the node
puts it back by itself after a failure. From then on, the proxy has to send ONCE NACK for that.

Rule 3: the proxy does not rely on a later ONCE NACK, because it may exit first. So if no node
answers ONCE ACK, the proxy gives the element to the application, at the risk of a second delivery.
And a stopping proxy puts back the elements that have not reached their clients.

Rule 4: ONCE NACK works only while the session that popped the element exists. That session would
expire before an unresponsive client is declared gone (``kvstore/system/keepalive.py``). So the
proxy renews the session while the element is on its way.
"""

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

# A stopping proxy reserves this much time at the end, to requeue the popped elements that have not
# reached their clients.
RETURN_S: Final = 2.0
_ARRIVAL_S: Final = 0.5  # a host may delay its TCP acknowledgment for this long (RFC 1122)
_RETRY_S: Final = 1.0
_SO_NWRITE: Final = 0x1024  # macOS's socket option for the number of bytes in the send buffer


@dataclass(slots=True)
class _Delivery:
    """A popped element that was written to an application's socket, but may not have arrived."""

    pop: Pop
    end_bytes: int  # where the pop's reply ends, as an offset in all output to the client
    sent_s: float
    # When the proxy last renewed the session in which the pop ran. The element can be requeued only
    # until that session expires.
    renewed_s: float


class Deliveries:
    """Tracks the replies to one application's blocking pops until they have reached its host."""

    __slots__ = ("_pops", "written_bytes")

    def __init__(self) -> None:
        self.written_bytes = 0  # the total size of all replies written so far
        self._pops: list[_Delivery] = []

    def __bool__(self) -> bool:
        return bool(self._pops)

    def add(self, pop: Pop, end_bytes: int) -> None:
        """Track a popped element whose reply is about to be written to the client.

        ``end_bytes`` is the offset of the reply's end within the data that will be written next.
        """
        time_s = now_s()
        self._pops.append(_Delivery(pop, self.written_bytes + end_bytes, time_s, time_s))

    def settle(self, undelivered_bytes: int) -> None:
        """Stop tracking the replies to blocking pops that have reached the client's host.

        ``undelivered_bytes`` is how much of the socket's output has not reached that host yet.
        """
        self._pops = self._in_transit(undelivered_bytes)

    def _in_transit(self, undelivered_bytes: int) -> list[_Delivery]:
        delivered_bytes = self.written_bytes - undelivered_bytes
        return [each for each in self._pops if each.end_bytes > delivered_bytes]

    def is_in_transit(self, undelivered_bytes: int) -> bool:
        """Whether the reply to some blocking pop is still on its way to the client's host."""
        return bool(self._in_transit(undelivered_bytes))

    def is_too_late(self, undelivered_bytes: int, time_s: float, exit_s: float) -> bool:
        """Whether to give up on delivering a popped element, because the proxy is about to exit.

        The element must then be requeued while there is still time.
        """
        return time_s >= exit_s - RETURN_S and any(
            time_s >= each.sent_s + _ARRIVAL_S for each in self._in_transit(undelivered_bytes)
        )

    def renew_sessions(self, shared: Shared, undelivered_bytes: int, time_s: float) -> None:
        """Keep it possible to requeue the popped elements that have not reached the client yet.

        Requeuing needs the session in which the pop ran, so this renews each such session before it
        expires.
        """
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
    # A Unix socket reports a reset only if the peer has closed it with data unread.
    if sock.family == socket.AF_UNIX:
        return int(isinstance(error, ConnectionResetError))
    if isinstance(error, ConnectionResetError) and not unanswered_count(sock):
        # The peer has reset the connection, but TCP had not retransmitted anything. So all the data
        # may have arrived, with only its acknowledgment delayed.
        return 0
    with suppress(OSError, ValueError, struct.error):
        if sys.platform == "darwin":
            return int(sock.getsockopt(socket.SOL_SOCKET, _SO_NWRITE))
        return int(struct.unpack("i", fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4)))[0])
    return 0


async def _renew(shared: Shared, pop: Pop) -> None:
    """Keep the cluster from expiring its record of ``pop``, which is needed to undo the pop.

    A failure is ignored, because this function is called several more times before the record would
    expire.
    """
    await ask(shared, pop.logins, pop.renewal)


def requeue(shared: Shared, pops: Sequence[Pop]) -> None:
    """Put the popped elements back into their queues, in a background task."""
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
