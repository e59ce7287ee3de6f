"""Measures this node for the failure detector: its requests, its load, its disk and its links.

``raft/core/failure_detector.py`` acts on the measurements. This module runs on the thread
``raft-timer``, with the node's lock held.
"""

import time
from collections.abc import Callable
from typing import Final

from raft.core.failure_detector import LocalHealth
from raft.core.limits import STEP_S_MAX
from raft.driver.driver import Driver

LOAD_WINDOW_S: Final = 1.0
# A process that uses at least this share of a core counts as busy. If a busy node answers pings
# late, that is blamed on its load and not on a faulty machine. The threshold is low because on a
# machine shared by several nodes and their clients, even a saturated process gets little CPU time.
BUSY_SHARE: Final = 0.2
# A node that sends this much counts as busy, whatever its CPU use. Its traffic may saturate a slow
# link, which delays its answers to pings.
BUSY_BYTES_PER_S: Final = 64 * 1024


class HealthProbe:
    """Measures this node's load, disk and links at each tick, for the failure detector."""

    def __init__(self, driver: Driver, cpu_clock: Callable[[], float] = time.process_time) -> None:
        self._driver = driver
        # Read this clock only when needed. Each reading makes Linux add up the CPU times of all
        # threads, which takes a millisecond with ten thousand threads.
        self._cpu_clock = cpu_clock
        self._window_start = driver.clock.now_s(), cpu_clock(), 0
        self._is_busy = False
        # (applied index, the process's CPU time when we first saw that index), or None while
        # nothing is being applied. If much CPU time passes and the index stays the same, one
        # ``apply`` is running long.
        self._applying: tuple[int, float] | None = None

    def measure_locked(self, now_s: float) -> LocalHealth:
        """Return this node's load, disk health and link states, for the failure detector."""
        driver, links = self._driver, self._driver.links
        began_s, began_cpu_s, began_bytes = self._window_start
        if (window_s := now_s - began_s) >= LOAD_WINDOW_S:
            cpu_s = self._cpu_clock()
            sent_bytes = sum(link.sent_bytes for _, link in links.items())
            self._is_busy = (
                cpu_s - began_cpu_s >= BUSY_SHARE * window_s
                or sent_bytes - began_bytes >= BUSY_BYTES_PER_S * window_s
            )
            self._window_start = now_s, cpu_s, sent_bytes
        return LocalHealth(
            has_requests=driver.tracker.take_has_requests(),
            is_in_long_work=self._is_applying_long() or driver.long_work_count > 0,
            is_busy=self._is_busy,
            has_bad_disk=driver.disk_health.is_bad,
            down_links=driver.down_links_locked(),
            unfit_peers=driver.unfit_voters_locked(),
            is_loop_late=driver.loop.is_late(now_s),
        )

    def _is_applying_long(self) -> bool:
        """Whether the current call of ``apply`` has used much CPU time.

        Such a call may hold the GIL for long, so that this node can't answer pings.
        """
        applier = self._driver.applier
        if not applier.is_applying:
            self._applying = None
            return False
        cpu_s = self._cpu_clock()
        if self._applying is None or self._applying[0] != applier.applied_index:
            self._applying = applier.applied_index, cpu_s
        return cpu_s - self._applying[1] >= STEP_S_MAX
