"""Declares faults. A fault is a generator that injects it, yields while it lasts, and removes its
cause.

The simulated operator repairs what a fault leaves behind, such as a dead node or a full disk.
Clients may see only those errors and delays that the fault declares through its ``Strike``.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tests.simulated.whole_system.faults.strike import Strike
from tests.simulated.whole_system.setups import Setup

BRIEF_S, USUAL_S = (0.2, 1.0, 3.0), (0.3, 2.0, 4.0, 9.0, 25.0)


@dataclass(frozen=True)
class Fault:
    name: str
    strike: Callable  # A context manager that takes a ``Strike``.
    weight: float
    durations_s: tuple[float, ...]
    needs: Callable[[Setup], object]
    comes_alone: bool  # True if no other fault may overlap this one.


FAULTS: list[Fault] = []


def fault(
    weight: float = 1,
    *,
    lasts_s: tuple[float, ...] = USUAL_S,
    needs: Callable[[Setup], object] = lambda setup: True,
    comes_alone: bool = False,
) -> Callable:
    """Return a decorator that adds a fault to ``FAULTS``. ``weight`` is its relative frequency."""

    def declare(strike: Callable[[Strike], Iterator[None]]) -> None:
        name = strike.__name__.replace("_", "-")
        FAULTS.append(Fault(name, contextmanager(strike), weight, lasts_s, needs, comes_alone))

    return declare


def has_peers(setup: Setup) -> bool:
    return len(setup.node_flags) > 1
