"""``WriteBarrier``: holds requests back while a disconnected client's write is still pending.

A library that times out closes its connection, and goes on with another. Its old write must not
take effect after its later requests. A *leaver* is a client that has closed its side before a write
was answered. Other requests wait until that write is answered, or *fenced*: after ONCE FENCE, no
node will ever execute it. A *writer* is any client that reads or writes keys. Reads wait too,
because they may be checking whether the leaver's write has happened.

Rule 1: a leaver may only have half-closed its connection, so its writes are still executed. It is
dropped only if it gets no reply for --silence-timeout while another writer waits.
Rule 2: leavers write one after the other, in the order in which they left. If more than
ORDERED_LEAVERS_MAX pile up, they write concurrently, because their queue would hold up all writers.
Rule 3: any other writer waits only for the clients that left before it, so it cannot starve.
Rule 4: one writer sends ONCE FENCE on behalf of all. Otherwise a thousand writers would each fence
the writes of a thousand leavers.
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
    """The interface of ``OrderedWriter`` that ``WriteBarrier`` uses."""

    held_s: float | None

    @property
    def is_at_barrier(self) -> bool: ...

    def pass_barrier(self, *, is_fenced: bool) -> None: ...

    def end_if_silent(self) -> None: ...


class WriteBarrier:
    """Tracks the clients that disconnected with a write unanswered, and those waiting for them."""

    def __init__(
        self, cluster: KnownCluster, start: Callable[[Coroutine[Any, Any, None]], None]
    ) -> None:
        self._cluster, self._start = cluster, start
        # The clients that have disconnected with a write unanswered, in the order in which they
        # left.
        self._leavers: dict[Writer, None] = {}
        # The connected clients whose requests are held back, in the order in which they began to
        # wait.
        self._waiting: dict[Writer, None] = {}
        self._is_running = self._is_pass_due = False
        self._has_changed = asyncio.Event()
        # The function that sends ONCE FENCE. It is set while a ``fence_soon`` is pending.
        self._fence: Callable[[], Awaitable[None]] | None = None

    @property
    def is_closed(self) -> bool:
        return bool(self._leavers or self._cluster.abandoned)

    def hold(self, writer: Writer) -> bool:
        """Return whether this client must wait for the write of a client that has disconnected.

        If so, its ``pass_barrier`` is called when it may send.
        """
        if writer in self._leavers:
            return not self._may_write(writer)
        self._waiting[writer] = None
        if not self._is_running:
            self._is_running = True
            self._start(self._run())
        return True

    def notify(self) -> None:
        """Wake the task that releases waiting clients, because their wait may be over."""
        self._has_changed.set()

    def remove(self, writer: Writer) -> None:
        """Forget a client whose connection is closed."""
        self._waiting.pop(writer, None)
        self.remove_leaver(writer)

    # ---- Leavers ----

    def add_leaver(self, writer: Writer) -> None:
        """Make later requests wait for this client, which has left with a write unanswered."""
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
        """Close the disconnected client that left first, if its node is not answering its write.

        Call this only while another client is waiting for that write.
        """
        if self._leavers:
            next(iter(self._leavers)).end_if_silent()

    def _may_write(self, leaver: Writer) -> bool:
        return leaver is next(iter(self._leavers)) or len(self._leavers) > ORDERED_LEAVERS_MAX

    def _pass_leavers_soon(self) -> None:
        """Let the next disconnected client send its writes, in the next loop iteration.

        It must not send now. The previous client may be in the middle of closing, and has yet to
        record its unanswered write as one that must be cancelled first.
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
        """Call ``fence`` shortly, to keep the writes of closed connections from executing late.

        The call is skipped if another client's request has sent ONCE FENCE by then. The proxy
        cannot just wait for such a request, because the application's next write may go through
        another proxy.
        """
        if self._fence is None:
            self._start(self._fence_for_others())
        self._fence = fence

    async def _fence_for_others(self) -> None:
        fence = None
        try:
            # Repeat if another client has closed with an unanswered write meanwhile.
            while fence is not self._fence:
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
        """Let ``writers`` send, once the clients that have disconnected so far can no longer write.

        Each of their writes has then been answered, or cancelled by ONCE FENCE.
        """
        leavers = {*self._leavers}
        while leavers := leavers & self._leavers.keys():
            for leaver in leavers:
                leaver.end_if_silent()
            if leavers & self._leavers.keys():
                await self._await_change()
        due = {*self._cluster.abandoned}
        while writers:
            # If ONCE FENCE is needed, one client sends it for all. Choose the one that has waited
            # least, because it is the least likely to time out meanwhile.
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
