"""``Watchdog``: the one timer of all connections. It has the silent and the closed ones checked.

A timer for each request would cost more than passing the request on. And when a node hangs, its
connections fall silent together: they are checked one after the other, so one probe serves them all.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from kvstore.failover.clock import now_s
from kvstore.failover.errors import LinkError, NodeUnavailableError
from kvstore.proxy.client import Client
from kvstore.proxy.shared import ProbeGroup, Shared, WatchedUpstream

TICK_S_MAX: Final = 0.1
IDLE_MOVES_MAX: Final = 16  # at a time, and none while so many busy connections move
_TICKS_PER_SILENCE: Final = 5


class Watchdog:
    """Checks the connections periodically, and at once when a node has closed one."""

    def __init__(self, shared: Shared, clients: Collection[Client]) -> None:
        self._shared, self._clients = shared, clients
        self._checking: set[ProbeGroup] = set()

    async def run(self) -> None:
        """Runs until it is cancelled."""
        is_due = self._shared.watchdog_is_due
        tick_s = min(TICK_S_MAX, self._shared.options.silence_s / _TICKS_PER_SILENCE)
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(tick_s):
                    await is_due.wait()
            is_due.clear()
            self.tick()

    def tick(self) -> None:
        shared, time_s = self._shared, now_s()
        for client in [*self._clients]:
            client.check(time_s)
        groups: dict[ProbeGroup, list[WatchedUpstream]] = {}
        for upstream in shared.upstreams:
            if shared.is_ready and len(shared.tasks) < IDLE_MOVES_MAX:
                upstream.move_if_idle()
            group = upstream.due_check(time_s)
            if group is not None and group not in self._checking:
                upstream.prepare_check()
                groups.setdefault(group, []).append(upstream)
        for group, upstreams in groups.items():
            self._checking.add(group)
            self._shared.start(self._check(group, upstreams))

    async def _check(self, group: ProbeGroup, upstreams: list[WatchedUpstream]) -> None:
        node_failure: LinkError | None = None
        try:
            for upstream in upstreams:
                if isinstance(failure := await upstream.check(node_failure), NodeUnavailableError):
                    node_failure = failure
        finally:
            self._checking.discard(group)
        # Others may be waiting for their turn, or must move too.
        if group.is_closed or node_failure:
            self._shared.watchdog_is_due.set()
