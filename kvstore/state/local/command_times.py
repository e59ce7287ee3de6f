"""The time that this node has spent executing each command on the store."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from kvstore.commands.registry import command_name


class CommandTimes:
    """Seconds by ``argv[0]``, added wherever a command is timed for the slow log.

    Callers add to ``totals_s`` directly, which costs less than a call. Nothing is locked: an
    occasional lost addition is harmless.
    """

    def __init__(self) -> None:
        self.totals_s: defaultdict[bytes, float] = defaultdict(float)
        # Every node applies the log's commands, so only the primary adds their times.
        self.counts_applied = True

    def take(self) -> Iterator[tuple[str, float]]:
        """Return the times since the last call, by command name. A name may repeat.

        EXEC is left out, because its commands have their own times.
        """
        totals_s, self.totals_s = self.totals_s, defaultdict(float)
        times = [*totals_s.items()]  # another thread may still add to them
        return ((command_name(name), took_s) for name, took_s in times if name != b"EXEC")
