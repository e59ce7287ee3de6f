"""Fixtures for the tests of the manager."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.kvstore.manager.managed import Cluster, managers
from tests.support.in_process.fake_cluster import closed_address


@pytest.fixture
def make(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Cluster]]:
    """Yield a factory for managers of fake nodes. The nodes are killed after the test."""
    with managers(tmp_path, monkeypatch) as make:
        yield make


@pytest.fixture
def nobody() -> Iterator[str]:
    """Yield an address at which nothing listens."""
    with closed_address() as address:
        yield address


@pytest.fixture
def cluster(make: Callable[..., Cluster]) -> Cluster:
    """Return a running cluster of three fake nodes, with the output of its start cleared."""
    cluster = make()
    cluster.begin()
    cluster.output_lines.clear()
    return cluster
