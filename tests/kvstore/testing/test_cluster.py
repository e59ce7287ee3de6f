"""``kvstore.testing.Cluster`` injects real faults, explains failed starts, and cleans up."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvstore.manager.certificates import write_certificates
from kvstore.settings.config import ConfigError
from kvstore.testing import Cluster, ClusterError, Node
from kvstore.testing import cluster as cluster_module
from kvstore.testing.supervisor import SupervisorProcess
from kvstore.text.progress_reports import silent
from tests.support.processes.cluster import ENDLESS_TIMERS, WAIT_TIMEOUT_S, ask, eventually
from tests.support.program import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.proof]


def run(node: Node, *command: object) -> Any:
    with redis.Redis.from_url(node.url, retry=Retry(NoBackoff(), 0)) as client:
        return client.execute_command(*command)


def status(node: Node) -> dict[str, Any]:
    return ask((node.host, node.port), "STATUS")


def running(processes: Sequence[psutil.Process]) -> list[psutil.Process]:
    found = []
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            if process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
    return found


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared: Cluster) -> Cluster:
    shared.reset()
    return shared


# ---- Faults ------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", ["kill", "freeze", "partition"])
def test_failed_leader_is_replaced_and_catches_up_after_healing(
    cluster: Cluster, fault: str
) -> None:
    old = cluster.primary()
    run(old, "SET", "n", 1)

    getattr(cluster, fault)(old)
    new = cluster.primary()
    assert new is not old
    assert run(new, "INCR", "n") == 2
    committed = status(new)["commit_index"]
    cluster.heal()

    assert status(old)["applied_index"] >= committed


def test_partitioned_node_answers_clients_but_gets_no_entries(cluster: Cluster) -> None:
    node = next(node for node in cluster.nodes if node is not cluster.primary())

    cluster.partition(node)
    run(cluster.primary(), "SET", "k", 1)
    eventually(lambda: status(node)["primary"] is None, "it misses the primary")

    assert status(node)["keys"] == 0


def test_data_survives_killing_all_nodes_and_restarting_a_majority(
    cluster: Cluster,
) -> None:
    run(cluster.primary(), "SET", "k", 1)
    for node in cluster.nodes:
        cluster.kill(node.name)
    with pytest.raises(ClusterError, match="too many nodes are killed"):
        cluster.primary()

    for node in cluster.nodes[:2]:
        cluster.restart(node)

    assert run(cluster.primary(), "GET", "k") == b"1"


def test_killed_leader_is_replaced_without_waiting_for_the_election_timeout() -> None:
    with Cluster(3, args=[*ENDLESS_TIMERS, "--early-failover=no"]) as cluster:
        assert cluster.kill_primary() is cluster.nodes[0]
        assert cluster.primary() in cluster.nodes[1:]


def test_cluster_fixture_supports_tls_a_password_and_a_witness(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_certificates(tmp_path, [], silent)
    (tmp_path / "password").write_text("p@ss/word with spaces\n")
    monkeypatch.chdir(tmp_path)
    args = ["--tls-cert=localhost/node.pem", "--tls-key=localhost/node-key.pem", "--tls-ca=ca.pem"]
    args += ["--tls-auth-clients=yes", "--password-file", "password"]

    with Cluster(3, args=args, node_args={"node3": ["--witness"]}) as cluster:
        first, second, witness = cluster.nodes
        cluster.partition(first)
        first.ask("SET n 100")  # the partition must block this node's outgoing traffic too

        assert run(cluster.primary(), "INCR", "n") == 1
        assert witness.status()["role"] == "WITNESS"
        addresses = ",".join(f"127.0.0.1:{node.port}" for node in (first, second, witness))
        assert cluster.url == first.url.replace(f"127.0.0.1:{first.port}", addresses)


# ---- Starting ----------------------------------------------------------------------------------


def test_cluster_fixture_starts_on_simulated_macos(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests/support/mac"))
    monkeypatch.setenv("KV_PASSWORD_FILE", "of-the-real-cluster")

    with Cluster(3, args=["--fsync=always"]) as cluster:
        cluster.partition(cluster.primary())

        assert run(cluster.primary(), "INCR", "n") == 1
        assert "synced by F_FULLFSYNC" in cluster.nodes[0].log


@pytest.mark.parametrize("taken", [0, 2], ids=["client port", "relay port"])
def test_cluster_fixture_picks_new_ports_if_another_server_takes_one(
    monkeypatch: pytest.MonkeyPatch, taken: int
) -> None:
    """The other server answers as a primary, and must not be mistaken for the new node."""
    reserve = cluster_module._reserve_ports

    def reserve_too_late(*args: Any) -> list[int]:
        monkeypatch.undo()
        ports = reserve(*args)
        ports[taken] = other.nodes[0].port
        return ports

    with Cluster(1) as other:
        monkeypatch.setattr(cluster_module, "_reserve_ports", reserve_too_late)

        with Cluster(1) as new:
            assert new.url != other.url


def test_ports_of_a_killed_node_are_not_given_to_another_cluster(cluster: Cluster) -> None:
    node = cluster.nodes[2]
    cluster.kill(node)
    ports = [node.port, node.peer_port, node.relay_port]

    with pytest.raises(ClusterError, match="needs 3 free ports, and `ports` has only 0"):
        Cluster(1, ports=ports).__enter__()


def test_cluster_fixture_does_not_reserve_a_port_in_use() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(ClusterError):
        cluster_module._reserve_ports([server.getsockname()[1]], 1, ExitStack())


def test_cluster_fixture_shows_the_log_of_a_node_that_fails_to_start(tmp_path: Path) -> None:
    cluster = Cluster(1, args=[f"--password-file={tmp_path / 'missing'}"])

    with pytest.raises(ClusterError, match=r"(?s)node1 exited with status 2.*ERROR.*missing"):
        cluster.__enter__()

    assert not cluster.directory.exists()


@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"nodes": 0}, ValueError, "at least one node"),
        ({"node_args": {"node4": []}}, ValueError, "node4"),
        ({"args": "--witness"}, TypeError, "as a list"),
        ({"args": ["--no-such-flag"]}, ConfigError, "--no-such-flag"),
        ({"args": ["--data-dir", "mine"]}, ConfigError, "leave out --data-dir"),
    ],
)
def test_cluster_fixture_rejects_invalid_arguments_before_starting(
    options: dict[str, Any], error: type[Exception], text: str
) -> None:
    with pytest.raises(error, match=text):
        Cluster(**options)


def test_cluster_fixture_raises_if_used_outside_a_with_block() -> None:
    with pytest.raises(ClusterError, match="not running"):
        Cluster().primary()


# ---- Nothing is left ---------------------------------------------------------------------------


@pytest.mark.parametrize("kills_supervisor", [False, True])
def test_cluster_fixture_leaves_no_process_or_directory_on_exit(kills_supervisor: bool) -> None:
    pytest.importorskip("lupa")
    with Cluster(1) as cluster:
        (node,) = cluster.nodes
        run(node, "EVAL", "return 1", 0)
        supervisor = psutil.Process(node.pid).parent()
        processes = [supervisor, *supervisor.children(recursive=True)]
        cluster.freeze(node)
        assert psutil.Process(node.pid).status() == psutil.STATUS_STOPPED
        if kills_supervisor:
            supervisor.kill()

    assert len(processes) == 3
    # A process closes its files a moment before it exits, so wait for the exit.
    eventually(lambda: not running(processes), "all have ended")
    assert not cluster.directory.exists()


KILLED_TEST = """
import os, sys, redis
from kvstore.testing import Cluster

