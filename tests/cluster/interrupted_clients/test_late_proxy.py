"""A proxy that notices a crash late, as on a busy machine."""

import pytest

from tests.cluster.interrupted_clients.rows import PASSWORD, has_input
from tests.cluster.interrupted_clients.stage import Proxy, simulated_cluster
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401
from tests.support.in_process.local_cluster import Client

pytestmark = pytest.mark.proof


@simulated
def test_client_stays_logged_in_through_the_proxy_while_a_restarted_node_catches_up() -> None:
    with simulated_cluster() as cluster:
        node = cluster.nodes[1]
        proxy = Proxy(node)
        client = Client(proxy.address)
        client.call("ACL", "SETUSER", "app", "on", f">{PASSWORD}", "~*", "+@all")
        client.call("AUTH", "app", PASSWORD)

        # The partition keeps the restarted node from learning that the ACL entry is committed.
        with cluster.partition(node):
            with proxy.suspended():
                node.crash()
                node.start()
            reply = client.ask("ACL", "WHOAMI")

        assert reply == b"app", reply


@simulated
def test_blocked_xread_misses_no_entry_added_before_the_proxy_reconnects() -> None:
    def is_blocked() -> bool:
        return any(node.info("clients")["blocked_clients"] == "1" for node in cluster.serving)

    with simulated_cluster() as cluster:
        primary, node, _ = cluster.nodes
        proxy = Proxy(node)
        client = Client(proxy.address)
        client.send("XREAD", "BLOCK", "0", "STREAMS", "stream", "$")
        cluster.eventually(is_blocked, "it blocks")

        with proxy.suspended():
            node.crash()
            primary.call("XADD", "stream", "1-1", "field", "meanwhile")
        cluster.eventually(lambda: has_input(client) or is_blocked(), "the proxy moves")
        primary.call("XADD", "stream", "2-1", "field", "afterwards")

        assert "meanwhile" in str(client.read())
