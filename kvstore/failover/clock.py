"""The client's clock, which an application's tests can't freeze or mock by accident.

freezegun and ``mock.patch`` replace ``time.monotonic``, also where it was imported by name. Batch
numbers come from this clock, and the cluster refuses one that is far ahead of its own time.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Final

now_s: Final[Callable[[], float]] = (
    partial(time.clock_gettime, time.CLOCK_MONOTONIC)
    if hasattr(time, "clock_gettime")  # Windows has none
    else partial(time.monotonic)
)


def now_ns() -> int:
    return int(now_s() * 1e9)
