"""Fixtures for the tests that run unmodified Redis libraries against a three-node cluster."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.settings.address import Address
from tests.support.processes.cluster import STEADY_TIMERS, Cluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(*STEADY_TIMERS) as cluster:
        yield cluster


@pytest.fixture
def primary(cluster: Cluster) -> Address:
    """Flush all data, and return the primary's address."""
    node_id = cluster.primary()
    cluster.ask(node_id, "FLUSHALL")
    return cluster.address(node_id)


@pytest.fixture(scope="session")
def node_modules(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Install the Node.js libraries with npm, and return the ``node_modules`` directory."""
    directory = tmp_path_factory.mktemp("npm")
    shutil.copy(Path(__file__).with_name("package.json"), directory)
    npm = ["npm", "install", "--no-audit", "--no-fund", "--silent"]
    subprocess.run(npm, cwd=directory, check=True)
    return directory / "node_modules"
