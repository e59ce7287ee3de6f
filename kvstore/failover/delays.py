"""``Delays``: what a process has measured of one node's answers, and how long it may then be silent.

Rule 1: the wait follows the longest recent delay, as in an accrual failure detector.
Rule 2: a hang is no such delay, so it does not lengthen the next wait.

Each update is a single assignment, as in ``nodes.py``.
"""

from __future__ import annotations

import math
from typing import Final

from kvstore.failover.clock import now_s

SILENCE_S_MIN: Final = 0.15  # before a probe, and as long again for its answer
# Noise lengthens the wait to this at most, because many clients send a write again after a second.
PATIENCE_S_MAX: Final = 0.6
HANG_S: Final = 1.0  # a longer delay is a failure
NOISE_HALF_LIFE_S: Final = 120.0
_ROUND_TRIPS: Final = 4  # a probe may have to connect first, with TLS
# A probe is sent when a stall has lasted SILENCE_S_MIN already, and so measures only its end.
_NOISE_FACTOR: Final = 3


class Delays:
    """The distance of a node, and its noise."""

    def __init__(self) -> None:
        self._round_trip_s = math.inf  # the shortest
        self._noise = 0.0, 0.0  # the longest recent delay, and when it ended

    def record_round_trip(self, took_s: float) -> None:
        """Record a handshake's round trip. The shortest one is the node's distance."""
        self._round_trip_s = min(self._round_trip_s, took_s)

    def record_probe(self, took_s: float) -> None:
        """Count the answer to a probe."""
        if self._noise_s < took_s <= HANG_S:
            self._noise = took_s, now_s()

    @property
    def _noise_s(self) -> float:
        delay_s, ended_s = self._noise
        return delay_s * math.pow(0.5, (now_s() - ended_s) / NOISE_HALF_LIFE_S)

    @property
    def probe_after_s(self) -> float:
        """The silence that is worth a probe. Infinite until the node's distance is known."""
        return max(SILENCE_S_MIN, _ROUND_TRIPS * self._round_trip_s)

    @property
    def timeout_s(self) -> float:
        """How long an answer may take, going by the node's distance and noise."""
        return max(self.probe_after_s, _NOISE_FACTOR * self._noise_s)

    @property
    def suspect_after_s(self) -> float:
        """The silence after which the node is suspected. It includes the wait for a probe's answer."""
        return max(2 * self.probe_after_s, min(2 * self.timeout_s, PATIENCE_S_MAX))
