"""With lease reads, a new primary serves no client until the old primary's lease has expired."""

import time

import pytest

from tests.simulated.whole_system.cluster import Cluster, eventually
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof


@simulated
def test_new_primary_answers_sentinel_queries_once_the_old_lease_has_expired() -> None:
    cluster = Cluster.found("--read-mode=lease")
    old, new = cluster.primary(), cluster.secondaries()[0]
    sentinel_client, cluster_client = new.connect(60), new.connect(60)
    old.connect(60).send("FAILOVER", "TO", new.name)
    eventually(lambda: new.status()["role"] == "PRIMARY", f"{new} leads")
    assert not new.status()["serving"]

    sentinel_client.send("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")
    cluster_client.send("CLUSTER", "SLOTS")

    assert sentinel_client.read()[1] == b"%d" % new.port
    assert new.status()["serving"]
    assert cluster_client.read()[0][:2] == [0, 16383]


@simulated
def test_publish_command_sent_during_an_election_succeeds() -> None:
    cluster = Cluster.found("--read-mode=lease")
    old = cluster.primary()
    clients = [node.connect() for node in cluster.nodes if node is not old]

    old.kill()
    time.sleep(0.01)
    for client in clients:
        client.send("PUBLISH", "news", "hello")

    assert [client.read() for client in clients] == [0, 0]
