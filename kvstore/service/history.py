"""The last hour of a node in samples."""

from __future__ import annotations

import itertools
import time
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

from raft.util.histogram import Durations

INTERVAL_S: Final = 10.0
SAMPLES_MAX: Final = 360


class Sample(NamedTuple):
    """What has happened within an interval."""

    unix_s: int  # its end
    reads_per_s: float
    writes_per_s: float
    read_p99_ms: float | None  # None: there was none
    write_p99_ms: float | None


class History:
    """Takes a sample every INTERVAL_S."""

    def __init__(self, reads: Durations, writes: Durations) -> None:
        self.samples: deque[Sample] = deque(maxlen=SAMPLES_MAX)  # the newest last
        self._timers = (reads, writes)
        self._before = tuple(list(timer.counts) for timer in self._timers)
        self._due_s = time.monotonic() + INTERVAL_S

    def look(self) -> None:
        """Called again and again, by one thread."""
        late_s = time.monotonic() - self._due_s
        if late_s < 0:
            return
        self._due_s += INTERVAL_S + late_s
        rates, longest = [], []
        now = tuple(list(timer.counts) for timer in self._timers)
        for counts, before in zip(now, self._before, strict=True):
            # After a reset of the timers the counts are less.
            new = [max(0, count - old) for count, old in zip(counts, before, strict=True)]
            rates.append(round(sum(new) / (INTERVAL_S + late_s), 1))
            longest.append(quantile_us(new, 990) / 1000 if any(new) else None)
        self._before = now
        self.samples.append(Sample(int(time.time()), *rates, *longest))


def quantile_us(counts: Sequence[int], thousandths: int) -> int:
    """A time within which so many of ``Durations.counts`` were done, up to twice the true one. There must be some."""
    wanted = sum(counts) * thousandths
    sums = itertools.accumulate(counts)
    return next(1 << power for power, total in enumerate(sums) if total * 1000 >= wanted)
