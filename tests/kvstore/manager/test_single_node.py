"""``stop NAME``, ``start NAME`` and ``restart NAME``, with fake nodes."""

import socket

import pytest

from cluster_manager import ManagerError, main
from tests.kvstore.manager.managed import FAKE_NODE, Cluster

pytestmark = pytest.mark.cluster


@pytest.fixture
def run(cluster: Cluster, capsys):
    def run(line: str) -> tuple[int, str]:
        status = main([*line.split(), "--data-dir", str(cluster.data_dir)], FAKE_NODE)
        return status, "".join(capsys.readouterr())

    return run


def test_primary_hands_over_leadership_before_it_is_stopped(cluster: Cluster, run):
    status, text = run("stop node1")

    assert status == 0
    assert text.index("node2 is the primary now") < text.index("Stopping node1")
    assert "2 of 3 nodes tolerate 0 failures" in text and "start node1" in text
    assert cluster.watch() == []
    assert cluster.running() == ["node2", "node3"]
    assert run("--action stop node1") == (0, "node1 is stopped already.\n")

    for line in ("stop node2", "restart node3"):
        status, text = run(line)
        assert status == 1
        assert "it takes 2 of 3 voters, and 1 would be left" in text and "--force" in text
    assert cluster.running() == ["node2", "node3"]

    assert run("start node1")[1].endswith("node1 is running; 3 nodes tolerate 1 failure.\n")
    assert "already running" in run("start node1")[1]
    assert run("restart node2")[0] == 0
    assert [len(cluster.argv(node.node_id)) for node in cluster.nodes] == [2, 2, 1]
    assert cluster.status().primary != "node2"


def test_nodes_can_be_stopped_and_started_one_by_one_without_a_majority(cluster: Cluster, run):
    cluster.kill_node("node3")
    assert run("stop node3") == (0, "node3 is stopped already.\n")
    assert cluster.watch() == []

    assert "the cluster does not serve" in run("stop node2 --force")[1]
    assert run("stop node1")[0] == 0
    assert cluster.running() == []

    assert "node3 is running; the cluster does not serve" in run("start node3")[1]
    assert "node2 is running; 2 of 3 nodes" in run("restart node2")[1]


def test_manager_refuses_to_stop_a_node_that_it_does_not_manage(cluster: Cluster, run):
    status, text = run("stop node9")
    assert status == 1
    assert "there is no node9 here, only node1, node2, node3" in text

    assert main(["restart", "node2", f"--data-dir={cluster.data_dir}", "--", "--fsync=no"]) == 1

    node = cluster.node("node3")
    cluster.kill_node("node3")
    with socket.create_server(node.address), pytest.raises(ManagerError, match="is in use by"):
        cluster.stop_one("node3")

    cluster._local.unrecord_node(node, "elsewhere")
    assert "on its machine" in run("stop node3")[1]
    assert [len(cluster.argv(name)) for name in cluster.running()] == [1, 1]
