"""A cluster, and real proxies in front of it."""

from __future__ import annotations

from contextlib import ExitStack, closing

import pytest

from kvstore.testing import Cluster
from tests.kvstore.proxy.application import Application, address_of
from tests.kvstore.redis_client.proxy import Proxy as FaultyLink
from tests.support.processes.cluster import STEADY_TIMERS
from tests.support.processes.proxy import ProxyProcess


@pytest.fixture
def stack():
    with ExitStack() as exits:
        yield exits


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3, args=STEADY_TIMERS) as running:
        yield running


@pytest.fixture
def make_link(stack):
    """Makes a way to a node that can fail. The test fails if a fault was never reached."""
    links = []
    yield (
        lambda node: links.append(stack.enter_context(closing(FaultyLink(node.port)))) or links[-1]
    )
    assert not [fault for link in links for fault in link.faults]


@pytest.fixture
def connect(stack):
    """Opens an application's connection to a proxy or a node."""
    return lambda server: stack.enter_context(Application(server.port))


@pytest.fixture
def direct(cluster, connect):
    """An operator's connection to the first node, on an empty store."""
    operator = connect(cluster.nodes[0])
    assert operator.ask("FLUSHALL") == b"OK"
    return operator


@pytest.fixture
def start_proxy(stack, pool_flags):
    """Starts a proxy for these nodes."""
    return lambda nodes, *flags, **options: stack.enter_context(
        ProxyProcess(map(address_of, nodes), *pool_flags, *flags, **options)
    )
