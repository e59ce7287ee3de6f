"""The clock of a node. Every timer, timeout and duration reads it, so that a test can step it.

It is given to the ``PeerListener``, whose event loop keeps it, and to the state machine. Everything
else gets it from ``RaftNode.clock``.

Rule 1: a wait may end in real time, but only the clock says whether its time is up. So while a
test's clock stands still, nothing times out.
Rule 2: a wait for the operating system is no timer of the node: a handshake on a blocking socket,
the end of a thread. It takes a ``RealDeadline``, and so ends whatever the clock does.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

# A monotonic clock that keeps running during suspend. The second name is for macOS.
_STEADY: Final = getattr(time, "CLOCK_BOOTTIME", None) or time.CLOCK_MONOTONIC_RAW


def steady_ms() -> float:
    """Milliseconds since this machine was started, its sleep included, with a fraction.

    Members tell each other whole milliseconds, rounded down. If this were whole too, each message
    could drive their time ahead by one.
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
        # Fields rather than methods: each request reads ``now_s``, which is the builtin itself.
        self.now_s = now_s  # monotonic
        self.steady_ms = steady_ms  # for leases and cluster time, which must count a suspend
        self.wall_ms = wall_ms  # for cluster time
        self.thread_cpu_s = thread_cpu_s  # does not advance while the calling thread waits

    def wait_until(self, deadline_s: float, wait: Callable[[float], bool]) -> bool:
        """Call ``wait(timeout_s)``, such as ``Event.wait``, until it succeeds. False at the deadline."""
        while not wait(max(0.0, deadline_s - self.now_s())):
            if self.now_s() >= deadline_s:
                return False
        return True


REAL_CLOCK: Final = Clock()


class RealDeadline:
    """The end of a wait for the operating system, in real time: see rule 2."""

    def __init__(self, timeout_s: float) -> None:
        self._at_s = time.monotonic() + timeout_s

    @property
    def left_s(self) -> float:
        """The time until the deadline; 0 once it has passed."""
        return max(0.0, self._at_s - time.monotonic())
