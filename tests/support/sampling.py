"""The division of long sweeps between ``make proofs`` and ``make exhaustive``, and the tests' seed.

Rule: the seed feeds random tests, and never decides which cases run.
"""

from __future__ import annotations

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
    """Return a matrix as pytest parameters. CI gets a cell for each pair of values of two dimensions."""
    return _covering([*cells], 2)


def each_value(cells: Iterable[Sequence[Hashable]]) -> list[object]:
    """Return a matrix as pytest parameters. CI gets a cell for each value of each dimension."""
    return _covering([*cells], 1)


def _covering(cells: Sequence[Sequence[Hashable]], size: int) -> list[object]:
    """Choose cells greedily until they have each combination of ``size`` values."""
    combined = [{*combinations(enumerate(cell), size)} for cell in cells]
    missing, chosen = set().union(*combined), set()
    # In their own order, ties would favour the first values, and the diagonal of the matrix.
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
    """The values of a parameter in those tests of the requesting module that this run has selected.

    A fixture that works for all of them at once can then leave out what the sample does.
    """
    calls = (
        getattr(item, "callspec", None)
        for item in request.session.items
        if item.path == request.path
    )
    return [call.params[parameter] for call in calls if call and parameter in call.params]


def run_seed() -> int:
    """The seed of this run of the tests: ``KV_TEST_SEED``, or else the number in ``.ci/seed``."""
    return int(os.environ.get(SEED_VARIABLE) or (ROOT / SEED_FILE).read_text())
