"""``kv-cluster restore --at`` on real nodes."""

import os
import re
import shutil
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple
from unittest.mock import Mock

import pytest

from cluster_manager import ClusterManager, main
from kvstore.client import KVStoreClient
from kvstore.manager import recovery_queries
from kvstore.manager.local_node_registry import LocalNodes
from kvstore.manager.point_in_time import PointInTimeRestore
from kvstore.manager.timestamps import format_time
from kvstore.node.persistence.snapshots import load_state_from_db_file
from kvstore.text.progress_reports import ManagerError, silent
from tests.kvstore.node.backups.test_point_in_time import write_backup
from tests.support.member_directories import AHEAD_MS, command, entries, second, write_member
from tests.support.processes.cluster import STEADY_TIMERS, Cluster

KEYS: Final = 3000
VALUE: Final = "x" * 400


class Accident(NamedTuple):
    """A cluster in which FLUSHALL has deleted all keys, and the time just before that."""

    cluster: Cluster
    at: str
    killed: str  # the node that was down during some writes, and so has a gap in its log


def write(client: KVStoreClient, first: int, end: int) -> None:
    client.execute_many([("SET", f"user:{n}", f"{VALUE}{n}") for n in range(first, end)])


@pytest.fixture(scope="module")
def accident(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Accident]:
    """Yield an ``Accident``. The small --max-log makes the nodes compact most entries at once."""
    with Cluster(*STEADY_TIMERS, "--backup-every=1h", "--max-log=1MiB") as cluster:
        cluster.eventually(
            lambda: all(
                (cluster.status(n) or {}).get("restorable_since_ms") for n in cluster.node_ids
            ),
            "all nodes see a backup",
        )
        with cluster.client() as client:
            write(client, 0, KEYS)
            cluster.kill(killed := cluster.primary())
            write(client, KEYS, 2 * KEYS)
            client.execute("HSET", "user:h", "a", "1", "b", "2")
            client.execute("SET", "user:ttl", "v", "EX", "3000")
            client.execute("SET", "other", "v")
            with client.in_database(3) as third:
                third.execute("ZADD", "user:z", "1.5", "m")
            client.flushall()
            client.execute("SET", "user:1", "since")
            client.execute("SET", "user:new", "since")
        cluster.heal()
        at = time_before_the_deletion(cluster, tmp_path_factory.mktemp("now"))
        yield Accident(cluster, at, killed)


def time_before_the_deletion(cluster: Cluster, directory: Path) -> str:
    """Find the time before the FLUSHALL as an operator would, from the hint that a restore prints."""
    output: list[str] = []
    now = datetime.now(UTC).isoformat()
    PointInTimeRestore(cluster.manager.restore_places, now, output.append, silent).write_backup(
        directory / "now", output.append
    )
    [found] = re.findall(r"FLUSHALL deleted 6,004 of 6,004 keys.* --at '(.*)'", "\n".join(output))
    return str(found)


def check(client: KVStoreClient) -> None:
    """Check that the ``user:`` keys are as they were before the FLUSHALL."""
    found = client.execute_many([("GET", f"user:{n}") for n in range(2 * KEYS)])
    assert found == [f"{VALUE}{n}".encode() for n in range(2 * KEYS)]
    assert client.hash_at("user:h").copy() == {"a": 1, "b": 2}
    assert 2000 < (client.ttl("user:ttl") or 0) <= 3000
    with client.in_database(3) as third:
        assert third.execute("ZSCORE", "user:z", "m") == b"1.5"


def restore(*args: str | Path) -> int:
    return main(["--action", "restore", *map(str, args)])


