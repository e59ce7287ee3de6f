"""``BackgroundWork``: the share of its time that a node gives to work that no client waits for.

Saves, copies of the state and defragmentation all use the same share. It grows with the event
loop's idle time. It is never below a quarter, as for Redis' expiry, so that the work finishes
under any load. Work that is urgent, because memory or disk space is running out, is not slowed
down.

A thread keeps to the share by sleeping between short steps of work. Lowering its priority would not
do: while it waited for a processor with the GIL held, all other threads would wait too. Child
processes do get a lower priority: see ``kvstore/system/background_process.py``.
"""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from raft.util.clock import Clock

SHARE_MIN: Final = 0.25
# Background work runs for this long between two pauses. This is wall-clock time: waiting for the
# processor or the disk counts as work, because clients wait for the same processor and disk.
STEP_S: Final = 0.002
PAUSE_S_MAX: Final = 0.1
_PAUSE_S_MIN: Final = 0.0005
# Another node counts as compacting its state file for this long after it has last said so. It
# repeats that notice for as long as it compacts.
COMPACTION_NOTICE_S: Final = 2.0


class BackgroundWork:
    """The share of the time, from 0.25 to 1, that this node's background work may take.

    A periodic task calls ``update``. Any thread may read ``share``.
    """

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.share = 1.0
        self._updated_s, self._busy_s = clock.now_s(), 0.0

    def update(self, busy_s: float) -> None:
        """Recompute ``share``, the fraction of the time that background work may take.

        The more idle the event loop has been since the last call, the larger the fraction.
        ``busy_s`` is the event loop's total busy time since it started.
        """
        now_s = self.clock.now_s()
        if now_s > self._updated_s:
            idle_share = max(0.0, 1 - (busy_s - self._busy_s) / (now_s - self._updated_s))
            # Use the square of the idle fraction: at 70 % idle, background work gets 49 %. It has
            # to back off early, because latency rises steeply as a server nears its capacity.
            self.share = max(SHARE_MIN, min(1.0, idle_share) ** 2)
        self._updated_s, self._busy_s = now_s, busy_s


class Compactions:
    """Tracks which nodes are compacting their state files, so that they can take turns.

    A compaction slows a node's disk. If only one node compacts at a time, the others can still
    commit writes quickly.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # Tells the other nodes that this one is compacting. Each of them then calls ``on_notice``.
        self.notify_others: Callable[[], None] = lambda: None
        self._is_running = False
        self._noticed_s = -math.inf

    @contextmanager
    def running(self) -> Iterator[None]:
        """Tell the other nodes that this one is compacting, until the ``with`` block ends."""
        self._is_running = True
        try:
            self.notify_others()
            yield
        finally:
            self._is_running = False

    @property
    def needs_cron(self) -> bool:
        """True during a compaction, which ``cron`` keeps announcing to the other nodes."""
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
    """Makes a background thread sleep regularly, so that it works only a fraction of the time."""

    def __init__(self, work: BackgroundWork, can_wait: Callable[[], bool]) -> None:
        self._work, self._can_wait = work, can_wait
        self._began_s = work.clock.now_s()  # when the thread last resumed work

    def pause_if_due(self) -> None:
        """Sleep, so that this thread's background work takes only its allowed fraction of time.

        Call this often during the work. If the fraction is a quarter, 2 ms of work are followed by
        6 ms of sleep. There is no sleep before STEP_S of work, or if ``can_wait`` returns False.
        """
        took_s = self._work.clock.now_s() - self._began_s
        if took_s < STEP_S:
            return
        pause_s = took_s * (1 / self._work.share - 1)
        if pause_s >= _PAUSE_S_MIN and self._can_wait():
            time.sleep(min(pause_s, PAUSE_S_MAX))
        self._began_s = self._work.clock.now_s()
