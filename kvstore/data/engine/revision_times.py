"""Maps revisions, and so key versions, to the approximate time of the write.

The state does not store a time for each change. Instead each node samples the current revision now
and then, and thins out older samples. A time may be too late by a fiftieth of its age, plus the
sampling interval. It is never too early.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterable
from itertools import pairwise
from typing import Final

JUST_NOW: Final = 2**63  # later than any time
_ERROR_SHARE: Final = 50
_POINTS_MAX: Final = 2000  # of which about half are left when they get more


class RevisionTimes:
    """Samples of (revision, time in ms). One thread records, and another may merge."""

    def __init__(self) -> None:
        # Revisions, and their times. Invariant: both grow from one point to the next.
        self._points: tuple[array[int], array[int]] = array("q"), array("q")

    def record(self, revision: int, now_ms: int) -> None:
        """Record that the store had reached ``revision`` at ``now_ms``."""
        if len(self._points[0]) >= _POINTS_MAX:
            self.merge(())
        revisions, times_ms = self._points
        if not revisions or revision > revisions[-1]:
            times_ms.append(now_ms)  # first, so that nobody finds a revision without a time
            revisions.append(revision)

    def time_of(self, revision: int) -> int:
        """A time by which ``revision`` existed; JUST_NOW if it is newer than the last sample."""
        revisions, times_ms = self._points
        index = bisect_left(revisions, revision)
        return times_ms[index] if index < len(revisions) else JUST_NOW

    def points(self) -> list[tuple[int, int]]:
        """All samples, as (revision, time)."""
        return [*zip(*self._points, strict=False)]

    def merge(self, points: Iterable[tuple[int, int]]) -> None:
        """Merge another node's samples, and drop those that the error bound does not need."""
        every = sorted({*self.points(), *points}, reverse=True)
        kept = every[:1]
        for (revision, time_ms), (_, before_ms) in pairwise([*every[1:], (0, 0)]):
            # Without this point, what came just after the one before it would get the time of the next.
            next_ms = kept[-1][1]
            error_ms, age_ms = next_ms - before_ms, every[0][1] - next_ms
            if time_ms < next_ms and error_ms * _ERROR_SHARE > age_ms:
                kept.append((revision, time_ms))
        kept.reverse()
        self._points = array("q", [at for at, _ in kept]), array("q", [ms for _, ms in kept])
