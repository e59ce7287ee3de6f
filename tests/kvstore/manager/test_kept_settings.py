"""The manager remembers the nodes' settings between starts, and reports what it keeps or drops."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from cluster_manager import ClusterManager, ManagerError
from kvstore.client import KVStoreClient
from kvstore.client.login import Login
from kvstore.manager.local_node_registry import ClusterRecord, NodeRecord
from kvstore.manager.node_client import use_login
from kvstore.manager.ports import find_free_ports
from kvstore.node.daemon.last_flags import SHARED_VARIABLE, write_last_flags
from kvstore.settings.parsing import parse_settings
from raft.storage.wal import ReplicationLog
from raft.storage.wal_format import IDENTITY_NAME
from tests.raft.support.released import cached_tree, sampled
from tests.raft.support.waits import eventually
from tests.support.program import ROOT

PORT = 7000


@pytest.fixture(autouse=True)
def forget_login() -> Iterator[None]:
    yield
    use_login(Login())


def command_of(home: Path, given: list[str] | None = None, node_id: str = "node1") -> list[str]:
    """Return the command with which the manager would start this node."""
    spawn = Mock(return_value=psutil.Process())
    ClusterManager(None, PORT, home, given, spawn=spawn).start_node(node_id)
    return spawn.call_args.args[0]


def leave_node(home: Path, *flags: str, is_managed: bool = False) -> Path:
    """Write the files that node1 leaves after this version has run it with ``flags``."""
    (directory := home / "node1").mkdir(parents=True)
    (directory / IDENTITY_NAME).write_text('{"cluster_id": "c", "member_id": "m"}')
    nodes = {"node1": NodeRecord(PORT), "node2": NodeRecord(PORT + 1)}
    ClusterRecord("c", PORT, nodes).save(home / "cluster.json")
    with pytest.MonkeyPatch.context() as patch:
        if is_managed:
            patch.setenv(SHARED_VARIABLE, "")
        write_last_flags(parse_settings([*flags, f"--data-dir={directory}", f"--port={PORT}"], {}))
    return directory


def run_older_version(home: Path) -> None:
    """Change node1's lock file as if a version that does not confirm ``last-flags`` had run it."""
    (home / "node1/lock").write_text("4194305\n")


# ---- Whether last-flags describes the last start ----


@pytest.mark.parametrize("is_copied", [False, True])
def test_manager_remembers_the_flags_of_a_node_after_its_directory_is_copied(tmp_path, is_copied):
    directory = leave_node(home := tmp_path / "data", "--fsync=no")
    (directory / IDENTITY_NAME).rename(aside := tmp_path / "identity")
    ReplicationLog(directory, fsync=False).close()
    aside.rename(directory / IDENTITY_NAME)
    if is_copied:
        home = shutil.copytree(home, tmp_path / "copy", copy_function=shutil.copy)

    assert "--fsync=no" in command_of(home)


@pytest.mark.parametrize("is_managed", [False, True])
@pytest.mark.parametrize("node_id", ["node1", "node2"])
def test_manager_refuses_to_guess_the_flags_of_a_node_that_has_not_recorded_them(
    tmp_path, is_managed, node_id
):
    """node2 has no data, so it would inherit node1's flags, which are unknown."""
    leave_node(tmp_path, is_managed=is_managed)
    run_older_version(tmp_path)

    with pytest.raises(
        ManagerError, match=r"an older version has run it last.* start --data-dir \S+ --`"
    ):
        command_of(tmp_path, node_id=node_id)
    assert "--fsync=no" in command_of(tmp_path, ["--fsync=no"], node_id)


def test_node_that_lost_its_directory_is_started_with_the_same_flags_as_its_peers(tmp_path):
    leave_node(tmp_path, "--fsync=no", is_managed=True)

    assert "--fsync=no" in command_of(tmp_path, node_id="node2")


