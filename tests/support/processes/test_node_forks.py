"""A forked node behaves like a node that was started as a new process."""

import json
import signal
import subprocess
import sys

import psutil
import pytest

from kvstore.manager.manager import SERVER_SCRIPT
from tests.support.processes.cluster import SHORT_TIMERS, WAIT_TIMEOUT_S, Cluster
from tests.support.processes.node_fork_server import OF_ONE_PROCESS
from tests.support.processes.node_forks import ForkedNode, fork_server_pids
from tests.support.program import ROOT

pytestmark = pytest.mark.cluster

CONSTANTS = """
import json, sys, kv_store_server
print(json.dumps({
    f"{module} {name}": hex(value) if isinstance(value, int) else repr(value)
    for module in sys.modules if module.startswith(("kv", "raft"))
    for name, value in vars(sys.modules[module]).items() if isinstance(value, (str, bytes, int, float))
}))
"""


def run_id(cluster: Cluster, node_id: str) -> bytes:
    with cluster.resp(node_id) as client:
        return client.ask("INFO", "server").partition(b"run_id:")[2].split()[0]


def test_node_forked_by_the_harness_restarts_like_a_normal_process() -> None:
    with Cluster(*SHORT_TIMERS, nodes=2) as cluster:
        processes = [cluster.process(node_id) for node_id in cluster.node_ids]
        parents = {process.ppid() for process in processes}
        assert len(parents & fork_server_pids()) == 2  # so the nodes have different hash seeds
        assert processes[1].cmdline()[1:3] == [str(SERVER_SCRIPT), "--node-id=node2"]
        forked = processes[1]
        assert isinstance(forked, ForkedNode)
        before = run_id(cluster, "node2")

        cluster.kill("node2")
        assert forked.poll() == -signal.SIGKILL
        cluster.heal()
        assert run_id(cluster, "node2") != before

        forked = cluster.process("node2")
        forked.terminate()
        assert forked.wait(WAIT_TIMEOUT_S) == 0
        assert not forked.is_running()


def test_harness_starts_a_fresh_process_if_a_node_needs_different_environment_variables(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", "70")

    with Cluster(nodes=1) as cluster:
        assert cluster.process("node1").parent() == psutil.Process()


def test_all_module_constants_that_vary_per_process_are_known_to_the_test_harness() -> None:
    one, other = (
        json.loads(subprocess.check_output([sys.executable, "-c", CONSTANTS], cwd=ROOT))
        for _ in range(2)
    )

    assert {(*name.split(),) for name in one if one[name] != other[name]} == {*OF_ONE_PROCESS}
