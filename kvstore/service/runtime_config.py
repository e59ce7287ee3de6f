"""Settings that only CONFIG SET changes. For flags and files, see ``kvstore/settings/config.py``."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from kvstore.protocol.arguments import printable
from kvstore.service.buffer_limits import DEFAULT_LIMITS, BufferLimits
from kvstore.service.noop_redis_settings import SETTABLE

SILENCE_S_MAX: Final = 12 * 3600
CONFIG_SET_WAIT_S_MAX: Final = 5.0  # in case the primary has just died


@dataclass
class RuntimeConfig:
    """A running node's CONFIG SET values."""

    idle_s_max: int = 0  # the idle timeout for clients without subscriptions; 0: none
    # The idle time before TCP keepalive probes; 0: hours.
    keepalive_s: int = 30
    buffer_limits: BufferLimits = field(default_factory=lambda: DEFAULT_LIMITS)
    ignored: dict[str, str] = field(default_factory=dict)  # Redis settings without effect here
    # Held while values are applied, by a client thread or the thread that applies entries.
    lock: threading.Lock = field(default_factory=threading.Lock)
    # This node's startup values, and the cluster-wide values that override them.
    startup_values: Mapping[str, bytes] = field(default_factory=dict)
    cluster_values: Mapping[str, bytes] = field(default_factory=dict)
    # By client id: set when that client's CONFIG SET has been answered.
    pending_config_sets: dict[int, threading.Event] = field(default_factory=dict)

    @property
    def dead_peer_timeout_s(self) -> int:
        """How long a new client's host may be unresponsive before it is disconnected."""
        return min(2 * self.keepalive_s or SILENCE_S_MAX, SILENCE_S_MAX)

    def effective_overrides(self) -> dict[str, str]:
        """Return the cluster-wide CONFIG SET values for display, without those that have no effect."""
        return {
            name: printable(value)
            for name, value in self.cluster_values.items()
            if name not in SETTABLE
        }

    def begin_config_set(self, client_id: int) -> None:
        """Record that the client's thread is about to execute a CONFIG SET."""
        self.pending_config_sets[client_id] = threading.Event()

    def end_config_set(self, client_id: int) -> None:
        """Record that the client has received all its replies, or has disconnected."""
        if self.pending_config_sets and (done := self.pending_config_sets.pop(client_id, None)):
            done.set()

    def wait_for_config_sets(self, client_id: int) -> None:
        """Wait until other clients' earlier CONFIG SETs are answered, up to CONFIG_SET_WAIT_S_MAX.

        Redis answers in this order, and ioBroker needs it: it sends CONFIG SET, connects a second
        time, and listens for "ready" only after the first answer. If INFO, which ioredis sends to
        each new connection, were faster than the log, ioBroker would wait for ever.
        """
        end_s = time.monotonic() + CONFIG_SET_WAIT_S_MAX
        for each, done in self.pending_config_sets.copy().items():
            if each != client_id:
                done.wait(max(0.0, end_s - time.monotonic()))
