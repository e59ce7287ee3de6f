"""``ListenQueues``: keeps a server's listen queues short during a retry storm, at a node and at ``kv-proxy``.

Clients that time out and connect again can take all of a server's time, so that each of them is
answered too late (G17). With a short queue, the kernel drops the surplus of SYNs. That costs the server
nothing, and those clients have sent no request. The ones that get in are answered in time, and stop.
"""

from __future__ import annotations

import math
import socket
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

SHORT_BACKLOG: Final = 1
STORM_CLIENTS_MIN: Final = 32  # that time out within STORM_S, for which the queues then stay short
STORM_S: Final = 1.0


class ListenQueues:
    """Counts the clients that time out. Any thread: a race at worst ends a short queue early."""

    def __init__(self, sockets: Callable[[], Iterable[socket.socket]], backlog: int) -> None:
        """``backlog`` is the queues' usual length."""
        self._sockets, self._backlog = sockets, backlog
        self._timed_out_s: deque[float] = deque(maxlen=STORM_CLIENTS_MIN)  # of the last ones
        self._short_until_s = math.inf  # infinite while they are long

    def on_timed_out(self, now_s: float) -> None:
        """Count a client that has waited in vain, and has closed its connection."""
        self._timed_out_s.append(now_s)
        if len(self._timed_out_s) == STORM_CLIENTS_MIN and now_s < self._timed_out_s[0] + STORM_S:
            if self._short_until_s == math.inf:
                self._listen(SHORT_BACKLOG)
            self._short_until_s = now_s + STORM_S

    def cron(self, now_s: float) -> None:
        """Restore the queues' length once the storm is over. Called periodically."""
        if now_s >= self._short_until_s:
            self._short_until_s = math.inf
            self._listen(self._backlog)

    def _listen(self, backlog: int) -> None:
        with suppress(OSError):  # the server has closed them, or has no file descriptor left
            for sock in self._sockets():
                if sock.family != socket.AF_UNIX:  # which would refuse a client that does not block
                    sock.listen(backlog)
