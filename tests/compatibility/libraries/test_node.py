"""Node.js libraries work as documented, in standalone, Sentinel and cluster mode."""

import shutil
import subprocess
from pathlib import Path

import pytest

from kvstore.settings.address import Address
from tests.support.processes.cluster import WAIT_TIMEOUT_S, Cluster

HERE = Path(__file__).parent

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("npm"), reason="Node.js with npm is not installed"),
]


@pytest.fixture(scope="module")
def scripts(tmp_path_factory: pytest.TempPathFactory, node_modules: Path) -> Path:
    """Return a directory that has the test scripts and their ``node_modules``."""
    directory = tmp_path_factory.mktemp("node")
    for path in HERE.glob("*.mjs"):
        shutil.copy(path, directory)
    (directory / "node_modules").symlink_to(node_modules)
    return directory


@pytest.mark.parametrize("script", ["ioredis.mjs", "node_redis.mjs", "bullmq.mjs"])
def test_nodejs_library_runs_its_documented_example(
    script: str, scripts: Path, cluster: Cluster, primary: Address
) -> None:
    """The assertions are in the script, which exits with an error if one fails."""
    nodes = ",".join(map(str, cluster.manager.addresses))

    done = subprocess.run(
        ["node", script, str(primary), nodes],
        cwd=scripts,
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
    )

    assert done.returncode == 0, done.stderr
