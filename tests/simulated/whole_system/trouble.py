"""Records a run's faults, and the errors and delays that each of them allows.

An error, a closed connection or a long wait fails the run unless an ``Excuse`` covers it. An excuse
cites one documented limit, and allows certain harms to certain clients for a certain time.
"""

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

# Tells whether a fault affects a client.
Reach = Callable[["Client"], object]


def is_any_client(client: Client) -> bool:
    return True


def is_plain(client: Client) -> bool:
    return not client.route.hides_failures


def can_move(client: Client) -> bool:
    """Return whether ``kv-proxy`` or ``kvstore.redis`` hides node failures from this client."""
    return client.route.hides_failures


@dataclass
class Excuse:
    """Allows certain errors or delays for some clients, until ``end`` or the end of a block."""

    limit: Limit
    reaches: Reach = is_any_client
    harms: Harm = Harm.NONE
    # The extra wait allowed for a request. With ``Harm.HOLD``, it starts at the excuse's end.
    wait_s: float = 0.0
    errors: str = ""  # With ``Harm.ERROR``: a regex for the allowed errors. "" allows all.
    # Waits with the same incident and limit do not add up: only the longest counts.
    incident: Incident | None = None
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
    excuses: list[Excuse] = field(default_factory=list)
    silent_since_s: dict[Node, float] = field(default_factory=dict)
    # True if the primary stopped answering shortly after it had survived an earlier hang.
    has_repeated_silence: bool = False


class Trouble:
    """All faults of a run, and the errors and delays that they allow."""

    def __init__(self) -> None:
        self.incidents: list[Incident] = []
        # One set for each failed node, and one with both ends of each cut link.
        self.failed: list[set[Node]] = []
        # Until then, the round trips of an earlier fault may lengthen the wait for a silent primary.
        self.delays_kept_until_s = -math.inf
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
        """Return the excuses that were in effect at some time in this span, for any client."""
        ended_s = min(ended_s, history.now_s)
        return [e for e in self._excuses if max(e.began_s, began_s) <= min(e.ended_s, ended_s)]
