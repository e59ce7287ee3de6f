"""Managing a cluster through its client ports only, with ``--endpoints``."""

import json
import socketserver
import subprocess
import threading
from collections.abc import Iterator

import psutil
import pytest

from cluster_manager import ManagerError, main
from kvstore.cli import subcommands
from kvstore.client.login import Login
from kvstore.manager import local_node_registry
from kvstore.manager.remote_cluster import ClusterOperator
from kvstore.settings.address import Address
from tests.kvstore.manager.managed import Cluster, FakeTimeoutClock, command, run
from tests.raft.support.waits import eventually
from tests.support.processes.cluster import WAIT_TIMEOUT_S


def endpoints(cluster: Cluster, *node_ids: str) -> str:
    """Return the addresses of the given nodes as a value for ``--endpoints``."""
    return ",".join(str(cluster.node(node_id).address) for node_id in node_ids)


# ---- From another machine ------------------------------------------------------------------------


@pytest.mark.cluster
def test_status_with_one_endpoint_shows_all_members(cluster: Cluster):
    """The pids are unknown, because only a node's own host can see them."""
    argv = ("--action", "status", "--endpoints", endpoints(cluster, "node2"))

    done = run(*argv, "--json")

    status = json.loads(done.stdout)
    assert done.returncode == 0
    assert (status["healthy"], status["degraded"], status["primary"]) == (True, False, "node1")
    assert [node["node_id"] for node in status["nodes"]] == ["node1", "node2", "node3"]
    assert {(node["voter"], node["pid"]) for node in status["nodes"]} == {(True, None)}

    cluster.kill_node("node3")
    degraded = run(*argv)
    cluster.kill_node("node1")
    unhealthy = run(*argv)

    assert degraded.returncode == 0
    assert (
        "Degraded: no answer from node3.\nnode1 is primary; 2 of 3 nodes tolerate 0 failures."
        in degraded.stdout
    )
    assert unhealthy.returncode == 1
    address = str(cluster.node("node3").address)
    assert f"node3 does not answer at {address}: Connection refused." in unhealthy.stdout


@pytest.mark.cluster
def test_status_counts_members_that_run_on_other_hosts(cluster, make):
    """A cluster may span several hosts, each with its own manager."""
    far = psutil.Process(cluster.status().node("node3").pid)
    here = make(nodes=None)
    # node3 keeps running, but this manager no longer knows it.
    here._local.unrecord_node(here.node("node3"), "elsewhere")
    assert [node.node_id for node in here.nodes] == ["node1", "node2"]

    status = here.status()
    far.kill()

    assert status.failures_tolerated == 1
    assert {node.node_id for node in status.nodes if not node.managed} == {"node3"}


def test_status_names_the_endpoints_that_do_not_answer(monkeypatch, capsys, nobody):
    """The ``rediss://`` scheme in the endpoint must also turn on TLS."""
    used: list[Login] = []
    monkeypatch.setattr(subcommands, "use_login", used.append)

    assert main(["--action", "status", "--endpoints", f"rediss://{nobody}"]) == 1

    assert f"{nobody} does not answer: Connection refused." in capsys.readouterr().out
    assert used[0].speaks_tls


class Locked(socketserver.StreamRequestHandler):
    """A node that answers everybody with the same refusal."""

    def handle(self) -> None:
        message = self.server.message  # type: ignore[attr-defined]
        self.wfile.write(json.dumps({"code": "AUTH", "message": message}).encode() + b"\n")


@pytest.fixture
def locked() -> Iterator[socketserver.TCPServer]:
    with socketserver.TCPServer(("127.0.0.1", 0), Locked) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize(
    ("message", "shown"),
    [
        ("Authentication required.", "Authentication required (set KV_PASSWORD_FILE to the file"),
        ("this port speaks TLS", "this port speaks TLS (to use TLS, set KV_TLS_CA"),
        ("give it a --password-file", "refuses access: give it a --password-file."),
    ],
)
def test_status_names_the_environment_variable_to_set_when_access_is_refused(
    locked, capsys, tmp_path, message: str, shown: str
):
    locked.message = message
    where = ["--endpoints", str(Address(*locked.server_address))]

    assert main(["--action", "status", *where]) == 1
    assert main(["--action", "backup", str(tmp_path / "b"), *where]) == 1

    captured = capsys.readouterr()
    assert shown in " ".join(captured.out.split())
    assert "Not known: the nodes answer, but refuse access." in captured.out
    assert "no access" in captured.out
    assert "no answer" not in captured.out
    assert f"refuses access: {message.rstrip('.')}" in captured.err


