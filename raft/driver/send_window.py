"""Decides how many chunks of a snapshot may be on their way to a follower at once.

With one chunk at a time, a transfer over a round trip of 30 ms would carry 8 MiB a second on any
link. With many, the chunks would queue up at a slow link or disk, and the appends that clients wait
for would queue behind them. So the window follows the delay, as in TCP Vegas. A round trip that takes
longer than the quickest one shows that chunks were queued, and the window is set to the number of
chunks that the path carries without a queue, plus one.

That extra chunk keeps the link busy, but appends wait behind it. So a link that is both slow and
short gets smaller chunks. On a fast link they would cost processor time, and on a long link the
window would take longer to grow.

This class has no clock and no lock. ``raft/driver/snapshots.py`` passes the time, and holds its lock.
"""

import math
from collections import deque
from typing import Final, NamedTuple

from raft.core.limits import STEP_S_MAX

# With chunks of 256 KiB, a window of this size fills a gigabit link at a round trip of 30 ms.
CHUNKS_MAX: Final = 16
# A link is slow if a whole chunk occupies it for longer than STEP_S_MAX, which means below about
# 40 Mbit/s. It is short if a second chunk in flight lengthens the round trip by SHORT_LINK_FACTOR.
SHORT_LINK_FACTOR: Final = 1.5
SMALL_CHUNK_DIVISOR: Final = 4
# A round trip that takes at most this many times the quickest one shows jitter, not a queue.
JITTER_FACTOR: Final = 1.15


class _Chunk(NamedTuple):
    """A chunk on its way."""

    end_offset: int
    size_bytes: int
    sent_s: float
    in_flight_count: int  # the number of unacknowledged chunks just after sending this one


class SendWindow:
    """The chunks of one transfer that were sent, and are not yet acknowledged."""

    def __init__(self, whole_chunk_bytes: int) -> None:
        self._whole_chunk_bytes = whole_chunk_bytes
        self.chunk_bytes = whole_chunk_bytes  # the size of the next chunk
        self.acknowledged_bytes = 0  # The follower has everything before this offset.
        self.next_offset = 0
        self._chunks_max = 1
        self._in_flight: deque[_Chunk] = deque()
        self._quickest_s: dict[int, float] = {}  # the quickest round trip for each size of chunk
        self._is_fast = False  # whether the link has ever shown that it is not slow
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
        count = len(self._in_flight) + 1
        self._in_flight.append(_Chunk(self.next_offset, size_bytes, now_s, count))

    def on_acknowledged(self, received_bytes: int, now_s: float) -> None:
        """Record that the follower has this many bytes, which must be more than before."""
        self.acknowledged_bytes = received_bytes
        self.next_offset = max(self.next_offset, received_bytes)
        while self._in_flight and self._in_flight[0].end_offset <= received_bytes:
            chunk = self._in_flight.popleft()
            if chunk.end_offset > self._resent_until:
                self._resize(chunk, now_s - chunk.sent_s)

    def rewind(self) -> None:
        """Treat all unacknowledged chunks as lost, and resume sending at the first of them.

        The window shrinks to one chunk.
        """
        self._resent_until = max(self._resent_until, self.next_offset)
        self.next_offset = self.acknowledged_bytes
        self._in_flight.clear()
        self._suggested.clear()
        self._chunks_max = 1

    def _resize(self, chunk: _Chunk, round_trip_s: float) -> None:
        """Set the size of the window and of the next chunks, given one chunk's round trip."""
        quickest_s = min(self._quickest_s.get(chunk.size_bytes, math.inf), round_trip_s)
        self._quickest_s[chunk.size_bytes] = quickest_s
        unqueued_s = JITTER_FACTOR * quickest_s
        unqueued_share = unqueued_s / round_trip_s if round_trip_s > unqueued_s else 1
        self._suggested.append(int(unqueued_share * chunk.in_flight_count) + 1)
        self._chunks_max = min(max(self._suggested), CHUNKS_MAX)

        delivered_chunks = chunk.in_flight_count * chunk.size_bytes / self._whole_chunk_bytes
        self._is_fast |= round_trip_s <= delivered_chunks * STEP_S_MAX
        # Small chunks that need a window of more than two whole ones show a long link after all.
        if self._is_fast or self._chunks_max > 2 * SMALL_CHUNK_DIVISOR:
            self.chunk_bytes = self._whole_chunk_bytes
        elif self._chunks_max <= 2 and round_trip_s > SHORT_LINK_FACTOR * quickest_s:
            self.chunk_bytes = math.ceil(self._whole_chunk_bytes / SMALL_CHUNK_DIVISOR)
