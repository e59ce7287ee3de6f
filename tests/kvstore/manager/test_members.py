"""The manager changes a running cluster of fake nodes: members, leadership and restarts."""

import json
import shutil
import signal
import socket
import socketserver
import subprocess
import threading
from dataclasses import replace

import pytest

from cluster_manager import ManagerError
from kvstore.manager import lifecycle
from kvstore.manager.node_client import query_node
from tests.kvstore.manager.managed import Cluster, FakeTimeoutClock, command, run
from tests.raft.support.waits import eventually
from tests.support.processes.cluster import WAIT_TIMEOUT_S

pytestmark = pytest.mark.cluster


def pids(cluster: Cluster) -> dict[str, int | None]:
    return {node.node_id: node.pid for node in cluster.status().nodes}


def members(cluster: Cluster) -> list[str]:
    return [member.node_id for member in cluster.status().members]


def aside(cluster: Cluster) -> list[str]:
    """Return the names of the data directories that were set aside, without their timestamps."""
    return sorted(path.name.split("-")[0] for path in cluster.data_dir.glob("*.*-*"))


# ---- Refusals ------------------------------------------------------------------------------------


def test_manager_refuses_to_add_an_existing_node_or_replace_a_running_node(cluster: Cluster):
    before = pids(cluster)

    with pytest.raises(ManagerError, match=r"node2 already exists.*cluster_manager.py replace"):
        cluster.add("node2")
    with pytest.raises(
        ManagerError, match="node2 is running, and only a lost node can be replaced"
    ):
        cluster.replace("node2")
    with pytest.raises(ManagerError, match="there is no node9 to replace"):
        cluster.replace("node9")
    with pytest.raises(ManagerError, match="node1 refuses FAILOVER TO node9: node9 can't lead"):
        cluster.failover("node9")

    assert pids(cluster) == before


def test_last_remaining_voter_cannot_be_removed(make):
    cluster = make(nodes=1)
    cluster.begin()
    cluster.add("copy", True, cluster.output_lines.append)

    with pytest.raises(
        ManagerError, match="node1 is the only voter: no other node can be the primary"
    ):
        cluster.failover()
    with pytest.raises(ManagerError, match=r"node1 is the last voter: .* stop --data-dir \S+ ends"):
        cluster.remove("node1")


# ---- Restart -------------------------------------------------------------------------------------


def test_rolling_restart_restarts_the_primary_last_after_a_leadership_transfer(cluster: Cluster):
    """A node that is already down is restarted first."""
    before = pids(cluster)
    cluster.kill_node("node3")

    cluster.restart(cluster.output_lines.append)

    assert cluster.output_lines == [
        "Restarting node3 (1 of 3)...",
        "Restarting node2 (2 of 3)...",
        "node2 is the primary now, in place of node1.",
        "Restarting node1 (3 of 3)...",
        "All nodes were restarted; 3 nodes tolerate 1 failure.",
    ]
    after = pids(cluster)
    assert not set(before.values()) & set(after.values())
    assert cluster.running() == ["node1", "node2", "node3"]
    assert cluster.status().primary == "node2"


def test_rolling_restart_reports_its_result_after_the_nodes_have_reconnected(
    cluster: Cluster, monkeypatch
):
    """A restarted node follows the primary a moment before the other nodes have connected to it."""
    collect_status, early_answers = lifecycle.collect_status, iter(range(3))

    def collect_early_status(*args):
        status = collect_status(*args)
        is_last_node_back = (
            "(3 of 3)" in "".join(cluster.output_lines) and len(status.following) == 3
        )
        if is_last_node_back and next(early_answers, None) is not None:
            return replace(status, failures_tolerated=0)
        return status

    monkeypatch.setattr(lifecycle, "collect_status", collect_early_status)

    cluster.restart(cluster.output_lines.append)

    assert cluster.output_lines[-1] == "All nodes were restarted; 3 nodes tolerate 1 failure."


def test_rolling_restart_stops_at_a_node_that_does_not_come_back(cluster: Cluster, monkeypatch):
    before = pids(cluster)
    monkeypatch.setenv("FAKE_DIES", "node2")

    done = run("--action", "restart", "--data-dir", cluster.data_dir)

    assert done.returncode == 1
    assert "node2 exited with status 3" in done.stderr
    assert "Still to be restarted: node1, node2, node3." in done.stderr
    after = pids(cluster)
    assert (after["node1"], after["node3"]) == (before["node1"], before["node3"])


