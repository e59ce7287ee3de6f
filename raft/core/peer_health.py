"""What one server has measured of one peer by pings: round trips, silence, and the peer's own report.

Silence is counted in ticks, so that time in which this server did not run is not blamed on the
peer. Round trips need a finer clock, whose milliseconds the caller passes in. Used by
``raft/core/failure_detector.py``.

A round trip that spans a stall of either server (SIGSTOP, a paused VM) says nothing about the link.
It counts as late and towards the longest round trip, but not towards the median or the shortest.

A peer's *noise* is its longest recent delay, which fades over time. A short stall of the peer
counts as noise. A *hang*, which is a stall so long that it is a failure, does not.
"""

from __future__ import annotations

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
PROMPT_MS: Final = 500  # a link counts as working only while its answers are this fast
STALL_MS: Final = 500  # a longer gap between ticks, or between awaited answers, is a stall
STALL_TICKS: Final = 50  # STALL_MS in ticks, for comparing with a peer's silence
RECOVERY_MS: Final = 500  # after a stall, a server needs this long to read its backlog
HANG_MS: Final = 1000  # a longer stall is a failure
HANG_TICKS: Final = 100  # HANG_MS in ticks, for comparing with a peer's silence
SILENT_TICKS: Final = 200  # a peer that answers nothing for this long counts as unreachable
NOISE_SAMPLES_MIN: Final = 10  # the noise counts as unknown until there are this many samples
# The noise is multiplied by this with each sample, so it halves in two minutes of pings.
NOISE_DECAY: Final = 0.5 ** (1 / 1200)
HEALED_MS: Final = 1000  # a link whose answers were all quick for this long is no longer slow
REPORT_MS_MAX: Final = 1000  # an older report is stale


class PeerHealth:
    """The measurements of one peer."""

    def __init__(self) -> None:
        # For how long a ping has been unanswered. Part of a long message counts as an answer.
        self.silent_ticks = 0
        # Like silent_ticks, but for ``raft/core/contact.py``. It is also reset by append replies,
        # and stands still while this server's event loop is late.
        self.unheard_ticks = 0
        self.is_awaited = False  # a ping was sent after the last answer
        self.report: Ping | None = None  # the peer's last ping or answer
        self._reported_ms = -math.inf
        self._round_trips: deque[tuple[int, int]] = deque()  # arrival and duration, oldest first
        self._link_trips: deque[tuple[int, int]] = deque()  # the round trips that span no stall
        self._recovered_ms = -math.inf  # when the peer had recovered from its last stall
        self._excused_until_ms = -math.inf  # pings sent earlier don't measure the link
        self._answered_ms = -math.inf
        self._prompt_since_ms = math.inf  # every answer since then was prompt
        # The shortest round trips of the previous and the present BASELINE_SAMPLES.
        self._shortest_ms = [math.inf, math.inf]
        self._samples_count = 0
        self._noise_ms = 0.0  # the longest recent round trip; it decays with each sample
        self._hang_ended_ms = -math.inf
        self.sick_ms = -math.inf  # when the peer was last slow, or had a bad disk

    def on_report(self, ping: Ping, now_ms: int, awake_since_ms: float = -math.inf) -> None:
        """Record a ping or an answer from this peer.

        ``awake_since_ms`` is the time at which this server's own last stall ended.
        """
        self.report, self._reported_ms = ping, now_ms
        if ping.has_bad_disk:
            self.sick_ms = now_ms
        if not ping.is_answer:
            return
        took_ms = max(0, now_ms - ping.sent_ms)
        # A long silence also shows a stall. The round trip alone would miss it after a reconnect,
        # because the first answer then belongs to a new ping.
        ends_stall = (
            min(took_ms, now_ms - self._answered_ms) > STALL_MS or self.silent_ticks > STALL_TICKS
        )
        self._record_noise(ping.sent_ms, now_ms, awake_since_ms)
        self.silent_ticks, self.unheard_ticks, self.is_awaited = 0, 0, False
        if max(took_ms, now_ms - self._answered_ms) > PROMPT_MS:
            self._prompt_since_ms = now_ms
        if ends_stall:
            # Round trips around an isolated stall are left out of the link's statistics. Stalls
            # that follow each other directly are typical of a congested link, so those are counted.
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
        """Count a round trip as noise, unless a hang or this server's own stall explains it."""
        if now_ms - sent_ms > HANG_MS or self.silent_ticks > HANG_TICKS:
            self._hang_ended_ms = now_ms
        elif sent_ms >= max(self._hang_ended_ms, awake_since_ms) + RECOVERY_MS:
            self._noise_ms = max(self._noise_ms * NOISE_DECAY, now_ms - sent_ms)

    def expire(self, now_ms: int) -> None:
        """Drop the round trips that have left the window."""
        for trips in (self._round_trips, self._link_trips):
            while trips and trips[0][0] <= now_ms - WINDOW_MS:
                trips.popleft()

    def fresh_report(self, now_ms: int, age_ms_max: int = REPORT_MS_MAX) -> Ping | None:
        """The peer's last report, unless it is stale."""
        return self.report if now_ms - self._reported_ms <= age_ms_max else None

    def has_answered(self, within_ms: int, now_ms: int) -> bool:
        """Whether its last answer has arrived within this time."""
        return now_ms - self._answered_ms <= within_ms

    def is_prompt_for(self, duration_ms: int, now_ms: int) -> bool:
        """Whether it has answered every ping promptly for this long."""
        is_answering = self.has_answered(PROMPT_MS, now_ms)
        return is_answering and self._prompt_since_ms <= now_ms - duration_ms

    @property
    def noise_ms(self) -> float:
        """The longest recent delay of a peer that had not failed. Infinite until it is known."""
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
        """The median round trip in the window; None if there is none."""
        durations = sorted(took_ms for _, took_ms in self._link_trips)
        return durations[len(durations) // 2] if durations else None

    @property
    def distance_ms(self) -> int:
        """The typical round trip: the median, capped by the longest one of the last second.

        The cap lets the value drop quickly when a slow link has recovered.
        """
        since_ms = self._answered_ms - HEALED_MS
        latest_ms = max((took_ms for at, took_ms in self._round_trips if at >= since_ms), default=0)
        return min(self.median_ms or 0, latest_ms)

    @property
    def shortest_ms(self) -> int:
        """The shortest round trip in the window."""
        return min((took_ms for _, took_ms in self._link_trips), default=0)

    @property
    def longest_ms(self) -> int:
        """The longest round trip in the window."""
        return max((took_ms for _, took_ms in self._round_trips), default=0)

    def longest_since_ms(self, since_ms: float) -> float:
        """Return the longest recent round trip, without hangs that began before ``since_ms``."""
        later = (took_ms for at, took_ms in self._round_trips if at - took_ms >= since_ms)
        return max(min(self.longest_ms, self._noise_ms), *later, 0)

    def late_seconds(self, usual_ms: int, now_ms: int) -> set[int]:
        """The seconds, counted back from now, in which a late answer arrived.

        Answers are grouped by their arrival, so one stall counts as one late second, however many
        pings it has held up.
        """
        limit_ms = LATE_MS + LATE_FACTOR * max(usual_ms, self.baseline_ms)
        return {(now_ms - at) // 1000 for at, took_ms in self._round_trips if took_ms > limit_ms}
