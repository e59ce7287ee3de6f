"""A hypothesis profile and a fixture that any ``conftest.py`` may import."""

import sys
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

# Examples have no deadline, because a slow machine would miss it. Every run tries the same
# examples.
settings.register_profile(
    "any machine", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("any machine")


@pytest.fixture
def restless_threads() -> Iterator[None]:
    """Make Python switch threads very often, to provoke races."""
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(interval_s)
