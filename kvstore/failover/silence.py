"""``Silence``: why a connection is silent. Its request is slow, or the connection is dead. No I/O.

It is a connection's question to the failure detector. A probe asks what the node knows of each silent
connection of this process, so a thousand blocked clients need no more probes than one.

Rule 1: a connection is dead if its node owes it nothing, twice in a row, while the client waits.
A subscriber's is dead if its node has sent a message that does not arrive.
Rule 2: every byte that arrives ends the silence.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvstore.failover.clock import now_s
from kvstore.failover.errors import LinkError

# A suspect connection asks again after half the timeout. Bytes in flight get a little less.
_GRACE_FACTOR: Final = 0.4


@dataclass(eq=False)
class Silence:
    """What the probes have said about one connection since a byte last arrived on it."""

    started_s: float
    timeout_s: float  # the time between its questions
    token: bytes = b""  # the node's name for the connection, if it has one
    awaits_reply: bool = False  # a subscriber does not
    needs_majority: bool = False  # a node that can't serve is a reason to leave
    is_urgent: bool = False  # a request can't go on before the answer
    backoff: int = 1  # multiplies the grace for bytes in flight
    on_answer: Callable[[], None] | None = None  # is called by the detector

    def __post_init__(self) -> None:
        self.is_pending = False  # it was asked, and is not answered yet
        self.is_answered = False  # at least once
        self.node_failure: LinkError | None = None  # the probe has not reached the node
        self.has_report = False
        self.is_misrouted = False  # a load balancer has led a probe to another node
        self.is_dead = False
        self.is_closed_on_purpose = False  # the node says that only to a proxy
        self._changed_s = self.started_s
        self._received_bytes: int | None = None  # by the node
        self._suspect_since_s: float | None = None

    @property
    def is_suspect(self) -> bool:
        return self._suspect_since_s is not None

    @property
    def question_due_s(self) -> float:
        """When to ask next. If it is still pending then, an exception may have lost the question."""
        return self._changed_s + self.timeout_s / (2 if self.is_suspect else 1)

    def on_asked(self) -> None:
        self.is_pending, self._changed_s = True, now_s()

    def on_answered(self, node_failure: LinkError | None) -> None:
        self.node_failure, self.is_answered, self._changed_s = node_failure, True, now_s()
        self.is_pending = False
        if self.on_answer is not None:
            self.on_answer()

    def add(self, report: list[int] | bytes | None, asked_s: float) -> None:
        """Take this connection's item of a reply to ONCE PROBE."""
        if report is None:
            self.is_misrouted = True
            return
        self.has_report = True
        if isinstance(report, bytes):
            self.is_dead = self.is_closed_on_purpose = True
            return
        if not report:  # the node has closed the connection, and that news was lost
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
