"""Fixtures with three real nodes, for ``tests/kvstore`` and ``tests/cluster``."""

from collections.abc import Iterator

import pytest

from tests.support.processes.cluster import STEADY_TIMERS, Cluster


@pytest.fixture(scope="module")
def shared_trio() -> Iterator[Cluster]:
    """Three nodes for all tests of a module."""
    with Cluster(*STEADY_TIMERS) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def shared_refusing_trio() -> Iterator[Cluster]:
    """Three nodes for all tests of a module, of which only the primary serves clients."""
    with Cluster(*STEADY_TIMERS, "--secondaries", "refuse") as cluster:
        yield cluster


@pytest.fixture
def refusing_trio(shared_refusing_trio: Cluster) -> Cluster:
    shared_refusing_trio.heal()
    return shared_refusing_trio


@pytest.fixture
def trio(shared_trio: Cluster) -> Cluster:
    """Three nodes, all healthy when the test begins."""
    shared_trio.heal()
    return shared_trio
