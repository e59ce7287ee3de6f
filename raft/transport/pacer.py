"""``Pacer``: a token bucket that spreads a burst of calls over iterations of the event loop.

Thousands of threads that wake at once all queue for the GIL, and the event loop waits behind them
after each of its system calls. So threads are woken through a pacer. Other work that is needed once
per client, such as closing its socket, is paced too, so that requests are served in between.

Rule 1: a call runs at once while there are tokens. Otherwise it runs on the loop, in order.
Rule 2: no call is dropped. ``close`` runs the queued ones.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from typing import Final

from raft.transport.event_loop import EventLoop, Step

TOKENS_MAX: Final = 64
# Tokens are added for the time that has passed, so that long iterations do not lower the rate. At
# this rate, woken threads with little to do hold the GIL about half of the time.
TOKENS_PER_S: Final = 4000
ITERATION_TOKENS_MIN: Final = 4
PAUSE_S: Final = 0.001  # the pause between batches, in which the woken threads get the GIL


class Pacer:
    """Limits how many calls run in one iteration. Add its ``step`` to ``EventLoop.steps``."""

    def __init__(self, loop: EventLoop, iteration_tokens_min: int = ITERATION_TOKENS_MIN) -> None:
        self._loop = loop
        self._iteration_tokens_min = iteration_tokens_min
        self._refilled_s = loop.clock.now_s()  # owner: raft-loop
        self._lock = threading.Lock()  # guards the fields below
        self._tokens = TOKENS_MAX  # 0 while a call is queued
        self._queued: deque[Callable[[], None]] = deque()
        self._is_closed = False
        self.step = Step(loop, self._run_queued)

    # ---- Any thread ----

    def call(self, call: Callable[[], None]) -> None:
        """Run ``call`` now, or in a later iteration. It must not block."""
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
        """Run the queued calls now, and stop pacing, because the loop may not iterate again."""
        with self._lock:
            self._is_closed = True
            due, self._queued = self._queued, deque()
        for call in due:
            call()

    # ---- Thread raft-loop ----

    def _run_queued(self) -> None:
        """Add tokens, and spend them on queued calls."""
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
