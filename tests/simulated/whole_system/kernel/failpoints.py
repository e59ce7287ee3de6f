"""Stops a process at a step of its work, so that a fault can strike exactly there.

A *step* is a place in the product from which a thread makes a system call or takes a lock. At a
random moment, a process nearly always waits or does what it does most often. Here each step gets
one draw, whether it is taken once, as in saving a vote, or a thousand times.
"""

from __future__ import annotations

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

CALLER_COUNT = 3  # that tell two steps apart


class Failpoint:
    """Watches the processes of one machine, and stops one at a step that is new to it."""

    def __init__(self, machine: Machine, chance: float) -> None:
        """The smaller the chance of each step, the later the failpoint is reached, if at all."""
        self._machine, self._chance = machine, chance
        self._seen: set[tuple] = set()
        self._place = ""
        self._watchers: Watchers = {}
        machine.on_step = self._on_step

    @contextmanager
    def reached(self, timeout_s: float) -> Iterator[str]:
        """Wait for the step, and hold its process there. Gives its place, or "" after the timeout."""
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
