"""The store runs on macOS, as far as Linux can imitate it: see ``tests/support/mac/sitecustomize.py``."""

import os
import sys
from collections.abc import Iterator
from typing import Final

import pytest

from tests.support.processes.cluster import Cluster
from tests.support.program import ROOT, run_program

MAC: Final = str(ROOT / "tests/support/mac")
FAST: Final = "not (slow or proof or cluster)"
PACKAGES: Final = ("raft", "kvstore", "cluster")
PARTS: Final = 7  # The fast tests are split into this many parts.


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """Yield three nodes that run under the macOS imitation."""
    monkeypatch.setenv("PYTHONPATH", MAC)
    with Cluster() as cluster:
        yield cluster


@pytest.mark.proof
@pytest.mark.cluster
def test_cluster_runs_scripts_and_fails_over_on_simulated_macos(cluster: Cluster) -> None:
    primary = cluster.primary()
    near, far = cluster.others(primary)
    with cluster.client() as client:
        client.set("city", "Berlin")
        script = "return redis.call('INCRBY', KEYS[1], ARGV[1])"
        with cluster.resp(near) as one, cluster.resp(far) as other:
            assert one.ask("EVAL", script, "1", "count", "5") == 5
            one.send("BLPOP", "queue", "0")
            assert other.ask("RPUSH", "queue", "task") == 1
            assert next(one.replies()) == [b"queue", b"task"]

        cluster.kill(primary)

        assert client.get("city") == "Berlin"
        assert client.incr("count") == 6
    for node in cluster.manager.nodes:
        log = node.log.read_text()
        assert "synced by F_FULLFSYNC" in log
        assert "Traceback" not in log


@pytest.mark.proof
@pytest.mark.cluster
def test_failover_demo_passes_on_simulated_macos() -> None:
    failover = [sys.executable, "example_client.py", "--demo", "failover"]

    assert "All claims held." in run_program(failover, ROOT, {**os.environ, "PYTHONPATH": MAC})


@pytest.mark.proof
@pytest.mark.parametrize("part", range(PARTS))
def test_fast_tests_pass_on_simulated_macos(part: int) -> None:
    folders = [ROOT / "tests" / package for package in PACKAGES]
    # The subfolders of tests/cluster need Linux features, such as /proc, to inject faults.
    linux_only = [path for path in (ROOT / "tests/cluster").iterdir() if path.is_dir()]
    modules = sorted(path for folder in folders for path in folder.rglob("test_*.py"))
    # Use one process: other tests run in parallel, and each worker would collect all tests again.
    tests = [sys.executable, "-m", "pytest", "-n", "0", "-m", FAST, *folders]
    # Select modules with --ignore, since naming one would override the ignores in conftest.py.
    tests += (f"--ignore={path}" for path in linux_only)
    tests += (f"--ignore={path}" for number, path in enumerate(modules) if number % PARTS != part)

    run_program(tests, ROOT, {**os.environ, "PYTHONPATH": MAC})
