"""Markers and fixtures for the Raft library's tests, which need only ``raft/`` and this folder.

Their only third-party dependencies are pytest, pytest-timeout, hypothesis and trustme.
"""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.raft.support.fixtures import restless_threads as restless_threads
from tests.raft.support.trio import ENDLESS, Trio, making

MARKERS = (
    "slow: takes more than 0.25 s",
    "cluster: starts processes",
    "proof: takes more than two seconds",
    "exhaustive: a proof that CI has no time for",
    "acceptance: shows a promise of the README",
)


def pytest_configure(config: pytest.Config) -> None:
    """Register missing markers, so that this folder also runs without ``pyproject.toml``."""
    known = {line.partition(":")[0] for line in config.getini("markers")}
    for marker in MARKERS:
        if marker.partition(":")[0] not in known:
            config.addinivalue_line("markers", marker)


@pytest.fixture
def make_trio(tmp_path: Path) -> Iterator[Callable[..., Trio]]:
    """Yield a factory for running in-process clusters, whose first node is the leader."""
    with making(Trio, tmp_path) as make:
        yield make


@pytest.fixture(scope="module")
def shared_trio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Trio]:
    """Yield one cluster for a whole module. Tests must leave it as they found it."""
    with making(Trio, tmp_path_factory.mktemp("trio")) as make:
        yield make(ENDLESS)
