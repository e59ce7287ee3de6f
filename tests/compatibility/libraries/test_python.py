"""Unmodified Python libraries for Redis work as their documentation shows."""

import asyncio
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import aiocache
import limits
import pytest
import redis
from aiocache import Cache
from aiocache.lock import RedLock
from django.core.cache import caches
from django_redis import get_redis_connection
from redis.backoff import NoBackoff
from redis.cache import CacheConfig
from redis.cluster import RedisCluster
from redis.retry import Retry
from redis.sentinel import Sentinel

from kvstore.settings.address import Address
from tests.support.processes.cluster import Cluster, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

# Django has one settings module per process. The ``cache`` fixture sets the cache's address.
os.environ["DJANGO_SETTINGS_MODULE"] = "tests.support.django_settings"


@pytest.fixture
def client(primary: Address) -> Iterator[redis.Redis]:
    host, port = primary
    with redis.Redis(host, port, decode_responses=True) as client:
        yield client


# ---- redis-py ------------------------------------------------------------------------------------


def test_redis_py_pipeline_works_with_its_default_settings(client: redis.Redis) -> None:
    """By default, redis-py wraps a pipeline in MULTI and EXEC."""
    pipe = client.pipeline()
    assert pipe.set("foo", "bar").incr("n").get("foo").execute() == [True, 1, "bar"]


def test_concurrent_transactions_in_redis_py_lose_no_increment(client: redis.Redis) -> None:
    """This is the counter example from redis-py's documentation of pipelines."""

    def increment(pipe: redis.client.Pipeline) -> None:
        current = int(pipe.get("OUR-SEQUENCE-KEY") or 0)
        pipe.multi()
        pipe.set("OUR-SEQUENCE-KEY", current + 1)

    with ThreadPoolExecutor(4) as threads:
        for future in [
            threads.submit(client.transaction, increment, "OUR-SEQUENCE-KEY") for _ in range(40)
        ]:
            future.result()

    assert client.get("OUR-SEQUENCE-KEY") == "40"


def test_redis_py_lock_has_only_one_holder(client: redis.Redis) -> None:
    """redis-py extends and releases a lock with Lua scripts."""
    with client.lock("my-lock", timeout=60) as lock:
        assert lock.locked()
        assert lock.extend(30)
        assert lock.reacquire()
        assert not client.lock("my-lock").acquire(blocking=False)
    assert not lock.locked()


def test_redis_py_registered_script_survives_script_flush(client: redis.Redis) -> None:
    """The library sends the script again when it gets NOSCRIPT."""
    multiply = client.register_script("return redis.call('GET', KEYS[1]) * ARGV[1]")
    client.set("foo", 2)
    assert multiply(keys=["foo"], args=[5]) == 10
    client.script_flush()
    assert multiply(keys=["foo"], args=[5]) == 10


def test_redis_subscriber_gets_what_is_published(client: redis.Redis) -> None:
    heard: list[tuple[str, str]] = []

    def on_message(message: dict[str, str]) -> None:
        heard.append((message["channel"], message["data"]))

    with client.pubsub() as pubsub:
        pubsub.subscribe(**{"my-channel": on_message})
        pubsub.psubscribe(**{"my-*": on_message})
        thread = pubsub.run_in_thread(sleep_time=0.01)
        eventually(lambda: client.publish("my-channel", "data") == 2, "both are subscribed")
        eventually(lambda: len(heard) >= 2, "both were called")
        thread.stop()
        thread.join()

    assert set(heard) == {("my-channel", "data")}


def test_redis_py_client_side_cache_is_invalidated_at_any_node(
    cluster: Cluster, client: redis.Redis
) -> None:
    for host, port in cluster.manager.addresses:
        with redis.Redis(
            host, port, protocol=3, cache_config=CacheConfig(), decode_responses=True
        ) as caching:
            cache = caching.get_cache()
            assert cache is not None
            for value in ("1", "2"):
                client.set("foo", value)
                eventually(
                    lambda value=value: caching.get("foo") == value, "it hears of the change"
                )
                assert cache.size == 1
            caching.set("foo", "3")
            assert caching.get("foo") == "3"


def test_redis_cluster_client_finds_the_node_for_each_command(primary: Address) -> None:
    """RedisCluster routes commands by the key positions that COMMAND reports."""
    with RedisCluster(*primary, decode_responses=True) as client:
        assert client.publish("news", "x") == 0
        assert client.spublish("news", "x") == 0
        assert client.pipeline().set("a", 1).set("b", 2).incr("a").execute() == [True, True, 2]
        assert client.register_script("return redis.call('GET', KEYS[1])")(["a"]) == "2"
        assert client.execute_command("EVAL_RO", "return KEYS[1]", 1, "a") == "a"
        assert client.object("encoding", "a") == "int"


