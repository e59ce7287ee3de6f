"""A primary transfers leadership only to a node that responds, and the nodes log their roles."""

import threading
import time

import pytest

from tests.simulated.whole_system.cluster import Cluster, Node, eventually
from tests.simulated.whole_system.connections import Error
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof


def start_cluster() -> tuple[Node, list[Node]]:
    """Return the primary and the secondaries of a new cluster."""
    cluster = Cluster.found()
    return cluster.primary(), cluster.secondaries()


class Writer:
    """Writes at one node all the time, and records its longest wait."""

    def __init__(self, node: Node) -> None:
        self.longest_s, self._is_stopped = 0.0, False
        self._thread = threading.Thread(target=self._run, args=(node,), daemon=True)
        self._thread.start()
        time.sleep(2)

    def _run(self, node: Node) -> None:
        with node.connect(30) as client:
            while not self._is_stopped:
                began_s = history.now_s
                assert client.call("SET", "key", 1) == "OK"
                self.longest_s = max(self.longest_s, history.now_s - began_s)
                time.sleep(0.02)

    def stop(self) -> float:
        time.sleep(0.5)
        self._is_stopped = True
        self._thread.join()
        return self.longest_s


@pytest.mark.parametrize("hung_at", [0, 1])
@simulated
def test_failover_command_does_not_choose_a_hung_secondary(hung_at) -> None:
    primary, secondaries = start_cluster()
    time.sleep(7)

    with secondaries.pop(hung_at).frozen():
        time.sleep(1)
        began_s = history.now_s
        assert secondaries[0].name in primary.call("FAILOVER").decode()

    assert history.now_s - began_s < 1.5


@simulated
def test_failover_to_a_hung_node_is_refused() -> None:
    primary, (hung, other) = start_cluster()
    writer = Writer(other)

    with hung.frozen():
        time.sleep(1)
        assert isinstance(primary.call("FAILOVER", "TO", hung.name), Error)

    assert writer.stop() < 0.5


@simulated
def test_failover_to_a_named_node_tolerates_a_one_second_stall() -> None:
    primary, (stalled, other) = start_cluster()
    writer = Writer(other)

    with primary.connect() as admin:
        with stalled.frozen():
            time.sleep(0.1)
            admin.send("FAILOVER", "TO", stalled.name)
            time.sleep(0.9)
        assert stalled.name in admin.read().decode()

    assert writer.stop() < 0.7


@simulated
def test_failover_to_the_primary_itself_fails_if_it_has_been_replaced() -> None:
    """An idle primary that is cut off takes seconds to notice that."""
    primary, (other, _) = start_cluster()
    assert primary.name in primary.call("FAILOVER", "TO", primary.name).decode()

    with primary.connect() as admin, primary.cut_off():
        assert other.call("SET", "key", 1) == "OK"

        assert isinstance(admin.call("FAILOVER", "TO", primary.name), Error)


@simulated
def test_nodes_log_their_roles_when_they_join_and_after_a_failover():
    cluster = Cluster.found()

    def await_lines(nodes) -> None:
        primary = cluster.primary().name
        lines = {f"{primary} is now the primary"} | {
            f"{node.name} is now a secondary, and {primary} is the primary"
            for node in nodes
            if node.name != primary
        }
        eventually(lambda: lines <= {event.text for event in history.events}, f"{lines} are logged")

    await_lines(cluster.nodes)
    (old := cluster.primary()).kill()
    await_lines([node for node in cluster.nodes if node is not old])