def test_point_in_time_restore_writes_a_backup_file_without_a_running_cluster(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in "ab":
        write_member(tmp_path / "data", name, entries(1, 30))
    path = tmp_path / "then.kv"
    path.write_text("my notes")
    at = format_time(second(20))
    assert restore("--at", at, "--from", tmp_path / "data", "--to", path) == 1
    assert "is no backup" in capsys.readouterr().err
    path.unlink()
    assert restore("--at", format_time(second(25)), "--from", tmp_path / "data", "--to", path) == 0
    capsys.readouterr()

    assert restore("--at", at, "--from", tmp_path / "data", "--to", path) == 0

    output = capsys.readouterr().out.splitlines()
    assert output[0].startswith(f"The moment is {at}, ")
    assert output[1:] == [
        f"The first write after it was at {format_time(second(21))}: SET.",
        f"{path} holds 1 key, the state after entry 20.",
    ]
    assert load_state_from_db_file(path)[1].keys.get(b"k") == b"20"


def test_suggested_time_precedes_a_deletion_during_which_a_backup_was_made(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    names = [f"s:{n}" for n in range(60)]
    lines = [f"MSET {' v '.join(names)} v"]
    lines += (f"UNLINK {' '.join(names[at : at + 20])}" for at in (0, 20, 40))
    log = [*entries(1, 3), *(command(i, line, i) for i, line in enumerate(lines, start=4))]
    for name in "ab":
        write_member(tmp_path, name, log)
    for at, name in ((5, "kv-5-c.backup"), (9, "look.kv")):
        capsys.readouterr()
        where = "--from", tmp_path, "--to", tmp_path / name
        assert restore("--at", format_time(second(at)), *where) == 0

    assert (
        "UNLINK deleted 60 of 60 keys, with the prefix 's:', over 2s. To go back to before that: "
        f"--at '{format_time(second(5) - 1)}'"
    ) in capsys.readouterr().out


def test_point_in_time_restore_searches_only_the_clusters_own_directories(
    tmp_path: Path,
) -> None:
    nodes = LocalNodes(None, 7000, tmp_path, ["--backup-every=1h"])
    assert nodes.restore_directories == (tmp_path, tmp_path / "backups")
    nodes = LocalNodes(None, 7000, tmp_path, ["--backup-to=/srv/shared"])
    assert nodes.restore_directories == (tmp_path, Path("/srv/shared"))


def test_restore_to_a_time_out_of_range_lists_the_restorable_periods(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in "ab":
        write_member(tmp_path / "data", name, entries(1, 10), entries(13, 30))
    path = tmp_path / "then.kv"
    path.write_text("an older one")
    where = ("--to", path, "--from", f"{tmp_path / 'data'},{tmp_path}")

    def refusal(at: str, status: int = 1) -> str:
        assert restore("--at", at, *where) == status
        return capsys.readouterr().err

    assert "expected a time" in refusal("noon", 2)
    assert "in the future" in refusal("2100-01-01 00:00")
    early = refusal(format_time(second(0) - 10**6))
    assert f"These periods can be restored:\n  {format_time(second(0) - AHEAD_MS)} to " in early
    assert "a part of the log before that moment is missing" in refusal(format_time(second(20)))
    assert path.read_text() == "an older one"
    assert sorted(each.name for each in tmp_path.glob("then*")) == ["then.kv"]


def test_error_explains_that_point_in_time_restore_needs_a_newer_backup(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A restored cluster's log begins at its backup, so it can't be replayed from the first entry."""
    old = tmp_path / "before-restore"
    for name in "ab":
        write_member(old, name, entries(1, 30), cluster="old")
        write_member(tmp_path, name, entries(1, 2), entries(31, 40), cluster="new")
    for path in tmp_path.glob("*/*.kept"):
        path.unlink()
    for path in old.glob("*/log-*"):
        os.utime(path, (second(30) / 1000,) * 2)
    where = ("--to", tmp_path / "then.kv", "--from", f"{tmp_path},{old}")

    assert restore("--at", format_time(second(35)), *where) == 1
    assert "after the next backup will be covered" in capsys.readouterr().err
    assert restore("--at", format_time(second(0) - 10**6), *where) == 1
    assert "next backup" not in capsys.readouterr().err


def test_point_in_time_restore_suggests_no_backup_of_another_cluster(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Clusters may share a backup folder. Without a data directory, the tool lists each one's
    latest.
    """
    data, backups = tmp_path / "data", tmp_path / "backups"
    backups.mkdir()
    for name in "ab":
        write_member(data, name, entries(1, 10), entries(13, 30))
    ours = backups / "kv-20200101T000000Z-c.backup"
    assert restore("--at", format_time(second(5)), "--from", data, "--to", ours) == 0
    for path in data.glob("*/*.kept"):
        path.unlink()
    names = ("20200101T000000Z-x", "20200102T000000Z-x", "20200103T000000Z-y")
    others = [backups / f"kv-{name}.backup" for name in names]
    for path in others:
        path.touch()

    assert restore("--at", format_time(second(9)), "--from", f"{data},{backups}") == 1
    assert f"The last backup before it is {ours}: " in capsys.readouterr().err

    assert restore("--at", format_time(second(9)), "--from", backups) == 1
    output = capsys.readouterr().err
    assert output.endswith(f"FILE\n  {ours}\n  {others[1]}\n  {others[2]}\n")


def test_point_in_time_restore_searches_the_backup_directory_set_in_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nodes inherit the manager's environment, except for client variables such as KV_TLS_CA."""
    monkeypatch.setenv("KV_TLS_CA", "ca.pem")
    assert ClusterManager(data_dir=tmp_path).restore_places == (tmp_path, tmp_path / "backups")
    monkeypatch.setenv("KV_BACKUP_TO", "/srv/shared")
    assert ClusterManager(data_dir=tmp_path).restore_places == (tmp_path, Path("/srv/shared"))


@pytest.mark.parametrize(
    ("term", "index", "outcome"),
    [
        (1, 30, "the state after entry 30"),
        (1, 31, "entry 31, which the log here lacks"),
        # Entry 30 is from another term: a later primary has replaced it.
        (2, 30, "entry 30, which the log here lacks"),
        (1, 29, "not sure yet"),
    ],
)
def test_point_in_time_restore_is_refused_if_the_log_lacks_committed_entries(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    term: int,
    index: int,
    outcome: str,
) -> None:
    write_member(tmp_path, "a", entries(1, 30))
    monkeypatch.setattr(recovery_queries, "_last_committed_entry", lambda *_: ("b", term, index))
    monkeypatch.setattr(recovery_queries, "CATCH_UP_S", 0)
    path = tmp_path / "then.kv"

    status = restore("--at", format_time(second(40)), "--from", tmp_path / "a", "--to", path)

    assert outcome in "".join(capsys.readouterr())
    assert (status == 0) == path.exists() == ((term, index) == (1, 30))


@pytest.mark.parametrize("at", [28, 40])
def test_offline_restore_suggests_the_latest_time_known_to_be_committed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, at: int
) -> None:
    write_member(tmp_path, "a", entries(1, 30))
    write_backup(tmp_path, 25)
    (tmp_path / "backups" / "kv-25-c.backup").rename(tmp_path / "a" / "state.db")
    monkeypatch.setattr(
        recovery_queries, "_status", Mock(side_effect=ManagerError("no node answers"))
    )
    files = "--from", tmp_path / "a", "--to", tmp_path / "then.kv"

    assert restore("--at", format_time(second(at)), *files) == 1

    output, latest = capsys.readouterr().err, format_time(second(26) - 1)
    assert f"--at '{latest}'" in output and "Lost quorum" in output
    assert restore("--at", latest, *files) == 0


def test_point_in_time_restore_from_a_replaced_clusters_log_does_not_advise_starting_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a restore, the new cluster has the old nodes' addresses, so those must stay stopped."""
    write_member(tmp_path, "a", entries(1, 30))
    restored = Mock(cluster_id="restored", address="10.0.0.1:6379", locked=False)
    monkeypatch.setattr(recovery_queries, "query_nodes", lambda _: [restored])
    files = "--from", tmp_path / "a", "--to", tmp_path / "then.kv"

    assert restore("--at", format_time(second(40)), *files, "--endpoints", "127.0.0.1:7599") == 1

    output = capsys.readouterr().err
    assert "10.0.0.1:6379 belongs to another cluster" in output and "Start them" not in output


@pytest.mark.cluster
def test_point_in_time_restore_asks_the_running_cluster_which_writes_are_committed(
    accident: Accident, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The tool gets only one node's log and no ``cluster.json``, as on a production machine."""
    cluster, path = accident.cluster, tmp_path / "look.kv"
    backups = cluster.manager.restore_places[1]
    endpoints = ["--endpoints", str(cluster.address("node1"))]
    for node_id, more in zip(cluster.others(accident.killed), ([], endpoints), strict=True):
        with cluster.client() as client:
            client.execute("SET", "last", node_id)
        where = "--from", f"{cluster.node(node_id).directory},{backups}", "--data-dir", tmp_path

        assert restore("--at", datetime.now(UTC).isoformat(), "--to", path, *where, *more) == 0

        assert load_state_from_db_file(path)[1].keys.get(b"last") == node_id.encode()
        assert "FLUSHALL deleted 6,004" in capsys.readouterr().out


@pytest.mark.cluster
def test_point_in_time_restore_names_the_node_that_has_the_needed_backup(
    accident: Accident, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster, at, _ = accident
    ignored = shutil.ignore_patterns("*.kept")
    shutil.copytree(cluster.node("node1").directory, tmp_path / "node1", ignore=ignored)

    assert restore("--at", at, "--to", tmp_path / "look.kv", "--data-dir", tmp_path) == 1

    other = cluster.others(accident.killed)[0]
    assert f"{other} ({cluster.address(other)})" in capsys.readouterr().err


@pytest.mark.cluster
def test_point_in_time_restore_puts_selected_keys_back_into_a_running_cluster(
    accident: Accident,
) -> None:
    cluster, at, _ = accident
    output: list[str] = []
    with cluster.client() as client:
        with pytest.raises(ManagerError, match=r"6,002 in database 0, 1 in database 3.*--db"):
            cluster.manager.restore_keys("user:*", at, report=silent)
        assert client.execute("DBSIZE") == client.execute("EXISTS", "user:1", "user:new", "last")
        cluster.manager.restore_keys("user:*", at, report=output.append, database=0)
        assert client.get("user:1") == "since"
        cluster.manager.restore_keys("user:*", at, report=output.append, database="all", force=True)
        check(client)
        assert client.get("other") is None
        assert client.get("user:new") == "since"

    assert [line for line in output if not line.startswith("The ")] == [
        "Writing 6,001 keys to database 0. Skipping 1 that exist, and 0 that have expired since. "
        "To give existing keys their old values too, add --force.",
        "6,001 keys put back.",
        'Skipped, because the key exists with another value or expiry: "user:1"',
        "To merge old and new values, restore the old ones into an unused database: "
        "add --to-db NUMBER.",
        "Writing 2 keys to databases 0, 3. Skipping 6,001 that have not changed, and 0 that have "
        "expired since.",
        "2 keys put back.",
    ]
    with pytest.raises(ManagerError, match="no key matched 'usr:"):
        cluster.manager.restore_keys("usr:*", at, report=silent)


@pytest.mark.cluster
def test_point_in_time_restore_undoes_a_flushall_issued_after_a_failover(
    accident: Accident,
) -> None:
    """The second restore must find the logs of the cluster that the first one replaced."""
    cluster, at, _ = accident
    with pytest.raises(ManagerError, match=r"cluster_manager\.py stop"):
        cluster.manager.restore_to_time(at, force=True, report=silent)
    cluster.manager.stop(silent)

    for _ in range(2):
        cluster.manager.restore_to_time(at, force=True, report=silent)
        with cluster.client() as client:
            check(client)
            assert client.get("other") == "v"
            assert client.get("user:new") is None
        cluster.manager.stop(silent)
