"""The manager treats nodes that were started by hand in its data directory as its own."""

import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from cluster_manager import ClusterManager, ManagerError
from kvstore.client.login import Login
from kvstore.manager.node_client import use_login
from kvstore.manager.ports import find_free_ports
from kvstore.node.daemon.last_flags import FILE_NAME, write_last_flags
from kvstore.settings.parsing import parse_settings
from raft.storage.wal_format import IDENTITY_NAME
from tests.raft.support.waits import eventually
from tests.support.processes.cluster import STEADY_TIMERS, WAIT_TIMEOUT_S, Process
from tests.support.program import ROOT


@pytest.fixture(autouse=True)
def forget_login():
    yield
    use_login(Login())


def run(*argv: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, ROOT / "cluster_manager.py", *map(str, argv)]
    return subprocess.run(command, capture_output=True, text=True, timeout=2 * WAIT_TIMEOUT_S)


@pytest.mark.cluster
def test_manager_can_stop_and_start_nodes_that_were_started_by_hand(tmp_path: Path) -> None:
    ports = find_free_ports(3)
    here = "--base-port", ports[0], "--data-dir", tmp_path / "data"
    with ExitStack() as stack:
        nodes = []
        for number, port in enumerate(ports, 1):
            flags = (
                "--node-id",
                f"node{number}",
                "--port",
                str(port),
                "--join",
                f"127.0.0.1:{ports[0]}",
            )
            nodes.append(Process(tmp_path, *flags, *STEADY_TIMERS, *["--primary"] * (number == 1)))
            stack.callback(nodes[-1].popen.kill)
        stack.callback(run, "--action", "stop", *here)

        assert "Healthy: node1 is primary" in run("--action", "status", "--wait", *here).stdout
        before = json.loads(run("--action", "status", "--json", *here).stdout)
        assert [each["pid"] for each in before["nodes"]] == [each.popen.pid for each in nodes]
        assert all(each["memory_bytes"] for each in before["nodes"])
        assert (
            run("--action", "stop", "--base-port", ports[0], "--data-dir", tmp_path).returncode == 1
        )
        assert [each.popen.poll() for each in nodes] == [None] * 3

        assert run("--action", "stop", *here).returncode == 0
        assert [each.exit_status() for each in nodes] == [0] * 3

        assert run("--action", "start", *here, "--", *STEADY_TIMERS).returncode == 0
        after = json.loads(run("--action", "status", "--json", *here).stdout)
        assert (after["healthy"], after["cluster_id"]) == (True, before["cluster_id"])


@pytest.mark.cluster
def test_manually_started_nodes_keep_their_flags_when_the_manager_restarts_them(
    tmp_path: Path,
) -> None:
    ports = find_free_ports(3)
    (tmp_path / "password").write_text("a-long-password")
    (tmp_path / "first.toml").write_text("primary = true")
    manager = ClusterManager(None, ports[0], tmp_path / "data")
    with ExitStack() as stack:
        nodes = []
        for number, port in enumerate(ports, 1):
            flags = [f"--node-id=node{number}", f"--port={port}", f"--join=127.0.0.1:{ports[0]}"]
            flags += ["--password-file=password", *["--config=first.toml"] * (number == 1)]
            nodes.append(Process(tmp_path, *flags, *STEADY_TIMERS, KV_MAX_MEMORY=f"{number}gb"))
            stack.callback(nodes[-1].popen.kill)
        stack.callback(manager.stop)
        eventually(lambda: manager.status().failures_tolerated == 1, "the nodes form a cluster")

        nodes[2].popen.kill()
        nodes[2].exit_status()
        assert manager.status().stranger == ""
        assert "node3 has ended" in manager.watch()[0]
        manager.start_one("node3")
        manager.restart()

        for number, node in enumerate(manager.status().nodes, 1):
            command = psutil.Process(node.pid).cmdline()
            assert f"--password-file={tmp_path}/password" in command
            assert f"--max-memory={number}gb" in command


def leave_data(home: Path, port: int, *flags: str, **environ: str) -> Path:
    """Create and return the directory of a stopped node1 that was started by hand with ``flags``."""
    (directory := home / "node1").mkdir()
    (directory / IDENTITY_NAME).write_text('{"cluster_id": "c", "member_id": "m"}')
    write_last_flags(
        parse_settings([*flags, f"--data-dir={directory}", "--port", str(port)], environ)
    )
    return directory


def command_of(home: Path, port: int, node_id: str, given: list[str] | None = None) -> list[str]:
    """Return the command with which the manager would start this node."""
    spawn = Mock(return_value=psutil.Process())
    ClusterManager(None, port, home, given, spawn=spawn).start_node(node_id)
    return spawn.call_args.args[0]


def test_manager_reuses_the_flags_of_a_manually_started_node_unless_given_new_flags(
    tmp_path: Path,
) -> None:
    leave_data(
        tmp_path, 7000, "--fsync=no", "--http-port=8000", KV_MAX_MEMORY="1gb", KV_LEARNER="false"
    )
    own = {"--fsync=no", "--http-port=8000", "--max-memory=1gb"}

    assert {*own, "--learner"} & {*command_of(tmp_path, 7000, "node1")} == own
    assert own - {*command_of(tmp_path, 7000, "node2")} == {"--http-port=8000"}
    assert own - {*command_of(tmp_path, 7000, "node1", ["--fsync="])} == {"--fsync=no"}
    assert own.isdisjoint(command_of(tmp_path, 7000, "node1", []))


@pytest.mark.parametrize(
    ("flags", "port", "message"),
    [
        (["--backup-every=1h", "--backup-command=copy hunter2"], 7000, "value of --backup-command"),
        (["redis.conf", "--requirepass", "hunter2"], 7000, "started as a Redis"),
        (["--password-file=gone"], 7000, "can't read"),
        ([], 7100, "it had --port=7100"),
    ],
)
def test_manager_refuses_to_start_a_node_whose_last_settings_it_cannot_reproduce(
    tmp_path, monkeypatch, flags, port, message
):
    monkeypatch.chdir(tmp_path)
    Path("redis.conf").write_text("bind 127.0.0.1")
    directory = leave_data(tmp_path, port, *flags)

    assert "hunter2" not in (directory / FILE_NAME).read_text()
    with pytest.raises(ManagerError, match=message):
        command_of(tmp_path, 7000, "node1")


def test_manager_refuses_to_start_a_node_whose_settings_were_never_saved(
    tmp_path: Path,
) -> None:
    [port, *_] = find_free_ports(3)
    (leave_data(tmp_path, port) / FILE_NAME).unlink()

    assert [node.node_id for node in ClusterManager(None, port, tmp_path).status().nodes] == [
        "node1"
    ]
    with pytest.raises(ManagerError, match="not recorded"):
        ClusterManager(None, port, tmp_path).start()
    assert "--fsync=no" in command_of(tmp_path, port, "node1", ["--fsync=no"])


def test_manager_does_not_override_a_port_that_is_set_in_a_config_file(tmp_path: Path) -> None:
    (config := tmp_path / "node1.toml").write_text("http-port = 8000")
    leave_data(tmp_path, 7000, f"--config={config}")

    assert command_of(tmp_path, 7000, "node1")[-1] == f"--config={config}"


def test_saved_flag_that_depends_on_an_environment_variable_survives_a_restart(
    tmp_path, monkeypatch
) -> None:
    leave_data(tmp_path, 7000, "--backup-log=2h", KV_BACKUP_EVERY="1h")
    monkeypatch.setenv("KV_BACKUP_EVERY", "1h")

    assert "--backup-log=2h" in command_of(tmp_path, 7000, "node1")
