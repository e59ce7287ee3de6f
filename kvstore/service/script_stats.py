"""What scripts do, in the figures and feeds of the node: as if clients had sent each call themselves.

Calls count at the node where the script ran: at the primary, or at that of its client if it only read. MONITOR
shows them at the node whose client has sent the script, and there the time is taken as well.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvstore.feeds.monitor import Monitors
from kvstore.scripts.call_observer import Call, Calls
from kvstore.service.stats import Statistics
from kvstore.state.state_machine import StoreMachine


class ScriptCalls:
    """Notes what scripts do. See ``Observer`` in ``kvstore/scripts/call_observer.py``, also for the threads."""

    def __init__(
        self,
        machine: StoreMachine,
        statistics: Statistics,
        monitors: Monitors,
    ) -> None:
        self._machine = machine
        self._statistics = statistics
        self._monitors = monitors

    @property
    def wants_words(self) -> bool:
        """Whether somebody says MONITOR at this node."""
        return len(self._monitors) > 0

    def note(self, calls: Calls) -> None:
        """Scripts that ran at this node have called these."""
        statistics = self._statistics
        for name, count in calls.counts:
            statistics.note_done(name, count)
        for name, word, was_refused, count in calls.errors:
            statistics.note_done(name, -count)
            statistics.note_error(name, word, count, was_rejected=was_refused)
        for word, count in calls.passed:
            statistics.passed_errors[word] += count
        store = self._machine.store
        store.moment.hits += calls.hits
        store.moment.misses += calls.misses
        for database, keys in calls.keys:
            self._machine.uses.note(database, keys)

    def show(self, calls: Iterable[Call]) -> None:
        """A script of a client at this node has called these."""
        for database, argv in calls:
            self._monitors.tell([argv], database, "lua")

    def note_time(self, duration_s: float, count: int, *, has_written: bool) -> None:
        """A client at this node has waited so long for a job with so many commands."""
        statistics = self._statistics
        statistics.scripts.note(duration_s, count)
        (statistics.writes if has_written else statistics.reads).note(duration_s, count)
