"""``Watchdog``: one periodic timer that checks all connections of the proxy.

A timer for each request would cost more than the request. If a reply is overdue, the watchdog
starts a health check of the node. If the node has failed, the watchdog moves its connections to
another node. Idle connections are not visited (see ``watch_list.py``).
"""

import asyncio
from contextlib import suppress
from typing import Final

from kvstore.failover.clock import now_s
from kvstore.proxy.shared import Shared

TICK_S_MAX: Final = 0.1
IDLE_MOVES_MAX: Final = 16  # how many idle connections may reconnect at the same time
# With at least this many background tasks running (mostly reconnects), the proxy reconnects only
# one idle connection per tick. That leaves capacity for connections that have a request waiting.
BUSY_MOVES_MAX: Final = 4
_TICKS_PER_SILENCE: Final = 5


class Watchdog:
    """Checks the connections periodically, and at once when a node is found to have failed."""

    def __init__(self, shared: Shared) -> None:
        self._shared, self._watched = shared, shared.watched

    async def run(self) -> None:
        """Runs until it is cancelled."""
        is_due = self._shared.watchdog_is_due
        tick_s = min(TICK_S_MAX, self._shared.options.silence_s / _TICKS_PER_SILENCE)
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(tick_s):
                    await is_due.wait()
            has_verdict = is_due.is_set()
            is_due.clear()
            self.tick(has_verdict=has_verdict)

    def tick(self, *, has_verdict: bool = False) -> None:
        shared, time_s = self._shared, now_s()
        for client in [*self._watched.clients]:
            client.check(time_s)
        shared.listen_queues.cron(time_s)
        upstreams = [*self._watched.upstreams]
        # A node has failed. Let the request that has waited longest reconnect first.
        if has_verdict:
            upstreams.sort(key=lambda each: each.silent_s(time_s), reverse=True)
        for upstream in upstreams:
            upstream.check(time_s)
        if shared.pool is not None:
            shared.pool.cron(time_s)
            if has_verdict:
                shared.pool.on_node_failed()
        self._watched.update()
        if shared.is_ready:
            self._move_idle_connections()

    def _move_idle_connections(self) -> None:
        watched, tasks = self._watched, self._shared.tasks
        tasks_max = IDLE_MOVES_MAX if len(tasks) < BUSY_MOVES_MAX else len(tasks) + 1
        while watched.to_move and len(tasks) < tasks_max:
            upstream, _ = watched.to_move.popitem(last=False)
            watched.upstreams[upstream] = None  # check it once more at the next tick
            upstream.move_if_idle()