def test_redis_py_sentinel_clients_stay_connected_through_a_failover(
    cluster: Cluster, primary: Address
) -> None:
    sentinel = Sentinel(cluster.manager.addresses)
    with (
        sentinel.master_for("mymaster", retry=Retry(NoBackoff(), 0)) as master,
        sentinel.slave_for("mymaster", retry=Retry(NoBackoff(), 0)) as replica,
    ):
        assert master.incr("n") == 1
        ids = master.client_id(), replica.client_id()
        assert len(sentinel.discover_slaves("mymaster")) == 2

        before = cluster.primary()
        cluster.ask(before, "FAILOVER")

        assert master.incr("n") == 2
        assert replica.get("n") == b"2"
        assert (master.client_id(), replica.client_id()) == ids
        assert cluster.primary() != before


# ---- Django --------------------------------------------------------------------------------------


@pytest.fixture
def cache(request: pytest.FixtureRequest, primary: Address) -> Iterator[object]:
    host, port = primary
    location = {"BACKEND": request.param, "LOCATION": f"redis://{host}:{port}/1"}
    caches.settings = caches.configure_settings({"default": location})
    yield caches["default"]
    caches["default"].close()
    del caches["default"]


DJANGO_REDIS = "django_redis.cache.RedisCache"


@pytest.mark.parametrize(
    "cache", ["django.core.cache.backends.redis.RedisCache", DJANGO_REDIS], indirect=True
)
def test_django_cache_api_works_as_documented(cache) -> None:
    cache.set("my_key", "hello, world!", 30)
    assert cache.get("my_key") == "hello, world!"
    assert cache.get("missing", "default") == "default"
    assert cache.add("add_key", "Initial value")
    assert not cache.add("add_key", "New value")
    assert cache.get_or_set("my_new_key", "my new value", 100) == "my new value"
    cache.set_many({"a": 1, "b": [2], "c": {"d": 3}})
    assert cache.get_many(["a", "b", "c"]) == {"a": 1, "b": [2], "c": {"d": 3}}
    assert cache.touch("a", 10)
    assert cache.incr("a", 10) == 11
    assert cache.decr("a") == 10
    with pytest.raises(ValueError, match="not found"):
        cache.incr("missing")
    assert cache.has_key("a")
    assert cache.delete("a")
    cache.delete_many(["b", "c"])
    assert cache.get("b") is None
    cache.clear()
    assert cache.get("my_key") is None


@pytest.mark.parametrize("cache", [DJANGO_REDIS], indirect=True)
def test_django_redis_supports_ttls_key_patterns_and_locks(cache) -> None:
    cache.set("foo", "value", timeout=25)
    assert 0 < cache.ttl("foo") <= 25
    assert cache.persist("foo")
    assert cache.ttl("foo") is None
    assert cache.expire("foo", timeout=5)
    assert list(cache.iter_keys("fo*")) == cache.keys("fo*") == ["foo"]
    with cache.lock("somekey"):
        assert get_redis_connection("default").exists(cache.make_key("somekey"))
        assert not cache.lock("somekey").acquire(blocking=False)
    assert not cache.has_key("somekey")
    assert cache.delete_pattern("fo*") == 1


# ---- Limits and caches ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    "strategy",
    [
        limits.strategies.FixedWindowRateLimiter,
        limits.strategies.MovingWindowRateLimiter,
        limits.strategies.SlidingWindowCounterRateLimiter,
    ],
)
def test_third_party_rate_limiter_allows_exactly_its_quota(strategy, primary: Address) -> None:
    """The library implements each strategy as a Lua script."""
    host, port = primary
    limiter = strategy(limits.storage.storage_from_string(f"redis://{host}:{port}"))
    one_per_minute = limits.parse("10/minute")

    assert [limiter.hit(one_per_minute, "test_namespace", "foo") for _ in range(12)].count(
        True
    ) == 10
    limiter.clear(one_per_minute, "test_namespace", "foo")
    assert limiter.test(one_per_minute, "test_namespace", "foo")


@pytest.mark.filterwarnings("ignore:Call to deprecated close")
def test_aiocache_caches_a_functions_result(primary: Address) -> None:
    host, port = primary
    calls: list[int] = []

    @aiocache.cached_stampede(
        lease=2, ttl=10, key="key", cache=Cache.REDIS, endpoint=host, port=port
    )
    async def cached_call() -> int:
        calls.append(1)
        return 42

    async def use() -> None:
        assert await asyncio.gather(*(cached_call() for _ in range(5))) == [42] * 5
        async with Cache(Cache.REDIS, endpoint=host, port=port, namespace="main") as cache:
            await cache.set("key", "value")
            assert await cache.get("key") == "value"
            assert await cache.increment("n", 5) == 5
            assert await cache.multi_get(["key", "missing"]) == ["value", None]
            async with RedLock(cache, "key", lease=2):
                assert await cache.delete("key") == 1

    asyncio.run(use())
    assert len(calls) == 1
