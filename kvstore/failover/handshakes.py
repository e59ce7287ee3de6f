"""``Handshakes``: lets a bounded number of a process' connections connect at a time.

After a failure all of them need the next node. If they dialled together, each handshake would last as
long as all of them, and time out.

Rule 1: few begin, and each that ends lets one more in, as in TCP's slow start. So a busy node gets a
short queue, a distant one is soon dialled at full speed, and the first TLS session serves the rest.
Rule 2: connections with a request go first.
Rule 3: the oldest goes first, until a caller gives up. If the queue is longer than the callers'
timeout, each would otherwise get its turn just too late, and join again. So until the queue is empty
the newest goes first, unless the oldest has proved to be more patient.
Rule 4: nobody waits for a turn that can't end meanwhile: see ``KnownCluster.handshakes``, and ``join``.

Each change is a single operation on a list, so there is no lock. A race admits one too many at worst.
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
TURN_S_MAX: Final = 5.0  # an exception may have kept a turn from ending
_PATIENT_FACTOR: Final = 1.2  # a wait of so many timeouts shows that its caller has a longer one


class Turn:
    """One connection's place in the queue."""

    def __init__(self, queue: Handshakes) -> None:
        self.queue, self.thread = queue, threading.get_ident()
        self.joined_s, self.has_request = now_s(), False
        self.began_s: float | None = None  # None while it waits
        self.wake: Callable[[], None] = lambda: None


class Handshakes:
    """A queue of connections to one cluster."""

    def __init__(self) -> None:
        self._begun: list[Turn] = []
        self._with_request, self._idle = deque[Turn](), deque[Turn]()
        self._limit = HANDSHAKES_MIN
        self._timeout_s = 0.0  # the longest wait of a request that has given up (rule 3)

    def join(self, turn: Turn, *, has_request: bool, is_blocking: bool = False) -> None:
        turn.has_request = has_request
        if is_blocking and any(each.thread == turn.thread for each in self._begun.copy()):
            turn.began_s = now_s()  # a finalizer, or a greenlet whose wait would block all others
        else:
            (self._with_request if has_request else self._idle).append(turn)
            self._admit()

    def on_request(self, turn: Turn) -> None:
        """An idle connection has got a request while it waits."""
        with suppress(ValueError):
            self._idle.remove(turn)
            turn.joined_s, turn.has_request = now_s(), True
            self._with_request.append(turn)

    def on_gave_up(self, turn: Turn) -> None:
        """The connection's caller has given up before the end of its turn (rule 3)."""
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
            # Either error means that none waits, or that another thread is admitting them.
            with suppress(IndexError, ValueError):
                while len(self._begun) < self._limit:
                    turn = waiting[0]
                    if now_s() - turn.joined_s < _PATIENT_FACTOR * self._timeout_s:
                        turn = waiting[-1]
                    # This comes first, so that an exception can't leave it waiting for ever.
                    turn.began_s = now_s()
                    waiting.remove(turn)
                    self._begun.append(turn)
                    turn.wake()


# ---- The wait for a turn, for threads and for tasks. Any thread may end it. ----


class ThreadWaiter:
    """Blocks its thread. A bare lock, since an exception could leave that of an ``Event`` held."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def wake(self) -> None:
        with suppress(RuntimeError):  # it was woken already
            self._lock.release()

    async def wait(self, timeout_s: float) -> None:
        self._lock.acquire(timeout=timeout_s)


class TaskWaiter:
    """Suspends its task. Not with ``asyncio.timeout``, which would cancel an application's task."""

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
