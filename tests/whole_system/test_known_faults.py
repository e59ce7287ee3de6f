"""Each known fault is a strict expected failure: once it is mended, its row has to go."""

from __future__ import annotations

import pytest

from tests.support.sampling import seeded_sample
from tests.whole_system.command import run_simulator
from tests.whole_system.known_faults import KNOWN_FAULTS, KnownFault

pytestmark = pytest.mark.proof

# Any change of the product gives a seed other interleavings, and some faults are races.
INTERLEAVINGS_MAX = 20


class FaultIsThereError(Exception):
    pass


@pytest.mark.xfail(raises=FaultIsThereError, strict=True, reason="it is not mended yet")
@pytest.mark.parametrize(
    "fault", seeded_sample(KNOWN_FAULTS, every=len(KNOWN_FAULTS) or 1), ids=lambda fault: fault.name
)
def test_seed_of_a_known_fault_passes(fault: KnownFault) -> None:
    for interleaving in range(INTERLEAVINGS_MAX):
        done = run_simulator(f"{fault.replay} --interleaving {interleaving}")
        if f"[{fault.name}]" in done.stdout:
            raise FaultIsThereError(done.stdout)
        assert done.returncode == 0, done.stdout
