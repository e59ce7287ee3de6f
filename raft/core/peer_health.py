"""One server's ping measurements of one peer: round trips, silence, and the status it sent.

Silence is counted in ticks, so that time in which this server did not run is not blamed on the
peer. Round trips need a finer clock, whose milliseconds the caller passes in. Used by
``raft/core/failure_detector.py``.

A *stall* is a pause of either server (SIGSTOP, a paused VM). A *hang* is a stall so long that it
counts as a failure. The statistics treat them differently:

- The median and minimum round trip describe the network, so they leave out stalls. The exception
  is a series of the peer's stalls, which suggests a congested link.
- The maximum and the count of late answers include all stalls.
- ``noise_ms``, a slowly decaying maximum from which ping timeouts are derived, includes the peer's
  stalls but not its hangs.
"""

import math
from collections import deque
from typing import Final

from raft.core.messages import Ping

WINDOW_MS: Final = 10_000  # round trips are kept for this long
# A round trip is late if it takes longer than LATE_MS plus LATE_FACTOR times the usual round trip.
LATE_MS: Final = 50
LATE_FACTOR: Final = 3
# The baseline round trip is the minimum over this many pings, which is ten minutes' worth. A delay
# that lasts longer becomes the new normal.
BASELINE_SAMPLES: Final = 6000
PROMPT_MS: Final = 500  # a peer counts as well connected only while it answers within this time
# A pause this long counts as a stall of the process, as by SIGSTOP. We detect our own stall by the
# gap between two ticks, and a peer's by the wait for its answer.
STALL_MS: Final = 500
STALL_TICKS: Final = 50  # STALL_MS in ticks, for comparing with a peer's silence
# After a stall, a server needs this long to read the messages that have piled up. Round trips in
# that time do not show the link's speed.
RECOVERY_MS: Final = 500
HANG_MS: Final = 1000  # a longer stall counts as a hang: a failure, and not an ordinary delay
HANG_TICKS: Final = 100  # the same limit as HANG_MS, in ticks
SILENT_TICKS: Final = 200  # a peer that answers nothing for this long counts as unreachable
# A peer's longest recent round trip (``noise_ms``) is unknown until this many pings were answered.
NOISE_SAMPLES_MIN: Final = 10
# The decay of a peer's longest recent round trip (``noise_ms``). The factor is applied at each
# answered ping, so an old peak halves in two minutes of pinging.
NOISE_DECAY: Final = 0.5 ** (1 / 1200)
# A peer's typical round trip (``distance_ms``) is capped at its longest round trip of the last
# HEALED_MS. So the estimate drops quickly once a slow link has recovered.
HEALED_MS: Final = 1000
REPORT_MS_MAX: Final = 1000  # how long the status reported in a peer's ping stays valid


