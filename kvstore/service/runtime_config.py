"""What only CONFIG SET changes. Flags and files say the rest: ``kvstore/settings/config.py``."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from kvstore.protocol.arguments import printable
from kvstore.service.buffer_limits import DEFAULT_LIMITS, BufferLimits
from kvstore.service.redis_config import SETTABLE

SILENCE_S_MAX: Final = 12 * 3600
EARLIER_S_MAX: Final = 5.0  # if the primary has just died, and this node does not know it yet


@dataclass
class LiveSettings:
    """Those of a node, as long as it runs."""

    idle_s_max: int = 0  # that a client may say nothing, unless it listens; 0: for ever
    # After this time a silent client is asked for a sign of life; 0: after hours.
    keepalive_s: int = 30
    buffer_limits: BufferLimits = field(default_factory=lambda: DEFAULT_LIMITS)
    ignored: dict[str, str] = field(default_factory=dict)  # they mean nothing here
    # Held while values are put in force: a client's thread does it, and the one that applies entries.
    changing: threading.Lock = field(default_factory=threading.Lock)
    # The values with which this node was started, and those that hold at all nodes instead.
    own: Mapping[str, bytes] = field(default_factory=dict)
    agreed: Mapping[str, bytes] = field(default_factory=dict)
    # Set when the client of this id has the answer to its CONFIG SET.
    unanswered: dict[int, threading.Event] = field(default_factory=dict)

    @property
    def silence_s(self) -> int:
        """How long the host of a new client may be silent."""
        return min(2 * self.keepalive_s or SILENCE_S_MAX, SILENCE_S_MAX)

    def config_set(self) -> dict[str, str]:
        """What CONFIG SET has changed at all nodes, for people: without settings that mean nothing here."""
        return {
            name: printable(value) for name, value in self.agreed.items() if name not in SETTABLE
        }

    def asked(self, client_id: int) -> None:
        """This client has sent a CONFIG SET, which its own thread is about to carry out."""
        self.unanswered[client_id] = threading.Event()

    def answered(self, client_id: int) -> None:
        """This client has all answers to what it has sent, or has left."""
        if self.unanswered and (done := self.unanswered.pop(client_id, None)):
            done.set()

    def wait_for_earlier(self, client_id: int) -> None:
        """Return when other clients have the answers to each CONFIG SET that came before, or after EARLIER_S_MAX.

        Redis answers in this order, and ioBroker needs it: it sends CONFIG SET, connects a second time, and listens
        for "ready" only after the first answer. If INFO, which ioredis sends to each new connection, were faster than
        the log, ioBroker would wait for ever.
        """
        end_s = time.monotonic() + EARLIER_S_MAX
        for each, done in self.unanswered.copy().items():
            if each != client_id:
                done.wait(max(0.0, end_s - time.monotonic()))
