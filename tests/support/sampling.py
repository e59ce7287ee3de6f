"""The seed of the tests, and the division of long sweeps between ``make proofs`` and ``make exhaustive``."""

from __future__ import annotations

import os
from collections.abc import Iterable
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


def seeded_sample(cases: Iterable[object], every: int) -> list[object]:
    """Like ``sample``, but the seed decides which.

    Each case has to be deterministic, or known to be stable: any new seed may bring it into CI.
    """
    return sample(cases, every, run_seed())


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
