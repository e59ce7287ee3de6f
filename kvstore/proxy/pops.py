"""Returns the element of a blocking pop to the cluster if it did not reach the application (G12).

Rule 1: an element goes back only if it was certainly not read. A reset alone does not prove that:
some libraries close every connection with one.
Rule 2: the node requeues an element by itself until ONCE ACK. After that it takes ONCE NACK.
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
from typing import Any, Final

from kvstore.failover.clock import now_s
from kvstore.failover.session import Pop
from kvstore.keepalive import unanswered_count
from kvstore.proxy.shared import Shared
from kvstore.proxy.upstream import Upstream

log = logging.getLogger(__name__)

REQUEUE_S_MAX: Final = 600.0  # then the cluster has dropped the session
_RETRY_S: Final = 1.0
_SO_NWRITE: Final = 0x1024  # macOS


class Deliveries:
    """The elements that were written to one application, until its host is known to have them."""

    __slots__ = ("_pops", "written_bytes")

    def __init__(self) -> None:
        self.written_bytes = 0  # of all replies
        self._pops: list[tuple[int, Pop]] = []  # with the offset at which each reply ends

    def __bool__(self) -> bool:
        return bool(self._pops)

    def add(self, pop: Pop, end_bytes: int) -> None:
        """Record an element that ends at this offset of the next write."""
        self._pops.append((self.written_bytes + end_bytes, pop))

    def settle(self, undelivered_bytes: int) -> None:
        """Forget the elements that have arrived, if at least this much of the output has not."""
        delivered_bytes = self.written_bytes - undelivered_bytes
        self._pops = [each for each in self._pops if each[0] > delivered_bytes]

    def take(self) -> list[Pop]:
        pops, self._pops = self._pops, []
        return [pop for _, pop in pops]


def unacknowledged_bytes(sock: Any, error: BaseException | None = None) -> int:
    """How much of a socket's output has certainly not reached its peer. ``error`` has ended it."""
    if sock.family == socket.AF_UNIX:  # here a reset does mean unread data
        return int(isinstance(error, ConnectionResetError))
    if isinstance(error, ConnectionResetError) and not unanswered_count(sock):
        return 0  # its acknowledgment may only have been delayed
    with suppress(OSError, ValueError):
        if sys.platform == "darwin":
            return int(sock.getsockopt(socket.SOL_SOCKET, _SO_NWRITE))
        return int(struct.unpack("i", fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4)))[0])
    return 0


def requeue(shared: Shared, pops: Sequence[Pop]) -> None:
    """Return these elements to the cluster, in the background."""
    if pops:
        task = shared.start(_requeue(shared, pops))
        shared.requeues.add(task)
        task.add_done_callback(shared.requeues.discard)


async def _requeue(shared: Shared, pops: Sequence[Pop]) -> None:
    until_s = now_s() + REQUEUE_S_MAX
    for pop in reversed(pops):  # each goes back to the front
        while not (reply := await _Nack(shared, pop).send()).startswith(b":"):
            if now_s() >= until_s or not reply.startswith((b"-UNKNOWN", b"-LOADING")):
                log.warning("the element of an abandoned blocking pop may be lost reply=%r", reply)
                break
            await asyncio.sleep(_RETRY_S)
        shared.counters.requeued_pops += reply == b":1\r\n"


class _Nack:
    """One ONCE NACK, on a connection of its own with the application's login."""

    def __init__(self, shared: Shared, pop: Pop) -> None:
        self._shared, self._pop = shared, pop
        self._reply: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    async def send(self) -> bytes:
        """The reply, or the error for an outage."""
        upstream = Upstream(self._shared, self)
        upstream.session.state.logins = self._pop.logins
        self._shared.upstreams.add(upstream)
        try:
            upstream.send([(b"ONCE", self._pop.nack)])
            return await self._reply
        finally:
            self._shared.upstreams.discard(upstream)
            upstream.close()

    def on_replies(self, data: bytes) -> None:
        if data and not self._reply.done():
            self._reply.set_result(data)

    def on_end(self, errors: bytes = b"", refusal: bytes = b"") -> None:
        self.on_replies(errors or b"-UNKNOWN the node has closed the connection\r\n")

    def on_pop(self, pop: Pop, end_bytes: int) -> None:
        raise AssertionError("it pops nothing")

    def on_messages_missed(self) -> None:
        raise AssertionError("it listens to nothing")
