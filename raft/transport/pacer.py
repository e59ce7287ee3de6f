"""``Pacer``: a token bucket that spreads a burst of calls over iterations of the event loop.

Thousands of threads that wake at once all queue for the GIL, and the event loop waits behind them
after each of its system calls. So threads are woken through a pacer. Other work that is needed once
per client, such as closing its socket, is paced too, so that requests are served in between.

Rule 1: a call runs at once while there are tokens. Otherwise it runs on the loop, in order.
Rule 2: no call is dropped. ``close`` runs the queued ones.
"""

import threading
from collections import deque
from collections.abc import Callable
from typing import Final

from raft.transport.event_loop import EventLoop, Step

TOKENS_MAX: Final = 64
# The rate at which ``Pacer`` runs the callbacks in its queue. If each callback wakes a thread with
# little to do, those threads hold the GIL about half of the time. Tokens accrue by elapsed time, so
# long loop iterations do not lower the rate.
TOKENS_PER_S: Final = 4000
ITERATION_TOKENS_MIN: Final = 4
# ``Pacer`` runs its queued callbacks in batches, with this pause in between. The pause lets the
# threads that they have woken take the GIL.
PAUSE_S: Final = 0.001


class Pacer:
    """Limits how many calls run in one iteration of the event loop, and queues the others.

    Add its ``step`` to ``EventLoop.steps``, which runs the queued calls.
    """

    def __init__(self, loop: EventLoop, iteration_tokens_min: int = ITERATION_TOKENS_MIN) -> None:
        self._loop = loop
        self._iteration_tokens_min = iteration_tokens_min
        self._refilled_s = loop.clock.now_s()  # owner: raft-loop
        self._lock = threading.Lock()  # guards the fields below
        # The token bucket: each token lets one callback run at once instead of being queued. It is
        # 0 while the queue is not empty, so that a new callback can't overtake a queued one.
        self._tokens = TOKENS_MAX
        self._queued: deque[Callable[[], None]] = deque()
        self._is_closed = False
        self.step = Step(loop, self._run_queued)

    # ---- Any thread ----

    def call(self, call: Callable[[], None]) -> None:
        """Run ``call`` now if the rate limit allows, or else queue it for the event loop.

        ``call`` must not block.
        """
        with self._lock:
            is_queued = not (self._tokens or self._is_closed)
            is_first = not self._queued
            if is_queued:
                self._queued.append(call)
            elif self._tokens:
                self._tokens -= 1
        if not is_queued:
            call()
        elif is_first:
            self.step.schedule()

    def close(self) -> None:
        """Run all queued calls now, and run any future call immediately.

        This is for shutdown, when the event loop may never get to run a queued call.
        """
        with self._lock:
            self._is_closed = True
            due, self._queued = self._queued, deque()
        for call in due:
            call()

    # ---- Thread raft-loop ----

    def _run_queued(self) -> None:
        """Refill the token bucket for the elapsed time, and run one queued call per token."""
        now_s = self._loop.clock.now_s()
        added = max(self._iteration_tokens_min, int((now_s - self._refilled_s) * TOKENS_PER_S))
        self._refilled_s = now_s
        with self._lock:
            tokens = min(self._tokens + added, TOKENS_MAX)
            due = [self._queued.popleft() for _ in range(min(tokens, len(self._queued)))]
            self._tokens = tokens - len(due)
        for call in due:
            call()
        if self._queued:
            self.step.timer.reschedule(now_s + PAUSE_S)
