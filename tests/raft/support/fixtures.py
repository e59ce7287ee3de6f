"""What any ``conftest.py`` may import: a profile for hypothesis, and restless threads."""

from __future__ import annotations

import sys
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

# No time limits for examples: these would measure the machine, not the code. Each run
# tries the same examples.
settings.register_profile(
    "any machine", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("any machine")


@pytest.fixture
def restless_threads() -> Iterator[None]:
    """Make threads take turns so often that they interrupt each other within a step."""
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(interval_s)
