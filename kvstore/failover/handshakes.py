"""``Handshakes``: lets a bounded number of a process' connections connect at a time.

After a node fails, all connections need the next node at once. If they dialled together, each
handshake would take as long as all of them, and time out. So they queue for a *turn*, which is the
right to perform a handshake.

Rule 1: a few handshakes begin, and each one that ends raises the limit by one, as in TCP's slow
start. So a busy node gets a short queue, a distant node is soon dialled at full speed, and later
handshakes can resume the first TLS session.
Rule 2: connections that have a request go before idle ones.
Rule 3: the queue is FIFO until a caller gives up, and then LIFO until it is empty. Otherwise, in a
queue that takes longer than the callers' timeout, every caller would get its turn just too late and
queue again. A caller that has already waited longer than those that gave up still goes first.
Rule 4: a connection never waits for a turn that its own waiting would block. That is why each
event loop has its own queue (``KnownCluster.handshakes``), and why ``join`` can skip the queue.

There is no lock, because each change is one atomic list operation. At worst, a race admits one
connection too many.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from kvstore.failover.clock import now_s

HANDSHAKES_MIN: Final = 4
HANDSHAKES_MAX: Final = 32
TURN_S_MAX: Final = 5.0  # a turn is ended after this, in case an exception leaked it
# A caller that has waited this many times as long as those that gave up must have a longer timeout.
_PATIENT_FACTOR: Final = 1.2


class Turn:
    """One connection's entry in the handshake queue."""

    def __init__(self, queue: Handshakes) -> None:
        self.queue, self.thread = queue, threading.get_ident()
        self.joined_s, self.has_request = now_s(), False
        self.began_s: float | None = None  # None while it waits
        self.wake: Callable[[], None] = lambda: None


class Handshakes:
    """The queue of connections that wait to perform a handshake with one cluster."""

    def __init__(self) -> None:
        self._begun: list[Turn] = []
        self._with_request, self._idle = deque[Turn](), deque[Turn]()
        self._limit = HANDSHAKES_MIN
        self._timeout_s = 0.0  # the longest wait of a request that gave up; 0 keeps FIFO order

    def join(self, turn: Turn, *, has_request: bool, is_blocking: bool = False) -> None:
        turn.has_request = has_request
        if is_blocking and any(each.thread == turn.thread for each in self._begun.copy()):
            # This thread already has a turn, so waiting could deadlock. That happens in a
            # finalizer, or in a greenlet whose wait would block the other greenlets.
            turn.began_s = now_s()
        else:
            (self._with_request if has_request else self._idle).append(turn)
            self._admit()

    def on_request(self, turn: Turn) -> None:
        """Move a waiting connection ahead of the idle ones, because it now has a request."""
        with suppress(ValueError):
            self._idle.remove(turn)
            turn.joined_s, turn.has_request = now_s(), True
            self._with_request.append(turn)

    def on_gave_up(self, turn: Turn) -> None:
        """Record how long a caller waited before it gave up. This makes the queue LIFO."""
        if turn.has_request:
            self._timeout_s = max(self._timeout_s, now_s() - turn.joined_s)

    def leave(self, turn: Turn) -> None:
        for turns in (self._begun, self._with_request, self._idle):
            with suppress(ValueError):
                turns.remove(turn)
                break
        self._limit = min(self._limit + (turn.began_s is not None), HANDSHAKES_MAX)
        self._admit()
        if not self._with_request:
            self._timeout_s = 0.0
        if not self._begun:
            self._limit = HANDSHAKES_MIN

    def end_overdue(self) -> None:
        """End the turns that have lasted too long. Their handshakes may go on."""
        overdue_s = now_s() - TURN_S_MAX
        for turn in self._begun.copy():
            if turn.began_s is not None and turn.began_s < overdue_s:
                self.leave(turn)
        self._admit()

    def _admit(self) -> None:
        for waiting in (self._with_request, self._idle):
            # Either error means that the queue is empty, or that another thread has taken this
            # turn.
            with suppress(IndexError, ValueError):
                while len(self._begun) < self._limit:
                    turn = waiting[0]
                    if now_s() - turn.joined_s < _PATIENT_FACTOR * self._timeout_s:
                        turn = waiting[-1]
                    # Mark the turn as begun before removing it. Otherwise an exception in between
                    # could leave its connection waiting forever.
                    turn.began_s = now_s()
                    waiting.remove(turn)
                    self._begun.append(turn)
                    turn.wake()


# ---- The wait for a turn, for threads and for tasks. Any thread may end it. ----


class ThreadWaiter:
    """Blocks a thread until its turn comes.

    It uses a bare lock, because an asynchronous exception could leave an ``Event``'s lock held.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def wake(self) -> None:
        with suppress(RuntimeError):  # it was woken already
            self._lock.release()

    async def wait(self, timeout_s: float) -> None:
        self._lock.acquire(timeout=timeout_s)


class TaskWaiter:
    """Suspends a task until its turn comes.

    It avoids ``asyncio.timeout``, which works by cancelling the application's task.
    """

    def __init__(self) -> None:
        self._loop, self._thread = asyncio.get_running_loop(), threading.get_ident()
        self._event = asyncio.Event()

    def wake(self) -> None:
        with suppress(RuntimeError):  # the loop is closed
            is_own = threading.get_ident() == self._thread
            (self._loop.call_soon if is_own else self._loop.call_soon_threadsafe)(self._event.set)

    async def wait(self, timeout_s: float) -> None:
        timer = self._loop.call_later(timeout_s, self._event.set)
        try:
            await self._event.wait()
        finally:
            timer.cancel()
            self._event.clear()
