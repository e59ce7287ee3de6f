"""Idle connections in a pool of ``kvstore.redis`` do not slow down a request."""

import asyncio
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import FrameType

import pytest

import kvstore.redis
import kvstore.redis.asyncio
from kvstore.node.connections.listener import TCPServer

IDLE_COUNT = 10


@pytest.fixture
def port(server: TCPServer) -> int:
    return server.socket.getsockname()[1]


@contextmanager
def recording_visits(connections: Sequence[object]) -> Iterator[set[int]]:
    """Yield a set that collects the ``id`` of each connection on which this thread calls a method."""
    identities, visited = {*map(id, connections)}, set()

    def record(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and (identity := id(frame.f_locals.get("self"))) in identities:
            visited.add(identity)

    previous = sys.getprofile()
    sys.setprofile(record)
    try:
        yield visited
    finally:
        sys.setprofile(previous)


def test_request_does_not_touch_idle_connections_in_the_pool(port: int) -> None:
    with kvstore.redis.Redis(host="127.0.0.1", port=port) as client:
        pool = client.connection_pool
        connections = [pool.get_connection() for _ in range(IDLE_COUNT)]
        for each in connections:
            pool.release(each)

        with recording_visits(connections) as visited:
            client.incr("n")

    assert len(visited) == 1


def test_asyncio_request_does_not_touch_idle_connections_in_the_pool(port: int) -> None:
    async def count_visits() -> int:
        async with kvstore.redis.asyncio.Redis(host="127.0.0.1", port=port) as client:
            pool = client.connection_pool
            connections = [await pool.get_connection() for _ in range(IDLE_COUNT)]
            for each in connections:
                await pool.release(each)
            assert asyncio.all_tasks() == {asyncio.current_task()}, "an idle one needs no task"
            with recording_visits(connections) as visited:
                await client.incr("n")
            return len(visited)

    assert asyncio.run(count_visits()) == 1
