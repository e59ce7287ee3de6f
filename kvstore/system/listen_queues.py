"""``ListenQueues``: shortens the listen queues of a node or ``kv-proxy`` during a retry storm.

Clients that time out and reconnect can take all of a server's time, so that every one of them is
answered too late. With a short queue, the kernel drops the surplus SYNs. That costs the server
nothing, and those clients have sent no request yet. The clients that get in are answered in time,
and stop retrying.

A short queue also delays innocent clients. So, as in CoDel, a brief overload is ignored. A storm is
declared only when many new clients time out, and this is still happening a second later.
"""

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
    """Detects a retry storm by counting client timeouts, and lowers the listen backlog during it.

    The kernel then drops surplus connection attempts, so the server can answer the rest in time.

    Any thread may use this object. It has no lock, because a race at worst restores the normal
    backlog too soon.
    """

    def __init__(self, sockets: Callable[[], Iterable[socket.socket]], backlog: int) -> None:
        """``backlog`` is the argument for ``listen()`` while there is no retry storm."""
        self._sockets, self._backlog = sockets, backlog
        # These two queues describe the most recent clients that timed out. ``_left_s`` holds when
        # each client closed its connection, and ``_counted_s`` when this server noticed.
        self._counted_s: deque[float] = deque(maxlen=STORM_CLIENTS_MIN)
        self._left_s: deque[float] = deque(maxlen=STORM_CLIENTS_MIN)
        # ``_first_left_s`` is when the current series of bursts began, and ``_last_burst_s`` is the
        # time of its latest burst. A *burst* is STORM_CLIENTS_MIN client timeouts within STORM_S. A
        # series ends after STORM_S without a burst.
        self._first_left_s = self._last_burst_s = -math.inf
        self._is_short = False

    def on_timed_out(self, now_s: float, *, served_s: float = 0.0, gone_s: float = 0.0) -> None:
        """Count a client that gave up waiting for a reply, and closed its connection.

        ``gone_s`` is how long ago the client closed. ``served_s`` is how long it had been connected
        before it began to wait.

        Only new connections count, because clients that retry in a loop keep reconnecting. An old
        connection may have closed just because its application was stopped.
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
        """Whether ``cron`` has work: a retry storm has lowered the listen backlog."""
        return self._is_short

    def cron(self, now_s: float) -> None:
        """Restore the listen backlog once a storm of client retries is over. Call periodically."""
        if self._is_short and now_s >= self._last_burst_s + STORM_S:
            self._is_short = False
            # Clients may start timing out again now that the backlog is back to normal. Pretend
            # that a burst of timeouts has just happened, so that the current series of bursts stays
            # open. Another burst then lowers the backlog at once, without the usual wait of
            # STORM_S.
            self._last_burst_s = now_s
            self._listen(self._backlog)

    def _listen(self, backlog: int) -> None:
        with suppress(OSError):  # the sockets may be closed, or no file descriptor is left
            for sock in self._sockets():
                # Skip Unix sockets, where a full queue refuses a non-blocking client outright.
                if sock.family != socket.AF_UNIX:
                    sock.listen(backlog)
