"""Divides the cases of a long sweep between ``make proofs``, which CI runs, and ``make exhaustive``."""

from __future__ import annotations

from collections.abc import Iterable

import pytest


def sample(cases: Iterable[object], every: int) -> list[object]:
    """Parameters for a test: the first of ``every`` cases runs in CI, the others are exhaustive."""
    return [
        pytest.param(case, marks=pytest.mark.exhaustive if number % every else ())
        for number, case in enumerate(cases)
    ]