def test_rolling_restart_refuses_to_break_the_majority(make):
    cluster = make(nodes=2)
    cluster.begin()
    before = pids(cluster)

    with pytest.raises(ManagerError, match="node2 is not restarted now: it takes 2 of 2 voters"):
        cluster.restart(cluster.output_lines.append)

    assert pids(cluster) == before


def test_interrupted_rolling_restart_leaves_no_node_down(cluster: Cluster, monkeypatch):
    monkeypatch.setenv("FAKE_STUBBORN", "node2")
    cluster.kill_node("node2")
    cluster.start_node("node2")
    eventually(lambda: cluster.status().failures_tolerated == 1, "one node may fail")
    restarting = subprocess.Popen(
        command("--action", "restart", "--data-dir", cluster.data_dir),
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    )
    assert restarting.stdout is not None
    assert restarting.stdout.readline() == b"Restarting node2 (1 of 3)...\n"
    eventually(lambda: "ignored" in cluster.node("node2").log.read_text(), "node2 ignores it")

    restarting.send_signal(signal.SIGINT)
    restarting.communicate(timeout=WAIT_TIMEOUT_S)

    assert restarting.returncode == 130
    eventually(lambda: cluster.status().failures_tolerated == 1, "one node may fail")
    assert len(cluster.argv("node2")) == 3


def test_restart_of_a_stopped_cluster_starts_its_nodes(make):
    cluster = make(nodes=1)
    cluster.begin()
    cluster.end()
    cluster.output_lines.clear()
    with pytest.raises(ManagerError, match="no majority of the voters follows a primary"):
        cluster.add("node4")

    cluster.restart(cluster.output_lines.append)

    assert cluster.output_lines[0] == "The cluster is not running."
    assert cluster.output_lines[-1] == "Cluster started successfully!"


# ---- Failover ------------------------------------------------------------------------------------


def test_manual_failover_promotes_the_requested_node(make, monkeypatch):
    monkeypatch.setenv("FAKE_BUSY", "node1")  # node1 refuses at first, so the manager must retry.
    cluster = make()
    cluster.begin()
    cluster.output_lines.clear()

    cluster.failover("node3", cluster.output_lines.append)
    cluster.failover("node3", cluster.output_lines.append)
    cluster.failover(None, cluster.output_lines.append)

    assert cluster.output_lines == [
        "node3 is the primary now, in place of node1.",
        "node3 is the primary already.",
        f"{cluster.status().primary} is the primary now, in place of node3.",
    ]


# ---- Add -----------------------------------------------------------------------------------------


def test_manager_waits_until_an_added_node_becomes_a_voter(cluster: Cluster, make):
    """The node gets the next free port, and later starts include it."""
    busy, free = cluster.base_port + 3, cluster.base_port + 4
    with socket.create_server(("127.0.0.1", busy)):
        done = run("--action", "add", "extra", "--data-dir", cluster.data_dir)

    assert done.stdout == (
        f"Starting extra on port {free} (SECONDARY)...\n"
        "extra is a voter; 4 nodes tolerate 1 failure.\n"
    )
    assert cluster.status().voters == 4
    assert "--learner" not in cluster.argv("extra")[0]
    later = make(nodes=None)
    later.end()
    assert f"Starting extra on port {free}..." in later.begin()
    assert later.status().failures_tolerated == 1


def test_node_added_as_a_learner_stays_a_learner_after_a_restart(cluster: Cluster):
    cluster.add("copy", True, cluster.output_lines.append)

    assert cluster.output_lines == [
        f"Starting copy on port {cluster.base_port + 3} (LEARNER)...",
        "copy has caught up, and stays a learner; 3 nodes tolerate 1 failure.",
    ]
    cluster.end()
    assert f"Starting copy on port {cluster.base_port + 3} (LEARNER)..." in cluster.begin()
    assert ["--learner" in argv for argv in cluster.argv("copy")] == [True, True]
    row = cluster.status().node("copy")
    assert (row.role, row.voter, row.learner, row.problem) == ("LEARNER", False, True, None)


