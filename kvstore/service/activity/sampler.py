"""Chooses the few events that are examined closely, so that the others cost one subtraction."""

from __future__ import annotations

import math
import random


class Sampler:
    """Samples a stream of events at random gaps, which grow with the root of their number.

    So a handful of events are nearly all seen, and a million cost 2,000 samples. A sample's
    *weight* is its gap: the number of events that it stands for.

    The caller subtracts its events from ``left``, and calls ``take_weights`` if that is below 1.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._seen = 0
        self._gap = 1
        self.left = 1  # events until the next sample

    def take_weights(self) -> list[int]:
        """Return the weight of each sample that is due."""
        weights = []
        while self.left < 1:
            weights.append(self._gap)
            self._seen += self._gap
            # A fixed gap could fall on the same command of a repeating pattern every time.
            self._gap = 1 + self._rng.randint(0, 2 * math.isqrt(self._seen) - 2)
            self.left += self._gap
        return weights
