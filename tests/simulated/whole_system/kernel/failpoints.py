"""Freezes a process at a random step of its work, so that a fault can hit exactly there.

A *step* is a place in the product that makes a system call or takes a lock. A fault at a random
time would nearly always hit a wait or a hot path. Here each step gets one chance, whether it runs
once, as in saving a vote, or a thousand times.
"""

import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice

from tests.simulated.whole_system.kernel.instrumentation import is_product_file, short_path
from tests.simulated.whole_system.kernel.scheduler import (
    Machine,
    Watchers,
    kernel,
    wait_until,
    wake_all,
)

CALLER_COUNT = 3  # A step is identified by this many of the product's stack frames.


class Failpoint:
    """Watches the processes of one machine, and freezes one of them at a random step of its work."""

    def __init__(self, machine: Machine, chance: float) -> None:
        """``chance`` is the probability of freezing at each step that has not been seen before."""
        self._machine, self._chance = machine, chance
        self._seen: set[tuple] = set()
        self._place = ""
        self._watchers: Watchers = {}
        machine.on_step = self._on_step

    @contextmanager
    def reached(self, timeout_s: float) -> Iterator[str]:
        """Wait until a process is frozen, and yield where. Yield "" after the timeout."""
        wait_until(lambda: self._place, [self._watchers], timeout_s)
        self._machine.on_step = None
        try:
            yield self._place
        finally:
            if self._place:
                self._process.thaw()

    def _on_step(self) -> None:
        frames = traceback.walk_stack(sys._getframe())
        own = ((f.f_code, line) for f, line in frames if is_product_file(f.f_code.co_filename))
        step = (*islice(own, CALLER_COUNT),)
        if not step or step in self._seen:
            return
        self._seen.add(step)
        if kernel.random.random() < self._chance:
            (code, line), *_ = step
            self._place = f"{code.co_name} ({short_path(code.co_filename)}:{line})"
            self._machine.on_step, self._process = None, kernel.task.process
            self._process.freeze()
            self._process.runnable.append(kernel.task)
            wake_all(self._watchers)
            kernel.hub.switch()
