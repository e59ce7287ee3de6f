"""``Silence``: finds out whether a silent connection is dead, or its request is just slow. No I/O.

When a connection hears nothing from its node, it creates a ``Silence`` object and passes it to the
failure detector. The detector probes the node over a separate connection. The node *reports*
whether it is executing a request for the silent connection, and the ``Silence`` collects these
reports. One probe covers all silent connections of this process, so a thousand blocked clients need
no more probes than one.

Rule 1: a connection is dead if the client waits for a reply, and the node reports twice in a row
that it is executing nothing for it. A subscriber's connection is dead if the node has sent a
message that does not arrive.

Rule 2: as soon as any byte arrives on the connection, its ``Silence`` is discarded.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvstore.failover.clock import now_s
from kvstore.failover.errors import LinkError

# One probe can't prove a connection dead, because the reply may be on its way. So the connection
# must still look dead after a grace period, which is this fraction of ``timeout_s``. The next probe
# comes after half of ``timeout_s``. The fraction is a little less than half, so that this probe can
# decide.
_GRACE_FACTOR: Final = 0.4
_BLOCKED: Final = 2  # a value of ``is_executing`` in the reply to ONCE PROBE


@dataclass(eq=False)
class Silence:
    """One connection's wait for a silent node, and what probes have found out about it."""

    started_s: float
    # The silence timeout. It is also the usual interval between the probes for this connection.
    timeout_s: float
    token: bytes = b""  # the node's id for the connection, if it has given one
    awaits_reply: bool = False  # False for a subscriber that only waits for messages
    # True if the request needs a prompt reply, unlike BLPOP. Such a request must leave even a node
    # that is alive but cannot serve, such as one that is cut off from the majority.
    needs_majority: bool = False
    is_urgent: bool = False  # probe at once, regardless of the rate limit for probes
    # Multiplies the grace period that a suspect connection gets before it is declared dead.
    backoff: int = 1
    on_answer: Callable[[], None] | None = None  # called after each probe

    def __post_init__(self) -> None:
        self.is_pending = False  # a probe was requested, and has not finished yet
        self.is_answered = False  # at least one probe has finished
        self.node_failure: LinkError | None = None  # set if the probe could not reach the node
        self.has_report = False
        # True if the probe and this connection went to different nodes, as can happen behind a load
        # balancer.
        self.is_misrouted = False
        self.is_dead = False
        self.is_blocked = False  # the request waits in a command such as BLPOP, or in CLIENT PAUSE
        # True if a probe's reply says that the node closed the connection deliberately, as for
        # CLIENT KILL. Only a proxy's connections get such a reply.
        self.is_closed_on_purpose = False
        self.is_closed_as_idle = False  # the node's reason for that was the setting ``timeout``
        self._changed_s = self.started_s
        # How many bytes the node had received on this connection, according to the last probe.
        self._received_bytes: int | None = None
        self._suspect_since_s: float | None = None

    @property
    def is_suspect(self) -> bool:
        return self._suspect_since_s is not None

    @property
    def question_due_s(self) -> float:
        """When this connection should next ask the failure detector to probe the node.

        This applies even while an earlier probe is unanswered, because it may never be answered.
        """
        return self._changed_s + self.timeout_s / (2 if self.is_suspect else 1)

    def on_asked(self) -> None:
        self.is_pending, self._changed_s = True, now_s()

    def on_answered(self, node_failure: LinkError | None) -> None:
        self.node_failure, self.is_answered, self._changed_s = node_failure, True, now_s()
        self.is_pending = False
        if self.on_answer is not None:
            self.on_answer()

    def add(self, report: list[int] | bytes | None, asked_s: float) -> None:
        """Update the state with what a probe's reply says about this connection."""
        if report is None:
            self.is_misrouted = True
            return
        self.has_report = True
        if isinstance(report, bytes):
            self.is_dead = self.is_closed_on_purpose = True
            self.is_closed_as_idle = report == b"IDLE"
            return
        # An empty report means that the node does not know this connection, although we have not
        # seen it close.
        if not report:
            self._suspect()
            return
        is_executing, received_bytes, _, push_age_ms = report
        self.is_blocked = is_executing == _BLOCKED
        previous_bytes, self._received_bytes = self._received_bytes, received_bytes
        if self.awaits_reply:
            # The connection is alive if the node is executing our request, or has received more of
            # it since the previous probe.
            if is_executing or received_bytes != previous_bytes:
                self._suspect_since_s = None
            if not is_executing:
                self._suspect()
        elif push_age_ms >= 0 and asked_s - push_age_ms / 1000 > self.started_s:
            self._suspect()

    def _suspect(self) -> None:
        if self._suspect_since_s is None:
            self._suspect_since_s = now_s()
        elif now_s() - self._suspect_since_s >= _GRACE_FACTOR * self.timeout_s * self.backoff:
            self.is_dead = True
