"""Divides the cases of a long sweep between ``make proofs``, which CI runs, and ``make exhaustive``."""

from __future__ import annotations

import os
import subprocess
import zlib
from collections.abc import Iterable
from functools import cache
from typing import Final

import pytest

from tests.support.program import PACKAGES, ROOT

SAMPLE_VARIABLE: Final = "KV_TEST_SAMPLE"


def sample(cases: Iterable[object], every: int, offset: int = 0) -> list[object]:
    """Return pytest parameters, all marked ``exhaustive`` except one case in ``every``."""
    return [
        pytest.param(case, marks=pytest.mark.exhaustive if (number - offset) % every else ())
        for number, case in enumerate(cases)
    ]


def rotating_sample(cases: Iterable[object], every: int) -> list[object]:
    """Like ``sample``, but the commit decides which. Each case has to be deterministic."""
    return sample(cases, every, sample_seed())


@cache
def sample_seed() -> int:
    """The seed in ``KV_TEST_SAMPLE``, or that of the commit; 0 outside of a clone.

    It follows from the committed packages and tests. So a commit that has passed draws the same
    after it has got another message, or with a change of the manual on top.
    """
    if text := os.environ.get(SAMPLE_VARIABLE):
        return int(text)
    command = ["git", "rev-parse", *(f"HEAD:./{folder}" for folder in (*PACKAGES, "tests"))]
    try:
        trees = subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        return 0
    return zlib.crc32(trees) % 1000
