"""A hung node is detected within a third of a second. Only resumable connections move so early.

These tests run on the simulator, whose times are exact.
"""

import threading
import time
from collections.abc import Callable
from functools import partial
from itertools import cycle

import pytest
import redis

import kvstore.redis
from tests.simulated.whole_system.cluster import (
    PORT,
    PROXY_ADDRESS,
    PROXY_PORT,
    Cluster,
    Node,
    add_machine,
    eventually,
)
from tests.simulated.whole_system.connections import Connection
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.processes import own_program
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof

HANG_S = 3.5


def start_proxy(cluster: Cluster, *flags: str, endpoints: str = "") -> None:
    cluster.start_proxy(own_program().machine, *flags, endpoints=endpoints)
    eventually(lambda: Connection(PROXY_ADDRESS), "the proxy listens").close()


def hang(node: Node, duration_s: float) -> threading.Thread:
    """Freeze a node now, and thaw it in the background."""

    def run() -> None:
        with node.frozen():
            time.sleep(duration_s)

    thread = threading.Thread(target=run)
    thread.start()
    time.sleep(0.001)
    return thread


def seconds_of(call: Callable[[], object]) -> float:
    began_s = time.monotonic()
    call()
    return time.monotonic() - began_s


def node_of(cluster: Cluster, client: redis.Redis) -> Node:
    """Return the node that this client uses, by address: simulated nodes share their ``run_id``."""
    address = client.client_info()["laddr"]
    return next(each for each in cluster.nodes if "{}:{}".format(*each.address) == address)


def connect(cluster: Cluster, driver: str) -> redis.Redis:
    if driver == "library":
        return kvstore.redis.Redis.from_url(f"redis://{cluster.endpoints}")
    start_proxy(cluster)
    return redis.Redis(*PROXY_ADDRESS, socket_timeout=None)


def lead_at_node_of(cluster: Cluster, client: redis.Redis) -> Node:
    """Make this client's node the primary."""
    node = node_of(cluster, client)
    if node is not (primary := cluster.primary()):
        primary.call("FAILOVER", "TO", node.name)
        eventually(lambda: cluster.primary() is node, "its node is the primary")
    return node


def moves() -> list[str]:
    return [each.text for each in history.events if each.text.startswith("moved ")]


@pytest.mark.parametrize("driver", ["proxy", "library"])
@simulated
def test_hung_primary_delays_a_write_by_less_than_a_second(driver) -> None:
    """The client is connected to the primary, so both it and the followers must detect the hang."""
    cluster = Cluster.found()
    client = connect(cluster, driver)

    for count in range(1, 4):
        node = lead_at_node_of(cluster, client)
        client.get("n")
        time.sleep(2)  # let the failure detectors measure the normal delays

        thawed = hang(node, HANG_S)
        assert seconds_of(lambda: client.incr("n")) < 0.7
        thawed.join()
        cluster.await_ready()
        assert client.get("n") == b"%d" % count


@pytest.mark.parametrize("driver", ["proxy", "library"])
@pytest.mark.parametrize("fault", ["frozen", "cut_off"])
@pytest.mark.parametrize("stall_s", [0, 0.45, 0.7])
@simulated
def test_failover_takes_under_a_second_even_after_an_earlier_stall(driver, fault, stall_s) -> None:
    cluster = Cluster.found()
    client = connect(cluster, driver)

    def write_at_the_primary() -> Node:
        node = lead_at_node_of(cluster, client)
        for _ in range(6):
            client.incr("n")
            time.sleep(0.5)
        return node

    hang(write_at_the_primary(), stall_s).join()
    time.sleep(2)

    with getattr(write_at_the_primary(), fault)():
        # The bound is below 1 s, after which a client resends. After the longest stall, a failover
        # takes 0.92 to 0.96 s, depending on when the pings are due.
        assert seconds_of(lambda: client.incr("n")) < (0.97 if stall_s == 0.7 else 0.95)


@simulated
def test_short_stall_causes_no_failover_with_async_replication() -> None:
    cluster = Cluster.found("--replication=async")
    primary = cluster.primary()
    primary.call("SET", "k", 1)
    time.sleep(2)  # let the failure detectors measure the normal delays

    hang(primary, 0.8).join()
    time.sleep(1)

    assert cluster.primary() is primary


