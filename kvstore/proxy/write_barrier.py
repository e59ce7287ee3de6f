"""``WriteBarrier``: holds requests back while a disconnected client's write is still pending.

A client library that times out closes its connection, and goes on with a new one. The write on the
old connection must not take effect after the requests on the new one. So other clients wait until
that write is answered or cancelled. The command ONCE FENCE cancels it: afterwards, no node will
execute the write. Reads wait too, because they may be checking whether the write has happened.

In the code, a *leaver* is a client that has disconnected with a write unanswered. ``Writer`` stands
for any client that uses keys, even one that only reads.

Rule 1: the proxy lets a leaver's writes finish, because the leaver may have closed only its sending
side. It cancels them only if the node has blocked them, as in CLIENT PAUSE, while another client
waits. A client stops being a leaver as soon as a reply has reached it.
Rule 2: leavers write one after the other, in the order in which they disconnected. If there are
more than ORDERED_LEAVERS_MAX, they write concurrently, because so long a queue would hold up all
clients.
Rule 3: a connected client waits only for the leavers that disconnected earlier, so it cannot
starve.
Rule 4: one waiting client sends ONCE FENCE on behalf of all. Otherwise a thousand clients would
each cancel the writes of a thousand leavers.
"""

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

    def end_if_blocked(self) -> None: ...


class WriteBarrier:
    """Makes clients wait while a disconnected client's write may still take effect."""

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
        # The callback that ``fence_soon`` has scheduled, or None. Calling it *fences* closed
        # connections: their unanswered writes can't execute afterwards.
        self._fence: Callable[[], Awaitable[None]] | None = None

    @property
    def is_closed(self) -> bool:
        return bool(self._leavers or self._cluster.abandoned)

    def hold(self, writer: Writer) -> bool:
        """Return whether ``writer`` must wait for a disconnected client's unanswered write.

        That write must not take effect after later requests. If ``writer`` must wait,
        ``writer.pass_barrier`` is called once it may send.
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
        """Record that ``writer`` has disconnected with a write unanswered.

        Other clients' requests then wait until that write is answered or cancelled.
        """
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

    def end_first_leaver_if_blocked(self) -> None:
        """Give up on the first of ``_leavers``, if the node has blocked its request.

        The proxy then closes that client's connection to the node, and cancels the write. Call this
        only while another client is waiting at the barrier.
        """
        if self._leavers:
            next(iter(self._leavers)).end_if_blocked()

    def _may_write(self, leaver: Writer) -> bool:
        return leaver is next(iter(self._leavers)) or len(self._leavers) > ORDERED_LEAVERS_MAX

    def _pass_leavers_soon(self) -> None:
        """In the next loop iteration, send the queued writes of the next client in ``_leavers``.

        The proxy still executes the writes that a client sent before it disconnected. The delay
        lets the previous client finish closing. Closing records that client's unanswered write, so
        that ONCE FENCE cancels it before the next client's writes are executed.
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
        """Call ``fence`` shortly, to cancel the writes that closed connections left unanswered.

        The next request that uses keys would cancel those writes too, and the call is skipped if
        one has done so. But the proxy can't just wait for such a request. The application's next
        write may go through another proxy, and its old writes must not take effect after that one.
        """
        if self._fence is None:
            self._start(self._fence_for_others())
        self._fence = fence

    async def _fence_for_others(self) -> None:
        fence = None
        try:
            # Loop again if ``fence_soon`` has set a new callback while this one was running.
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
        """Wait for the clients that have disconnected so far, and then let ``writers`` send.

        The writes of the disconnected clients must be answered or cancelled first, because one of
        ``writers`` may be the same application on a new connection. Clients that disconnect during
        the wait are not waited for.
        """
        leavers = {*self._leavers}
        while leavers := leavers & self._leavers.keys():
            for leaver in leavers:
                leaver.end_if_blocked()
            if leavers & self._leavers.keys():
                await self._await_change()
        due = {*self._cluster.abandoned}
        while writers:
            # ``due`` has the writes of closed connections that must still be cancelled. The first
            # client that may send does that for all, with ONCE FENCE, which takes extra time.
            # Choose the client that has waited least, because its library is the least likely to
            # time out meanwhile.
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
