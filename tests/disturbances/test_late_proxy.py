"""A proxy that notices a crash late, as on a busy machine. In the matrix, that would be a race."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.disturbances.rows import PASSWORD, has_input
from tests.support.local_cluster import Client, LocalCluster, local_cluster
from tests.support.proxy import ProxyProcess

pytestmark = [pytest.mark.cluster, pytest.mark.proof]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with local_cluster(tmp_path) as cluster:
        yield cluster


@pytest.fixture
def proxy(cluster: LocalCluster) -> ProxyProcess:
    """It begins at the second node, a secondary."""
    return cluster.closing.enter_context(ProxyProcess(["{}:{}".format(*cluster.nodes[1].address)]))


@pytest.fixture
def client(cluster: LocalCluster, proxy: ProxyProcess) -> Client:
    return cluster.closing.enter_context(Client(proxy.address))


@contextmanager
def suspended(proxy: ProxyProcess) -> Iterator[None]:
    proxy.process.send_signal(signal.SIGSTOP)
    os.waitpid(proxy.process.pid, os.WUNTRACED)
    yield
    proxy.process.send_signal(signal.SIGCONT)


def test_login_when_the_restarted_node_does_not_know_the_user_yet_then_it_holds(
    cluster: LocalCluster, proxy: ProxyProcess, client: Client
) -> None:
    node = cluster.nodes[1]
    client.call("ACL", "SETUSER", "app", "on", f">{PASSWORD}", "~*", "+@all")
    client.call("AUTH", "app", PASSWORD)

    with cluster.partition(node):  # so it does not learn which entries of its log are committed
        with suspended(proxy):
            node.crash()
            node.start()
        reply = client.ask("ACL", "WHOAMI")

    assert reply == b"app"


def test_read_of_new_entries_when_one_is_added_before_the_move_then_it_is_not_skipped(
    cluster: LocalCluster, proxy: ProxyProcess, client: Client
) -> None:
    def is_blocked() -> bool:
        return any(node.info("clients")["blocked_clients"] == "1" for node in cluster.serving)

    primary, node, _ = cluster.nodes
    client.send("XREAD", "BLOCK", "0", "STREAMS", "stream", "$")
    cluster.eventually(is_blocked, "it blocks")

    with suspended(proxy):
        node.crash()
        primary.call("XADD", "stream", "1-1", "field", "meanwhile")
    cluster.eventually(lambda: has_input(client) or is_blocked(), "the proxy moves")
    primary.call("XADD", "stream", "2-1", "field", "afterwards")

    assert "meanwhile" in str(client.read())
