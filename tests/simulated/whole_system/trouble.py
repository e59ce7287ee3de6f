"""The record of a run's faults, and of what each of them excuses.

Rule: an error, a close or a wait fails the run unless an ``Excuse`` covers it. An excuse rests on one
limit of the manual, and covers certain harms to certain clients for a certain time.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Self

from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.limits import Harm, Limit

if TYPE_CHECKING:
    from tests.simulated.whole_system.clients import Client
    from tests.simulated.whole_system.cluster import Node

Reach = Callable[["Client"], object]  # true for the clients that a fault reaches


def is_any_client(client: Client) -> bool:
    return True


def is_plain(client: Client) -> bool:
    return not client.route.hides_failures


def can_move(client: Client) -> bool:
    """Whether ``kv-proxy`` or ``kvstore.redis`` picks the client's node, and moves it to another."""
    return client.route.hides_failures


@dataclass
class Excuse:
    """What some clients may suffer for a time. As a context manager, it ends with its block."""

    limit: Limit
    reaches: Reach = is_any_client
    harms: Harm = Harm.NONE
    wait_s: float = 0.0  # for a request; with ``Harm.HOLD``, from the end of the excuse on
    errors: str = ""  # with ``Harm.ERROR``: a pattern for the errors, if not all are excused
    incident: Incident | None = None  # of its waits for one limit, only the longest counts
    began_s: float = field(default_factory=lambda: history.now_s)
    ended_s: float = math.inf

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.end()

    def end(self, after_s: float = 0.0) -> None:
        self.ended_s = min(self.ended_s, history.now_s + after_s)

    def allows_error(self, text: str) -> bool:
        return Harm.ERROR in self.harms and re.search(self.errors, text) is not None


@dataclass(eq=False)
class Incident:
    """The time from a fault until the cluster has recovered from it."""

    name: str
    began_s: float
    ended_s: float = math.inf
    excuses: list[Excuse] = field(default_factory=list)  # none outlasts the incident
    silent_since_s: dict[Node, float] = field(default_factory=dict)
    # Whether a primary fell silent that had just outlasted another silence.
    has_repeated_silence: bool = False


class Trouble:
    """All incidents and excuses of a run."""

    def __init__(self) -> None:
        self.incidents: list[Incident] = []
        self.failed: list[set[Node]] = []  # each node that is out, and the ends of each cut link
        self.slow_link_ended_s = -math.inf  # when round trips have last taken seconds
        self._excuses: list[Excuse] = []

    @property
    def is_ongoing(self) -> bool:
        return bool(self.incidents) and self.incidents[-1].ended_s == math.inf

    def begin(self, name: str) -> Incident:
        self.incidents.append(Incident(name, history.now_s))
        return self.incidents[-1]

    def add(self, excuse: Excuse) -> Excuse:
        self._excuses.append(excuse)
        return excuse

    def end_all(self) -> None:
        """Record that the cluster has recovered from all faults so far."""
        self.failed.clear()
        for incident in self.between(history.now_s):
            incident.ended_s = history.now_s
            for excuse in incident.excuses:
                excuse.end()

    def between(self, began_s: float, ended_s: float = math.inf) -> list[Incident]:
        return [i for i in self.incidents if i.began_s <= ended_s and began_s <= i.ended_s]

    def name_faults(self, began_s: float, ended_s: float = math.inf) -> str:
        names = dict.fromkeys(each.name for each in self.between(began_s, ended_s))
        return ", ".join(names) or "no fault"

    def list_excuses(self, began_s: float, ended_s: float = math.inf) -> list[Excuse]:
        """The excuses that have held at some time in this span, for any client."""
        ended_s = min(ended_s, history.now_s)
        return [e for e in self._excuses if max(e.began_s, began_s) <= min(e.ended_s, ended_s)]
