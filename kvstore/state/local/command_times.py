"""The time that this node has spent executing each command on the store."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from kvstore.commands.registry import command_name

MEAN_WEIGHT: Final = 1 / 32  # the weight of the newest call in a moving average
# A command with a high average time is made to wait behind other clients' commands. One slow call
# must not have that effect for long. So an average above LONG_MEAN_S adapts faster: the newest call
# gets the weight LONG_MEAN_WEIGHT.
LONG_MEAN_S, LONG_MEAN_WEIGHT = 0.002, 1 / 4
# A command's average execution time is forgotten after this long without a call. For a very slow
# command, this period is extended to twice the average.
MEAN_AGE_S: Final = 1.0


class CommandTimes:
    """The execution time of each command, by ``argv[0]``, as it is measured for the slow log.

    Callers add to ``totals_s`` directly, which is cheaper than a method call. There is no lock,
    because an occasional lost addition is harmless.
    """

    def __init__(self) -> None:
        self.totals_s: defaultdict[bytes, float] = defaultdict(float)
        # Whether the times of applied log entries go into ``totals_s``. Every node applies the same
        # commands, so only the primary counts them.
        self.counts_applied = True
        # The moving average of the execution time, for each write command and script. Secondaries
        # update it too.
        self.means_s: dict[bytes, float] = {}
        # Maps (command name, average) to the time at which ``expire_means`` first saw that pair. A
        # call of a command changes its average. So an old pair means that the command has not been
        # called since.
        self._unchanged_since_s: dict[tuple[bytes, float], float] = {}

    def update_mean(self, name: bytes, took_s: float) -> None:
        mean_s = self.means_s.get(name, took_s)
        weight = MEAN_WEIGHT if mean_s < LONG_MEAN_S else LONG_MEAN_WEIGHT
        self.means_s[name] = mean_s + (took_s - mean_s) * weight

    def expire_means(self, now_s: float) -> None:
        """Drop the average execution time of each command that has not been called for a while.

        Such an average may be outdated. For example, scripts cost a node far less once it stops
        being the primary.
        """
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
        times = [*totals_s.items()]  # copy, because another thread may still add to the dict
        return ((command_name(name), took_s) for name, took_s in times if name != b"EXEC")