@pytest.mark.parametrize(
    ("behaviour", "is_interrupted", "message"),
    [
        ("DIES", False, "node4 was not added: (?s:.*)node4 exited with status 3"),
        ("LEARNER", False, "node4 was not added: (?s:.*)node4 is not a voter yet"),
        ("LEARNER", True, None),
    ],
)
def test_failed_attempt_to_add_a_node_leaves_nothing_behind(
    make, monkeypatch, behaviour: str, is_interrupted: bool, message: str | None
):
    monkeypatch.setenv(f"FAKE_{behaviour}", "node4")
    clock = FakeTimeoutClock("node4 is not a voter yet", is_interrupted)
    cluster = make(clock=clock)
    cluster.begin()
    before = cluster.recorded()

    with pytest.raises(clock.error, match=message):
        cluster.add("node4", report=cluster.output_lines.append, progress=clock.progress)

    assert members(cluster) == ["node1", "node2", "node3"]
    assert cluster.recorded() == before
    assert not list(cluster.data_dir.glob("node4.pid"))


# ---- Remove --------------------------------------------------------------------------------------


def test_removing_a_node_stops_its_process_but_keeps_its_data(cluster: Cluster):
    removed = cluster.status().member("node1")
    assert removed is not None

    done = run("--action", "remove", "node1", "--data-dir", cluster.data_dir)

    output = done.stdout.splitlines()
    assert output[:2] == [
        "node2 is the primary now, in place of node1.",
        "node1 is no longer a member.",
    ]
    assert output[2].startswith(
        f"node1 has exited; its data is kept in {cluster.data_dir}/node1.rem"
    )
    assert output[3:] == ["2 nodes tolerate 0 failures."]
    assert [node.node_id for node in cluster.status().nodes] == ["node2", "node3"]
    assert aside(cluster) == ["node1.removed"]
    assert not list(cluster.data_dir.glob("node1.pid"))

    cluster.add("node1", report=cluster.output_lines.append)

    added = cluster.status().member("node1")
    assert added is not None
    assert added.member_id != removed.member_id
    assert added.port == removed.port


def test_manager_refuses_to_remove_a_node_that_the_majority_needs(cluster: Cluster):
    cluster.kill_node("node3")

    with pytest.raises(ManagerError, match="node2 is not removed now: without it, it takes 2 of 2"):
        cluster.remove("node2", cluster.output_lines.append)

    assert cluster.running() == ["node1", "node2"]
    cluster.remove("node3", cluster.output_lines.append)
    assert cluster.output_lines[-1] == "2 nodes tolerate 0 failures."


def test_manager_can_remove_a_member_that_runs_on_another_host(cluster: Cluster, nobody: str):
    join_from_elsewhere(cluster, nobody)

    cluster.remove("far", cluster.output_lines.append)

    assert cluster.output_lines == ["far is no longer a member.", "3 nodes tolerate 1 failure."]
    with pytest.raises(ManagerError, match="there is no far in this cluster of node1, node2"):
        cluster.remove("far")


def join_from_elsewhere(cluster: Cluster, address: str) -> None:
    """Add a learner named "far" that this manager does not run, and whose process has ended."""
    path = cluster.data_dir / "fake.json"
    fields = json.loads(path.read_text())
    host, port = address.split(":")
    fields["members"]["m-far"] = {
        "node_id": "far",
        "host": host,
        "port": int(port),
        "voter": False,
        "process": [2**22, 0],
    }
    new = path.with_suffix(".test")
    new.write_text(json.dumps(fields))
    new.rename(path)
    eventually(lambda: "far" in members(cluster), "it is a member")


# ---- Removed by someone else ---------------------------------------------------------------------


def test_manager_forgets_a_node_that_a_client_removed_from_the_cluster(cluster: Cluster):
    """After MEMBER REMOVE, the node exits by itself."""
    query_node(cluster.node("node1").local_address, "MEMBER REMOVE node3")
    eventually(lambda: cluster.running() == ["node1", "node2"], "node3 has exited")

    table = run("--action", "status", "--data-dir", cluster.data_dir)

    assert table.returncode == 0
    assert "node3 was removed from the cluster." in table.stdout
    assert "2 nodes tolerate 0 failures." in table.stdout

    output = cluster.begin()

    assert output[1] == f"Starting node3 on port {cluster.base_port + 2} (SECONDARY)..."
    assert output[2].startswith(
        "node3 was removed from the cluster. node3 has exited; its data is k"
    )
    assert output[3:] == ["Cluster started successfully!"]
    assert [node.node_id for node in cluster.nodes] == ["node1", "node2"]


