"""How a fault is declared. It is a generator: it strikes, yields while it lasts, and removes its cause.

What a fault leaves behind, such as a dead node or a full disk, is for the operator to cure.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random

from tests.whole_system.cluster import Node
from tests.whole_system.history import history
from tests.whole_system.setups import Setup
from tests.whole_system.site import Site
from tests.whole_system.trouble import Incident, Severity

BRIEF_S, USUAL_S = (0.2, 1.0, 3.0), (0.3, 2.0, 4.0, 9.0, 25.0)


@dataclass
class Strike:
    """What one occurrence of a fault works with."""

    site: Site
    rng: Random
    incident: Incident
    primary: Node | None  # just before it
    overlaps: bool  # another fault has not ended

    def pick_victim(self, nodes: list[Node] | None = None) -> Node:
        """Any of these nodes, but most often the primary."""
        nodes = nodes or self.site.cluster.nodes
        is_primary = self.primary in nodes and self.rng.random() < 0.5
        victim = self.primary if is_primary else self.rng.choice(nodes)
        self.incident.victims.add(victim)
        return victim

    def pick_secondary(self) -> Node:
        return self.pick_victim([n for n in self.site.cluster.nodes if n is not self.primary])

    def pick_all(self) -> list[Node]:
        """All nodes, in a random order."""
        nodes = self.site.cluster.nodes
        self.incident.victims.update(nodes)
        return self.rng.sample(nodes, len(nodes))

    def keep_clients_busy(self) -> None:
        """Let them hurry again and again, for about two seconds."""
        for _ in range(12):
            self.site.hurry_clients()
            time.sleep(self.rng.uniform(0, 0.3))

    def tell(self, text: str) -> None:
        """Put the fault into the history, with the primary marked."""
        if self.primary is not None:
            text = text.replace(f"{self.primary}", f"{self.primary} (the primary)")
        history.note(text)


@dataclass(frozen=True)
class Fault:
    name: str
    severity: Severity  # in a cluster that tolerates a failure, and has no other fault
    strike: Callable  # a context manager that takes a ``Strike``
    weight: float
    durations_s: tuple[float, ...]
    needs: Callable[[Setup], object]
    comes_alone: bool  # it loses a node's data or takes its own time, so no other fault overlaps it


FAULTS: list[Fault] = []


def fault(
    severity: Severity,
    weight: float = 1,
    *,
    lasts_s: tuple[float, ...] = USUAL_S,
    needs: Callable[[Setup], object] = lambda setup: True,
    comes_alone: bool = False,
) -> Callable:
    """Add a generator to ``FAULTS``. The weight says how often a seed has it."""

    def declare(strike: Callable[[Strike], Iterator[None]]) -> None:
        name = strike.__name__.replace("_", "-")
        FAULTS.append(
            Fault(name, severity, contextmanager(strike), weight, lasts_s, needs, comes_alone)
        )

    return declare


def has_peers(setup: Setup) -> bool:
    return len(setup.node_flags) > 1
