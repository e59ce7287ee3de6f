"""The sessions in each release's recorded data still work after an upgrade, and so do its pops.

They would have expired by now, so the node runs on the simulator, at the time of the recording.
"""

import time
from itertools import islice

import pytest

from tests.compatibility.releases.data_directories import COMMITS, OF_LEVEL_12, unpack
from tests.compatibility.releases.make_data import BATCH_SESSION
from tests.raft.support.waits import eventually
from tests.simulated.whole_system.cluster import Cluster, Node
from tests.simulated.whole_system.simulated import simulated, simulated_fixture, simulator  # noqa: F401
from tests.support.processes.cluster import LineConnection, RespConnection

pytestmark = pytest.mark.proof


@simulated_fixture
def node(commit: str) -> Node:
    node = Cluster().add_node()
    node.machine.wall_offset_s = unpack(commit, node.disk.path) - time.time()
    node.start_with("--node-id=node1", f"--host={node.host}", "--data-dir={disk}/node1")
    node.cluster.await_ready()
    return node


@pytest.mark.parametrize("commit", COMMITS)
@simulated
def test_session_of_an_earlier_version_still_deduplicates_writes(node: Node, commit: str) -> None:
    """The sessions of the oldest release (4b0cb43) may end at the upgrade instead."""
    with LineConnection(node.address) as connection:
        do = f"SESSION DO {connection.ask('GET session')['value']}"
        for line, value in ((f"{do} 1 1 INCR visits", 42), (f"{do} 2 1 INCRBY visits 8", 50)):
            answer = connection.ask(line)
            has_ended = commit == "4b0cb43" and answer.get("code") == "NO_SESSION"
            assert has_ended or answer["value"] == value
        assert connection.ask("GET visits")["value"] == 50


@pytest.mark.parametrize("commit", COMMITS[4:])
@simulated
def test_write_retried_after_an_upgrade_is_not_executed_twice(node: Node) -> None:
    with RespConnection(node.address) as connection:
        batch = connection.ask("GET", "batch")
        connection.ask("ONCE", "HELLO")
        connection.send("ONCE", "RESUME", BATCH_SESSION, batch, "1", "0", "1")
        connection.send("INCR", "once")
        assert [*islice(connection.replies(), 2)] == ["OK", 1]


@pytest.mark.parametrize("commit", OF_LEVEL_12)
@simulated
def test_unacknowledged_pop_returns_after_an_upgrade_with_the_latest_expiry(node: Node) -> None:
    with RespConnection(node.address) as connection:
        eventually(lambda: connection.ask("LLEN", "popped") == 2, "the element returns")

        assert connection.ask("LRANGE", "popped", "0", "-1") == [b"taken", b"left"]
        assert connection.ask("PEXPIRETIME", "popped") == 4102444800001


@pytest.mark.parametrize("commit", OF_LEVEL_12)
@simulated
def test_subscriptions_of_the_killed_node_end_after_an_upgrade(node: Node) -> None:
    """The resumable subscriber is kept for a while, because it might come back."""
    with RespConnection(node.address) as connection:
        eventually(lambda: connection.ask("PUBLISH", "news", "1") == 0, "the plain one is dropped")
        assert connection.ask("SPUBLISH", "news", "1") == 1

        eventually(lambda: connection.ask("SPUBLISH", "news", "1") == 0, "the other is dropped")
