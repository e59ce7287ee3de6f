"""Taking, verifying and restoring backups, with fake nodes."""

import fcntl
import json
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from cluster_manager import ManagerError, main
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.system_keys import PEER_AUTH_REQUIRED
from tests.kvstore.manager.managed import Cluster, command, run
from tests.raft.support.waits import eventually
from tests.support.states import flush, open_db, snapshot, write, write_lines

KEYS = 40


@pytest.fixture
def stream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the path of a backup with 40 keys, which the fake nodes send when asked."""
    store = KeyValueStore()
    write_lines(store, *(f"SET key:{number} value" for number in range(KEYS)))
    directory = tmp_path / "state"
    directory.mkdir()
    with open_db(directory) as db:
        flush(store, db)
        data = snapshot(db)
    path = tmp_path / "stream"
    path.write_bytes(data)
    monkeypatch.setenv("FAKE_BACKUP", str(path))
    return path


@pytest.fixture
def cluster(make: Callable[..., Cluster]) -> Cluster:
    cluster = make(nodes=2)
    cluster.begin()
    cluster.output_lines.clear()
    return cluster


# ---- Backup --------------------------------------------------------------------------------------


@pytest.mark.cluster
def test_backup_file_holds_exactly_what_the_primary_sent(stream, cluster, tmp_path):
    path = tmp_path / "backup.kv"
    path.write_bytes(stream.read_bytes())
    (tmp_path / "backup.kv.partial").symlink_to(tmp_path / "theirs")

    done = run("--action", "backup", path, "--data-dir", cluster.data_dir)

    assert done.stdout == f"{path} holds 40 keys, the state after entry 40.\n"
    assert done.stderr == f"The earlier {path} was replaced.\n"
    assert path.read_bytes() == stream.read_bytes()
    assert path.lstat().st_mode & 0o177777 == 0o100600
    assert not (tmp_path / "theirs").exists()
    assert not list(tmp_path.glob("*.partial"))


def backup_of(directory: Path, *commands: list[bytes]) -> bytes:
    """Return the backup of a store that has executed ``commands``."""
    store = KeyValueStore()
    for argv in commands:
        write(store, *argv)
    directory.mkdir()
    with open_db(directory) as db:
        flush(store, db)
        return snapshot(db)


@pytest.mark.cluster
def test_backup_replaces_only_an_earlier_backup_of_the_same_data(stream, cluster, tmp_path):
    path = tmp_path / "backup.kv"
    level, incr = [b"LEVEL", b"11", b"test"], [b"INCR", b"n"]
    found = [b"SYSTEM", PEER_AUTH_REQUIRED, b"0", b"yes"]
    stream.write_bytes(backup_of(tmp_path / "now", level, found, incr))
    for content, why in (
        (b"my notes", "is no backup"),
        ((tmp_path / "state/state.db").read_bytes(), "is no backup"),
        (backup_of(tmp_path / "other", level, incr, found), "another cluster's data"),
        (backup_of(tmp_path / "later", level, found, incr, incr), "has later writes"),
    ):
        path.write_bytes(content)

        with pytest.raises(ManagerError, match=why):
            cluster.backup(path)

        assert path.read_bytes() == content
    for content in (b"", backup_of(tmp_path / "earlier", level, found)):
        path.write_bytes(content)
        cluster.backup(path)
        assert path.read_bytes() == stream.read_bytes()


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        ("FAKE_BREAKS", "node1", "the connection was lost"),
        ("FAKE_BACKUP", __file__, r"backup\.kv\.partial"),
        ("FAKE_BACKUP", "", "unknown command"),
    ],
)
@pytest.mark.usefixtures("stream")
def test_failed_backup_leaves_the_previous_file_untouched(
    make, tmp_path, monkeypatch, variable: str, value: str, message: str
):
    monkeypatch.setenv(variable, value)
    cluster = make(nodes=1)
    cluster.begin()
    path = tmp_path / "backup.kv"
    path.write_text("an older one")

    with pytest.raises(ManagerError, match=f"no backup was made: .*{message}"):
        cluster.backup(path, cluster.output_lines.append)

    assert path.read_text() == "an older one"
    assert not list(tmp_path.glob("*.partial"))


# ---- Verify --------------------------------------------------------------------------------------


def test_verify_subcommand_prints_a_summary_of_an_intact_backup(stream, capsys):
    assert main(["--action", "verify", str(stream)]) == 0

    content, when = capsys.readouterr().out.splitlines()
    assert content == f"{stream} is intact: 40 keys, the state after entry 40."
    assert when.startswith("Its last entry is from ")


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda data: data[:-1], "backup.kv"),
        (lambda data: data[:5000] + bytes([data[5000] ^ 1]) + data[5001:], "backup.kv"),
        (lambda _: b"a letter", "backup.kv"),
        (
            lambda _: b'{"key": "a", "text": "b"}\n',
            "is not a backup, but an export (lines of JSON)",
        ),
    ],
    ids=["cut", "changed", "something else", "an export"],
)
def test_verify_subcommand_fails_on_a_damaged_backup(stream, tmp_path, capsys, damage, message):
    path = tmp_path / "backup.kv"
    path.write_bytes(damage(stream.read_bytes()))

    assert main(["--action", "verify", str(path)]) == 1

    assert message in capsys.readouterr().err


# ---- Restore -------------------------------------------------------------------------------------


@pytest.mark.cluster
def test_restore_into_an_empty_directory_bootstraps_a_cluster_from_the_backup(stream, make):
    cluster = make(nodes=2)

    done = run("--action", "restore", "--from", stream, *cluster.layout_args)

    assert done.stdout.splitlines() == [
        "Starting KV Store Cluster (2 nodes: 1 primary + 1 secondary)...",
        f"Starting node1 on port {cluster.base_port} (PRIMARY)...",
        f"Starting node2 on port {cluster.base_port + 1} (SECONDARY)...",
        "Cluster started successfully!",
        f"Cluster {cluster.cluster_id()} has 40 keys, the state after entry 40.",
    ]
    [argv] = cluster.argv("node1")
    assert argv[-2:] == ["--primary", f"--restore-from={stream}"]
    assert not [arg for arg in cluster.argv("node2")[0] if arg.startswith("--restore-from")]
    cluster.end()
    cluster.begin()
    assert "--primary" not in cluster.argv("node1")[-1]


@pytest.mark.cluster
def test_forced_restore_moves_the_existing_data_aside_instead_of_deleting_it(stream, cluster):
    before = cluster.cluster_id()
    damaged = stream.with_name("damaged")
    damaged.write_bytes(stream.read_bytes()[:-1])
    with pytest.raises(ManagerError, match="missing is not a file"):
        cluster.restore(stream.with_name("missing"), True)
    with pytest.raises(ManagerError, match=r"node1, node2 run\. A restore creates a new cluster"):
        cluster.restore(stream, True)
    cluster.end()
    with pytest.raises(ManagerError, match="damaged"):
        cluster.restore(damaged, True)
    with pytest.raises(ManagerError, match=r"has the data of a cluster.* add --force"):
        cluster.restore(stream)
    assert cluster.cluster_id() == before
    assert not list(cluster.data_dir.glob("before-restore-*"))

    cluster.restore(stream, True, cluster.output_lines.append)

    [aside] = cluster.data_dir.glob("before-restore-*")
    assert f"The old data is kept in {aside}." in cluster.output_lines
    assert sorted(path.name for path in aside.iterdir()) == ["cluster.json", "node1", "node2"]
    assert (
        {node.cluster_id for node in cluster.status().nodes} == {cluster.cluster_id()} != {before}
    )
    elsewhere = Cluster(cluster.data_dir.with_name("other"), 2, cluster.base_port)
    with pytest.raises(ManagerError, match=r"Nothing was started\. Use that --data-dir"):
        elsewhere.restore(stream)


@pytest.mark.cluster
def test_failed_restore_puts_the_old_clusters_data_back(stream, cluster, monkeypatch):
    """Otherwise the next start would bootstrap an empty cluster."""
    before = cluster.cluster_id()
    cluster.end()
    monkeypatch.setenv("FAKE_DIES", "node1")
    with pytest.raises(ManagerError, match="node1"):
        cluster.restore(stream, True, cluster.output_lines.append)
    monkeypatch.delenv("FAKE_DIES")

    reported = (
        "The interrupted restore had not created its cluster: the old data is back in its place."
    )
    assert cluster.output_lines[-1] == reported
    assert not list(cluster.data_dir.glob("before-restore-*"))
    cluster.begin()
    assert cluster.cluster_id() == before


@pytest.mark.cluster
def test_old_data_comes_back_at_the_next_start_if_a_restore_was_killed(
    stream, cluster, monkeypatch
):
    """The manager is killed before node1 has bootstrapped the new cluster. node1 keeps running."""
    before = cluster.cluster_id()
    cluster.end()
    monkeypatch.setenv("FAKE_FOUNDLESS", "node1")
    args = ("--action", "restore", "--from", stream, "--force", "--data-dir", cluster.data_dir)
    with subprocess.Popen(command(*args), stdout=subprocess.DEVNULL) as manager:
        eventually(lambda: len(cluster.argv("node1")) == 2, "node1 has started again")
        manager.kill()
    monkeypatch.delenv("FAKE_FOUNDLESS")

    output = cluster.begin()

    assert (
        output[0]
        == "The interrupted restore had not created its cluster: the old data is back in its place."
    )
    assert cluster.status().healthy
    assert cluster.cluster_id() == before


@pytest.mark.cluster
@pytest.mark.parametrize("is_old_data_deleted", [False, True])
def test_interrupted_restore_does_not_prevent_adding_a_node_later(
    stream, cluster, is_old_data_deleted
):
    """The restore got as far as creating the cluster, and the old data may have been deleted."""
    cluster.end()
    cluster.restore(stream, True)
    restored = cluster.cluster_id()
    [aside] = cluster.data_dir.glob("before-restore-*")
    record = cluster.recorded() | {"cluster_id": "", "aside": aside.name}
    (cluster.data_dir / "cluster.json").write_text(json.dumps(record))
    if is_old_data_deleted:
        shutil.rmtree(aside)

    cluster.add("node3", report=cluster.output_lines.append)

    assert (
        "A restore was interrupted after it had created its cluster: the restored data is here."
        in cluster.output_lines
    )
    assert cluster.cluster_id() == restored
    assert cluster.running() == ["node1", "node2", "node3"]


@pytest.mark.cluster
def test_restore_is_refused_while_another_process_uses_a_data_directory(stream, cluster):
    """A node that systemd runs would not notice that its directory was moved."""
    cluster.end()
    path = cluster.node("node2").directory / "lock"
    path.write_bytes(re.sub(rb"\d+", b"4711", path.read_bytes()))  # The note after the pid stays.
    with path.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(ManagerError, match=r"node2 is in use .* \(pid 4711\)"):
            cluster.restore(stream, True, cluster.output_lines.append)

    assert not list(cluster.data_dir.glob("before-restore-*"))


@pytest.mark.cluster
def test_restoring_into_memory_requires_the_force_flag_if_there_is_data_on_disk(stream, cluster):
    """An in-memory cluster would hide the data on disk, and later conflict with it."""
    cluster.end()
    in_memory = Cluster(cluster.data_dir, nodes=None, server_args=["--in-memory"])

    with pytest.raises(ManagerError, match=r"has the data of a cluster.* add --force"):
        in_memory.restore(stream)


@pytest.mark.cluster
def test_restore_does_not_need_the_force_flag_if_all_data_directories_are_lost(stream, cluster):
    cluster.end()
    for node in cluster.nodes:
        shutil.rmtree(node.directory)

    cluster.restore(stream, report=cluster.output_lines.append)

    [aside] = cluster.data_dir.glob("before-restore-*")
    assert [path.name for path in aside.iterdir()] == ["cluster.json"]
    assert cluster.status().healthy


@pytest.mark.cluster
def test_restore_keeps_the_node_names_ports_and_learners_of_the_old_cluster(stream, cluster, make):
    cluster.add("copy", True, cluster.output_lines.append)
    cluster.end()
    ports = {node.node_id: node.port for node in cluster.nodes}

    restored = make(nodes=1)
    restored.restore(stream, True, restored.output_lines.append)

    assert {node.node_id: node.port for node in restored.nodes} == ports
    assert restored.status().node("copy").learner
