"""A cluster, and real proxies in front of it."""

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
    """Yield a factory of faulty links to nodes. The test fails if a fault was never triggered."""
    links = []
    yield (
        lambda node: links.append(stack.enter_context(closing(FaultyLink(node.port)))) or links[-1]
    )
    assert not [fault for link in links for fault in link.faults]


@pytest.fixture
def connect(stack):
    """Return a function that opens a client connection to a proxy or a node."""
    return lambda server: stack.enter_context(Application(server.port))


@pytest.fixture
def direct(cluster, connect):
    """Empty the store, and return a direct connection to the first node."""
    operator = connect(cluster.nodes[0])
    assert operator.ask("FLUSHALL") == b"OK"
    return operator


@pytest.fixture
def start_proxy(stack, pool_flags):
    """Return a function that starts a proxy for the given nodes."""
    return lambda nodes, *flags, **options: stack.enter_context(
        ProxyProcess(map(address_of, nodes), *pool_flags, *flags, **options)
    )
