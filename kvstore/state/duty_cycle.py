"""``DutyCycle``: pauses that make a thread's long work on the state file yield to clients.

A lower priority would not do. It has no effect under a container's CPU quota, and a thread that
holds the GIL must not wait for a processor.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from raft.util.clock import Clock

# After each step the work pauses for this many times as long as that took. Steps are measured in
# processor time, so they take longer when clients need the processor too.
STEP_S: Final = 0.002
PAUSE_FACTOR: Final = 2
PAUSE_S_MAX: Final = 0.05


class DutyCycle:
    """Pauses the thread that has created it while the node applies entries.

    The work takes at most ``1 + PAUSE_FACTOR`` times as long, so it never starves.
    """

    def __init__(self, clock: Clock, applied_index: Callable[[], int]) -> None:
        self._clock = clock
        self._applied_index = applied_index
        self._paused_at_index = applied_index()
        self._began_s, self._began_cpu_s = clock.now_s(), clock.thread_cpu_s()  # of this step

    def pause_if_due(self, may_pause: Callable[[], bool]) -> None:
        """Pause at the end of a step, if an entry was applied since the last pause. Call it often."""
        clock = self._clock
        if clock.thread_cpu_s() - self._began_cpu_s < STEP_S:
            return
        index = self._applied_index()
        if index > self._paused_at_index and may_pause():
            self._paused_at_index = index
            time.sleep(min(PAUSE_FACTOR * (clock.now_s() - self._began_s), PAUSE_S_MAX))
        self._began_s, self._began_cpu_s = clock.now_s(), clock.thread_cpu_s()
