"""The record of a run's faults, by which the checks know what the product had promised at any time."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from enum import IntEnum

from tests.whole_system.cluster import Node
from tests.whole_system.history import history


class Severity(IntEnum):
    """How much a fault excuses. Each excuses all that the lower ones do."""

    NONE = 0
    # A planned stop or failover. The clients of the proxy and of kvstore.redis notice nothing.
    PLANNED = 1
    # One machine fails. Those clients wait, and their subscriptions may end.
    FAILURE = 2
    # Any request may fail. What was acknowledged still holds, and nobody waits in silence afterwards.
    OUTAGE = 3


@dataclass
class Incident:
    """The time from a fault until the cluster has recovered from it."""

    name: str
    severity: Severity
    began_s: float
    ended_s: float = math.inf
    victims: set[Node] = field(default_factory=set)
    drops_resets: bool = False  # so a connection can die without its client's being told


class Trouble:
    """All incidents of a run."""

    def __init__(self) -> None:
        self.incidents: list[Incident] = []

    @property
    def is_ongoing(self) -> bool:
        return bool(self.incidents) and self.incidents[-1].ended_s == math.inf

    def begin(self, name: str, severity: Severity) -> Incident:
        """Record a fault. On top of another one it may cause an outage."""
        incident = Incident(name, Severity.OUTAGE if self.is_ongoing else severity, history.now_s)
        self.incidents.append(incident)
        return incident

    def end_all(self) -> None:
        for incident in self.incidents:
            incident.ended_s = min(incident.ended_s, history.now_s)

    def between(self, began_s: float, ended_s: float = math.inf) -> list[Incident]:
        return [i for i in self.incidents if i.began_s <= ended_s and began_s <= i.ended_s]

    def name_faults(self, began_s: float, ended_s: float = math.inf) -> str:
        return (
            ", ".join(dict.fromkeys(each.name for each in self.between(began_s, ended_s)))
            or "no fault"
        )

    def worst(self, began_s: float, ended_s: float = math.inf) -> Severity:
        """The highest severity at any time in this span; by default until now."""
        return max(
            (each.severity for each in self.between(began_s, ended_s)), default=Severity.NONE
        )
