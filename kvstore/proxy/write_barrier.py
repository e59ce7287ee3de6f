"""``WriteBarrier``: holds back reads and writes until the writes of the clients that have left are settled.

A library that times out closes its connection, and goes on with another. Its old write must not
take effect after its later requests. A *leaver* is a client that has closed its side before a write
was answered. A write is *settled* when it is answered, or fenced so that no node will ever execute
it. A *writer* is any client that reads or writes keys. Reads wait too, because they may be checking
whether the leaver's write has happened.

Rule 1: a leaver may only have half-closed its connection, so its writes are still executed. It is
dropped only if it gets no reply for --silence-timeout while another writer waits.
Rule 2: leavers write one after the other, in the order in which they left. If more than
ORDERED_LEAVERS_MAX pile up, they write concurrently, because their queue would hold up all writers.
Rule 3: any other writer waits only for the clients that left before it, so it cannot starve.
Rule 4: one writer sends the fence on behalf of all. Otherwise a thousand writers would each fence a
thousand batches.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, Protocol

from kvstore.failover.nodes import KnownCluster

ORDERED_LEAVERS_MAX: Final = 32
_CHECK_S: Final = 0.05


class Writer(Protocol):
    """What the barrier uses of an ``OrderedWriter``."""

    held_s: float | None

    @property
    def is_at_barrier(self) -> bool: ...

    def pass_barrier(self, *, is_fenced: bool) -> None: ...

    def end_if_silent(self) -> None: ...


class WriteBarrier:
    """The leavers, and the writers that wait for them."""

    def __init__(
        self, cluster: KnownCluster, start: Callable[[Coroutine[Any, Any, None]], None]
    ) -> None:
        self._cluster, self._start = cluster, start
        self._leavers: dict[Writer, None] = {}  # an ordered set, in order of arrival
        self._waiting: dict[Writer, None] = {}  # the held writers that are not leavers, in order
        self._is_running = self._is_pass_due = False
        self._has_changed = asyncio.Event()
        # The function that sends a fence. It is set while a ``fence_soon`` is pending.
        self._fence: Callable[[], Awaitable[None]] | None = None

    @property
    def is_closed(self) -> bool:
        return bool(self._leavers or self._cluster.abandoned)

    def hold(self, writer: Writer) -> bool:
        """Whether the writer has to wait. If so, its ``pass_barrier`` is called later."""
        if writer in self._leavers:
            return not self._may_write(writer)
        self._waiting[writer] = None
        if not self._is_running:
            self._is_running = True
            self._start(self._run())
        return True

    def notify(self) -> None:
        """Wake the barrier's task, because a writer has completed its fence or has gone."""
        self._has_changed.set()

    def remove(self, writer: Writer) -> None:
        """Forget a writer that is closed."""
        self._waiting.pop(writer, None)
        self.remove_leaver(writer)

    # ---- Leavers ----

    def add_leaver(self, writer: Writer) -> None:
        """Make later writes wait until this writer is removed."""
        self._waiting.pop(writer, None)
        self._leavers[writer] = None
        self._pass_leavers_soon()

    def remove_leaver(self, writer: Writer) -> None:
        self.notify()
        if writer in self._leavers:
            del self._leavers[writer]
            self._pass_leavers_soon()
            if writer.held_s is not None:
                self.hold(writer)

    def end_first_leaver_if_silent(self) -> None:
        """Drop the oldest leaver if its node is silent, because another writer is waiting."""
        if self._leavers:
            next(iter(self._leavers)).end_if_silent()

    def _may_write(self, leaver: Writer) -> bool:
        return leaver is next(iter(self._leavers)) or len(self._leavers) > ORDERED_LEAVERS_MAX

    def _pass_leavers_soon(self) -> None:
        """Schedule ``_pass_leavers`` for the next iteration of the loop.

        It must not run now, because a client that is being closed has yet to record its batch as
        abandoned.
        """
        if not self._is_pass_due:
            self._is_pass_due = True
            asyncio.get_running_loop().call_soon(self._pass_leavers)

    def _pass_leavers(self) -> None:
        self._is_pass_due = False
        for leaver in [*self._leavers]:
            if leaver.held_s is not None and self._may_write(leaver):
                leaver.pass_barrier(is_fenced=False)

    # ---- Fences ----

    def fence_soon(self, fence: Callable[[], Awaitable[None]]) -> None:
        """Call ``fence`` shortly, unless a writer sends a fence first.

        The proxy cannot rely on a later writer, because the application's next write may go through
        another proxy.
        """
        if self._fence is None:
            self._start(self._fence_for_others())
        self._fence = fence

    async def _fence_for_others(self) -> None:
        fence = None
        try:
            while fence is not self._fence:  # repeat if another write was abandoned meanwhile
                await asyncio.sleep(_CHECK_S)
                if (fence := self._fence) is not None and self._cluster.abandoned:
                    await fence()
        finally:
            self._fence = None

    # ---- Other writers ----

    async def _run(self) -> None:
        try:
            while self._waiting:
                await self._run_round(deque(self._waiting))
        finally:
            self._is_running = False

    async def _run_round(self, writers: deque[Writer]) -> None:
        """Wait until the writes of the current leavers are settled, then let ``writers`` pass."""
        leavers = {*self._leavers}
        while leavers := leavers & self._leavers.keys():
            for leaver in leavers:
                leaver.end_if_silent()
            if leavers & self._leavers.keys():
                await self._await_change()
        due = {*self._cluster.abandoned}
        while writers:
            # The newest writer sends the fence, because its client is the least likely to time out
            # meanwhile.
            writer = writers.pop() if due else writers.popleft()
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
