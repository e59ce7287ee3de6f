"""Decides how many chunks of a snapshot may be on their way to a follower at once.

With one chunk at a time, a transfer over a round trip of 30 ms would carry 8 MiB a second on any
link. With many, the chunks would queue up at a slow link or disk, and the appends that clients wait
for would queue behind them. So the window follows the delay, as in TCP Vegas. A round trip that takes
longer than the quickest one shows that chunks were queued, and the window is set to the number of
chunks that the path carries without a queue, plus one.

This class has no clock and no lock. ``raft/driver/snapshots.py`` passes the time, and holds its lock.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final, NamedTuple

# With chunks of 256 KiB, a window of this size fills a gigabit link at a round trip of 30 ms.
CHUNKS_MAX: Final = 16
# A round trip that takes at most this many times the quickest one shows jitter, not a queue.
JITTER_FACTOR: Final = 1.15


class _Chunk(NamedTuple):
    """A chunk on its way."""

    end_offset: int
    sent_s: float
    in_flight_count: int  # the number of unacknowledged chunks just after sending this one


class SendWindow:
    """The chunks of one transfer that were sent, and are not yet acknowledged."""

    def __init__(self) -> None:
        self.acknowledged_bytes = 0  # The follower has everything before this offset.
        self.next_offset = 0
        self._chunks_max = 1
        self._in_flight: deque[_Chunk] = deque()
        self._quickest_s = math.inf
        # A window size for each recent round trip: the slower the trip, the smaller the size. The
        # largest is used, so the window shrinks only if all recent trips were slow. A few slow
        # trips may just mean that a node was briefly busy.
        self._suggested: deque[int] = deque(maxlen=CHUNKS_MAX)
        # The chunks before this offset may have been sent twice. An acknowledgement does not say
        # which copy it answers, so their round trips are not measured (Karn's algorithm).
        self._resent_until = 0

    @property
    def is_open(self) -> bool:
        """Whether another chunk may be sent now."""
        return len(self._in_flight) < self._chunks_max

    def on_sent(self, size_bytes: int, now_s: float) -> None:
        """Record that the chunk at ``next_offset`` is being sent."""
        self.next_offset += size_bytes
        self._in_flight.append(_Chunk(self.next_offset, now_s, len(self._in_flight) + 1))

    def on_acknowledged(self, received_bytes: int, now_s: float) -> None:
        """Record that the follower has this many bytes, which must be more than before."""
        self.acknowledged_bytes = received_bytes
        self.next_offset = max(self.next_offset, received_bytes)
        while self._in_flight and self._in_flight[0].end_offset <= received_bytes:
            chunk = self._in_flight.popleft()
            if chunk.end_offset > self._resent_until:
                self._resize(chunk.in_flight_count, now_s - chunk.sent_s)

    def rewind(self) -> None:
        """Treat all unacknowledged chunks as lost, and resume sending at the first of them.

        The window shrinks to one chunk.
        """
        self._resent_until = max(self._resent_until, self.next_offset)
        self.next_offset = self.acknowledged_bytes
        self._in_flight.clear()
        self._suggested.clear()
        self._chunks_max = 1

    def _resize(self, in_flight_count: int, round_trip_s: float) -> None:
        self._quickest_s = min(self._quickest_s, round_trip_s)
        unqueued_s = JITTER_FACTOR * self._quickest_s
        unqueued_share = unqueued_s / round_trip_s if round_trip_s > unqueued_s else 1
        self._suggested.append(int(unqueued_share * in_flight_count) + 1)
        self._chunks_max = min(max(self._suggested), CHUNKS_MAX)