@simulated
def test_short_node_stall_neither_drops_a_subscriber_nor_repeats_a_message(pool_flags) -> None:
    cluster = Cluster.found("--early-failover=no")
    start_proxy(cluster, *pool_flags)
    subscriber, publisher, counter = (Connection(PROXY_ADDRESS) for _ in range(3))
    subscriber.call("SUBSCRIBE", "news")
    publisher.call("PING")
    counter.call("INCR", "n")

    hang(cluster.nodes[0], 0.7)
    publisher.send("PUBLISH", "news", "first")
    assert counter.call("INCR", "n") == 2

    assert publisher.read() == 1
    assert publisher.call("PUBLISH", "news", "second") == 1
    assert [subscriber.read()[2] for _ in range(2)] == [b"first", b"second"]


@pytest.mark.parametrize("cause", ["noise", "option"])
@simulated
def test_proxy_tolerates_a_short_stall_if_its_timeout_has_been_raised(pool_flags, cause) -> None:
    cluster = Cluster.found("--early-failover=no")
    start_proxy(cluster, *pool_flags, *["--silence-timeout=0.5"] * (cause == "option"))
    client = Connection(PROXY_ADDRESS)
    client.call("PING")
    # A request that waits in a short stall makes the proxy probe, and so raise its timeout. The
    # stalls meet the proxy's timer at every phase, so one probe begins as early as it can.
    for _ in range(20 * (cause == "noise")):
        hang(cluster.nodes[0], 0.27)
        client.call("PING")
        time.sleep(0.02)

    hang(cluster.nodes[0], 0.55)

    assert client.call("INCR", "n") == 1
    assert moves() == []


@simulated
def test_proxy_fails_over_from_a_hung_node_behind_a_load_balancer(pool_flags) -> None:
    cluster = Cluster.found()
    nodes, balancer = cycle(cluster.nodes), ("127.0.1.200", PORT)
    network.balancers[balancer] = lambda: next(nodes).address
    start_proxy(cluster, *pool_flags, endpoints="{}:{}".format(*balancer))
    workers = [Connection(PROXY_ADDRESS, timeout_s=3) for _ in cluster.nodes]
    for worker in workers:
        worker.send("BLPOP", "jobs", 0)
    time.sleep(2)

    with cluster.primary().frozen():
        assert Connection(PROXY_ADDRESS, timeout_s=3).call("RPUSH", "jobs", 1, 2, 3) == 3
        assert sorted(worker.read()[1] for worker in workers) == [b"1", b"2", b"3"]


@simulated
def test_proxy_redials_if_a_load_balancer_routes_it_to_a_dead_machine(
    pool_flags,
) -> None:
    cluster = Cluster.found()
    first, second, dead = cluster.nodes
    choices, balancer = [], ("127.0.1.200", PORT)
    network.balancers[balancer] = lambda: (choices.pop(0) if choices else first).address
    start_proxy(cluster, *pool_flags, endpoints="{}:{}".format(*balancer))
    time.sleep(2)

    with network.cut((dead.machine, None)):
        choices += dead, second
        clients = [Connection(PROXY_ADDRESS, timeout_s=1) for _ in range(2)]
        for client in clients:
            client.send("INCR", "n")

        assert sorted(client.read() for client in clients) == [1, 2]


@pytest.mark.parametrize("is_redirected", [False, True])
@simulated
def test_client_tracking_works_through_the_proxy_when_secondaries_refuse_reads(
    pool_flags, is_redirected
) -> None:
    cluster = Cluster.found("--secondaries=refuse")
    nodes = sorted(cluster.nodes, key=lambda node: node is cluster.primary())
    start_proxy(
        cluster, *pool_flags, endpoints=",".join("{}:{}".format(*node.address) for node in nodes)
    )
    cache = Connection(PROXY_ADDRESS, timeout_s=5)
    target = Connection(PROXY_ADDRESS, timeout_s=5) if is_redirected else cache
    target.call("HELLO", 3)
    redirect = ("REDIRECT", target.call("CLIENT", "ID")) if is_redirected else ()

    assert cache.call("CLIENT", "TRACKING", "ON", *redirect) == "OK"
    assert cache.call("GET", "price") is None
    cluster.primary().call("SET", "price", 1)

    assert target.read() == [b"invalidate", [b"price"]]
    assert cache.call("GET", "price") == b"1"


