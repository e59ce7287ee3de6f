"""Operations on real nodes while a client writes: it loses no write and sees no error.

``tests/kvstore/manager/test_members.py`` tests what the manager says and refuses, with fake nodes.
"""

import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from cluster_manager import ClusterManager, ManagerError, verify
from kvstore.client import KVStoreClient
from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.manager.node_client import query_node
from kvstore.manager.ports import find_free_ports
from kvstore.manager.remote_cluster import ClusterOperator
from kvstore.settings.config import EXIT_CONFIG, EXIT_REMOVED
from tests.support.processes.cluster import (
    ENDLESS_TIMERS,
    STEADY_TIMERS,
    WAIT_TIMEOUT_S,
    Cluster,
    eventually,
)

pytestmark = pytest.mark.cluster

RESCUED_WRITES = 200


@contextmanager
def writing(cluster: Cluster) -> Iterator[Callable[[], None]]:
    """Keep a client writing during the ``with`` block, and then check that no write was lost.

    Yield a function that waits until more writes have been acknowledged.
    """
    written = 0
    enough = threading.Event()

    def write() -> None:
        nonlocal written
        with cluster.client() as client:
            while not enough.is_set():
                client.set(f"key:{written + 1}", written + 1)
                written += 1

    def await_more_writes() -> None:
        before = written
        eventually(lambda: written >= before + 20 or writer.done(), "the client writes")
        assert not writer.done(), writer.exception()

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            await_more_writes()
            yield await_more_writes
            await_more_writes()
        finally:
            enough.set()
    writer.result()
    with cluster.client() as client:
        numbers = range(1, written + 1)
        assert client.mget([f"key:{number}" for number in numbers]) == list(numbers)
    cluster.await_in_sync()


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    """Yield a cluster with endless election timeouts, so a test that relies on one hangs."""
    with Cluster(*ENDLESS_TIMERS) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared: Cluster) -> Cluster:
    """Return the shared cluster, after restarting any node that an earlier test left down."""
    shared.heal()
    return shared


def silent(_: str) -> None:
    """Discard a line of the manager's output."""


# ---- Leadership ----------------------------------------------------------------------------------


def test_client_keeps_writing_without_errors_during_a_manual_failover(cluster):
    with writing(cluster) as goes_on:
        cluster.manager.failover("node3", silent)
        goes_on()
        cluster.manager.failover(None, silent)

    assert cluster.primary() != "node3"


def test_writing_client_sees_no_error_during_a_rolling_restart(cluster):
    before = cluster.manager.status()

    with writing(cluster):
        cluster.manager.restart(silent)

    after = cluster.manager.status()
    assert not {row.pid for row in before.nodes} & {row.pid for row in after.nodes}
    assert after.members == before.members
    assert after.cluster_id == before.cluster_id


# ---- Members -------------------------------------------------------------------------------------


def test_node_that_lost_its_directory_rejoins_as_a_new_member_at_the_next_start(cluster):
    """With a new id, the node can't be mistaken for the old member, whose votes it has forgotten."""
    victim = cluster.secondaries()[0]
    old = cluster.manager.status().member(victim)
    assert old is not None

    with writing(cluster):
        cluster.kill(victim)
        shutil.rmtree(cluster.node(victim).directory)
        cluster.manager.start(silent)

    new = cluster.manager.status().member(victim)
    assert new is not None
    assert new.member_id != old.member_id
    assert (new.port, new.voter) == (old.port, True)
    assert cluster.manager.status().tolerance_text == "3 nodes tolerate 1 failure"


def test_writing_client_sees_no_error_while_the_cluster_grows_and_shrinks():
    with Cluster(nodes=1) as cluster:
        manager = cluster.manager
        with writing(cluster):
            for node_id in ("node2", "node3", "node4", "node5"):
                manager.add(node_id, report=silent)
            assert manager.status().tolerance_text == "5 nodes tolerate 2 failures"
            for node_id in ("node1", "node4"):
                manager.remove(node_id, silent)

        assert sorted(cluster.node_ids) == ["node2", "node3", "node5"]
        assert manager.status().tolerance_text == "3 nodes tolerate 1 failure"


def test_added_learner_gets_the_data_but_no_vote(cluster):
    cluster.manager.add("copy", True, report=silent)
    cluster.ask(cluster.primary(), "SET shared value")

    cluster.await_in_sync(("copy", cluster.primary()))
    with cluster.resp("copy") as connection:
        assert connection.ask("READONLY") == "OK"
        assert connection.ask("GET", "shared") == b"value"
    status = cluster.manager.status()
    assert (status.node("copy").role, status.node("copy").voter) == ("LEARNER", False)
    assert status.tolerance_text == "3 nodes tolerate 1 failure"
    cluster.manager.remove("copy", silent)


def test_new_node_is_refused_if_a_running_node_has_the_same_name(cluster, tmp_path):
    [port] = find_free_ports(1)
    join = ",".join(map(str, cluster.manager.addresses))
    argv = ["--node-id", "node2", "--port", str(port), "--data-dir", str(tmp_path / "node2")]

    second = subprocess.run(
        [sys.executable, SERVER_SCRIPT, *argv, "--join", join],
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )

    assert second.returncode == EXIT_CONFIG
    assert "the name node2 is taken" in second.stderr
    assert cluster.manager.status().tolerance_text == "3 nodes tolerate 1 failure"