with Cluster(1) as cluster:
    redis.Redis.from_url(cluster.url).eval("return 1", 0)
    cluster.freeze(cluster.nodes[0])
    if os.fork() == 0:  # it keeps the pipe to the supervisor open
        os.setsid()
        print(cluster.directory, cluster.nodes[0].pid, flush=True)
    sys.stdin.read()
"""


def test_cluster_fixture_cleans_up_after_the_test_process_is_killed() -> None:
    pytest.importorskip("lupa")
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(
        [sys.executable, "-c", KILLED_TEST], cwd=ROOT, process_group=0, **pipes
    ) as test:
        directory, pid = test.stdout.readline().rsplit(maxsplit=1)
        supervisor = psutil.Process(int(pid)).parent()
        processes = [supervisor, *supervisor.children(recursive=True)]

        os.killpg(test.pid, signal.SIGKILL)
        test.wait(WAIT_TIMEOUT_S)

        assert len(processes) == 3
        eventually(lambda: not running(processes), "all have ended")
        assert not Path(directory).exists()


def test_reply_to_an_interrupted_call_is_not_mistaken_for_the_next_reply() -> None:
    supervisor = SupervisorProcess()
    try:
        supervisor._process.stdin.write(b'[0, "directory"]\n')

        assert supervisor.call("exit_statuses") == {}
    finally:
        supervisor.close()
