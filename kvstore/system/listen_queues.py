"""``ListenQueues``: shortens the listen queues of a node or ``kv-proxy`` during a retry storm.

Clients that time out and reconnect can take all of a server's time, so that every one of them is
answered too late (promise G17). With a short queue, the kernel drops the surplus SYNs. That costs
the server nothing, and those clients have sent no request yet. The clients that get in are answered
in time, and stop retrying.

A short queue also delays innocent clients (promise G19). So, as in CoDel, only a standing queue
counts as a storm: many new clients leave before they are served, and a second later others still
do.
"""

from __future__ import annotations

import math
import socket
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

SHORT_BACKLOG: Final = 1
STORM_CLIENTS_MIN: Final = 32  # this many timeouts within STORM_S are a burst
STORM_S: Final = 1.0


class ListenQueues:
    """Counts the clients that time out, and shortens the listen queues if there are too many.

    Any thread may use it. It has no lock, because a race at worst restores the queues early.
    """

    def __init__(self, sockets: Callable[[], Iterable[socket.socket]], backlog: int) -> None:
        """``backlog`` is the queues' usual length."""
        self._sockets, self._backlog = sockets, backlog
        # For the most recent clients that timed out: when this server noticed each timeout, and
        # when the client had actually disconnected.
        self._counted_s: deque[float] = deque(maxlen=STORM_CLIENTS_MIN)
        self._left_s: deque[float] = deque(maxlen=STORM_CLIENTS_MIN)
        # A burst is STORM_CLIENTS_MIN client timeouts within STORM_S. These are the times of the
        # first and the latest burst in the current series. A series ends after STORM_S without a
        # burst.
        self._first_left_s = self._last_burst_s = -math.inf
        self._is_short = False

    def on_timed_out(self, now_s: float, *, served_s: float = 0.0, gone_s: float = 0.0) -> None:
        """Count a client that gave up waiting, and closed its connection ``gone_s`` seconds ago.

        ``served_s`` is how long the client had been connected before it began to wait. If that is
        STORM_S or longer, the client is not counted: a retry storm consists of new connections, and
        an old one may have closed simply because its application was stopped.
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
        """Whether the queues are shortened, so that ``cron`` has to restore them."""
        return self._is_short

    def cron(self, now_s: float) -> None:
        """Restore the queues' length once the storm is over. Called periodically."""
        if self._is_short and now_s >= self._last_burst_s + STORM_S:
            self._is_short = False
            # Keep the series of bursts open, so that the queues are shortened again promptly if the
            # storm returns.
            self._last_burst_s = now_s
            self._listen(self._backlog)

    def _listen(self, backlog: int) -> None:
        with suppress(OSError):  # the sockets may be closed, or no file descriptor is left
            for sock in self._sockets():
                # Skip Unix sockets, where a full queue refuses a non-blocking client outright.
                if sock.family != socket.AF_UNIX:
                    sock.listen(backlog)
