"""A client moves a blocked request from a failing node to a healthy one, if that is safe.

These tests run on the simulator, where timing is exact.
"""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

import kvstore.redis
from kvstore.failover.link import FAILOVER_TIMEOUT_S
from tests.kvstore.proxy.test_hangs import node_of, start_proxy
from tests.simulated.whole_system.cluster import PROXY_ADDRESS, Cluster, Node
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = [pytest.mark.proof, pytest.mark.parametrize("driver", ["proxy", "library"])]

MOVE_S_MAX = 5.0


def connect_to_secondary(cluster: Cluster, driver: str) -> tuple[redis.Redis, Node]:
    """Return a client that knows all nodes, and the secondary to which it is connected."""
    primary = cluster.primary()
    nodes = sorted(cluster.nodes, key=lambda each: each is primary)
    endpoints = ",".join("{}:{}".format(*node.address) for node in nodes)
    if driver == "proxy":
        start_proxy(cluster, endpoints=endpoints)
        client = redis.Redis(*PROXY_ADDRESS, socket_timeout=None)
    else:
        client = kvstore.redis.Redis.from_url(f"redis://{endpoints}", socket_timeout=None)
    assert node_of(cluster, client) is nodes[0]
    return client, nodes[0]


@simulated
def test_client_retries_its_blpop_at_another_node_when_its_node_is_partitioned(driver: str) -> None:
    cluster = Cluster.found()
    client, node = connect_to_secondary(cluster, driver)
    job = ThreadPoolExecutor().submit(client.blpop, "jobs")
    time.sleep(3)

    with node.cut_off():
        cluster.primary().call("RPUSH", "jobs", "first", "second")

        assert job.result(MOVE_S_MAX) == (b"jobs", b"first")
    assert cluster.primary().call("LRANGE", "jobs", 0, -1) == [b"second"]


@simulated
def test_blpop_survives_an_outage_longer_than_the_failover_timeout(driver: str) -> None:
    cluster = Cluster.found()
    client, node = connect_to_secondary(cluster, driver)
    job = ThreadPoolExecutor().submit(client.blpop, "jobs")
    time.sleep(3)

    with node.cut_off(), cluster.primary().cut_off():
        time.sleep(FAILOVER_TIMEOUT_S + MOVE_S_MAX)
    cluster.await_ready()
    cluster.primary().call("RPUSH", "jobs", "first")

    assert job.result(MOVE_S_MAX) == (b"jobs", b"first")


@simulated
def test_blocked_xread_misses_no_entry_while_its_node_is_briefly_partitioned(
    driver: str,
) -> None:
    cluster = Cluster.found()
    client, node = connect_to_secondary(cluster, driver)
    entries = ThreadPoolExecutor().submit(client.xread, {"events": "$"}, block=0)
    time.sleep(3)

    with node.cut_off():
        cluster.primary().call("XADD", "events", "1-1", "kind", "first")
        time.sleep(2 * MOVE_S_MAX)

    assert entries.result(MOVE_S_MAX) == [[b"events", [(b"1-1", {b"kind": b"first"})]]]