class PeerHealth:
    """The measurements of one peer."""

    def __init__(self) -> None:
        # For how long our ping to the peer has been unanswered. An answer resets it, and so does
        # part of a long message from the peer.
        self.silent_ticks = 0
        # A second count of the peer's silence, used to decide whether this server is cut off
        # (``raft/core/contact.py``). Unlike ``silent_ticks``, it is also reset by replies to
        # appends, and it pauses while our own event loop is running late.
        self.unheard_ticks = 0
        self.is_awaited = False  # a ping was sent after the last answer
        self.report: Ping | None = None  # the last Ping received, which holds the peer's status
        self._reported_ms = -math.inf
        # The recent round trips, oldest first, each as (arrival time, duration) in milliseconds.
        self._round_trips: deque[tuple[int, int]] = deque()
        # Like ``_round_trips``, but without those that were delayed by a pause of either process.
        # Only these show the link's speed.
        self._link_trips: deque[tuple[int, int]] = deque()
        # The time by which the peer should have processed the messages that piled up during its
        # last pause.
        self._recovered_ms = -math.inf
        # Pings sent before this time were delayed by a pause of the peer's process. Their round
        # trips are not used to estimate the network's latency.
        self._excused_until_ms = -math.inf
        self._answered_ms = -math.inf
        # Since this time, every answer of the peer has come within PROMPT_MS.
        self._prompt_since_ms = math.inf
        # The shortest round trip in the previous window and in the current one. A window is
        # BASELINE_SAMPLES round trips long.
        self._shortest_ms = [math.inf, math.inf]
        self._samples_count = 0
        # The longest recent round trip. It shrinks a little with each answer, so an old peak fades.
        self._noise_ms = 0.0
        self._hang_ended_ms = -math.inf
        self.sick_ms = -math.inf  # when the peer was last seen to be slow or to have a bad disk

    def on_report(self, ping: Ping, now_ms: int, awake_since_ms: float = -math.inf) -> None:
        """Store the peer's status from ``ping``. If it answers our ping, record the round trip.

        ``awake_since_ms`` is when our own process last resumed after being suspended. A round trip
        that spans the suspension says nothing about the link.
        """
        self.report, self._reported_ms = ping, now_ms
        if ping.has_bad_disk:
            self.sick_ms = now_ms
        if not ping.is_answer:
            return
        took_ms = max(0, now_ms - ping.sent_ms)
        # The peer has stalled if this answer took long, or if the peer was silent for long before
        # it. The second test is needed after a reconnect: the old ping is lost, and the new ping is
        # answered quickly.
        ends_stall = (
            min(took_ms, now_ms - self._answered_ms) > STALL_MS or self.silent_ticks > STALL_TICKS
        )
        self._record_noise(ping.sent_ms, now_ms, awake_since_ms)
        self.silent_ticks, self.unheard_ticks, self.is_awaited = 0, 0, False
        if max(took_ms, now_ms - self._answered_ms) > PROMPT_MS:
            self._prompt_since_ms = now_ms
        if ends_stall:
            # The peer's process seems to have been paused. Its answers in the next RECOVERY_MS will
            # be slow too, so leave them out of the link statistics. But if one such pause directly
            # follows another, the link is probably congested, so keep them.
            if ping.sent_ms >= self._recovered_ms:
                self._excused_until_ms = now_ms + RECOVERY_MS
            self._recovered_ms = now_ms + RECOVERY_MS
        self._answered_ms = now_ms
        self._round_trips.append((now_ms, took_ms))
        if ping.sent_ms < max(self._excused_until_ms, awake_since_ms + RECOVERY_MS):
            return
        self._link_trips.append((now_ms, took_ms))
        self._samples_count += 1
        if not self._samples_count % BASELINE_SAMPLES:
            self._shortest_ms = [self._shortest_ms[1], math.inf]
        self._shortest_ms[1] = min(self._shortest_ms[1], took_ms)

    def _record_noise(self, sent_ms: int, now_ms: int, awake_since_ms: float) -> None:
        """Add the round trip of a just-answered ping to ``noise_ms``, the decaying maximum.

        The round trip is left out if it was caused by a hang of the peer or by a pause of this
        server.
        """
        if now_ms - sent_ms > HANG_MS or self.silent_ticks > HANG_TICKS:
            self._hang_ended_ms = now_ms
        elif sent_ms >= max(self._hang_ended_ms, awake_since_ms) + RECOVERY_MS:
            self._noise_ms = max(self._noise_ms * NOISE_DECAY, now_ms - sent_ms)

    def expire(self, now_ms: int) -> None:
        """Forget the round trips that are older than WINDOW_MS."""
        for trips in (self._round_trips, self._link_trips):
            while trips and trips[0][0] <= now_ms - WINDOW_MS:
                trips.popleft()

    def fresh_report(self, now_ms: int, age_ms_max: int = REPORT_MS_MAX) -> Ping | None:
        """The last Ping received from the peer, or None if it is older than ``age_ms_max``."""
        return self.report if now_ms - self._reported_ms <= age_ms_max else None

    def has_answered(self, within_ms: int, now_ms: int) -> bool:
        """Whether the peer has answered a ping within the last ``within_ms``."""
        return now_ms - self._answered_ms <= within_ms

    def is_prompt_for(self, duration_ms: int, now_ms: int) -> bool:
        """Whether the peer answered every ping within PROMPT_MS for the last ``duration_ms``."""
        is_answering = self.has_answered(PROMPT_MS, now_ms)
        return is_answering and self._prompt_since_ms <= now_ms - duration_ms

    @property
    def noise_ms(self) -> float:
        """The peer's longest recent round trip, not counting hangs. Old peaks fade within minutes.

        It is infinite until enough round trips have been measured.
        """
        return self._noise_ms if self._samples_count >= NOISE_SAMPLES_MIN else math.inf

    @property
    def baseline_ms(self) -> int:
        """The shortest round trip of the last 10 to 20 minutes of pings, or 0 if none is known.

        It estimates the network's own delay, without any queueing.
        """
        shortest_ms = min(self._shortest_ms)
        return 0 if shortest_ms == math.inf else int(shortest_ms)

    @property
    def median_ms(self) -> int | None:
        """The median round trip of the last ten seconds; None if there is none."""
        durations = sorted(took_ms for _, took_ms in self._link_trips)
        return durations[len(durations) // 2] if durations else None

    @property
    def distance_ms(self) -> int:
        """The typical round trip to the peer.

        It is the median of the last ten seconds, but no more than the longest round trip of the
        last second. So the value drops quickly when a slow link has recovered.
        """
        since_ms = self._answered_ms - HEALED_MS
        latest_ms = max((took_ms for at, took_ms in self._round_trips if at >= since_ms), default=0)
        return min(self.median_ms or 0, latest_ms)

    @property
    def shortest_ms(self) -> int:
        """The shortest round trip of the last ten seconds."""
        return min((took_ms for _, took_ms in self._link_trips), default=0)

    @property
    def longest_ms(self) -> int:
        """The longest round trip of the last ten seconds."""
        return max((took_ms for _, took_ms in self._round_trips), default=0)

    def longest_since_ms(self, since_ms: float) -> float:
        """Return the longest round trip of the last ten seconds, in milliseconds.

        Round trips that began before ``since_ms`` are capped at ``noise_ms``, the peer's longest
        ordinary delay. That keeps an earlier hang of the peer out of the result.
        """
        later = (took_ms for at, took_ms in self._round_trips if at - took_ms >= since_ms)
        return max(min(self.longest_ms, self._noise_ms), *later, 0)

    def late_seconds(self, usual_ms: int, now_ms: int) -> set[int]:
        """Return how many whole seconds ago each late ping answer arrived, as a set.

        An answer is late if it took much longer than ``usual_ms``. For example, {0, 3} means late
        answers in the last second, and three seconds before. A single pause of the peer counts only
        once, because the delayed answers arrive together.
        """
        limit_ms = LATE_MS + LATE_FACTOR * max(usual_ms, self.baseline_ms)
        return {(now_ms - at) // 1000 for at, took_ms in self._round_trips if took_ms > limit_ms}
