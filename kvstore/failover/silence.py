"""``Silence``: finds out whether a silent connection is dead, or its request is just slow. No I/O.

A ``Silence`` is a connection's question to the failure detector. One probe asks the node for a
*report* on each silent connection of this process, so a thousand blocked clients need no more
probes than one.

Rule 1: a connection is dead if the client waits for a reply, and the node reports twice in a row
that it is executing nothing for it. A subscriber's connection is dead if the node has sent a
message that does not arrive.
Rule 2: any byte that arrives ends the silence.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvstore.failover.clock import now_s
from kvstore.failover.errors import LinkError

# A connection that looks dead gets this fraction of the timeout for bytes in flight to arrive. It
# is a little less than half, because the next probe comes after half the timeout.
_GRACE_FACTOR: Final = 0.4


@dataclass(eq=False)
class Silence:
    """What the probes have said about one connection since a byte last arrived on it."""

    started_s: float
    timeout_s: float  # the interval between probes for this connection
    token: bytes = b""  # the node's id for the connection, if it has given one
    awaits_reply: bool = False  # False for a subscriber that only waits for messages
    needs_majority: bool = False  # whether to leave a node that is alive but cannot serve
    is_urgent: bool = False  # a request waits for the answer, so probe without delay
    backoff: int = 1  # multiplies the grace period for bytes in flight
    on_answer: Callable[[], None] | None = None  # called when the detector has answered

    def __post_init__(self) -> None:
        self.is_pending = False  # the detector was asked, and has not answered yet
        self.is_answered = False  # the detector has answered at least once
        self.node_failure: LinkError | None = None  # set if the probe could not reach the node
        self.has_report = False
        self.is_misrouted = False  # a load balancer has led a probe to another node
        self.is_dead = False
        self.is_closed_on_purpose = False  # as by CLIENT KILL; nodes report this only to a proxy
        self._changed_s = self.started_s
        self._received_bytes: int | None = None  # the node's count, from its last report
        self._suspect_since_s: float | None = None

    @property
    def is_suspect(self) -> bool:
        return self._suspect_since_s is not None

    @property
    def question_due_s(self) -> float:
        """When to ask the detector again. A question still pending by then may have been lost."""
        return self._changed_s + self.timeout_s / (2 if self.is_suspect else 1)

    def on_asked(self) -> None:
        self.is_pending, self._changed_s = True, now_s()

    def on_answered(self, node_failure: LinkError | None) -> None:
        self.node_failure, self.is_answered, self._changed_s = node_failure, True, now_s()
        self.is_pending = False
        if self.on_answer is not None:
            self.on_answer()

    def add(self, report: list[int] | bytes | None, asked_s: float) -> None:
        """Process the node's report on this connection, from the reply to ONCE PROBE."""
        if report is None:
            self.is_misrouted = True
            return
        self.has_report = True
        if isinstance(report, bytes):
            self.is_dead = self.is_closed_on_purpose = True
            return
        if not report:  # the node has closed the connection, but the close has not arrived
            self._suspect()
            return
        is_executing, received_bytes, _, push_age_ms = report
        previous_bytes, self._received_bytes = self._received_bytes, received_bytes
        if self.awaits_reply:
            if is_executing or received_bytes != previous_bytes:  # a long request may be arriving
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