def test_manager_asks_the_user_to_confirm_remembered_flags_that_may_be_outdated(tmp_path):
    leave_node(tmp_path, "--fsync=no")
    run_older_version(tmp_path)

    with pytest.raises(ManagerError, match=r"start --data-dir \S+ -- --max-memory=1gb --fsync=no`"):
        command_of(tmp_path, ["--max-memory=1gb"])
    assert "--fsync=no" not in command_of(tmp_path, ["--max-memory=1gb", "--fsync="])


def test_manager_refuses_to_reuse_saved_settings_after_a_downgrade(tmp_path):
    leave_node(tmp_path, "--fsync=no", is_managed=True)
    run_older_version(tmp_path)

    with pytest.raises(ManagerError, match="an older version has run it last"):
        command_of(tmp_path)


def test_manager_refuses_to_reuse_settings_saved_under_another_directory_name(tmp_path):
    directory = leave_node(tmp_path).rename(tmp_path / "elsewhere")
    write_last_flags(parse_settings([f"--data-dir={directory}", "--fsync=no"], {}))
    directory.rename(tmp_path / "node1")

    with pytest.raises(ManagerError, match="recorded"):
        command_of(tmp_path)


def test_cluster_monitor_does_not_restart_a_node_whose_settings_are_unknown(tmp_path):
    leave_node(tmp_path, is_managed=True)
    run_older_version(tmp_path)
    # a pid file left by an earlier crash
    (tmp_path / "node1.pid").write_text(json.dumps({"pid": 4194306}))

    events = ClusterManager(None, PORT, tmp_path, spawn=Mock(side_effect=AssertionError)).watch()

    assert events[-1].startswith("node1 stays down, because this tool can't start node1")


def upgrade_and_restore_old_data(version: str, data: Path, port: int) -> None:
    """Run a single node on a release and on today's version, then put the release's data back."""
    manager = [sys.executable, cached_tree(version) / "cluster_manager.py", f"--data-dir={data}"]
    subprocess.run([*manager, "start", "--nodes=1", f"--base-port={port}"], check=True)
    subprocess.run([*manager, "stop"], check=True)

    def find_data_files() -> list[Path]:
        return [*data.glob("node1/log-*"), *data.glob("node1/state.db")]

    old_files = {path: path.read_bytes() for path in find_data_files()}
    ClusterManager(1, port, data, []).start()
    ClusterManager(1, port, data).stop()
    for path in find_data_files():
        path.unlink()
    for path, content in old_files.items():
        path.write_bytes(content)


@pytest.mark.cluster
@pytest.mark.proof
@pytest.mark.parametrize("way", ["flag", "variable", "file"])
def test_password_set_during_a_version_rollback_survives_the_next_upgrade(
    tmp_path: Path, way: str
) -> None:
    [port] = find_free_ports(1)
    (tmp_path / "password").write_text("a-long-password")
    (tmp_path / "node.toml").write_text(f'password-file = "{tmp_path}/password"')
    flags = {"flag": ["--password-file", "password"], "file": ["--config=node.toml"]}.get(way, [])
    variables = {"KV_PASSWORD_FILE": "password"} if way == "variable" else {}
    expected = (
        f"--config={tmp_path}/node.toml"
        if way == "file"
        else f"--password-file={tmp_path}/password"
    )

    def make_manager(given: list[str] | None = None) -> ClusterManager:
        return ClusterManager(1, port, tmp_path / "data", given)

    with ExitStack() as stack:
        stack.callback(lambda: make_manager().stop())
        upgrade_and_restore_old_data("0.11.0", tmp_path / "data", port)
        command = [sys.executable, cached_tree("0.11.0") / "kv_store_server.py", f"--port={port}"]
        old = subprocess.Popen([*command, *flags], cwd=tmp_path, env=os.environ | variables)
        stack.callback(old.wait)
        stack.callback(old.kill)
        eventually(lambda: make_manager().status().healthy, "the old version serves")

        with pytest.raises(
            ManagerError, match=f"restart --data-dir {tmp_path}/data -- {expected}`"
        ):
            make_manager().restart()
        old.terminate()
        old.wait()
        with pytest.raises(ManagerError, match="an older version has run it last"):
            make_manager().start()
        make_manager([expected]).start()
        make_manager().stop()
        make_manager().start(lines := Mock())

        lines.assert_any_call(f"Flags of all nodes: {expected}")


