"""``WriteBarrier``: holds back writes until those of the clients that have left are settled.

A library that times out closes its connection, and goes on with another. A write is *settled* when
it is answered, or fenced so that no node will ever execute it.

Rule 1: a client that has closed its side may only have half-closed it. So its writes go on, and it
is dropped only if it gets no reply for --silence-timeout while another write waits.
Rule 2: one writer fences for all. Otherwise each of a thousand would fence a thousand batches.
Rule 3: a write waits only for the clients that had left before it, so it can't starve.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from itertools import takewhile
from typing import Any, Final, Protocol

from kvstore.failover.nodes import Cluster

_CHECK_S: Final = 0.05


class Writer(Protocol):
    """What the barrier uses of an ``OrderedWriter``."""

    @property
    def is_at_barrier(self) -> bool: ...

    def pass_barrier(self, *, is_fenced: bool) -> None: ...

    def end_if_silent(self) -> None: ...


class WriteBarrier:
    """The clients that have left with a write, and the writes that wait for them."""

    def __init__(
        self, cluster: Cluster, start: Callable[[Coroutine[Any, Any, None]], None]
    ) -> None:
        self._cluster, self._start = cluster, start
        self._leavers: set[Writer] = set()
        self._waiting: dict[Writer, None] = {}  # in order of arrival
        self._is_running = False
        self._has_changed = asyncio.Event()
        self._fence: Callable[[], Awaitable[None]] | None = None  # while ``fence_soon`` is at work

    @property
    def is_closed(self) -> bool:
        return bool(self._leavers or self._cluster.abandoned)

    def add_leaver(self, writer: Writer) -> None:
        """Make later writes wait until this writer is removed."""
        self._leavers.add(writer)

    def hold(self, writer: Writer) -> None:
        """Call its ``pass_barrier`` when all who have left so far are settled."""
        self._waiting[writer] = None
        if not self._is_running:
            self._is_running = True
            self._start(self._run())

    def notify(self) -> None:
        """A writer has its fence, or is gone."""
        self._has_changed.set()

    def remove_leaver(self, writer: Writer) -> None:
        self._leavers.discard(writer)
        self.notify()

    def remove(self, writer: Writer) -> None:
        """Forget a writer that is closed."""
        self.remove_leaver(writer)
        self._waiting.pop(writer, None)

    def end_silent_leavers(self, *, beside: Writer) -> None:
        for leaver in self._leavers - {beside}:
            leaver.end_if_silent()

    def fence_soon(self, fence: Callable[[], Awaitable[None]]) -> None:
        """Call ``fence`` unless a writer fences first. The next may write through another proxy."""
        if self._fence is None:
            self._start(self._fence_for_others())
        self._fence = fence

    async def _fence_for_others(self) -> None:
        fence = None
        try:
            while fence is not self._fence:  # until no further write was abandoned meanwhile
                await asyncio.sleep(_CHECK_S)
                if (fence := self._fence) is not None and self._cluster.abandoned:
                    await fence()
        finally:
            self._fence = None

    async def _run(self) -> None:
        try:
            while self._waiting:
                await self._run_round([*self._waiting])
        finally:
            self._is_running = False

    async def _run_round(self, writers: list[Writer]) -> None:
        """Settle the clients that have left so far, and let these writers pass."""
        leavers = self._leavers.difference(writers)
        while leavers := leavers & self._leavers:
            for leaver in leavers:
                leaver.end_if_silent()
            if leavers & self._leavers:
                await self._await_change()
        # Those behind a writer that has left meanwhile wait for it in the next round.
        passing = deque(takewhile(lambda each: each not in self._leavers, writers))
        passing += filter(self._leavers.__contains__, writers)
        due = {*self._cluster.abandoned}
        while passing:
            # The newest fences, because its client is the least likely to time out meanwhile.
            writer = passing.pop() if due else passing.popleft()
            if writer in self._waiting:
                del self._waiting[writer]
                writer.pass_barrier(is_fenced=not due)
                while (due := due & self._cluster.abandoned.keys()) and writer.is_at_barrier:
                    await self._await_change()

    async def _await_change(self) -> None:
        self._has_changed.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(_CHECK_S):
                await self._has_changed.wait()