@simulated
def test_readonly_client_can_enable_client_side_caching_without_leaving_a_secondary(
    pool_flags,
) -> None:
    cluster = Cluster.found("--secondaries=refuse")
    secondary = next(node for node in cluster.nodes if node is not cluster.primary())
    start_proxy(cluster, *pool_flags, endpoints="{}:{}".format(*secondary.address))
    cache = Connection(PROXY_ADDRESS, timeout_s=5)

    replies = cache.pipeline([("READONLY",), ("CLIENT", "TRACKING", "ON"), ("GET", "price")])

    assert (replies, moves()) == (["OK", "OK", None], [])


@simulated
def test_delayed_write_of_a_disconnected_client_cannot_overwrite_a_newer_value(
    pool_flags,
) -> None:
    cluster = Cluster.found()
    address = (machine := add_machine("proxy")).address, PROXY_PORT
    cluster.start_proxy(machine, *pool_flags, f"--host={machine.address}")
    client, *leavers = (eventually(lambda: Connection(address), "it listens") for _ in range(3))
    for each in client, *leavers:
        each.call("PING")

    for leaver, request in zip(leavers, [("GET", "k"), ("SET", "k", "later")], strict=True):
        with network.throttle(machine, 1e6):  # so that the long write is still in flight later
            leaver.send("SET", "k", "x" * 50_000)
            leaver.close()
            time.sleep(0.01)
            client.call(*request)
        time.sleep(1)

    assert client.call("GET", "k") == b"later"


@simulated
def test_timed_out_write_cannot_take_effect_after_a_later_read() -> None:
    cluster = Cluster.found()
    nodes = sorted(cluster.nodes, key=lambda each: each is cluster.primary())
    url = "redis://" + ",".join("{}:{}".format(*each.address) for each in nodes)
    impatient, patient = (kvstore.redis.Redis.from_url(url, socket_timeout=s) for s in (0.1, 10))
    impatient.ping()

    thawed = hang(nodes[0], HANG_S)
    with pytest.raises(redis.TimeoutError):
        impatient.incr("orders")
    checked = patient.get("orders")
    thawed.join()
    time.sleep(1)

    assert patient.get("orders") == checked


@pytest.mark.parametrize("driver", ["proxy", "library"])
@simulated
def test_many_timed_out_writes_are_cancelled_within_the_lowest_request_limit(driver) -> None:
    cluster = Cluster.found("--max-request-bytes=1kb", count=1)
    if driver == "proxy":
        start_proxy(cluster)
    make_client = (
        partial(kvstore.redis.Redis.from_url, f"redis://{cluster.endpoints}")
        if driver == "library"
        else partial(redis.Redis, *PROXY_ADDRESS, retry=None)
    )
    patient = make_client(socket_timeout=10)
    clients = [make_client(socket_timeout=0.01) for _ in range(50)]
    for client in patient, *clients:
        client.ping()

    with cluster.nodes[0].frozen():
        writers = [threading.Thread(target=time_out, args=(each,)) for each in clients]
        for writer in writers:
            writer.start()
        for writer in writers:
            writer.join()
        time.sleep(5)

    assert patient.set("k", "later")
    time.sleep(1)
    assert patient.get("k") == b"later"


def time_out(client: redis.Redis) -> None:
    with pytest.raises(redis.TimeoutError):
        client.set("k", "abandoned")


@simulated
def test_many_scripts_are_restored_within_the_lowest_request_limit() -> None:
    cluster = Cluster.found("--max-request-bytes=1kb")
    client = connect(cluster, "library")
    shas = [client.script_load(f"return {number}") for number in range(50)]

    node_of(cluster, client).kill()

    assert client.ping()
    assert client.script_exists(*shas[:10], *shas[-10:]) == [True] * 20


@simulated
def test_client_side_caching_is_not_disturbed_by_internal_commands_of_the_proxy() -> None:
    (node,) = Cluster.found(count=1).nodes
    cache = Connection(node.address, timeout_s=5)
    cache.pipeline([("HELLO", 3), ("CLIENT", "TRACKING", "ON", "OPTIN")])
    for request in ("CLIENT", "CACHING", "YES"), ("ONCE", "FENCE", 1, 1), ("GET", "price"):
        cache.call(*request)

    node.call("SET", "price", 1)

    assert cache.read() == [b"invalidate", [b"price"]]
