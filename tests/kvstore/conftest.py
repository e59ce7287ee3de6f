"""Fixtures for tests of the store: an in-process server, three real nodes, or three fake ones."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import KVStoreClient
from kvstore.manager.ports import find_free_ports
from kvstore.node.connections.listener import TCPServer
from kvstore.store.data.engine.paged_list import PagedCounts, PagedList
from kvstore.version import PROGRAM
from raft.util.clock import REAL_CLOCK
from tests.raft.support.clock import SteppedClock
from tests.support.in_process.fake_cluster import FakeCluster
from tests.support.in_process.prompt_node import PromptNode, serving
from tests.support.processes.cluster import SingleNode
from tests.support.processes.fixtures import refusing_trio as refusing_trio
from tests.support.processes.fixtures import shared_refusing_trio as shared_refusing_trio
from tests.support.processes.fixtures import shared_trio as shared_trio
from tests.support.processes.fixtures import trio as trio


@pytest.fixture
def node() -> PromptNode:
    return PromptNode()


@pytest.fixture
def clock() -> SteppedClock:
    return SteppedClock()


@pytest.fixture
def real_time() -> None:
    """Make the ``server`` fixture use the real clock, for tests of client or script timeouts."""


@pytest.fixture
def level() -> int:
    """The cluster level of the ``server`` fixture. A test can parametrize it."""
    return PROGRAM.level


@pytest.fixture
def server(
    node: PromptNode,
    clock: SteppedClock,
    level: int,
    tmp_path: Path,
    request: pytest.FixtureRequest,
) -> Iterator[TCPServer]:
    """Yield an in-process server whose time stands still until the test advances ``clock``."""
    its_clock = REAL_CLOCK if "real_time" in request.fixturenames else clock
    with serving(node, tmp_path, clock=its_clock, level=level) as server:
        yield server


@pytest.fixture
def cluster() -> Iterator[FakeCluster]:
    with FakeCluster() as nodes:
        yield nodes


@pytest.fixture
def client(cluster: FakeCluster) -> Iterator[KVStoreClient]:
    with KVStoreClient(cluster.addresses, timeout_s=30) as connected:
        yield connected


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., SingleNode]]:
    """Yield a function that starts a node in the test's directory, by default on a free port."""
    nodes: list[SingleNode] = []

    def start(*flags: str, port: int = 0, **more: Any) -> SingleNode:
        nodes.append(SingleNode(tmp_path, port or find_free_ports(1)[0], *flags, **more))
        return nodes[-1]

    yield start

    for node in nodes:
        node.kill()


@pytest.fixture
def short_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink the index pages, so that small collections are paged like very large ones."""
    monkeypatch.setattr("kvstore.store.data.engine.paged_list._FLAT_PAGES_MAX", 1)
    monkeypatch.setattr(PagedList, "page_items_max", 16)
    monkeypatch.setattr(PagedCounts, "page_items_max", 8)
