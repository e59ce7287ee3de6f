"""Three nodes on the simulator, for tests that use them as others use ``tests/support/cluster.py``."""

from __future__ import annotations

from tests.support.cluster import SHORT_TIMERS, Answer, RespConnection, ask
from tests.whole_system.cluster import Cluster, Node, eventually


class Trio:
    """A new cluster, whose nodes are all ready."""

    def __init__(self, *flags: str) -> None:
        self.nodes = Cluster.found(*SHORT_TIMERS, *flags).nodes

    def primary(self) -> Node:
        """Wait until a node says that it is the primary, and answers a read."""

        def leads(node: Node) -> bool:
            is_primary = node.status()["role"] == "PRIMARY"
            return is_primary and self.ask(node, "GET is-there-a-primary")["status"] == "NOT_FOUND"

        return eventually(lambda: next(filter(leads, self.nodes), None), "one node is primary")

    def others(self, node: Node) -> list[Node]:
        return [each for each in self.nodes if each is not node]

    def secondaries(self) -> list[Node]:
        return self.others(self.primary())

    def resp(self, node: Node) -> RespConnection:
        return RespConnection(node.address)

    def ask(self, node: Node, line: str) -> Answer:
        """One node's answer to a line of the text protocol."""
        return ask(node.address, line)

    def leave_alone(self, node: Node) -> None:
        """Kill the other nodes, at one moment."""
        for other in self.others(node):
            other.kill()

    def await_in_sync(self) -> Answer:
        """Wait until the nodes have applied the same index. Fails if their states differ then."""

        def caught_up() -> list[Answer] | None:
            statuses = [node.status() for node in self.nodes]
            return statuses if len({each["applied_index"] for each in statuses}) == 1 else None

        statuses = eventually(caught_up, "all nodes have applied the same index")
        assert len({each["state_hash"] for each in statuses}) == 1, "the states differ"
        return statuses[0]