@pytest.mark.slow
def test_status_names_a_missing_ca_file(locked, monkeypatch):
    monkeypatch.setenv("KV_TLS_CA", "missing.pem")

    done = run("--action", "status", "--endpoints", str(Address(*locked.server_address)))

    assert done.returncode == 1
    assert "a file for TLS is missing: missing.pem (see KV_TLS_CA" in done.stderr


def test_backup_of_a_specific_node_uses_the_login_from_the_environment(
    monkeypatch, tmp_path, capsys, nobody
):
    """There is no local cluster record from which the tool could take a login."""
    monkeypatch.setenv("KV_TLS_CA", "missing.pem")
    monkeypatch.chdir(tmp_path)
    used: list[Login] = []
    monkeypatch.setattr(local_node_registry, "use_login", used.append)

    assert main(["--action", "backup", "b", "--from-node", nobody]) == 1

    assert "Connection refused" in capsys.readouterr().err
    assert {login.speaks_tls for login in used} == {True}


def test_backup_error_suggests_choosing_a_node_if_there_is_no_primary(capsys, tmp_path, nobody):
    path = str(tmp_path / "backup.kv")

    assert main(["--action", "backup", path, "--endpoints", nobody]) == 1

    assert "--from-node" in capsys.readouterr().err


@pytest.mark.cluster
def test_status_subcommand_with_the_wait_flag_returns_once_all_nodes_are_back(cluster: Cluster):
    """Operators use this to know when it is safe to restart the next machine."""
    where = endpoints(cluster, "node1", "node2")
    cluster.kill_node("node2")
    waiting = subprocess.Popen(
        command("--action", "status", "--wait", "--endpoints", where), stdout=subprocess.PIPE
    )
    clock = FakeTimeoutClock("node2 does not answer")
    operator = ClusterOperator([cluster.node("node1").address], clock=clock)
    with pytest.raises(ManagerError, match="not ready in time: node2 does not answer"):
        operator.await_ready(progress=clock.progress)
    assert waiting.poll() is None

    cluster.start_node("node2")
    stdout, _ = waiting.communicate(timeout=WAIT_TIMEOUT_S)

    assert waiting.returncode == 0
    assert b"Healthy: " in stdout


@pytest.mark.cluster
def test_failover_and_remove_subcommands_work_on_a_remote_cluster(cluster: Cluster):
    where = ("--endpoints", endpoints(cluster, "node3"))

    moved = run("--action", "failover", "node2", *where)
    removed = run("--action", "remove", "node1", *where)
    refused = run("--action", "remove", "node9", *where)

    assert moved.stdout == "node2 is the primary now, in place of node1.\n"
    assert removed.stdout == "node1 is no longer a member.\n2 nodes tolerate 0 failures.\n"
    assert "there is no node9 in this cluster of node2, node3" in refused.stderr
    eventually(lambda: cluster.running() == ["node2", "node3"], "node1 has exited")


@pytest.mark.cluster
def test_monitoring_a_remote_cluster_prints_health_changes_with_timestamps(cluster: Cluster):
    argv = ("--action", "monitor", "--endpoints", endpoints(cluster, "node1"))
    watching = subprocess.Popen(command(*argv), stdout=subprocess.PIPE, text=True)
    assert watching.stdout is not None
    lines = iter(watching.stdout.readline, "")
    try:
        assert any("Healthy: node1 is primary; 3 nodes" in line for line in lines)
        cluster.kill_node("node3")
        line = next(line for line in lines if "Degraded" in line)
    finally:
        watching.kill()
        watching.communicate()

    assert "node3 does not answer" in line
    time, *_ = line.split()
    assert len(time) == len("2026-12-17T18:30:00.123+00:00")


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--action", "start"], "start has no --endpoints: it needs the nodes' own machine"),
        (["--action", "replace", "n"], "replace has no --endpoints"),
        (["--action", "status", "--nodes", "3"], "not for --endpoints"),
        (["--action", "status", "--", "--fsync", "no"], "not for --endpoints"),
    ],
)
def test_endpoints_flag_cannot_be_combined_with_options_that_need_local_nodes(
    argv, message, capsys, nobody
):
    with pytest.raises(SystemExit) as caught:
        main(["--endpoints", nobody, *argv])

    assert caught.value.code == 2
    assert message in " ".join(capsys.readouterr().err.split())
