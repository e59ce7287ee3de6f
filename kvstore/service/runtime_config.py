"""What a node knows of CONFIG SET. The values in effect are in ``kvstore/settings/config.py``."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from kvstore.protocol.arguments import printable
from kvstore.settings.noop_redis_settings import SETTABLE
from raft.util.clock import Clock

CONFIG_SET_WAIT_S_MAX: Final = 5.0  # in case the primary has just died


class PendingConfigSet:
    """A CONFIG SET that other clients' INFO waits for, until its ``with`` block ends."""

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
        """Wait until it is answered, or is CONFIG_SET_WAIT_S_MAX old."""
        self._clock.wait_until(self._until_s, self.answered.wait)


@dataclass
class RuntimeConfig:
    """A running node's CONFIG SET values."""

    ignored: dict[str, str] = field(default_factory=dict)  # Redis settings without effect here
    # Held while values are applied, by a client thread or the thread that applies entries.
    lock: threading.Lock = field(default_factory=threading.Lock)
    # This node's startup values, and the cluster-wide values that override them.
    startup_values: Mapping[str, bytes] = field(default_factory=dict)
    cluster_values: Mapping[str, bytes] = field(default_factory=dict)
    # The CONFIG SETs that are executing now.
    pending_config_sets: set[PendingConfigSet] = field(default_factory=set)

    def effective_overrides(self) -> dict[str, str]:
        """Return the cluster-wide CONFIG SET values for display, without those that have no effect."""
        return {
            name: printable(value)
            for name, value in self.cluster_values.items()
            if name not in SETTABLE
        }

    def wait_for_config_sets(self) -> None:
        """Wait until the CONFIG SETs that are executing now are answered.

        Redis answers in this order, and ioBroker needs it: it sends CONFIG SET, connects a second
        time, and listens for "ready" only after the first answer. If INFO, which ioredis sends to
        each new connection, were faster than the log, ioBroker would wait for ever.
        """
        for each in self.pending_config_sets.copy():
            each.wait()