def test_manager_shows_node_alarms_and_snapshot_progress(make, monkeypatch):
    monkeypatch.setenv("FAKE_TROUBLED", "node1")
    monkeypatch.setenv("FAKE_INSTALLING", "node2")
    clock = FakeTimeoutClock("node2 is copying the data: 42%")
    cluster = make(nodes=1, clock=clock)
    cluster.begin()
    with pytest.raises(ManagerError, match="node2 is copying the data: 42%"):
        cluster.add("node2", False, cluster.output_lines.append, clock.progress)

    table = run("--action", "status", "--data-dir", cluster.data_dir)

    assert table.returncode == 0
    assert "node1 reports: the disk is full." in table.stdout


def test_growing_a_cluster_reuses_the_names_of_removed_nodes(cluster, make):
    cluster.remove("node2", cluster.output_lines.append)
    four = make(nodes=4)

    four.begin()

    ports = {node.node_id: node.port - four.base_port for node in four.nodes}
    assert ports == {"node1": 0, "node2": 1, "node3": 2, "node4": 3}
    assert four.status().voters == 4


def test_cluster_monitor_restarts_a_newly_added_node_that_crashes(cluster: Cluster, make):
    """The monitor rereads ``cluster.json`` at every poll, and so sees the new node."""
    other = make(nodes=None)
    other.add("node4", report=other.output_lines.append)
    other.kill_node("node4")

    events = cluster.watch()

    assert events[0] == "node4 ended; it is restarted now."
    eventually(
        lambda: cluster.status().voters == 4 and cluster.status().failures_tolerated == 1,
        "four nodes vote, and one may fail",
    )


# ---- Replace -------------------------------------------------------------------------------------


def test_replacing_a_lost_node_gives_it_a_new_member_id(cluster: Cluster):
    """With a new id, the node can't be mistaken for the old member, whose votes it has forgotten."""
    old = cluster.status().node("node2").member_id
    cluster.kill_node("node2")
    shutil.rmtree(cluster.node("node2").directory)

    cluster.replace("node2", cluster.output_lines.append)

    assert cluster.status().node("node2").member_id != old
    assert cluster.output_lines == [
        "node2 is no longer a member.",
        "node2 has exited; it had no data on disk.",
        f"Starting node2 on port {cluster.base_port + 1} (SECONDARY)...",
        "node2 is a voter; 3 nodes tolerate 1 failure.",
    ]
    assert [node.node_id for node in cluster.nodes] == ["node1", "node2", "node3"]


def test_replacing_a_node_can_be_retried_after_a_failed_attempt(cluster: Cluster, monkeypatch):
    """The first attempt has already removed the old member, and set its directory aside."""
    cluster.kill_node("node2")
    (cluster.node("node2").directory / "identity.json").write_text("torn {")
    with monkeypatch.context() as patched:
        patched.setenv("FAKE_DIES", "node2")
        with pytest.raises(ManagerError, match="node2 exited with status 3"):
            cluster.replace("node2", cluster.output_lines.append)

    cluster.replace("node2", cluster.output_lines.append)

    assert cluster.output_lines[-1] == "node2 is a voter; 3 nodes tolerate 1 failure."
    assert aside(cluster) == ["node2.removed"]


def test_replacement_for_a_lost_remote_node_starts_on_the_local_host(cluster: Cluster, nobody: str):
    join_from_elsewhere(cluster, nobody)

    cluster.replace("far", cluster.output_lines.append)

    assert cluster.output_lines[-1] == "far is a voter; 4 nodes tolerate 1 failure."
    assert cluster.node("far").port == cluster.base_port + 3


def test_manager_refuses_to_replace_a_remote_node_that_is_still_running(cluster: Cluster):
    """The manager can't see a remote process, so it queries the node."""

    class Far(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            self.rfile.readline()
            self.wfile.write(b'{"status": "OK", "member_id": "m-far"}\n')

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Far) as far:
        threading.Thread(target=far.serve_forever, args=(0.01,), name="far").start()
        join_from_elsewhere(cluster, "{}:{}".format(*far.server_address))
        with pytest.raises(
            ManagerError, match="far is running, and only a lost node can be replaced"
        ):
            cluster.replace("far")
        far.shutdown()

    assert "far" in members(cluster)
