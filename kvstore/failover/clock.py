"""The client's clock, which an application's tests can't freeze or mock by accident.

The client derives the sequence numbers of its writes from this clock. The cluster refuses a number
that is far ahead of its own time, so a mocked clock would make writes fail.

Importing ``time.monotonic`` by name is not enough, because freezegun replaces such imports too.
"""

import time
from collections.abc import Callable
from functools import partial
from typing import Final

TIMER_ERROR_S: Final = 0.002  # a timeout may fire this much too early
_LATE_FACTOR: Final = 1.25
_OWN_WORK_S: Final = 0.1

now_s: Final[Callable[[], float]] = (
    partial(time.clock_gettime, time.CLOCK_MONOTONIC)
    if hasattr(time, "clock_gettime")  # Windows has none
    else partial(time.monotonic)
)


def now_ns() -> int:
    return int(now_s() * 1e9)


def longest_wait_s(timeout_s: float) -> float:
    """Return the timeout plus a margin for timers that fire late.

    If a wait takes even longer, this process was probably paused.
    """
    return timeout_s * _LATE_FACTOR + _OWN_WORK_S


def ran_late(began_s: float, timeout_s: float) -> bool:
    """Whether a wait overran its timeout so far that this process must have been paused."""
    return now_s() - began_s > longest_wait_s(timeout_s)
