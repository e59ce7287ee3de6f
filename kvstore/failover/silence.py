"""Why a connection is silent: its request is slow, or the connection is dead. No I/O.

A probe on a second connection shows that the node works. It also asks what the node knows of each
silent connection of this process, so a thousand blocked clients need no more probes than one.

Rule 1: a connection is dead if its node owes it nothing, twice in a row, while the client waits.
A subscriber's is dead if its node has sent a message that does not arrive.
Rule 2: every byte that arrives ends the silence.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Any, Final

from kvstore.failover.clock import now_s
from kvstore.failover.commands import pack

TOKENS_MAX: Final = 128  # in one probe, which without a login may have 16 KiB


class Silence:
    """What the probes have said about one connection since a byte last arrived on it."""

    def __init__(self, started_s: float, *, awaits_reply: bool, grace_s: float) -> None:
        self.started_s = started_s
        self.has_report = False
        self.is_dead = False
        self.is_closed_on_purpose = False  # the node says that only to a proxy
        self._awaits_reply = awaits_reply  # a subscriber does not
        self._grace_s = grace_s  # for bytes that are in flight
        self._received_bytes: int | None = None  # by the node
        self._suspect_since_s: float | None = None

    @property
    def is_suspect(self) -> bool:
        return self._suspect_since_s is not None

    def add(self, report: list[int] | bytes | None, asked_s: float) -> None:
        """Take this connection's item of a reply to ONCE PROBE."""
        if report is None:  # a load balancer has led the probe to another node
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
        if self._awaits_reply:
            if is_executing or received_bytes != previous_bytes:  # a long request may be arriving
                self._suspect_since_s = None
            if not is_executing:
                self._suspect()
        elif push_age_ms >= 0 and asked_s - push_age_ms / 1000 > self.started_s:
            self._suspect()

    def _suspect(self) -> None:
        if self._suspect_since_s is None:
            self._suspect_since_s = now_s()
        elif now_s() - self._suspect_since_s >= self._grace_s:
            self.is_dead = True


class Probes:
    """The probes of one node, shared by the threads of a process without a lock."""

    def __init__(self) -> None:
        self._silent: dict[bytes, Silence] = {}  # by token, until the next probe
        self._answered_s = {False: -math.inf, True: -math.inf}  # by ``needs_majority``

    def ask_about(self, token: bytes, silence: Silence) -> None:
        """Have the next probe, by whichever connection, report on this one."""
        self._silent.pop(token, None)  # so that it is the latest
        self._silent[token] = silence

    def age_s(self, *, needs_majority: bool) -> float:
        """The time since the node last answered such a probe."""
        return now_s() - self._answered_s[needs_majority]

    @property
    def rounds_needed(self) -> int:
        """How many probes it takes to ask about all silent connections; one at least."""
        return math.ceil(len(self._silent) / TOKENS_MAX) or 1

    def begin(self, *, needs_majority: bool) -> tuple[bytes, dict[bytes, Silence]]:
        """The request of a probe, and the connections that it asks about: the latest first."""
        asked: dict[bytes, Silence] = {}
        with suppress(KeyError):  # another thread may take the last one
            while len(asked) < TOKENS_MAX:
                token, silence = self._silent.popitem()
                asked[token] = silence
        return pack(b"ONCE", b"PROBE", b"READ" if needs_majority else b"LOCAL", *asked), asked

    def on_refusal(self, asked: dict[bytes, Silence]) -> None:
        """Leave these connections to the next probe, whose login may be another."""
        self._silent.update(asked)

    def on_reply(
        self, asked: dict[bytes, Silence], asked_s: float, reply: Any, *, needs_majority: bool
    ) -> None:
        self._answered_s[needs_majority] = now_s()
        if isinstance(reply, list):
            for silence, report in zip(asked.values(), reply, strict=False):
                silence.add(report, asked_s)
