"""Pub/Sub on real nodes: subscribers at any node receive what the primary publishes."""

from contextlib import ExitStack
from itertools import islice

import pytest

from kvstore.testing import Cluster, Node
from tests.support.processes.cluster import NO_ELECTIONS, STEADY_TIMERS, RespConnection, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

MESSAGES = 300


def test_subscribers_at_all_nodes_get_published_messages_in_order() -> None:
    """Also checks that a node disconnects its subscribers when it loses the majority."""
    with Cluster(3, args=STEADY_TIMERS) as cluster, ExitStack() as stack:
        primary = cluster.primary()
        listeners = {node: stack.enter_context(connect(node)) for node in cluster.nodes}
        for listener in listeners.values():
            assert listener.ask("SUBSCRIBE", "news") == [b"subscribe", b"news", 1]
            assert listener.ask("PSUBSCRIBE", "n*s") == [b"psubscribe", b"n*s", 2]
        with connect(primary) as publisher:
            publisher.send("MULTI")
            for number in range(MESSAGES):
                publisher.send("PUBLISH", "news", str(number))
            publisher.send("EXEC")
            *_, counts = islice(publisher.replies(), MESSAGES + 2)
            assert counts == [2 * len(listeners)] * MESSAGES
        expected = [
            message
            for number in range(MESSAGES)
            for message in (
                [b"message", b"news", b"%d" % number],
                [b"pmessage", b"n*s", b"news", b"%d" % number],
            )
        ]
        for listener in listeners.values():
            assert list(islice(listener.replies(), len(expected))) == expected

        alone, third = (node for node in cluster.nodes if node is not primary)
        cluster.kill(primary)
        cluster.kill(third)
        assert is_disconnected(listeners[alone])


def test_subscribers_are_told_the_new_primary_after_the_old_primary_is_killed() -> None:
    """JedisSentinelPool, Lettuce and other Sentinel clients wait for this message to reconnect."""
    with (
        Cluster(args=[*NO_ELECTIONS, "--service-name=accounts"]) as cluster,
        ExitStack() as stack,
    ):
        old = cluster.primary()
        others = [node for node in cluster.nodes if node is not old]
        eventually(
            lambda: all("announced to Redis clients" in node.log for node in others),
            "the first master is announced, up to one cron tick after a node has joined",
        )
        listeners = [stack.enter_context(connect(node)) for node in others]
        for listener in listeners:
            assert listener.ask("SUBSCRIBE", "+switch-master") == [
                b"subscribe",
                b"+switch-master",
                1,
            ]

        cluster.kill(old)

        new = cluster.primary()
        news = f"accounts {old.host} {old.port} {new.host} {new.port}".encode()
        for listener in listeners:
            assert next(listener.replies()) == [b"message", b"+switch-master", news]


def connect(node: Node) -> RespConnection:
    return RespConnection((node.host, node.port))


def is_disconnected(listener: RespConnection) -> bool:
    """Wait for the next event, and return whether it is the end of the connection."""
    try:
        return next(listener.replies(), None) is None
    except ConnectionError:
        return True
