"""Markers and fixtures for the library's tests, which need nothing but ``raft/`` and this folder.

Beside the library they use only pytest, pytest-timeout, hypothesis and trustme.
"""

from __future__ import annotations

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
    """Register the markers that no ``pyproject.toml`` has: a copy of this folder has none."""
    known = {line.partition(":")[0] for line in config.getini("markers")}
    for marker in MARKERS:
        if marker.partition(":")[0] not in known:
            config.addinivalue_line("markers", marker)


@pytest.fixture
def make_trio(tmp_path: Path) -> Iterator[Callable[..., Trio]]:
    """Makes clusters in this process, whose first node leads."""
    with making(Trio, tmp_path) as make:
        yield make


@pytest.fixture(scope="module")
def shared_trio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Trio]:
    """One cluster for all tests of a module that leave it as they found it."""
    with making(Trio, tmp_path_factory.mktemp("trio")) as make:
        yield make(ENDLESS)
