"""How ``kvstore.redis`` tells a dead node from a dead connection and from a slow reply."""

import asyncio
import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from unittest import mock

import pytest
import redis

import kvstore.redis.asyncio
import kvstore.testing
from kvstore.failover import handshakes, nodes
from kvstore.failover.handshakes import HANDSHAKES_MAX, HANDSHAKES_MIN
from kvstore.redis import Redis
from tests.kvstore.redis_client.conftest import Clients
from tests.kvstore.redis_client.proxy import Proxy
from tests.raft.support.waits import WAIT_TIMEOUT_S, eventually
from tests.simulated.whole_system.cluster import Cluster
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.simulated import simulated, simulated_fixture, simulator  # noqa: F401

pytestmark = pytest.mark.proof

SILENCE_S = 0.2


# ---- On a simulated node ----


@pytest.fixture(params=["sync", "asyncio"])
def kind(request):
    return request.param


@simulated_fixture
def connect(kind):
    with ExitStack() as stack:
        yield Clients(kind, stack)


@simulated_fixture
def node():
    return Cluster.found(count=1).primary()


@simulated_fixture
def direct(node):
    return redis.Redis(node.host, node.port, protocol=2, socket_timeout=None)


@simulated_fixture
def proxy(node):
    proxy = Proxy(node.port, node.host)
    yield proxy
    assert not proxy.faults, "a fault was never reached"


@pytest.mark.parametrize("login", ["", "minimal:secret@"])
@simulated
def test_client_replaces_a_connection_that_was_silently_dropped(connect, proxy, direct, login):
    direct.execute_command("ACL", "SETUSER", "minimal", "on", ">secret", "~n", "+incrby", "+get")
    r = connect(f"redis://{login}{proxy.address}", silence_timeout=SILENCE_S, failover_timeout=1e6)
    assert r.incr("n") == 1

    for call, reply in ((lambda: r.incr("n"), 2), (lambda: r.get("n"), b"2")):
        proxy.forget_connections()
        assert call() == reply
    denied = {entry["object"].split("|")[0] for entry in direct.acl_log()}
    assert not denied & {"once", "exists"}


def node_at(proxy):
    return nodes.shared_node(("127.0.0.1", proxy.port))


@simulated
def test_client_still_detects_a_silent_node_after_a_request_has_timed_out(connect, proxy, node):
    url = f"redis://{proxy.address},{node.host}:{node.port}"
    r = connect(url, silence_timeout=0.3, socket_timeout=60)
    r.ping()
    connection = r.connection_pool.get_connection()
    epoch, proxy.is_silent = node_at(proxy).epoch, True

    connection.send_command("GET", "n")
    getattr(connection, "_target", connection)._reply_timeout_s = 0.01
    with pytest.raises(redis.TimeoutError):
        connection.read_response()

    eventually(lambda: node_at(proxy).epoch is not epoch, "the detector gives its verdict")


@pytest.mark.parametrize("is_connected", [False, True])
@simulated
def test_silent_node_is_detected_even_if_the_waiting_request_is_cancelled(proxy, is_connected):
    async def call():
        url = f"redis://{proxy.address}"
        async with kvstore.redis.asyncio.Redis.from_url(url, silence_timeout=1) as r:
            if is_connected:
                await r.ping()
            epoch, proxy.is_silent = node_at(proxy).epoch, True
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(r.get("n"), 0.2)
        return epoch

    epoch = asyncio.run(call())

    eventually(lambda: node_at(proxy).epoch is not epoch, "the detector gives its verdict")


@simulated
def test_broken_connection_or_expired_session_does_not_mark_the_node_as_failed(
    connect, proxy, node
):
    r = connect(f"redis://{proxy.address},{node.host}:{node.port}")
    expired = b"-EXPIRED the batch is older than a session that has been dropped\r\n"

    proxy.lose_reply(b"INCRBY")
    assert r.incr("n") == 1
    proxy.hold_request(b"INCRBY", reply=expired)
    assert r.incr("n") == 2

    assert (proxy.connection_count, node_at(proxy).failed_s) == (3, -math.inf)


@simulated
def test_client_uses_one_health_check_connection_for_all_threads_waiting_in_blpop(proxy, direct):
    count = 2 * HANDSHAKES_MAX
    with Redis.from_url(f"redis://{proxy.address}", silence_timeout=1) as r:
        pool = r.connection_pool
        for connection in [pool.get_connection() for _ in range(count)]:
            pool.release(connection)
        assert not any(b"PROBE" in data for data in proxy.received)

        with ThreadPoolExecutor(count) as threads:
            pops = [threads.submit(r.blpop, "queue", 0) for _ in range(count)]
            eventually(lambda: sum(b"PROBE" in each for each in proxy.received) > 2, "it probes")
            direct.rpush("queue", *range(count))

        assert len({pop.result() for pop in pops}) == count
        assert proxy.connection_count == count + 1
    eventually(lambda: direct.info("clients")["connected_clients"] == 1, "all are closed")


@simulated
def test_client_limits_concurrent_handshakes_across_threads(proxy):
    count, proxy.is_silent = 2 * HANDSHAKES_MAX, True
    with (
        Redis.from_url(f"redis://{proxy.address}", silence_timeout=60) as r,
        ThreadPoolExecutor(count) as threads,
        mock.patch.object(handshakes, "TURN_S_MAX", math.inf),
    ):
        writes = [threads.submit(r.incr, "n") for _ in range(count)]
        waiting = (
            nodes.shared_cluster("127.0.0.1", proxy.port, ()).handshakes(is_blocking=True)._prompt
        )
        eventually(lambda: len(waiting) == count - HANDSHAKES_MIN, "all want to connect")
        eventually(lambda: len(proxy.received) >= HANDSHAKES_MIN, "the first ones do")

        assert proxy.connection_count == HANDSHAKES_MIN
        proxy.is_silent = False
        proxy.break_connections()
        assert sorted(write.result() for write in writes) == [*range(1, count + 1)]


