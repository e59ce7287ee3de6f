"""``Watchdog``: one periodic timer that checks all connections of the proxy.

A timer for each request would cost more than the request. The watchdog has a node probed when a
reply is overdue, and makes connections leave a node that has failed. It visits only the connections
that ``watch_list.py`` names.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from kvstore.failover.clock import now_s
from kvstore.proxy.shared import Shared

TICK_S_MAX: Final = 0.1
IDLE_MOVES_MAX: Final = 16  # how many idle connections may reconnect at the same time
# If this many tasks are running, most of them to reconnect, only one idle connection reconnects per
# tick. More would delay the connections that have a request.
BUSY_MOVES_MAX: Final = 4
# The most bytes of messages that the proxy buffers for all slow subscribers while their node stops.
EARLY_MESSAGES_BYTES_MAX: Final = 128 * 1024 * 1024
_TICKS_PER_SILENCE: Final = 5


class Watchdog:
    """Checks the connections periodically, and at once when a node is found to have failed."""

    def __init__(self, shared: Shared) -> None:
        self._shared, self._watched = shared, shared.watched
        self._is_reading_ahead = False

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
        self._read_ahead()
        upstreams = [*self._watched.upstreams]
        # A node has failed. Let the request that has waited longest reconnect first.
        if has_verdict:
            upstreams.sort(key=lambda each: each.silent_s(time_s), reverse=True)
        for upstream in upstreams:
            upstream.check(time_s)
        if shared.pool is not None:
            shared.pool.cron(time_s)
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

    def _read_ahead(self) -> None:
        """While a node is stopping, buffer the messages of slow subscribers in the proxy.

        After its last message, the node sends each subscriber a ticket with which it can continue
        on another node. The proxy must read that far before the node exits.
        """
        was_due = self._is_reading_ahead
        self._is_reading_ahead = any(n.detector.has_stopped for n in self._shared.cluster.nodes)
        if was_due or self._is_reading_ahead:
            upstreams = [*self._watched.upstreams]
            is_allowed = sum(each.read_ahead_bytes for each in upstreams) < EARLY_MESSAGES_BYTES_MAX
            for upstream in upstreams:
                upstream.read_ahead(is_allowed)
