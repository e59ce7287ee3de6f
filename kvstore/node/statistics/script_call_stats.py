"""Makes a script's ``redis.call`` commands appear in statistics and MONITOR, like a client's.

A script that writes runs on the primary, even if its client is connected to another node. The node
that runs a script counts its commands. The node to which the client is connected shows them in
MONITOR, and records the latency.
"""

import logging
from collections.abc import Iterable

from kvstore.node.feeds.monitor import Monitors
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.node.scripts.call_observer import Call, CallReport
from kvstore.node.statistics.stats import Statistics

log = logging.getLogger(__name__)


class ScriptStats:
    """Records the calls of scripts. It implements ``ScriptObserver``
    (``kvstore/node/scripts/call_observer.py``).
    """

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
    def wants_argv(self) -> bool:
        """Whether the script worker must report each call's arguments, which only MONITOR needs."""
        return len(self._monitors) > 0

    def record_calls(self, calls: CallReport) -> None:
        """Count the calls of scripts that ran on this node, and log their messages."""
        statistics = self._statistics
        for name, count in calls.counts:
            statistics.record_success(name, count)
        for name, code, was_refused, count in calls.errors:
            statistics.record_success(name, -count)
            statistics.record_error(name, code, count, was_rejected=was_refused)
        for code, count in calls.propagated:
            statistics.propagated_errors[code] += count
        store = self._machine.store
        store.context.local.hits += calls.hits
        store.context.local.misses += calls.misses
        for database, keys in calls.keys:
            self._machine.key_access.record(database, keys)
        for level, text in calls.logged:
            log.log(level, "script says %r", text.decode(errors="replace"))

    def feed_monitors(self, calls: Iterable[Call]) -> None:
        """Send the calls of a local client's script to MONITOR clients."""
        for database, argv in calls:
            self._monitors.broadcast([argv], database, "lua")

    def record_latency(self, began_s: float, count: int, write_index: int) -> None:
        """Record the latency of ``count`` script calls that a client of this node sent together.

        ``write_index`` is the log index of the scripts' writes, or 0 if they wrote nothing.
        """
        statistics, now_s = self._statistics, self._machine.clock.now_s()
        (statistics.writes if write_index else statistics.reads).record(now_s - began_s, count)
        if write_index:
            statistics.recent.trace_writes(count, write_index, began_s, now_s)
