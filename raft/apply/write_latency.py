"""Breaks the latency of a write down into queueing, disk, replication and apply."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Final, NamedTuple, TypeVar

from raft.util.clock import Clock

TRACED_EVENTS_MAX: Final = 1024  # events that are remembered, of each kind

_Event = TypeVar("_Event", tuple[int, float, float], tuple[int, float])


class WritePhases(NamedTuple):
    """The time that a write spent in each phase, in seconds."""

    queue: float  # until its write began
    disk: float  # until it was on this node's disk
    majority: float  # until it was committed
    apply: float  # until the state machine had done it


class LatencyTrace:
    """Timestamps of recent log writes and commits. Lock-free: an occasional wrong figure does no harm."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._writing = -1, math.inf, math.inf  # the write that began last
        self.clear()

    def clear(self) -> None:
        """Forget the past events."""
        # The last index of each event; then when its write began and ended, or when it was applied.
        self._written: deque[tuple[int, float, float]] = deque(maxlen=TRACED_EVENTS_MAX)
        self._committed: deque[tuple[int, float]] = deque(maxlen=TRACED_EVENTS_MAX)

    def record_write_began(self, index: int) -> None:
        """The entries up to this one are about to be written."""
        self._writing = index, self._clock.now_s(), math.inf

    def record_written(self) -> None:
        """The write that began last is on the disk."""
        self._written.append((*self._writing[:2], self._clock.now_s()))

    def record_committed(self, index: int) -> None:
        """The entries up to this one are committed, and are about to be applied."""
        self._committed.append((index, self._clock.now_s()))

    def phases(self, index: int, began_s: float, ended_s: float) -> WritePhases | None:
        """The phases of entry ``index``; None if it is no longer traced, or predates ``began_s``."""
        writing = self._writing  # read first: meanwhile it may end, and the next may begin
        write = _event_for(index, self._written) or _event_for(index, [writing])
        commit = _event_for(index, self._committed)
        first = write or commit
        if first is None or first[1] < began_s:
            return None
        # With asynchronous replication, it is answered before its commit.
        committed_s = commit[1] if commit else ended_s
        # Others may have committed it before this node has begun to write it.
        write_began_s, written_s = write[1:] if write else (math.inf, math.inf)
        steps = (min(each, ended_s, committed_s) for each in (write_began_s, written_s, ended_s))
        times = accumulate((began_s, *steps, ended_s), max)
        return WritePhases(*(round(b - a, 6) for a, b in pairwise(times)))


def _event_for(index: int, events: Sequence[_Event]) -> _Event | None:
    """The first event that reaches ``index``. Another thread may append meanwhile."""
    if not events or events[-1][0] < index:
        return None
    return events[min(bisect_left(events, (index,)), len(events) - 1)]
