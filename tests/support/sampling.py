"""Divides the cases of a long sweep between ``make proofs``, which CI runs, and ``make exhaustive``."""

from __future__ import annotations

from collections.abc import Iterable

import pytest


def sample(cases: Iterable[object], every: int) -> list[object]:
    """Return pytest parameters, all marked ``exhaustive`` except one case in ``every``."""
    return [
        pytest.param(case, marks=pytest.mark.exhaustive if number % every else ())
        for number, case in enumerate(cases)
    ]
