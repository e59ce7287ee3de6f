"""The time that this node has spent executing each command on the store."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from kvstore.commands.registry import command_name

MEAN_WEIGHT: Final = 1 / 32  # of the newest call in ``means_s``
MEANS_MAX: Final = 1024  # a client may spell a command in many ways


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

    def update_mean(self, name: bytes, took_s: float) -> None:
        mean_s = self.means_s.get(name, took_s)
        self.means_s[name] = mean_s + (took_s - mean_s) * MEAN_WEIGHT

    def take(self) -> Iterator[tuple[str, float]]:
        """Return the times since the last call, by command name. A name may repeat.

        EXEC is left out, because its commands have their own times.
        """
        if len(self.means_s) > MEANS_MAX:
            self.means_s = {}
        totals_s, self.totals_s = self.totals_s, defaultdict(float)
        times = [*totals_s.items()]  # another thread may still add to them
        return ((command_name(name), took_s) for name, took_s in times if name != b"EXEC")