@pytest.mark.parametrize("command", ["BLPOP jobs 0", "XREAD BLOCK 0 STREAMS jobs 0"])
@simulated
def test_write_connects_before_the_workers_that_started_earlier(node, direct, command):
    count, words = 6 * HANDSHAKES_MAX, command.split()
    network.extra_delay_s[node.machine] = 0.05
    with (
        Redis.from_url(f"redis://{node.host}:{node.port}", max_connections=2 * count) as r,
        ThreadPoolExecutor(count) as threads,
    ):
        pops = [threads.submit(r.execute_command, *words) for _ in range(count)]
        time.sleep(0.05)

        assert r.incr("n") == 1

        accepted_count = direct.info("stats")["total_connections_received"]
        eventually(lambda: direct.info("clients")["blocked_clients"] == count, "all workers block")
        if words[0] == "BLPOP":
            direct.rpush("jobs", *range(count))
        else:
            direct.xadd("jobs", {"job": 1})
        assert all(pop.result() for pop in pops)
    assert accepted_count < count / 2


@simulated
def test_blpop_gets_its_element_even_if_the_connection_was_silently_dropped(connect, proxy, direct):
    r = connect(f"redis://{proxy.address}", silence_timeout=SILENCE_S, failover_timeout=1e6)

    def push():
        eventually(lambda: direct.info("clients")["blocked_clients"], "the pop blocks")
        proxy.forget_connections()
        direct.rpush("queue", "job")

    with ThreadPoolExecutor() as threads:
        threads.submit(push)
        assert r.blpop("queue", 0)[1] == b"job"


@simulated
def test_subscriber_continues_after_its_connection_is_silently_dropped(connect, proxy, direct):
    pubsub = connect(f"redis://{proxy.address}", silence_timeout=SILENCE_S).pubsub()
    pubsub.subscribe("news")
    assert pubsub.get_message(timeout=WAIT_TIMEOUT_S)["type"] == "subscribe"
    proxy.forget_connections()

    # Let time pass before the lost message, so that the node's last send is clearly later than the
    # last byte that the client received.
    assert pubsub.get_message(timeout=SILENCE_S / 2) is None
    direct.publish("news", "lost")
    while (message := pubsub.get_message(timeout=0.05)) is None:
        pass
    assert message["data"] == b"lost"


@simulated
def test_client_does_not_retry_while_a_slow_reply_is_still_arriving(connect, proxy, direct):
    direct.rpush("list", *range(1000))
    r = connect(f"redis://{proxy.address}", silence_timeout=1)
    r.ping()

    def trickle(client, data):
        for start in range(0, len(data), 200):
            client.sendall(data[start : start + 200])
            time.sleep(0.06)  # a slow link: 2.7 s in all

    proxy.on_reply = trickle
    assert len(r.lrange("list", 0, -1)) == 1000
    assert sum(b"LRANGE" in data for data in proxy.received) == 1


@simulated
def test_asyncio_client_does_not_blame_the_node_for_its_own_blocked_event_loop(proxy):
    """The loop is blocked past the timeout of the first attempt to connect."""

    async def call():
        url = f"redis://{proxy.address}"
        async with kvstore.redis.asyncio.Redis.from_url(url, silence_timeout=0.5) as r:
            proxy.is_silent = True
            write = asyncio.create_task(r.incr("n"))
            await asyncio.to_thread(eventually, lambda: proxy.received, "it logs in")
            threading.Event().wait(0.8)
            proxy.is_silent = False
            return await write

    assert asyncio.run(call()) == 1
    assert nodes.shared_node(("127.0.0.1", proxy.port)).failed_s < 0


@simulated
def test_blpop_works_in_an_asyncio_task_that_ignored_an_earlier_cancellation(proxy):
    async def call():
        url = f"redis://{proxy.address}"
        async with kvstore.redis.asyncio.Redis.from_url(url, silence_timeout=SILENCE_S) as r:
            asyncio.current_task().cancel()
            with pytest.raises(asyncio.CancelledError):
                await asyncio.sleep(WAIT_TIMEOUT_S)
            return await r.blpop("queue", 2 * SILENCE_S)

    assert asyncio.run(call()) is None


@simulated
def test_connection_returned_to_the_pool_with_an_unread_reply_is_not_reused(connect, proxy):
    r = connect(f"redis://{proxy.address}")
    r.set("a", "A")
    connection = r.connection_pool.get_connection()
    connection.send_command("INCR", "n")

    r.connection_pool.release(getattr(connection, "_target", connection))
    assert r.get("a") == b"A"


# ---- On a real node ----


@pytest.fixture
def real_node():
    with kvstore.testing.Cluster(1) as cluster:
        yield cluster.nodes[0]


@pytest.mark.cluster
@pytest.mark.parametrize("time_s", [0, 2e9])
def test_failover_works_while_the_application_mocks_the_clock(real_node, make_proxy, time_s):
    """This test needs a real node: on the simulator, the mock would stop the node's clock too."""
    proxy = make_proxy(real_node.port)
    r = Redis.from_url(f"redis://{proxy.address}", silence_timeout=SILENCE_S, failover_timeout=1e6)
    assert r.incr("n") == 1

    with r, mock.patch.multiple(time, monotonic=lambda: time_s, monotonic_ns=lambda: time_s * 1e9):
        assert r.incr("n") == 2
        proxy.forget_connections()
        assert r.incr("n") == 3
