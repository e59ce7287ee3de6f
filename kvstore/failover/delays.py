"""``Delays``: a node's measured response times, and the timeouts that follow from them.

Rule 1: the timeout adapts to the longest recent delay of a probe, as in an accrual failure
detector. That delay is called the node's *noise*, and it decays over time.
Rule 2: a delay of more than HANG_S is a failure and not noise, so it does not raise the timeout.

Threads share this without a lock, because each update is a single assignment.
"""

import math
from typing import Final

from kvstore.failover.clock import now_s

# A node is probed only after it has been silent for at least this long. The probe then gets the
# same time to be answered.
SILENCE_S_MIN: Final = 0.15
# A node that has recently been slow may stay silent for longer before it is suspected. But its past
# delays can't extend that time beyond this limit. Many clients resend a write after a one-second
# timeout, so the failover must happen before that.
PATIENCE_S_MAX: Final = 0.6
# A probe that takes longer than this indicates a hang, not a normal delay. So it is ignored when
# the probe timeout is adapted to the node's delays.
HANG_S: Final = 1.0
NOISE_HALF_LIFE_S: Final = 120.0
# A probe may take this many round trips, because it may have to connect first, with TLS.
_ROUND_TRIPS: Final = 4
# The timeout is this multiple of the longest recent wait for a probe's answer. That wait is shorter
# than the node's real stall, because the probe is sent only once the stall has lasted for
# SILENCE_S_MIN. The factor makes up for the difference.
_NOISE_FACTOR: Final = 3


class Delays:
    """A node's shortest round trip and its longest recent delay, and the resulting timeouts."""

    def __init__(self) -> None:
        self._round_trip_s = math.inf  # the shortest round trip measured so far
        self._noise = 0.0, 0.0  # the duration of the slowest recent probe, and when it ended

    def record_round_trip(self, took_s: float) -> None:
        """Record the round trip of a handshake. Only the shortest one is kept."""
        self._round_trip_s = min(self._round_trip_s, took_s)

    def record_probe(self, took_s: float) -> None:
        """Update the longest recent probe time. A probe that took over HANG_S is ignored."""
        if self._noise_s < took_s <= HANG_S:
            self._noise = took_s, now_s()

    @property
    def _noise_s(self) -> float:
        delay_s, ended_s = self._noise
        return delay_s * math.pow(0.5, (now_s() - ended_s) / NOISE_HALF_LIFE_S)

    @property
    def probe_after_s(self) -> float:
        """How long the node may be silent before a probe. Infinite until a round trip is known."""
        return max(SILENCE_S_MIN, _ROUND_TRIPS * self._round_trip_s)

    @property
    def timeout_s(self) -> float:
        """How long an answer may take, given the node's round trip and its recent delays."""
        return max(self.probe_after_s, _NOISE_FACTOR * self._noise_s)

    @property
    def suspect_after_s(self) -> float:
        """How long the node may be silent in total, including a probe, before it is suspected."""
        return max(2 * self.probe_after_s, min(2 * self.timeout_s, PATIENCE_S_MAX))
