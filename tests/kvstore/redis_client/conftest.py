"""Clients of ``kvstore.redis`` for tests that run with both the blocking and the asyncio one."""

import asyncio
import inspect
from contextlib import ExitStack, closing

import pytest
import redis
import redis.asyncio

import kvstore.redis.asyncio
from kvstore.failover import nodes
from tests.kvstore.redis_client.proxy import Proxy

_WRAPPED = (redis.asyncio.Redis, redis.asyncio.client.PubSub, redis.asyncio.Connection)


class Blocking:
    """Wraps an object of ``redis.asyncio``, so that a test can call it without ``await``."""

    def __init__(self, target, loop):
        self._target, self._loop = target, loop

    def __getattr__(self, name):
        value = getattr(self._target, name)
        if not inspect.ismethod(value):
            return self._wrap(value)

        def call(*args, **options):
            result = value(*args, **options)
            if inspect.iscoroutine(result):
                result = self._loop.run_until_complete(result)
            return self._wrap(result)

        return call

    def _wrap(self, value):
        is_wrapped = isinstance(value, (*_WRAPPED, redis.asyncio.ConnectionPool))
        return Blocking(value, self._loop) if is_wrapped else value


class Clients:
    """Makes blocking or asyncio clients, and closes them after the test."""

    def __init__(self, kind, stack):
        self.is_asyncio = kind == "asyncio"
        self.module = kvstore.redis.asyncio if self.is_asyncio else kvstore.redis
        self.library = redis.asyncio if self.is_asyncio else redis
        self._stack = stack
        self._loop = stack.enter_context(closing(asyncio.new_event_loop()))

    def __call__(self, url, **options):
        # The timeouts are long, so that a slow machine does not cause a failover.
        options = {"silence_timeout": 20, "failover_timeout": 60, **options}
        return self.adopt(self.module.Redis.from_url(url, **options))

    def adopt(self, client):
        client = Blocking(client, self._loop) if self.is_asyncio else client
        self._stack.callback(client.connection_pool.disconnect)
        return client

    def retry(self, count):
        return self.library.retry.Retry(redis.backoff.NoBackoff(), count)


@pytest.fixture(autouse=True)
def _new_process_state():
    """Ports are reused, so forget which nodes have failed."""
    nodes._nodes.clear()
    nodes._clusters.clear()


@pytest.fixture(params=["sync", "asyncio"])
def connect(request):
    with ExitStack() as stack:
        yield Clients(request.param, stack)


@pytest.fixture
def make_proxy():
    """Yield a factory of faulty proxies. The test fails if a fault was never triggered."""
    proxies = []
    yield lambda port: proxies.append(Proxy(port)) or proxies[-1]
    for proxy in proxies:
        proxy.close()
    assert not [fault for proxy in proxies for fault in proxy.faults]