@pytest.mark.cluster
@pytest.mark.proof
@pytest.mark.parametrize("flags", [[], ["--in-memory"]])
def test_settings_from_environment_variables_survive_an_upgrade_of_the_manager(
    tmp_path: Path, flags
) -> None:
    port = find_free_ports(3)[0]
    here = [f"--base-port={port}", f"--data-dir={tmp_path}"]

    def run(tree: Path, action: str, *more: str, **variables: str) -> str:
        command = [sys.executable, tree / "cluster_manager.py", action, *here, *more]
        return subprocess.run(command, env=os.environ | variables, stdout=-1, text=True).stdout

    try:
        run(cached_tree("0.11.0"), "start", "--", *flags, KV_MAX_MEMORY="1gb")
        said = run(ROOT, "restart")
        nodes = json.loads(run(ROOT, "status", "--json"))["nodes"]
        commands = [psutil.Process(node["pid"]).cmdline() for node in nodes]
    finally:
        run(ROOT, "stop")

    assert "node1, node2, node3: kept from the last start: --max-memory=1gb\n" in said
    assert all("--max-memory=1gb" in command for command in commands)


@pytest.mark.cluster
@pytest.mark.proof
@pytest.mark.parametrize("version", sampled(["0.1.0", "0.9.0"], in_ci=["0.9.0"]))
def test_cluster_below_level_11_is_upgraded_by_stop_and_start_only(tmp_path: Path, version: str):
    port = find_free_ports(3)[0]
    old = [sys.executable, cached_tree(version) / "cluster_manager.py", "--action=start"]
    manager = ClusterManager(3, port, tmp_path)

    try:
        subprocess.run([*old, f"--base-port={port}", f"--data-dir={tmp_path}"], check=True)
        with KVStoreClient([f"127.0.0.1:{port}"]) as client:
            assert client.ask(f"127.0.0.1:{port}", "SET", "k", "v") == "OK"
        pids = [node.pid for node in manager.status().nodes]
        for act in (manager.restart, lambda: manager.restart_one("node2")):
            with pytest.raises(ManagerError, match=r"before 0\.10\.0.*Stop all nodes.* stop "):
                act()
        assert [node.pid for node in manager.status().nodes] == pids

        manager.stop()
        with pytest.raises(ManagerError, match=r"start --data-dir \S+ --`"):
            ClusterManager(3, port, tmp_path).start()
        ClusterManager(3, port, tmp_path, []).start()

        with KVStoreClient([f"127.0.0.1:{port}"]) as client:
            assert client.get("k") == "v"
    finally:
        ClusterManager(3, port, tmp_path).stop()


# ---- What is printed, and what wins ----


