"""The clock of a node. All its timers and timeouts read it, so that a test can control time.

It is given to the ``PeerListener``, whose event loop keeps it, and to the state machine. Everything
else gets it from ``RaftNode.clock``.

Rule 1: a thread that waits may wake up after some real time, but it then asks this clock whether
its deadline has passed. So while a test's clock stands still, nothing times out.
Rule 2: waits for the operating system, such as a handshake on a blocking socket or the exit of a
thread, do not use this clock. They use a ``RealDeadline``, so they end even if the clock stands
still.
"""

import time
from collections.abc import Callable
from typing import Final

# A monotonic clock that keeps running during suspend. The second name is for macOS.
_STEADY: Final = getattr(time, "CLOCK_BOOTTIME", None) or time.CLOCK_MONOTONIC_RAW


def steady_ms() -> float:
    """Return the milliseconds since boot, including time in suspend, as a float.

    Do not round this. Members keep adopting whichever member's time is the latest. A rounding error
    can make a time look up to a millisecond later than it is, and those errors would add up.
    """
    return time.clock_gettime_ns(_STEADY) / 1_000_000


def wall_ms() -> int:
    """Unix time as this machine has it."""
    return time.time_ns() // 1_000_000


class Clock:
    """A node's sources of time; by default, the machine's. Any thread may use it."""

    def __init__(
        self,
        now_s: Callable[[], float] = time.monotonic,
        steady_ms: Callable[[], float] = steady_ms,
        wall_ms: Callable[[], int] = wall_ms,
        thread_cpu_s: Callable[[], float] = time.thread_time,
    ) -> None:
        # These are fields and not methods, so that ``now_s``, which every request calls, is the
        # builtin function without a wrapper.
        self.now_s = now_s  # monotonic
        # A monotonic clock that, unlike ``now_s``, keeps running while the machine is suspended.
        # Leases and the cluster's shared clock need that.
        self.steady_ms = steady_ms
        self.wall_ms = wall_ms  # Unix time, from which the cluster's shared clock starts
        self.thread_cpu_s = thread_cpu_s  # does not advance while the calling thread waits

    def wait_until(self, deadline_s: float, wait: Callable[[float], bool]) -> bool:
        """Call ``wait(timeout_s)`` until it returns True, or return False at the deadline.

        ``wait`` is a function such as ``Event.wait``.
        """
        while not wait(max(0.0, deadline_s - self.now_s())):
            if self.now_s() >= deadline_s:
                return False
        return True


REAL_CLOCK: Final = Clock()


class RealDeadline:
    """A deadline in real time, which passes even while a test has stopped the node's clock."""

    def __init__(self, timeout_s: float) -> None:
        self._at_s = time.monotonic() + timeout_s

    @property
    def left_s(self) -> float:
        """The time until the deadline; 0 once it has passed."""
        return max(0.0, self._at_s - time.monotonic())
