"""Subscribers behind ``kv-proxy`` and of ``kvstore.redis`` continue soon when their node fails.

These tests run on the simulator, whose times are exact.
"""

import asyncio
import json
import threading
import time
from contextlib import suppress
from unittest import mock

import pytest

import kvstore.redis.asyncio
from kvstore.failover.detector import Detector
from kvstore.redis.errors import MessagesMissedError
from raft.driver.snapshots import SAVE_INTERVAL_S
from tests.kvstore.proxy.test_hangs import HANG_S, connect, hang, lead_at_node_of, start_proxy
from tests.simulated.whole_system.cluster import PROXY_ADDRESS, Cluster, eventually
from tests.simulated.whole_system.connections import Connection
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof


@pytest.mark.parametrize("driver", ["proxy", "library"])
@pytest.mark.parametrize(("fault", "wait_s_max"), [("kill", 0.5), ("hang", 1)])
@simulated
def test_subscriber_soon_continues_after_its_node_fails(driver, fault, wait_s_max) -> None:
    """The node is also the primary, and the subscriber sends nothing that would show the failure."""
    cluster = Cluster.found()
    client = connect(cluster, driver)
    node = lead_at_node_of(cluster, client)
    other = next(each for each in cluster.nodes if each is not node)
    publisher = kvstore.redis.Redis(*other.address)
    pubsub = client.pubsub()
    pubsub.subscribe("news")
    messages = pubsub.listen()
    assert next(messages)["type"] == "subscribe"
    publisher.publish("news", "before")
    assert next(messages)["data"] == b"before"
    assert pubsub.get_message(timeout=2) is None  # The failure detectors measure the delays.

    began_s = time.monotonic()
    node.kill() if fault == "kill" else hang(node, HANG_S)
    thread = threading.Thread(target=publisher.publish, args=("news", "during"))
    thread.start()

    assert next(messages)["data"] == b"during"
    assert time.monotonic() - began_s < wait_s_max
    thread.join()
    assert pubsub.get_message(timeout=HANG_S + 1) is None
    assert publisher.publish("news", "after") == 1
    assert next(messages)["data"] == b"after"
    pubsub.close()
    time.sleep(0.1)
    assert publisher.publish("news", "to nobody") == 0


@pytest.mark.parametrize("driver", ["proxy", "library"])
@pytest.mark.parametrize("kills", [False, True])
@simulated
def test_subscription_commands_that_nobody_waits_for_share_commits(driver, kills) -> None:
    """Celery sends them this way, one pair for each result that it drops."""
    cluster = Cluster.found()
    client = connect(cluster, driver)
    node = lead_at_node_of(cluster, client)
    other = kvstore.redis.Redis(*next(each for each in cluster.nodes if each is not node).address)
    pubsub = client.pubsub()
    pubsub.subscribe("first")
    assert pubsub.get_message(timeout=5)["type"] == "subscribe"
    first_index = json.loads(other.execute_command("STATUS"))["commit_index"]

    expected = []
    for number in range(200):
        pubsub.execute_command("SUBSCRIBE", number), pubsub.execute_command("UNSUBSCRIBE", number)
        expected += [[b"subscribe", b"%d" % number, 2], [b"unsubscribe", b"%d" % number, 1]]
        if kills and number == 100:
            node.kill()
    pubsub.execute_command("SUBSCRIBE", "last")

    assert [pubsub.parse_response() for _ in expected] == expected
    assert pubsub.parse_response() == [b"subscribe", b"last", 2]
    assert json.loads(other.execute_command("STATUS"))["commit_index"] - first_index < 20
    assert [other.publish(each, "x") for each in ("first", 199, "last")] == [1, 0, 1]


@pytest.mark.parametrize("driver", ["proxy", "library"])
@simulated
def test_subscriber_waits_out_the_loss_of_the_majority(driver) -> None:
    cluster = Cluster.found()
    client = connect(cluster, driver)
    old, new = client.pubsub(), client.pubsub()
    old.subscribe("news")
    assert next(old.listen())["type"] == "subscribe"
    thawed = [hang(node, 20) for node in cluster.nodes[1:]]

    new.subscribe("news")
    assert next(new.listen())["type"] == "subscribe"

    for thread in thawed:
        thread.join()
    assert old.get_message(timeout=1) is None
    client.publish("news", "after")
    assert [next(each.listen())["data"] for each in (old, new)] == [b"after"] * 2


