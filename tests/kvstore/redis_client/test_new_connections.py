"""A call succeeds even if a stopping node closes new connections before the pool checks them."""

import asyncio
import time

import pytest

import kvstore.redis
import kvstore.redis.asyncio
from tests.simulated.whole_system.cluster import Cluster
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof

CLOSE_COUNT = 2  # redis-py's pool would recover from a single close by itself


@pytest.mark.parametrize("kind", ["sync", "asyncio"])
@simulated
def test_write_runs_exactly_once_even_if_the_node_drops_fresh_connections(kind: str) -> None:
    cluster = Cluster.found()
    url, closes = f"redis://{cluster.endpoints}/0", []

    def close_all() -> None:
        if len(closes) < CLOSE_COUNT:
            closes.append(cluster.primary().call("CLIENT", "KILL", "TYPE", "normal"))

    class Closed(kvstore.redis.Connection):
        def connect(self) -> None:
            super().connect()
            close_all()
            time.sleep(0.1)

    class AsyncClosed(kvstore.redis.asyncio.Connection):
        async def connect(self) -> None:
            await super().connect()
            close_all()
            await asyncio.sleep(0.1)

    if kind == "sync":
        count = kvstore.redis.Redis.from_url(url, connection_class=Closed).incr("n")
    else:
        client = kvstore.redis.asyncio.Redis.from_url(url, connection_class=AsyncClosed)
        count = asyncio.run(client.incr("n"))

    assert closes[0] == 1
    assert (count, cluster.primary().call("GET", "n")) == (1, b"1")
