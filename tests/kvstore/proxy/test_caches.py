"""A client-side cache behind the proxy survives a failover, and keeps no stale value."""

from contextlib import ExitStack

import pytest
import redis
from redis.cache import CacheConfig

from tests.simulated.whole_system.cluster import PROXY_ADDRESS, Cluster, Node, eventually
from tests.simulated.whole_system.connections import Connection
from tests.simulated.whole_system.kernel.processes import own_program
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof

CHANNEL = b"__redis__:invalidate"


def start_cluster(*proxy_flags: str) -> Cluster:
    """Start three nodes behind a proxy, whose clients begin at the first node."""
    cluster = Cluster.found()
    cluster.start_proxy(own_program().machine, *proxy_flags)
    eventually(connect, "the proxy listens").close()
    return cluster


def connect(*, protocol: int = 2) -> Connection:
    connection = Connection(PROXY_ADDRESS)
    connection.call("HELLO", protocol)
    return connection


def read_keys(receiver: Connection) -> list[bytes]:
    """Return the keys of the next invalidation that names any."""
    while (keys := receiver.read()[-1]) is None:
        pass
    return keys


def fail(node: Node, fault: str, stack: ExitStack) -> None:
    if fault == "hang":
        stack.enter_context(node.frozen())
    else:
        getattr(node, fault)()


@pytest.mark.parametrize(("fault", "flags"), [("hang", []), ("stop", ["--pool"])])
@simulated
def test_idle_cache_is_emptied_and_goes_on_at_the_next_node(fault, flags):
    cluster = start_cluster(*flags)
    cache = connect(protocol=3)
    cache.pipeline([("CLIENT", "TRACKING", "ON"), ("GET", "price")])

    with ExitStack() as stack:
        fail(cluster.nodes[0], fault, stack)

        assert cache.read() == [b"invalidate", None]
        assert cache.call("GET", "price") is None
        connect().call("SET", "price", 1)
        assert read_keys(cache) == [b"price"]


@simulated
def test_tracking_keeps_its_options_in_a_failover():
    cluster = start_cluster()
    modes = ["BCAST PREFIX a; BCAST PREFIX B NOLOOP", "BCAST PREFIX a; BCAST", "OPTOUT NOLOOP"]
    caches = [connect(protocol=3) for _ in modes]
    for cache, mode in zip(caches, modes, strict=True):
        cache.pipeline([("CLIENT", "TRACKING", "ON", *each.split()) for each in mode.split(";")])
    before = [cache.call("CLIENT", "TRACKINGINFO") for cache in caches]
    opt_in, off = connect(protocol=3), connect(protocol=3)
    opt_in.pipeline([("CLIENT", "TRACKING", "ON", "OPTIN"), ("CLIENT", "CACHING", "YES")])
    off.pipeline([("CLIENT", "TRACKING", "ON"), ("CLIENT", "TRACKING", "OFF")])

    cluster.nodes[0].kill()

    assert [cache.call("CLIENT", "TRACKINGINFO") for cache in caches] == before
    assert all([b"invalidate", None] in cache.pushes for cache in caches)
    assert (off.call("CLIENT", "GETREDIR"), off.pushes) == (-1, [])
    opt_in.call("GET", "price")
    connect().call("SET", "price", 1)
    assert read_keys(opt_in) == [b"price"]


@simulated
def test_cache_is_emptied_after_the_replies_of_a_resumed_batch():
    cluster = start_cluster()
    cache = connect(protocol=3)
    cache.pipeline([("CLIENT", "TRACKING", "ON"), ("PING",)])

    with cluster.nodes[0].frozen():
        assert cache.pipeline([("INCR", "n"), ("GET", "price")]) == [1, None]

        assert cache.read() == [b"invalidate", None]


@pytest.mark.parametrize(
    ("protocol", "fault", "flags"), [(2, "kill", ["--pool"]), (2, "stop", []), (3, "hang", [])]
)
@simulated
def test_redirected_invalidations_go_on_after_a_failover(protocol, fault, flags):
    cluster = start_cluster(*flags)
    target, caches = connect(protocol=protocol), [connect(), connect()]
    target_id = target.call("CLIENT", "ID")
    for channel in CHANNEL, "news":
        target.send("SUBSCRIBE", channel)
        target.read()
    for cache in caches:
        cache.pipeline([("CLIENT", "TRACKING", "ON", "REDIRECT", target_id), ("GET", "old")])
        connect().call("SET", "old", 1)
        assert read_keys(target) == [b"old"]

    with ExitStack() as stack:
        fail(cluster.nodes[0], fault, stack)
        caches.append(connect())
        assert caches[-1].call("CLIENT", "TRACKING", "ON", "REDIRECT", target_id) == "OK"

        assert target.read()[-1] is None
        connect().call("PUBLISH", "news", "hello")
        assert read_keys(target) == b"hello"
        for number, cache in enumerate(caches):
            cache.call("GET", number)
            connect().call("SET", number, 1)
            assert read_keys(target) == [b"%d" % number]


@simulated
def test_cache_whose_target_is_closed_is_closed_in_a_failover():
    cluster = start_cluster()
    target, cache = connect(protocol=3), connect()
    cache.call("CLIENT", "TRACKING", "ON", "REDIRECT", target.call("CLIENT", "ID"))
    target.close()

    cluster.nodes[0].kill()

    with pytest.raises(ConnectionError):
        cache.read()


@simulated
def test_cache_of_redis_py_has_no_stale_value_after_a_failover():
    cluster = start_cluster()
    client = redis.Redis(*PROXY_ADDRESS, protocol=3, cache_config=CacheConfig())
    client.set("price", 1)
    client_id = client.client_id()
    assert client.get("price") == b"1"

    cluster.nodes[0].kill()

    for price in b"2", b"3":
        connect().call("SET", "price", price)
        eventually(lambda price=price: client.get("price") == price, "the cache has the new price")
    assert connect().call("CLIENT", "KILL", "ID", client_id) == 1