def test_manager_does_not_restart_a_node_that_exited_because_it_was_removed(cluster):
    victim = cluster.secondaries()[0]

    answer = cluster.ask(cluster.primary(), f"MEMBER REMOVE {victim}")

    assert answer["status"] == "OK"
    # This monitor is not the node's parent process, so it can't get the exit status from the
    # kernel.
    monitor = ClusterManager(None, None, cluster.manager.data_dir)
    [event] = cluster.eventually(monitor.watch, "the removed node ends")
    assert event.startswith(f"{victim} exited with status {EXIT_REMOVED}: it was removed")
    [event] = cluster.eventually(
        cluster.manager.watch, "the manager that has started it sees that too"
    )
    assert event.startswith(f"{victim} exited with status {EXIT_REMOVED}: it was removed")
    assert monitor.watch() == cluster.manager.watch() == []
    assert cluster.manager.status().node(victim).removed


def test_cluster_stops_cleanly_while_a_client_is_connected(cluster):
    output: list[str] = []
    with cluster.resp(cluster.primary()) as connection:
        assert connection.ask("PING") == "PONG"
        cluster.manager.stop(output.append)

    assert output[-1] == "Cluster stopped."
    assert not [line for line in output if "SIGKILL" in line]


# ---- Backup --------------------------------------------------------------------------------------


def test_cluster_restored_from_a_backup_has_every_key(tmp_path: Path):
    path = tmp_path / "backup.kv"
    with Cluster(*STEADY_TIMERS) as cluster, cluster.client() as client:
        old = cluster.manager.status()
        for number in range(500):
            client.set(f"held:{number}", number)
        client.set("fleeting", 1, ttl_s=3600)
        client.incr("counter")
        with writing(cluster):
            client.set("last", "before the backup")
            cluster.manager.backup(path, silent)
        held = {number: client.gets(f"held:{number}") for number in range(500)}
    assert "keys, the state after entry" in verify(path)

    with closing(Cluster(*STEADY_TIMERS)) as restored:
        restored.manager.restore(path, report=silent)
        with restored.client() as client:
            assert {number: client.gets(f"held:{number}") for number in range(500)} == held
            assert client.get("last") == "before the backup"
            assert client.incr("counter") == 2
        with restored.resp(restored.primary()) as connection:
            ttl_s = connection.ask("TTL", "fleeting")
            assert isinstance(ttl_s, int)
            assert 3000 < ttl_s <= 3600
        restored.await_in_sync()
        new = restored.manager.status()
        assert new.cluster_id != old.cluster_id
        assert not {m.member_id for m in new.members} & {m.member_id for m in old.members}


@pytest.mark.proof
def test_backup_from_the_last_surviving_node_has_every_acknowledged_write(tmp_path):
    """The survivor does not know the commit index, and has applied nothing since its restart."""
    path = tmp_path / "rescued.kv"
    with Cluster(*STEADY_TIMERS) as cluster:
        with cluster.client() as client:
            for number in range(RESCUED_WRITES):
                assert client.set(f"key:{number}", number)
            client.incr("counter", 5)
        cluster.await_in_sync()  # Make sure that the survivor's log has every write.
        cluster.kill(*cluster.node_ids)
        cluster.start("node3")
        address = cluster.node("node3").local_address
        survivor = eventually(lambda: cluster.status("node3"), "the survivor answers")
        assert survivor["keys"] < RESCUED_WRITES
        operator = ClusterOperator([address])
        with pytest.raises(ManagerError, match="no majority"):
            operator.backup(path)
        output: list[str] = []

        operator.backup_from_survivor("node3", path, output.append)

        assert f"{path} holds {RESCUED_WRITES + 1} keys" in output[0]
        assert "Writes that only the other nodes had received are missing" in output[0]
        after = query_node(address, "STATUS")
        assert (after["keys"], after["last_index"]) == (survivor["keys"], survivor["last_index"])

    restored = ClusterManager(3, None, tmp_path / "data", STEADY_TIMERS)
    try:
        restored.restore(path, report=output.append)
        with KVStoreClient(map(str, restored.addresses)) as client:
            values = client.mget([f"key:{number}" for number in range(RESCUED_WRITES)])
            assert values == list(range(RESCUED_WRITES))
            assert client.incr("counter") == 6
    finally:
        restored.stop(output.append)


# ---- In memory -----------------------------------------------------------------------------------


def test_node_without_persistence_rejoins_as_a_new_member_after_a_crash(tmp_path: Path):
    """Once all nodes have stopped, only a backup still has the data."""
    with Cluster("--in-memory", *STEADY_TIMERS) as cluster:
        victim = cluster.secondaries()[0]
        old = cluster.manager.status().member(victim)
        with writing(cluster):
            cluster.kill(victim)
            cluster.manager.start(silent)

        new = cluster.manager.status().member(victim)
        assert old is not None
        assert new is not None
        assert new.member_id != old.member_id
        assert not cluster.node(victim).directory.is_relative_to(cluster.directory)

        founded = cluster.manager.status().cluster_id
        cluster.manager.backup(tmp_path / "backup.kv", silent)
        cluster.manager.stop(silent)
        cluster.manager.start(silent)
        assert cluster.manager.status().cluster_id != founded
        cluster.manager.stop(silent)
        cluster.manager.restore(tmp_path / "backup.kv", report=silent)
        assert cluster.ask(cluster.primary(), "GET key:1")["value"] == 1
