"""Splits large test matrices between ``make proofs`` and ``make exhaustive``; provides the seed.

Rule: the seed feeds random tests, and never decides which cases run.
"""

import os
import random
from collections.abc import Hashable, Iterable, Sequence
from itertools import combinations
from typing import Any, Final

import pytest

from tests.support.program import ROOT

SEED_VARIABLE: Final = "KV_TEST_SEED"
SEED_FILE: Final = ".ci/seed"


def sample(cases: Iterable[object], every: int, offset: int = 0) -> list[object]:
    """Return pytest parameters, all marked ``exhaustive`` except one case in ``every``."""
    return [
        pytest.param(case, marks=pytest.mark.exhaustive if (number - offset) % every else ())
        for number, case in enumerate(cases)
    ]


def all_pairs(cells: Iterable[Sequence[Hashable]]) -> list[object]:
    """Return the cells as pytest parameters. CI runs a subset that covers all pairs of values."""
    return _covering([*cells], 2)


def each_value(cells: Iterable[Sequence[Hashable]]) -> list[object]:
    """Return the cells as pytest parameters. CI runs a subset that covers each single value."""
    return _covering([*cells], 1)


def _covering(cells: Sequence[Sequence[Hashable]], size: int) -> list[object]:
    """Choose cells greedily until they cover each combination of ``size`` values."""
    combined = [{*combinations(enumerate(cell), size)} for cell in cells]
    missing, chosen = set().union(*combined), set()
    # Shuffle, or ties would favour the first values and the diagonal of the matrix.
    numbers = random.Random(0).sample(range(len(cells)), len(cells))
    while missing:
        best = max(numbers, key=lambda number: len(combined[number] & missing))
        chosen.add(best)
        missing -= combined[best]
    return [
        pytest.param(cell, marks=() if number in chosen else pytest.mark.exhaustive)
        for number, cell in enumerate(cells)
    ]


def selected_values(request: pytest.FixtureRequest, parameter: str) -> list[Any]:
    """Return the values that ``parameter`` has in the selected tests of the requesting module.

    A fixture that prepares all cases at once can then skip the cases that will not run.
    """
    calls = (
        getattr(item, "callspec", None)
        for item in request.session.items
        if item.path == request.path
    )
    return [call.params[parameter] for call in calls if call and parameter in call.params]


def run_seed() -> int:
    """Return the seed of this test run: ``KV_TEST_SEED``, or else the number in ``.ci/seed``."""
    return int(os.environ.get(SEED_VARIABLE) or (ROOT / SEED_FILE).read_text())
