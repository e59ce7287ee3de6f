"""pytest fixtures: one shared node that is empty for each test, or a new cluster of three.

pytest loads this module in every run. So it has no hooks, options or autouse fixtures, and imports
``Cluster`` only when a test needs one. With pytest-xdist each worker has its own nodes.
"""

from collections.abc import Iterator, Sequence

import pytest

from kvstore import testing


@pytest.fixture(scope="session")
def kv_server_args() -> Sequence[str]:
    """Server flags for the nodes of all KV Store fixtures. Override it, with session scope."""
    return ()


@pytest.fixture(scope="session")
def _kv_session_cluster(kv_server_args: Sequence[str]) -> Iterator[testing.Cluster]:
    with testing.Cluster(1, args=kv_server_args) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def kv_session_node(_kv_session_cluster: testing.Cluster) -> testing.Node:
    """The same node as ``kv_node``, for use in module- or session-scoped fixtures.

    Unlike ``kv_node``, this fixture does not delete the node's keys first.
    """
    return _kv_session_cluster.nodes[0]


@pytest.fixture
def kv_node(
    _kv_session_cluster: testing.Cluster, request: pytest.FixtureRequest
) -> Iterator[testing.Node]:
    """A KV Store node without keys, scripts or functions. All tests share its process and ``url``."""
    _kv_session_cluster.reset()
    yield _kv_session_cluster.nodes[0]
    _report_logs(_kv_session_cluster, request)


@pytest.fixture
def kv_cluster(
    kv_server_args: Sequence[str], request: pytest.FixtureRequest
) -> Iterator[testing.Cluster]:
    """A new KV Store cluster of three nodes, which the test may kill, freeze and partition."""
    with testing.Cluster(3, args=kv_server_args) as cluster:
        yield cluster
        _report_logs(cluster, request)


def _report_logs(cluster: testing.Cluster, request: pytest.FixtureRequest) -> None:
    """Attach the logs to the test. pytest shows them if it has failed."""
    request.node.add_report_section("teardown", f"{request.fixturename} log", cluster.logs())
