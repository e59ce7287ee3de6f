"""``BackgroundWork``: the share of its time that a node gives to work that no client waits for.

Saves, copies of the state, expiry and defragmentation all go by this one share. It is at least a
quarter, as for Redis' expiry, so the work ends beside any load. It grows with the event loop's idle time.
Work that memory or disk can't wait for does not pause.

A thread keeps to the share by pauses. A lower priority would not do, because a thread that holds the
GIL must not wait for a processor. For child processes it does: see ``background_process.py``.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from raft.util.clock import Clock

SHARE_MIN: Final = 0.25
# A step's waits for the processor and the disk count, because clients wait for these too.
STEP_S: Final = 0.002
PAUSE_S_MAX: Final = 0.1
_PAUSE_S_MIN: Final = 0.0005
COMPACTION_NOTICE_S: Final = 2.0  # another node's notice holds for so long, and is repeated


class BackgroundWork:
    """One node's share for background work. The cron updates it, and any thread may read it."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.share = 1.0
        self._updated_s, self._busy_s = clock.now_s(), 0.0

    def update(self, busy_s: float) -> None:
        """Set the share. ``busy_s`` is the event loop's total."""
        now_s = self.clock.now_s()
        if now_s > self._updated_s:
            idle_share = max(0.0, 1 - (busy_s - self._busy_s) / (now_s - self._updated_s))
            # Squared, because a queue grows ever faster as a server nears its capacity.
            self.share = max(SHARE_MIN, min(1.0, idle_share) ** 2)
        self._updated_s, self._busy_s = now_s, busy_s


class Compactions:
    """Lets nodes take turns at compacting their state files, so that a majority stays prompt."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.notify_others: Callable[[], None] = lambda: None  # continues in their ``on_notice``
        self._is_running = False
        self._noticed_s = -math.inf

    @contextmanager
    def running(self) -> Iterator[None]:
        """Tell the other nodes, during the block, that this one is compacting."""
        self._is_running = True
        try:
            self.notify_others()
            yield
        finally:
            self._is_running = False

    @property
    def needs_cron(self) -> bool:
        """Whether the notice has to be repeated."""
        return self._is_running

    def cron(self) -> None:
        if self._is_running:
            self.notify_others()

    def on_notice(self) -> None:
        self._noticed_s = self._clock.now_s()

    @property
    def is_another_running(self) -> bool:
        return self._clock.now_s() < self._noticed_s + COMPACTION_NOTICE_S


class DutyCycle:
    """Pauses the thread that has created it, so that its work keeps to the share."""

    def __init__(self, work: BackgroundWork, can_wait: Callable[[], bool]) -> None:
        self._work, self._can_wait = work, can_wait
        self._began_s = work.clock.now_s()  # of this step

    def pause_if_due(self) -> None:
        """Pause if a step has ended. Call it often."""
        took_s = self._work.clock.now_s() - self._began_s
        if took_s < STEP_S:
            return
        pause_s = took_s * (1 / self._work.share - 1)
        if pause_s >= _PAUSE_S_MIN and self._can_wait():
            time.sleep(min(pause_s, PAUSE_S_MAX))
        self._began_s = self._work.clock.now_s()
