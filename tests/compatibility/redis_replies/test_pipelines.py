"""Pipelined requests get the same replies as single ones: at one node, at three, and in Redis."""

import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from kvstore.node.execution import pipeline, routing
from kvstore.node.execution.request_cost import SHORT_S
from kvstore.node.overload.fair_queue import FairQueue
from kvstore.testing import Cluster
from tests.compatibility.redis_replies.pipelines import begin, compare, difference, play
from tests.compatibility.redis_replies.servers import Address, our_server, redis_server
from tests.support.processes.cluster import NO_ELECTIONS


@pytest.fixture
def ours(tmp_path: Path) -> Iterator[Address]:
    with our_server(tmp_path) as address:
        yield address


@pytest.mark.slow
def test_pipelined_requests_get_the_same_replies_as_single_ones(ours: Address) -> None:
    for seed in range(5):
        assert not (found := compare(seed, ours, ours)), found


@pytest.mark.proof
def test_pipelined_requests_get_the_same_replies_as_single_ones_for_many_seeds(
    ours: Address,
) -> None:
    for seed in range(5, 40):
        assert not (found := compare(seed, ours, ours)), found


@pytest.mark.proof
def test_pipeline_split_into_small_batches_gets_the_same_replies_as_single_requests(
    ours: Address, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, limit in (
        ("REQUEST_COMMANDS_MAX", 9),
        ("READS_BETWEEN_WRITES_MAX", 1),
        ("COMMANDS_BETWEEN_SCRIPTS_MAX", 3),
    ):
        monkeypatch.setattr(pipeline, name, limit)
    monkeypatch.setattr(routing, "REQUEST_COMMANDS_MAX", 9)
    for seed in range(300, 320):
        assert not (found := compare(seed, ours, ours)), found


@pytest.mark.proof
def test_pipeline_gets_the_same_replies_even_if_it_is_executed_in_small_parts(
    ours: Address, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FairQueue, "quantum_for", lambda *_: 1.5 * SHORT_S)
    for seed in range(400, 408):
        assert not (found := compare(seed, ours, ours)), found


@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
@pytest.mark.proof
def test_pipelines_get_the_same_replies_as_in_redis(ours: Address, tmp_path: Path) -> None:
    (directory := tmp_path / "redis").mkdir()
    with redis_server(directory) as redis:
        for seed in range(100, 140):
            assert not (found := compare(seed, redis, ours)), found


@pytest.mark.cluster
@pytest.mark.proof
def test_concurrent_pipelines_at_any_node_get_the_same_replies_as_single_requests(
    ours: Address,
) -> None:
    clients = range(4)
    with Cluster(args=NO_ELECTIONS) as cluster, ThreadPoolExecutor(4) as threads:
        addresses = [(node.host, node.port) for node in cluster.nodes]
        primary = addresses[cluster.nodes.index(cluster.primary())]
        for seed in range(200, 210):
            begin(ours)
            wanted = [play(ours, seed, client, together=False) for client in clients]
            begin(primary)
            address = addresses[seed % 3]
            found = [*threads.map(partial(play, address, seed, together=True), clients)]
            for client, each in enumerate(zip(wanted, found, strict=True)):
                assert not (text := difference(seed, client, *each)), text