@pytest.mark.parametrize(
    ("driver", "count", "fault"), [("library", 1, "kill"), ("proxy", 3, "stop")]
)
@simulated
def test_subscriber_that_has_missed_nothing_outlasts_a_restart_of_all_nodes(
    driver, count, fault
) -> None:
    cluster = Cluster.found(count=count)
    client = connect(cluster, driver)
    pubsub = client.pubsub()
    pubsub.subscribe("news")
    messages = pubsub.listen()
    assert next(messages)["type"] == "subscribe"
    client.publish("news", "before the save")
    client.publish("other", "for nobody")
    client.set("key", 1)
    time.sleep(SAVE_INTERVAL_S + 5 if fault == "kill" else 0)
    client.publish("news", "after the save")
    assert [next(messages)["data"] for _ in range(2)] == [b"before the save", b"after the save"]
    sock = pubsub.connection._sock

    for node in cluster.nodes:
        getattr(node, fault)()
    for node in cluster.nodes:
        node.start()
    client.publish("news", "after the restart")

    assert pubsub.get_message(timeout=20)["data"] == b"after the restart"
    assert driver == "library" or pubsub.connection._sock is sock


@simulated
def test_subscriber_gets_an_error_if_a_restart_has_dropped_its_unread_message() -> None:
    cluster = Cluster.found(count=1)
    (node,), pubsub = cluster.nodes, connect(cluster, "library").pubsub()
    pubsub.subscribe("news")
    assert next(pubsub.listen())["type"] == "subscribe"

    node.restart()
    cluster.await_ready()
    node.call("PUBLISH", "news", "missed")
    node.restart()

    with pytest.raises(MessagesMissedError):
        pubsub.get_message(timeout=20)


@simulated
def test_asyncio_subscriber_misses_nothing_if_its_reads_are_cancelled_during_a_failover() -> None:
    cluster = Cluster.found()
    publisher = kvstore.redis.Redis(*cluster.nodes[1].address)

    async def listen() -> None:
        pubsub = kvstore.redis.asyncio.Redis.from_url(f"redis://{cluster.endpoints}").pubsub()
        await pubsub.subscribe("news")
        assert (await pubsub.get_message(timeout=None))["type"] == "subscribe"
        cluster.nodes[0].kill()
        publisher.publish("news", "during")

        for timeout_ms in range(1, 1000):
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_ms / 1000):
                    message = await pubsub.get_message(timeout=None)
                break

        assert timeout_ms > 1
        assert message["data"] == b"during"

    asyncio.run(listen())


@simulated
def test_subscriber_that_reads_nothing_leaves_a_node_that_has_failed() -> None:
    cluster = Cluster.found()
    start_proxy(cluster)
    subscriber, publisher = Connection(PROXY_ADDRESS), Connection(PROXY_ADDRESS)
    subscriber.call("SUBSCRIBE", "news")
    messages = [b"%d" % number * 200_000 for number in range(20)]
    for message in messages:
        publisher.call("PUBLISH", "news", message)
    publisher.close()

    cluster.nodes[0].kill()

    eventually(
        lambda: any(each.call("CLIENT", "LIST", "TYPE", "pubsub") for each in cluster.nodes[1:]),
        "the subscriber has moved",
    )
    assert [subscriber.read()[2] for _ in messages] == messages


@simulated
def test_idle_subscribers_share_their_probes() -> None:
    cluster = Cluster.found()
    start_proxy(cluster)
    subscribers = [Connection(PROXY_ADDRESS) for _ in range(30)]
    for each in subscribers:
        each.call("SUBSCRIBE", "news")
        time.sleep(0.03)

    with mock.patch.object(Detector, "_probe", autospec=True, side_effect=Detector._probe) as probe:
        time.sleep(2)

    assert 0 < probe.call_count <= 30
