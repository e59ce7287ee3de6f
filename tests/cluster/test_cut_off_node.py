"""A node that has silently lost contact with the cluster tells its waiting clients in time."""

import time

import pytest

from tests.simulated.whole_system.cluster import Cluster
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof

ELECTION_TIMEOUT_S_MAX = 8.0
LATE_S = 0.3


@simulated
def test_partitioned_node_disconnects_waiting_clients_within_a_few_election_timeouts() -> None:
    cluster = Cluster.found()
    node = next(each for each in cluster.nodes if each is not cluster.primary())
    cache, subscriber, worker = (node.connect(60) for _ in range(3))
    cache.pipeline([("HELLO", 3), ("CLIENT", "TRACKING", "ON"), ("GET", "price")])
    subscriber.call("SUBSCRIBE", "news")
    worker.send("BLPOP", "jobs", 0)
    time.sleep(1)

    with node.cut_off():
        began_s = time.monotonic()
        assert cache.read() == [b"invalidate", None]
        told_s = time.monotonic()
        with pytest.raises(ConnectionError):
            subscriber.read()
        with pytest.raises(ConnectionError):
            worker.read()

    assert ELECTION_TIMEOUT_S_MAX < told_s - began_s < 2 * ELECTION_TIMEOUT_S_MAX + LATE_S
    assert time.monotonic() - told_s == pytest.approx(ELECTION_TIMEOUT_S_MAX, abs=LATE_S)


@simulated
def test_deposed_primary_with_a_hung_disk_invalidates_client_side_caches() -> None:
    cluster = Cluster.found()
    node, other = cluster.primary(), cluster.secondaries()[0]
    cache, writer = node.connect(2 * ELECTION_TIMEOUT_S_MAX), other.connect(60)
    cache.pipeline([("HELLO", 3), ("CLIENT", "TRACKING", "ON"), ("GET", "price")])

    node.disk.is_stuck = True
    # With its disk stuck, the node can't save the new term or follow the new primary.
    for number in range(30):
        writer.call("SET", "other", number)
        time.sleep(0.2)
    writer.call("SET", "price", 2)

    assert cache.read() == [b"invalidate", None]
    node.disk.is_stuck = False
