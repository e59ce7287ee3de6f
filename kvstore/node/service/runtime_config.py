"""A node's record of CONFIG SET: the values that were set, and the commands still in progress.

The settings that are in effect are in ``kvstore/settings/config.py``.
"""

import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from kvstore.protocol.arguments import printable
from kvstore.settings.noop_redis_settings import SETTABLE
from raft.util.clock import Clock

# An INFO waits for other clients' CONFIG SETs that arrived before it, so that it shows their
# effect, as in Redis. This limits the wait, because a CONFIG SET may hang if the primary has just
# died.
CONFIG_SET_WAIT_S_MAX: Final = 5.0


class PendingConfigSet:
    """A context manager that marks a CONFIG SET as in progress.

    Other clients' INFO commands are delayed until the CONFIG SET ends, so that they show the new
    settings.
    """

    def __init__(self, pending: set[PendingConfigSet], clock: Clock) -> None:
        self._clock = clock
        self._pending = pending
        self._until_s = clock.now_s() + CONFIG_SET_WAIT_S_MAX
        self.answered = threading.Event()
        pending.add(self)

    def __enter__(self) -> None:
        pass

    def __exit__(self, *error: object) -> None:
        self._pending.remove(self)
        self.answered.set()

    def wait(self) -> None:
        """Wait until the CONFIG SET has been answered, or is CONFIG_SET_WAIT_S_MAX old."""
        self._clock.wait_until(self._until_s, self.answered.wait)


@dataclass
class RuntimeConfig:
    """A running node's CONFIG SET values."""

    # The Redis settings that are accepted, but have no effect in this store.
    ignored: dict[str, str] = field(default_factory=dict)
    # Held while new settings are put into effect. That may happen on a client's thread, or on the
    # thread that applies log entries.
    lock: threading.Lock = field(default_factory=threading.Lock)
    # ``startup_values`` has the values with which this node was started. ``cluster_values`` has the
    # values from CONFIG SET, which hold on all nodes and take precedence.
    startup_values: Mapping[str, bytes] = field(default_factory=dict)
    cluster_values: Mapping[str, bytes] = field(default_factory=dict)
    # The CONFIG SETs that are executing now.
    pending_config_sets: set[PendingConfigSet] = field(default_factory=set)

    def effective_overrides(self) -> dict[str, str]:
        """Return the cluster-wide CONFIG SET values, for display.

        Redis settings that this server accepts but ignores are left out.
        """
        return {
            name: printable(value)
            for name, value in self.cluster_values.items()
            if name not in SETTABLE
        }

    def wait_for_config_sets(self) -> None:
        """Wait until the CONFIG SETs that are executing now have been answered.

        Redis answers a CONFIG SET before any later command of another client, and the application
        ioBroker relies on that. It sends CONFIG SET, opens a second connection, and listens for
        that connection's "ready" event only after the CONFIG SET is answered. Its library, ioredis,
        emits "ready" after an INFO. If that INFO were answered first, ioBroker would wait for ever.
        """
        for each in self.pending_config_sets.copy():
            each.wait()
