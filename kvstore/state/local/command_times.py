"""The time that this node has spent executing each command on the store."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from kvstore.commands.registry import command_name

MEAN_WEIGHT: Final = 1 / 32  # of the newest call in ``means_s``
# A longer mean follows the calls faster. One slow call may have caused it, and it throttles the next.
LONG_MEAN_S, LONG_MEAN_WEIGHT = 0.002, 1 / 4
MEAN_AGE_S: Final = (
    1.0  # a mean is dropped after this long without a call, or after two calls' time
)


class CommandTimes:
    """Seconds by ``argv[0]``, added wherever a command is timed for the slow log.

    Callers add to ``totals_s`` directly, which costs less than a call. Nothing is locked: an
    occasional lost addition is harmless.
    """

    def __init__(self) -> None:
        self.totals_s: defaultdict[bytes, float] = defaultdict(float)
        # Every node applies the log's commands, so only the primary adds their times.
        self.counts_applied = True
        # The moving average of each write and script that runs here, also on a secondary.
        self.means_s: dict[bytes, float] = {}
        self._unchanged_since_s: dict[tuple[bytes, float], float] = {}  # by an item of ``means_s``

    def update_mean(self, name: bytes, took_s: float) -> None:
        mean_s = self.means_s.get(name, took_s)
        weight = MEAN_WEIGHT if mean_s < LONG_MEAN_S else LONG_MEAN_WEIGHT
        self.means_s[name] = mean_s + (took_s - mean_s) * weight

    def expire_means(self, now_s: float) -> None:
        """Drop the means that no call updates, as those of scripts on a former primary."""
        previous, self._unchanged_since_s = self._unchanged_since_s, {}
        for name, mean_s in self.means_s.copy().items():
            since_s = self._unchanged_since_s[name, mean_s] = previous.get((name, mean_s), now_s)
            if now_s - since_s >= max(MEAN_AGE_S, 2 * mean_s):
                self.means_s.pop(name, None)

    def take(self) -> Iterator[tuple[str, float]]:
        """Return the times since the last call, by command name. A name may repeat.

        EXEC is left out, because its commands have their own times.
        """
        totals_s, self.totals_s = self.totals_s, defaultdict(float)
        times = [*totals_s.items()]  # another thread may still add to them
        return ((command_name(name), took_s) for name, took_s in times if name != b"EXEC")
