"""``ListenQueues``: keeps a server's listen queues short during a retry storm, at a node and at ``kv-proxy``.

Clients that time out and connect again can take all of a server's time, so that each of them is
answered too late (G17). With a short queue, the kernel drops the surplus of SYNs. That costs the server
nothing, and those clients have sent no request. The ones that get in are answered in time, and stop.

A short queue also delays innocent clients (G19). So only a standing queue counts as a storm, as in
CoDel: many new clients leave before they are served, and a second later others still do.
"""

from __future__ import annotations

import math
import socket
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

SHORT_BACKLOG: Final = 1
STORM_CLIENTS_MIN: Final = 32  # so many timeouts within STORM_S are a burst
STORM_S: Final = 1.0


class ListenQueues:
    """Counts the clients that time out. Any thread: a race at worst ends a short queue early."""

    def __init__(self, sockets: Callable[[], Iterable[socket.socket]], backlog: int) -> None:
        """``backlog`` is the queues' usual length."""
        self._sockets, self._backlog = sockets, backlog
        # Of the last clients that timed out: when each was counted, and when it had left.
        self._counted_s: deque[float] = deque(maxlen=STORM_CLIENTS_MIN)
        self._left_s: deque[float] = deque(maxlen=STORM_CLIENTS_MIN)
        # A series of bursts ends after STORM_S without one.
        self._first_left_s = self._last_burst_s = -math.inf
        self._is_short = False

    def on_timed_out(self, now_s: float, *, served_s: float = 0.0, gone_s: float = 0.0) -> None:
        """Count a client that has waited in vain, and has closed its connection ``gone_s`` ago.

        ``served_s`` is the time from its connect to the start of that wait. A connection that was
        in use for longer than a login takes is no retry: its application may have been stopped.
        """
        if served_s >= STORM_S:
            return
        self._counted_s.append(now_s)
        self._left_s.append(now_s - gone_s)
        burst_began_s = self._counted_s[0]
        if len(self._counted_s) < STORM_CLIENTS_MIN or now_s >= burst_began_s + STORM_S:
            return
        if burst_began_s >= self._last_burst_s + STORM_S:
            self._first_left_s = now_s - gone_s
        self._last_burst_s = now_s
        if not self._is_short and min(self._left_s) >= self._first_left_s + STORM_S:
            self._is_short = True
            self._listen(SHORT_BACKLOG)

    @property
    def needs_cron(self) -> bool:
        """Whether the queues are short."""
        return self._is_short

    def cron(self, now_s: float) -> None:
        """Restore the queues' length once the storm is over. Called periodically."""
        if self._is_short and now_s >= self._last_burst_s + STORM_S:
            self._is_short = False
            self._last_burst_s = now_s  # a relapse continues the series
            self._listen(self._backlog)

    def _listen(self, backlog: int) -> None:
        with suppress(OSError):  # the server has closed them, or has no file descriptor left
            for sock in self._sockets():
                if sock.family != socket.AF_UNIX:  # which would refuse a client that does not block
                    sock.listen(backlog)
