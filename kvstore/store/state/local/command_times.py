"""The time that this node has spent executing each command on the store."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final

from kvstore.store.commands.registry import command_name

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

    Callers add to ``totals_s`` and ``counts`` directly, which is cheaper than a method call. They
    take no lock, because an occasional lost addition is harmless.
    """

    def __init__(self) -> None:
        self.totals_s: defaultdict[bytes, float] = defaultdict(float)
        self.applied_s: defaultdict[bytes, float] = defaultdict(float)  # for commands in the log
        # How many executions ``totals_s`` and ``applied_s`` cover together.
        self.counts: defaultdict[bytes, int] = defaultdict(int)
        # The time of each command that the running call of ``StoreMachine.apply`` has executed.
        self.latest_s: defaultdict[bytes, list[float]] = defaultdict(list)
        # Whether ``take`` returns the times in ``applied_s``. Every node applies the same commands,
        # so only the primary counts them as its load.
        self.counts_applied = True
        # All times and counts that ``take`` has collected since the last reset, by command name.
        self._taken_s: defaultdict[str, float] = defaultdict(float)
        self._taken_counts = Counter[str]()
        # The moving average of the execution time, for each write command and script. Secondaries
        # update it too.
        self.means_s: dict[bytes, float] = {}
        # Maps (command name, average) to the time at which ``expire_means`` first saw that pair. A
        # call of a command changes its average. So an old pair means that the command has not been
        # called since.
        self._unchanged_since_s: dict[tuple[bytes, float], float] = {}

    def update_mean(self, name: bytes, took_s: float, count: int = 1) -> None:
        """Update a command's moving average for ``count`` calls that took ``took_s`` each."""
        mean_s = self.means_s.get(name, took_s)
        weight = MEAN_WEIGHT if mean_s < LONG_MEAN_S else LONG_MEAN_WEIGHT
        self.means_s[name] = took_s + (mean_s - took_s) * (1 - weight) ** count

    def settle_latest(self) -> None:
        """Add the times in ``latest_s`` to the totals and the averages."""
        while self.latest_s:
            name, times_s = self.latest_s.popitem()
            total_s, count = sum(times_s), len(times_s)
            self.applied_s[name] += total_s
            self.counts[name] += count
            self.update_mean(name, total_s / count, count)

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
        # Copy each dict, because another thread may still add to it.
        own, self.totals_s = self.totals_s.copy(), defaultdict(float)
        applied, self.applied_s = self.applied_s.copy(), defaultdict(float)
        counts, self.counts = self.counts.copy(), defaultdict(int)
        for name, took_s in (*own.items(), *applied.items()):
            self._taken_s[command_name(name)] += took_s
        for name, count in counts.items():
            self._taken_counts[command_name(name)] += count
        times = [*own.items(), *(applied.items() if self.counts_applied else ())]
        return ((command_name(name), took_s) for name, took_s in times if name != b"EXEC")

    def overall_mean_s(self, name: str) -> float:
        """Return the mean time of a command's executions between the last reset and ``take``.

        Returns 0 if this node has timed none.
        """
        count = self._taken_counts[name]
        return self._taken_s[name] / count if count else 0.0

    def reset(self) -> None:
        """Forget the times that were measured so far, except for the moving averages."""
        self.take()
        self._taken_s.clear()
        self._taken_counts.clear()
