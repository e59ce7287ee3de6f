"""Each fault of ``known_faults.py`` is a strict expected failure, so its repair can't go unnoticed."""

from __future__ import annotations

import pytest

from tests.whole_system.command import run_simulator
from tests.whole_system.known_faults import KNOWN_FAULTS

pytestmark = pytest.mark.proof


class KnownFaultError(Exception):
    """The run has failed in the expected way. Any other failure fails the test."""


@pytest.mark.xfail(raises=KnownFaultError, strict=True, reason="the product has this fault")
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.exhaustive] * (not fault.is_in_ci))
        for name, fault in KNOWN_FAULTS.items()
    ],
)
def test_run_passes(name: str) -> None:
    fault = KNOWN_FAULTS[name]

    done = run_simulator(f"{fault.arguments} --no-shrink")

    if fault.is_in(done.stdout):
        raise KnownFaultError(done.stdout)
    assert done.returncode == 0, done.stdout
