"""The time that this node has spent executing each command on the store."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from kvstore.commands.registry import command_name


class CommandTimes:
    """Seconds by ``argv[0]``, added wherever a command is timed for the slow log.

    Callers add to the fields directly, which costs less than a call. Nothing is locked: an
    occasional lost addition is harmless.
    """

    def __init__(self) -> None:
        self.local_s: defaultdict[bytes, float] = defaultdict(float)  # no other node ran these
        self.applied_s: defaultdict[bytes, float] = defaultdict(float)  # every node applies these

    def take(self, *, with_applied: bool) -> Iterator[tuple[str, float]]:
        """Return the times since the last call, by command name. A name may repeat."""
        local_s, self.local_s = self.local_s, defaultdict(float)
        applied_s, self.applied_s = self.applied_s, defaultdict(float)
        times = [*local_s.items(), *(applied_s.items() if with_applied else ())]
        return ((command_name(name), took_s) for name, took_s in times)
