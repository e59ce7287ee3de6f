"""Chooses the few events that are examined closely, so that the others cost one subtraction."""

from __future__ import annotations

import random


class Sampler:
    """Samples a stream of events at random gaps, which grow in proportion to their number.

    So the first events are all seen, and ten times as many cost only 2.3 * ``density`` more
    samples. A sample's *weight* is its gap: the number of events that it stands for.

    The caller subtracts its events from ``left``, and calls ``take_weights`` if that is below 1.
    """

    def __init__(self, rng: random.Random, density: int) -> None:
        """The mean gap grows by one with each ``density`` events."""
        self._random = rng.random
        self._density = density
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
            self._gap = 1 + int(self._seen / self._density * (0.5 + self._random()))
            self.left += self._gap
        return weights
