"""A node's clock that moves only when the test says so."""

import threading
import time
from collections.abc import Callable

from raft.transport.event_loop import EventLoop
from raft.transport.timers import Timers
from raft.util.clock import Clock
from tests.raft.support.waits import WAIT_TIMEOUT_S, eventually

START_S = 100_000.0  # not 0, because many time fields use 0 to mean "long ago"
POLL_S = 0.002  # how often, in real seconds, a waiting thread checks the fake time


class SteppedClock(Clock):
    """A clock that is frozen between calls of ``advance`` or ``skip``."""

    def __init__(self) -> None:
        self._now_s = START_S
        wall_ahead_s = int(time.time()) - START_S
        super().__init__(
            now_s=lambda: self._now_s,
            steady_ms=lambda: 1000 * self._now_s,
            wall_ms=lambda: round(1000 * (self._now_s + wall_ahead_s)),
            thread_cpu_s=lambda: 0.0,
        )
        self.on_advance: list[Callable[[], object]] = []  # callbacks that run the due timers

    def skip(self, duration_s: float) -> None:
        """Move the time forward without running callbacks. Any thread may call this."""
        self._now_s += duration_s

    def advance(self, duration_s: float) -> None:
        """Move the time forward, and call each ``on_advance`` callback once."""
        self.skip(duration_s)
        for run in self.on_advance:
            run()

    def advance_until(
        self, condition: Callable[[], object], what: str, step_s: float = 0.1
    ) -> None:
        """Advance the clock in steps of ``step_s`` until ``condition`` holds."""
        eventually(lambda: condition() or self.advance(step_s), what)

    def wait_until(self, deadline_s: float, wait: Callable[[float], bool]) -> bool:
        return super().wait_until(deadline_s, lambda timeout_s: wait(min(timeout_s, POLL_S)))


class ManualLoop(EventLoop):
    """An event loop without sockets or a thread. The test runs its iterations."""

    def __init__(self, clock: Clock) -> None:
        self.clock, self.steps, self._timers = clock, (), Timers(self.wake)

    def wake(self) -> None:
        """Do nothing, because this loop never sleeps."""

    def iterate(self) -> None:
        """Run the timers and the steps that are due, and nothing else."""
        self._run_timers()
        self.run_steps()


def step_loop(loop: EventLoop) -> None:
    """Return once the loop has run a whole iteration that began after this call."""
    iterate, done, count = loop.on_iteration, threading.Event(), 0

    def counted() -> float | None:
        nonlocal count
        timeout_s = iterate()
        count += 1
        if count > 1:  # the first iteration may have polled its sockets before this call
            done.set()
        else:
            loop.schedule_iteration()
        return timeout_s

    loop.on_iteration = counted
    loop.schedule_iteration()
    try:
        assert done.wait(WAIT_TIMEOUT_S), "the event loop is blocked"
    finally:
        loop.on_iteration = iterate
