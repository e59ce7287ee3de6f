"""What the proxy logs when it moves its connections to another node."""

from kvstore.failover.discovery import DiscoveringCluster
from kvstore.failover.errors import LinkError
from kvstore.failover.link import FailoverOptions
from kvstore.failover.nodes import KnownNode
from kvstore.proxy.node_socket import Connector
from kvstore.proxy.shared import Shared


def test_proxy_logs_the_original_reason_for_switching_to_another_node(caplog):
    first, second = KnownNode("127.0.0.1", 1), KnownNode("127.0.0.1", 2)
    shared = Shared(DiscoveringCluster([first, second]), FailoverOptions(1.0), Connector())
    shared.on_connected(first)

    first.detector.on_refusal()
    shared.on_failure(first, LinkError("it was reset"))
    shared.on_connected(first)
    shared.on_connected(second)

    assert caplog.messages[-1] == "moved from=127.0.0.1:1 to=127.0.0.1:2 reason='it was reset'"
