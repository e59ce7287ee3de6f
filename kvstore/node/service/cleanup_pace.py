"""``CleanupPace``: how fast the primary deletes a backlog of expired keys, or of keys to evict.

The cron deletes a backlog in *steps*, each of which is one batch of log entries. It takes one step
at each of its ten runs a second, so that the backlog ends beside any load.

Rule 1: a step keeps the node busy for about STEP_S, and so a client waits no longer for it. Its
number of keys follows from the time that the last step took.
Rule 2: a step has that size, and the next follows at once, only while the node has lately been idle
for as long as it was busy. Once clients take half of its time, steps are as small as they can be.
Rule 3: while a voter lags, steps are as small too, and none follows at once. The primary learns of
that lag at its next heartbeat.

Keys and hash fields that clients keep adding are not backlog, and are deleted on top of each step.
While one step can't hold them all, or writes hold the memory over its limit, steps follow at once,
despite rules 2 and 3 (``kvstore/node/service/proposals.py``). Only the cron's thread uses this class.
"""

from collections.abc import Callable
from typing import Final

STEP_S: Final = 0.015
STEP_KEYS_MIN: Final = 200
STEP_KEYS_MAX: Final = 10_000
# Idle time is saved up to this limit, which is the pause between two runs of the cron.
_IDLE_CREDIT_S_MAX: Final = 0.1


class CleanupPace:
    """Sizes the steps of the cleanup, and decides whether the next one may follow at once."""

    def __init__(self, now_s: Callable[[], float], busy_s: Callable[[], float]) -> None:
        """``busy_s()`` returns for how long the node has worked in all."""
        self._now_s, self._busy_s = now_s, busy_s
        self._keys_count = STEP_KEYS_MIN
        self._credit_s = 0.0  # recent idle time minus recent busy time
        self._last_now_s = self._last_busy_s = 0.0

    def begin_step(self) -> int:
        """Return how many keys of the backlog this step may delete."""
        self._take_busy_s()
        return self._keys_count if self._credit_s > 0 else STEP_KEYS_MIN

    def end_step(self, keys_count: int, *, has_lagging_follower: bool) -> bool:
        """Record that a step of this many keys is applied. Return whether the next may follow now."""
        # A step at most doubles, because the time of a small one is a poor guide.
        factor = 0 if has_lagging_follower else STEP_S / max(self._take_busy_s(), STEP_S / 2)
        self._keys_count = max(STEP_KEYS_MIN, min(int(factor * keys_count), STEP_KEYS_MAX))
        return self._credit_s > 0 and not has_lagging_follower

    def _take_busy_s(self) -> float:
        """Update the credit, and return for how long the node has worked since the last call."""
        now_s, busy_s = self._now_s(), self._busy_s()
        took_s = busy_s - self._last_busy_s
        idle_s = now_s - self._last_now_s - took_s
        self._last_now_s, self._last_busy_s = now_s, busy_s
        credit_s = self._credit_s + idle_s - took_s
        self._credit_s = max(-_IDLE_CREDIT_S_MAX, min(credit_s, _IDLE_CREDIT_S_MAX))
        return took_s
