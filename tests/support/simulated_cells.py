"""Runs many cases of a test matrix in one simulation, and reports each as a separate test."""

import traceback
from collections.abc import Callable

import pytest

from tests.support.sampling import SEED_VARIABLE, run_seed


def failure_of(check: Callable[[], object]) -> str:
    """Call ``check`` inside the simulation. Return its traceback, or "" if it passes."""
    try:
        check()
    except Exception:  # noqa: BLE001
        return traceback.format_exc()
    return ""


def report(failure: str) -> None:
    """Fail the pytest test with a traceback from ``failure_of``, unless that is empty."""
    if failure:
        pytest.fail(f"{failure}{SEED_VARIABLE}={run_seed()} replays this.", pytrace=False)
