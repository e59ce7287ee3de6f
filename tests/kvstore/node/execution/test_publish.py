"""PUBLISH is an entry of the log that changes no key. Below level 12, it is a broadcast."""

import time

import pytest
import redis

from kvstore.node.scripts.script_batch import ScriptBatch
from kvstore.store.state.transactions import ReadVersion
from kvstore.version import LOGGED_MESSAGES_LEVEL, OLDEST_PEER
from tests.simulated.whole_system.cluster import Cluster
from tests.simulated.whole_system.connections import Connection, Error
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401
from tests.support.in_process.prompt_node import agree_on, client_of

pytestmark = pytest.mark.proof

PUBLISH = "PUBLISH", "news", "text"
SCRIPT = "return redis.call('PUBLISH', 'news', ARGV[1])"


def read_texts(subscriber: Connection, count: int) -> list[bytes]:
    return [subscriber.read()[-1] for _ in range(count)]


def code_of(reply: object) -> object:
    return reply.code if isinstance(reply, Error) else reply


@simulated
def test_messages_have_the_order_of_the_writes_on_every_path() -> None:
    cluster = Cluster.found("--notify-keyspace-events=E$")
    subscribers = [node.connect() for node in cluster.nodes]
    for subscriber in subscribers:
        subscriber.call("PSUBSCRIBE", "[n_]*")
    script = "redis.call('SET', 'c', 1) local count = redis.call('PUBLISH', 'news', 3) "
    script += "redis.call('SET', 'd', 1) return count"

    for node in cluster.nodes:
        replies = node.connect().pipeline(
            [
                ("PUBLISH", "news", 1),
                ("SET", "a", 1),
                *(("MULTI",), ("PUBLISH", "news", 2), ("SET", "b", 1), ("EXEC",)),
                ("EVAL", script, 0),
                ("PUBLISH", "news", 4),
                *(("MULTI",), ("PUBLISH", "news", 5), ("EVAL", SCRIPT, 0, 6), ("EXEC",)),
            ]
        )

        assert (replies[0], *replies[5:8], replies[-1]) == (3, [3, "OK"], 3, 3, [3, 3])
        for subscriber in subscribers:
            assert b"".join(read_texts(subscriber, 10)) == b"1a2bc3d456"


@simulated
def test_message_changes_no_key_and_no_revision() -> None:
    cluster = Cluster.found()
    client, node = cluster.primary().connect(), cluster.secondaries()[0]
    client.pipeline([("SET", "a", 1), ("WATCH", "a", "missing")])

    node.connect().pipeline([PUBLISH, ("SPUBLISH", "a", "text"), ("EVAL", SCRIPT, 0, "text")])

    assert client.pipeline([("MULTI",), ("SET", "b", 1), ("EXEC",)])[-1] == ["OK"]
    assert client.call("GETS", "b")[1] == client.call("GETS", "a")[1] + 1


@simulated
def test_retry_at_another_node_does_not_repeat_a_message() -> None:
    cluster = Cluster.found()
    subscriber = cluster.primary().connect()
    subscriber.call("SUBSCRIBE", "news")
    session = cluster.primary().call("SESSION", "OPEN")
    batch = [("PUBLISH", "news", 1), ("EVAL", SCRIPT, 0, 2)]
    first, second = (node.connect() for node in cluster.secondaries())

    for client, header in ((first, ("BATCH", 7, 1, 2)), (second, ("RESUME", 7, 1, 1, 0, 2))):
        client.call("ONCE", "HELLO")
        client.send("ONCE", *header)
        for command in batch:
            client.send(*command)
        assert header[0] == "BATCH" or client.read() == "OK"
        assert [client.read(), client.read()] == [1, 1]
        assert cluster.primary().call("SESSION", "DO", session, 1, 1, "PUBLISH", "news", 3) == 1
    cluster.primary().call("PUBLISH", "news", 4)

    assert read_texts(subscriber, 4) == [b"1", b"2", b"3", b"4"]


@simulated
def test_messages_pass_a_full_memory_but_open_it_for_no_write() -> None:
    cluster = Cluster.found()
    subscriber = cluster.primary().connect()
    subscriber.call("SUBSCRIBE", "news")
    cluster.primary().connect().pipeline([("SET", "k", "v"), ("CONFIG", "SET", "maxmemory", 1)])
    time.sleep(1.0)

    for node in cluster.nodes:
        client = node.connect()
        assert client.call("PUBLISH", "news", 1) == 1
        assert client.pipeline([("MULTI",), ("PUBLISH", "news", 2), ("EXEC",)])[-1] == [1]
        assert client.call("EVAL", SCRIPT, 0, 3) == 1
        script = "redis.call('PUBLISH', 'news', 'refused') redis.call('SET', 'k', 'w')"
        assert code_of(client.call("EVAL", script, 0)) == "OOM"
        assert read_texts(subscriber, 3) == [b"1", b"2", b"3"]


@simulated
def test_user_without_write_commands_may_publish_even_if_readonly() -> None:
    cluster = Cluster.found()
    cluster.primary().call("ACL", "SETUSER", "u", "on", ">p", "&news", "+@all", "-@write")
    client = cluster.secondaries()[0].connect()
    client.pipeline([("AUTH", "u", "p"), ("READONLY",)])

    assert client.pipeline([PUBLISH, ("SPUBLISH", "news", "text")]) == [0, 0]
    assert code_of(client.call("PUBLISH", "other", "text")) == "NOPERM"
    assert "not allowed from read-only" in str(client.call("EVAL_RO", SCRIPT, 0, "text"))


@simulated
def test_publish_fails_like_a_write_without_a_majority() -> None:
    cluster = Cluster.found()
    primary, (node, other) = cluster.primary(), cluster.secondaries()
    primary.kill()
    other.kill()
    time.sleep(5.0)

    reply = node.call(*PUBLISH)

    assert isinstance(reply, Error)
    assert reply.code == code_of(node.call("SET", "k", "v"))


@pytest.mark.parametrize("level", [OLDEST_PEER.level])
def test_messages_stay_out_of_the_log_until_every_member_knows_them(server, node) -> None:
    with client_of(server) as client, client.pubsub(ignore_subscribe_messages=True) as subscriber:
        subscriber.subscribe("news")
        subscriber.get_message(timeout=10)
        index = node.store.applied_index

        client.publish("news", 1)
        client.pipeline().publish("news", 2).execute()
        client.eval(SCRIPT, 0, 3)
        with pytest.raises(redis.ResponseError, match="not all members know"):
            client.execute_command("SESSION", "DO", 1, 1, 1, *PUBLISH)

        assert node.store.applied_index == index
        assert [subscriber.get_message(timeout=10)["data"] for _ in "123"] == ["1", "2", "3"]

        agree_on(node.store, LOGGED_MESSAGES_LEVEL)
        index = node.store.applied_index
        client.publish("news", 4)

        assert node.store.applied_index > index


def test_script_with_a_broadcast_counts_as_having_an_effect() -> None:
    """CLIENT PAUSE holds back the scripts that have an effect."""
    batch = ScriptBatch((), ReadVersion(0, 0), 1, 0.0)
    batch.writes, batch.broadcasts = [[], []], [[], [[b"PUBLISH", b"news", b"text"]]]

    assert [*batch.have_effects()] == [False, True]
