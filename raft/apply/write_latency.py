"""Breaks the latency of a slow write down into queueing, disk, replication and apply."""

from __future__ import annotations

from collections import deque
from itertools import pairwise
from typing import Final, NamedTuple

from raft.util.clock import Clock

TRACED_BATCHES_MAX: Final = 1024  # batches that are remembered, of each kind


class WritePhases(NamedTuple):
    """The time that a write spent in each phase, in seconds."""

    queue: float  # until its write began
    disk: float  # until it was on this node's disk
    majority: float  # until it was committed
    apply: float  # until the state machine had done it


class LatencyTrace:
    """Timestamps of recent batches. Lock-free: an occasional wrong figure does no harm."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # The last index of each batch; then when its write began and ended, or when it was applied.
        self._written: deque[tuple[int, float, float]] = deque(maxlen=TRACED_BATCHES_MAX)
        self._committed: deque[tuple[int, float]] = deque(maxlen=TRACED_BATCHES_MAX)

    def record_written(self, index: int, began_s: float) -> None:
        """The entries up to this one are on the disk. The write began at ``began_s`` (monotonic)."""
        self._written.append((index, began_s, self._clock.now_s()))

    def record_committed(self, index: int) -> None:
        """The entries up to this one are committed, and are about to be applied."""
        self._committed.append((index, self._clock.now_s()))

    def phases(self, index: int, began_s: float, ended_s: float) -> WritePhases | None:
        """The phases of entry ``index``; None if it is no longer traced, or predates ``began_s``."""
        write = next((row for row in list(self._written) if row[0] >= index), None)
        commit = next((row for row in list(self._committed) if row[0] >= index), None)
        if write is None or commit is None or write[1] < began_s:
            return None
        # Others may have committed it before this disk was ready.
        times = [began_s, write[1], min(write[2], commit[1]), commit[1], ended_s]
        for at in range(1, 5):
            times[at] = max(times[at], times[at - 1])
        return WritePhases(*(round(b - a, 3) for a, b in pairwise(times)))
