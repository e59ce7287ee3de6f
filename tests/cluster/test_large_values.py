"""Replicating large values over slow links does not stall other clients. The nodes are real."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import pairwise, permutations
from typing import cast

import pytest
import redis

from tests.cluster.chaos.links import LinkConditions, Network
from tests.cluster.chaos.stage import ChaosCluster
from tests.support.processes.cluster import Cluster, RespConnection, TermWatch
from tests.support.sampling import sample

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

# Sending this value over a SLOW link takes twice the maximum election timeout.
VALUE_BYTES = 12 << 20
SLOW = LinkConditions(bytes_per_s=1.5 * (1 << 20))
TIMEOUT_S = 300.0
TIMERS = ("--heartbeat-interval=0.5", "--election-timeout=3.0-4.0")


@pytest.fixture
def network() -> Iterator[Network]:
    with closing(Network(1)) as network:
        yield network


@pytest.fixture
def slow_cluster(network: Network) -> Iterator[ChaosCluster]:
    with ChaosCluster(network, *TIMERS, nodes=3) as cluster:
        network.change(permutations(cluster.node_ids, 2), SLOW)
        yield cluster


@pytest.mark.parametrize(
    "at", sample(["the primary", "a secondary", "the only secondary"], every=2, offset=1)
)
def test_replicating_a_large_value_over_slow_links_does_not_block_other_clients(
    network: Network, slow_cluster: ChaosCluster, at: str
) -> None:
    """Followers must count a partly received entry as contact, or they would depose the leader.

    A small write's delay is measured in bytes replicated meanwhile, so machine speed is irrelevant.
    """
    cluster = slow_cluster
    with TermWatch(cluster) as watch, ThreadPoolExecutor(1) as pool:
        primary = watch.await_primary()
        secondary, third = cluster.others(primary)
        if at == "the only secondary":
            cluster.kill(third)
        asked_node = primary if at == "the primary" else secondary
        large = RespConnection(cluster.address(asked_node), timeout_s=TIMEOUT_S)
        small = cluster.resp(primary)

        def replicated_bytes() -> int:
            return max(network.delivered_bytes[primary, each] for each in (secondary, third))

        progress = [replicated_bytes()]
        answer = pool.submit(large.ask, "SET", "large", b"x" * VALUE_BYTES)
        while not answer.done():
            assert small.ask("SET", "small", "1") == "OK"
            progress.append(replicated_bytes())

        assert answer.result() == "OK"
        assert len(watch.primaries) == 1
        assert max(after - before for before, after in pairwise(progress)) < VALUE_BYTES / 4
        assert replicated_bytes() > VALUE_BYTES, "the value has taken the links that are measured"
    cluster.heal()
    cluster.await_in_sync()


def test_large_value_can_be_written_in_a_pipeline_transaction_or_script() -> None:
    """Another client keeps writing meanwhile, which must not starve the script."""
    value = bytes(range(256)) * (3 << 12)
    script = "return redis.call('SET', KEYS[1], ARGV[1])"
    with Cluster(*TIMERS) as cluster, ThreadPoolExecutor(1) as pool:
        is_over = threading.Event()

        def write_small() -> None:
            with cluster.resp(cluster.primary()) as small:
                while not is_over.is_set():
                    assert small.ask("SET", "small", "1") == "OK"

        others = pool.submit(write_small)
        try:
            for node_id in (cluster.primary(), cluster.secondaries()[0]):
                with redis.Redis(*cluster.address(node_id), socket_timeout=TIMEOUT_S) as client:
                    client.flushall()
                    assert client.set("alone", value, ex=1000)
                    assert client.eval(script, 1, "script", value) == b"OK"
                    for key in ("pipeline", "multi"):
                        many = client.pipeline(transaction=key == "multi")
                        many.set(key, "first").append(key, value).set(f"{key}2", value).strlen(key)
                        assert many.execute() == [True, 5 + len(value), True, 5 + len(value)]
                    assert client.rpush("list", value) == 1
                    assert client.blpop(["list"]) == (b"list", value)
                    assert client.mget("alone", "script", "pipeline2", "multi2") == [value] * 4
                    assert 0 < cast("int", client.ttl("alone")) <= 1000
        finally:
            is_over.set()
        others.result()
        cluster.await_in_sync()