@pytest.mark.cluster
def test_manager_prints_the_settings_that_it_reuses_whenever_it_starts_a_node(make, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("KV_FSYNC", "no")
        make(server_args=["--backup-every=1h", "--backup-command=cp hunter2"]).begin()
    cluster, lines = make(), []

    def watch() -> list[str]:
        cluster.kill_node("node3")
        return cluster.watch()

    for act in (
        lambda: (cluster.end(), cluster.start(lines.append)),
        lambda: cluster.restart(lines.append),
        lambda: cluster.restart_one("node2", lines.append),
        lambda: (cluster.stop_one("node2"), cluster.start_one("node2", lines.append)),
        lambda: cluster.add("node4", report=lines.append),
        lambda: lines.extend(watch()),
    ):
        lines.clear()
        act()
        assert "Flags of all nodes: --backup-every=1h --backup-command=..." in lines
        assert any(line.endswith(": kept from the last start: --fsync=no") for line in lines)
        assert "hunter2" not in str(lines)


@pytest.mark.cluster
@pytest.mark.parametrize("first", ["flag", "variable"])
@pytest.mark.parametrize("second", ["flag", "variable", "file"])
def test_changed_setting_is_remembered_for_later_starts(make, monkeypatch, tmp_path, first, second):
    def start(way: str, value: str) -> tuple[list[str], int]:
        """Start and stop a node. Return the manager's output and the node's memory limit."""
        (file := tmp_path / f"{value}.toml").write_text(f'max-memory = "{value}"')
        given = {"flag": [f"--max-memory={value}"], "file": [f"--config={file}"]}.get(way)
        variables = {"KV_MAX_MEMORY": value} if way == "variable" else {}
        with monkeypatch.context() as patch:
            patch.setattr(os, "environ", os.environ | variables)
            cluster = make(nodes=1, server_args=given)
            lines = [*cluster.begin()]
        cluster.end()
        return lines, parse_settings(cluster.argv("node1")[-1], variables).memory_bytes_max

    start(first, "1gb")
    lines, limit_bytes = start(second, "2gb")

    assert "node1: replaced or removed: --max-memory=1gb" in lines
    assert limit_bytes == start("nothing", "")[1] == 2 << 30


def test_each_node_gets_its_own_http_port_if_the_base_port_is_set_in_the_environment(
    tmp_path, monkeypatch
):
    leave_node(tmp_path, "--http-port=8000")
    monkeypatch.setenv("KV_HTTP_PORT", "9000")

    ports = [
        parse_settings(command_of(tmp_path, None, f"node{n}")[2:], {}).http_port for n in (1, 2)
    ]

    assert ports == [9000, 9001]


@pytest.mark.cluster
@pytest.mark.parametrize("way", ["nothing", "flag", "file"])
def test_manager_warns_if_only_the_clients_are_configured_with_a_password(
    monkeypatch, tmp_path, way
):
    (password := tmp_path / "password").write_text("a-long-password")
    (file := tmp_path / "node.toml").write_text(f'password-file = "{password}"')
    given = {"flag": [f"--password-file={password}"], "file": [f"--config={file}"]}.get(way)
    cluster = ClusterManager(1, find_free_ports(1)[0], tmp_path / "data", given)
    try:
        if not given:  # Only a cluster that exists gets a warning. A new one is refused.
            cluster.start([].append)
            cluster.stop()
        monkeypatch.setenv("KV_PASSWORD_FILE", str(password))
        cluster.start((lines := []).append)
    finally:
        cluster.stop()

    warnings = [line for line in lines if line.startswith("KV_PASSWORD_FILE")]
    cures = [line.rpartition(f" restart --data-dir {cluster.data_dir} ")[2] for line in warnings]
    assert cures == ([] if given else [f"-- --password-file={password}"])


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("variables", "given", "is_changed"),
    [
        ({"KV_FSYNC": "always"}, None, True),
        ({"KV_MAX_MEMORY": "1gb"}, None, True),
        ({}, ["--fsync="], True),
        ({"KV_FSYNC": "no"}, None, False),
        ({"KV_MAX_CLIENTS": "500"}, None, False),
        ({}, None, False),
    ],
)
def test_start_subcommand_warns_that_new_settings_do_not_apply_to_running_nodes(
    make, monkeypatch, variables, given, is_changed
):
    with monkeypatch.context() as patch:
        patch.setenv("KV_FSYNC", "no")
        make(nodes=1, server_args=["--max-clients=500"]).begin()
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    make(nodes=1, server_args=given).start((lines := []).append)

    assert any(line.startswith("node1: already running, so") for line in lines) == is_changed
