"""``Handshakes``: limits how many connections of a process connect at the same time.

After a node fails, all connections need the next node at once. If they all connected together,
their handshakes would slow each other down until all timed out. So they queue for a *turn*, which
is the right to perform a handshake.

Rule 1: only a few handshakes run at first, and each one that ends raises the limit by one, as in
TCP's slow start. So a busy node is not flooded, and a distant node is soon dialled at full speed.
Later handshakes can also resume the TLS session of the first.

Rule 2: a request that can be answered now goes first. Then come the *workers*, whose requests will
block, such as BLPOP, and idle connections come last. So that workers can't starve, one of the
running handshakes is always theirs. The worker that has been blocked longest goes first, because a
job that was popped just before the failure was given to that one, and now waits for it.

Rule 3: the queue is normally FIFO. But if the wait grows longer than the callers' timeout, every
caller would time out just before its turn, and queue again. So once a caller times out, the queue
is LIFO until it is empty. The exception is a caller that has already waited longer than those that
timed out. Its own timeout is evidently longer, so it still goes first.

Rule 4: a thread must never block while waiting for a handshake that the same thread runs, because
that would deadlock. So each event loop has its own queue (``KnownCluster.handshakes``). And a
blocking connection skips the queue if its thread is in a handshake already.

There is no lock, because each change is one atomic list operation. At worst, a race admits one
connection too many.
"""

import asyncio
import threading
from bisect import bisect
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from operator import attrgetter
from typing import Final

from kvstore.failover.clock import now_s

HANDSHAKES_MIN: Final = 4
HANDSHAKES_MAX: Final = 32
# After this long, a handshake stops counting against the limit of concurrent handshakes. Otherwise
# a handshake that an exception has interrupted could take up a slot forever.
TURN_S_MAX: Final = 5.0
# Callers may have different timeouts. Suppose that some gave up after waiting for a time T. A
# caller that is still waiting after ``_PATIENT_FACTOR * T`` evidently has a longer timeout. So that
# caller is served first, even while the handshake queue is LIFO.
_PATIENT_FACTOR: Final = 1.2
_BLOCKED_SINCE: Final = attrgetter("blocked_since_s")


class Turn:
    """One connection's place in the queue of connections that are waiting to connect."""

    def __init__(self, queue: Handshakes) -> None:
        self.queue, self.thread = queue, threading.get_ident()
        self.joined_s, self.has_request = now_s(), False
        self.blocked_since_s: float | None = None  # for a worker, when it made its request
        self.began_s: float | None = None  # when it was allowed to connect; None while queued
        self.wake: Callable[[], None] = lambda: None


class Handshakes:
    """The queue of connections that wait to perform a handshake with one cluster."""

    def __init__(self) -> None:
        self._begun: list[Turn] = []
        self._prompt, self._workers, self._idle = deque[Turn](), deque[Turn](), deque[Turn]()
        self._limit = HANDSHAKES_MIN
        # The longest that a caller has waited in the queue before giving up, or 0. While this is
        # not 0, the queue is LIFO, because the oldest waiters would probably give up too.
        self._timeout_s = 0.0

    def join(
        self,
        turn: Turn,
        *,
        has_request: bool,
        blocked_since_s: float | None = None,
        is_blocking: bool = False,
    ) -> None:
        """Queue for a turn. ``is_blocking`` means a synchronous connection, not an asyncio one."""
        turn.has_request, turn.blocked_since_s = has_request, blocked_since_s
        if is_blocking and any(each.thread == turn.thread for each in self._begun.copy()):
            # This thread is in the middle of another connection's handshake, as can happen in a
            # finalizer or with greenlets. Waiting in the queue would block that handshake, and
            # could deadlock. So skip the queue.
            turn.began_s = now_s()
        else:
            self._enqueue(turn)
            self._admit()

    def _enqueue(self, turn: Turn) -> None:
        if not turn.has_request:
            self._idle.append(turn)
        elif turn.blocked_since_s is None:
            self._prompt.append(turn)
        else:
            try:
                at = bisect(self._workers, turn.blocked_since_s, key=_BLOCKED_SINCE)
            except IndexError:  # another thread has just shortened the queue
                at = len(self._workers)
            self._workers.insert(at, turn)

    def on_request(self, turn: Turn, blocked_since_s: float | None = None) -> None:
        """Move a queued connection ahead of the idle ones, because it now has a request."""
        with suppress(ValueError):
            self._idle.remove(turn)
            turn.joined_s, turn.has_request, turn.blocked_since_s = now_s(), True, blocked_since_s
            self._enqueue(turn)

    def on_gave_up(self, turn: Turn) -> None:
        """Record how long a caller waited before it gave up, and switch the queue to LIFO.

        The oldest waiters would probably time out too, so the newest are served first.
        """
        if turn.has_request:
            self._timeout_s = max(self._timeout_s, now_s() - turn.joined_s)

    def leave(self, turn: Turn) -> None:
        for turns in (self._begun, self._prompt, self._workers, self._idle):
            with suppress(ValueError):
                turns.remove(turn)
                break
        self._limit = min(self._limit + (turn.began_s is not None), HANDSHAKES_MAX)
        self._admit()
        if not (self._prompt or self._workers):
            self._timeout_s = 0.0
        if not self._begun:
            self._limit = HANDSHAKES_MIN

    def end_overdue(self) -> None:
        """Stop counting a handshake against the concurrency limit after TURN_S_MAX seconds.

        The handshake itself is not aborted.
        """
        overdue_s = now_s() - TURN_S_MAX
        for turn in self._begun.copy():
            if turn.began_s is not None and turn.began_s < overdue_s:
                self.leave(turn)
        self._admit()

    def _choose_queue(self) -> deque[Turn]:
        """Return the queue whose turn is next, as rule 2 says. It is empty if nobody waits."""
        if self._prompt and self._workers:
            has_worker = any(each.blocked_since_s is not None for each in self._begun.copy())
            return self._prompt if has_worker else self._workers
        return self._prompt or self._workers or self._idle

    def _admit(self) -> None:
        while len(self._begun) < self._limit and (waiting := self._choose_queue()):
            # These errors mean that another thread has just emptied the queue, or has removed the
            # same entry.
            with suppress(IndexError, ValueError):
                turn = waiting[0]
                if now_s() - turn.joined_s < _PATIENT_FACTOR * self._timeout_s:
                    turn = waiting[-1]
                # The connection waits until ``began_s`` is not None. Set it first: if an exception
                # came just after ``remove``, the connection would otherwise wait forever.
                turn.began_s = now_s()
                waiting.remove(turn)
                self._begun.append(turn)
                turn.wake()


# ---- The wait for a turn, for threads and for tasks. Any thread may end it. ----


class ThreadWaiter:
    """Blocks a thread until its connection may begin its handshake.

    It uses a bare lock, because an exception from a signal handler could leave an ``Event``'s
    internal lock held.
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
    """Suspends a task until its connection may begin its handshake.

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
