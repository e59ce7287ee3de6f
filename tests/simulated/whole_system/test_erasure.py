"""Deleted values leave every file of a data directory within a day. The wall clocks skip the hours."""

import time
from collections.abc import Callable

import pytest

from raft.driver import snapshots
from tests.simulated.whole_system.cluster import Cluster, Node, eventually
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof

SECRET = "passport-number"
SAVE_WAIT_S = 62  # A node saves its state once a minute.


def pass_hours(cluster: Cluster, count: int, each_hour: Callable[[], None] = lambda: None) -> None:
    for _ in range(count):
        for node in cluster.nodes:
            node.machine.wall_offset_s += 3600
        time.sleep(1.2)
        each_hour()


def find_secret(*nodes: Node) -> list[str]:
    paths = ((node, path) for node in nodes for path in node.data_dir.rglob("*") if path.is_file())
    return [f"{node}/{path.name}" for node, path in paths if SECRET.encode() in path.read_bytes()]


def count_erasures(node: Node) -> int:
    return sum("erased the data" in line for line in history.log_of(node.machine.name))


@simulated
def test_deleted_value_leaves_all_nodes_and_one_that_was_away_gets_a_snapshot():
    snapshots.ERASURE_RETRY_S = 5.0
    cluster = Cluster()
    for flags in ((), (), ("--witness",)):
        cluster.add_node(*flags)
    cluster.nodes[0].flags.append("--primary")
    for node in cluster.nodes:
        node.start()
    cluster.await_ready()
    eventually(lambda: cluster.primary().status()["failures_tolerated"], "all nodes vote")
    primary, (away,) = cluster.primary(), cluster.secondaries()
    primary.call("MSET", "small", SECRET, "large", SECRET * 500, "kept", "1")
    cluster.await_in_sync()
    away.stop()
    primary.call("DEL", "small", "large")
    time.sleep(SAVE_WAIT_S)

    pass_hours(cluster, 8)
    assert all(find_secret(node) for node in cluster.nodes), "a follower may still need the log"
    pass_hours(cluster, 4)
    assert not find_secret(primary)
    assert find_secret(cluster.nodes[2]), "the witness has the second copy of the newest writes"

    away.start()
    away.await_log("installed a snapshot")
    cluster.await_in_sync()
    assert not find_secret(away)
    eventually(lambda: not find_secret(*cluster.nodes), "the witness erases")
    for node in cluster.nodes:
        node.restart()
    assert cluster.primary().call("GET", "kept") == b"1"


@simulated
def test_restarts_do_not_postpone_the_erasure():
    cluster = Cluster.found(count=1)
    (node,) = cluster.nodes
    node.call("SET", "key", SECRET)
    node.call("SET", "key", "new")

    def kill_and_start() -> None:
        node.kill()
        node.start()
        cluster.await_ready()
        time.sleep(1)

    node.restart()
    pass_hours(cluster, 12, kill_and_start)

    assert not find_secret(node)
    assert node.call("GET", "key") == b"new"


@simulated
def test_node_erases_only_after_a_deletion_and_only_once():
    cluster = Cluster.found(count=1)
    (node,) = cluster.nodes
    node.call("SET", "key", SECRET)
    node.restart()
    node.restart()
    pass_hours(cluster, 24)
    assert count_erasures(node) == 0

    node.call("FLUSHALL")
    node.restart()
    pass_hours(cluster, 36)
    assert count_erasures(node) == 1
    assert not find_secret(node)


@simulated
def test_directory_of_an_earlier_release_is_erased_once():
    cluster = Cluster.found(count=1)
    (node,) = cluster.nodes
    node.call("SET", "key", SECRET)
    node.call("DEL", "key")
    node.stop()
    (node.data_dir / "erasure").unlink()
    node.start()
    cluster.await_ready()

    pass_hours(cluster, 12)

    assert not find_secret(node)


@simulated
def test_erasure_renews_a_dump_that_has_save_points():
    cluster = Cluster.found(count=1)
    (node,) = cluster.nodes
    node.call("CONFIG", "SET", "save", "60 10000")
    node.call("SET", "key", SECRET)
    node.call("SAVE")
    node.call("DEL", "key")
    time.sleep(SAVE_WAIT_S)
    assert f"{node}/dump.rdb" in find_secret(node)

    pass_hours(cluster, 12)

    eventually(lambda: not find_secret(node), "the dump is renewed")
