"""Fixtures for the tests of the manager."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.kvstore.manager.managed import Cluster, managers
from tests.support.in_process.fake_cluster import closed_address


@pytest.fixture
def make(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Cluster]]:
    """Makes managers of fake nodes, which are stopped in the end."""
    with managers(tmp_path, monkeypatch) as make:
        yield make


@pytest.fixture
def nobody() -> Iterator[str]:
    """An address where nobody listens."""
    with closed_address() as address:
        yield address


@pytest.fixture
def cluster(make: Callable[..., Cluster]) -> Cluster:
    """Three fake nodes that run. The reports of their start are dropped."""
    cluster = make()
    cluster.begin()
    cluster.output_lines.clear()
    return cluster
