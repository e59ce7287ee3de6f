"""Breaks the latency of a write down into queueing, disk, replication and apply."""

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

from raft.util.clock import Clock

TRACED_EVENTS_MAX: Final = 1024  # how many log writes, and how many commits, are remembered


class WritePhases(NamedTuple):
    """The time that a write spent in each phase, in seconds."""

    queue: float  # from the request's start until the disk write of its entry began
    disk: float  # from the start of the disk write until the entry was on this node's disk
    majority: float  # from the end of the disk write until the entry was committed
    apply: float  # from the commit until the state machine had applied the entry


class LatencyTrace:
    """Timestamps of recent log writes and commits.

    It takes no lock, because an occasional wrong figure does no harm.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # The most recently started disk write, as (last index, start time, end time). The end time
        # stays infinite, and only gives the tuple the same shape as the items of ``_written``.
        # Before the first write, the tuple is a placeholder that matches no index.
        self._writing = -1, math.inf, math.inf
        self.clear()

    def clear(self) -> None:
        """Forget the past events."""
        # The recent disk writes, each as (last index, start time, end time).
        self._written: deque[tuple[int, float, float]] = deque(maxlen=TRACED_EVENTS_MAX)
        # The recent commits, each as (last index, time at which applying began).
        self._committed: deque[tuple[int, float]] = deque(maxlen=TRACED_EVENTS_MAX)

    def record_write_began(self, index: int) -> None:
        """Record that the entries up to ``index`` are about to be written."""
        self._writing = index, self._clock.now_s(), math.inf

    def record_written(self) -> None:
        """Record that the latest write is on the disk."""
        self._written.append((*self._writing[:2], self._clock.now_s()))

    def record_committed(self, index: int) -> None:
        """Record that the entries up to ``index`` are committed, and are about to be applied."""
        self._committed.append((index, self._clock.now_s()))

    def phases(self, index: int, began_s: float, ended_s: float) -> WritePhases | None:
        """Return how a write's latency divides into queueing, disk, replication and applying.

        The client's write lasted from ``began_s`` to ``ended_s``, and its log entry is at
        ``index``. Returns None if that entry's timestamps were discarded, or if the entry is older
        than ``began_s``.
        """
        # Read ``_writing`` before ``_written``. In the other order, the disk write could finish and
        # the next one begin between the two reads. The write would then be found in neither field.
        writing = self._writing
        write = _event_for(index, self._written) or _event_for(index, [writing])
        commit = _event_for(index, self._committed)
        first = write or commit
        if first is None or first[1] < began_s:
            return None
        # With asynchronous replication, a write is answered before it is committed, so there may be
        # no commit yet.
        committed_s = commit[1] if commit else ended_s
        # This node may not have begun writing the entry to its own disk yet, because a majority of
        # followers can commit an entry without it.
        write_began_s, written_s = write[1:] if write else (math.inf, math.inf)
        steps = (min(each, ended_s, committed_s) for each in (write_began_s, written_s, ended_s))
        times = accumulate((began_s, *steps, ended_s), max)
        return WritePhases(*(round(b - a, 6) for a, b in pairwise(times)))


def _event_for[EventT: (tuple[int, float, float], tuple[int, float])](
    index: int, events: Sequence[EventT]
) -> EventT | None:
    """Return the first of ``events`` whose last index is ``index`` or higher, or None.

    Another thread may append to ``events`` during the call.
    """
    if not events or events[-1][0] < index:
        return None
    return events[min(bisect_left(events, (index,)), len(events) - 1)]
