"""No monitoring tool claims more about a node than it can know.

Rule 1: only ``kv-cluster status`` may advise starting or killing a node, and only a node that no
other node hears from.

Rule 2: while writes commit, no tool says that the cluster is down. A node may say so of itself.
"""

import json
import re
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

import kv_store_server
from cluster_manager import main
from kvstore.health.cluster_checks import cluster_headline, summarize
from kvstore.health.codes import Code
from kvstore.health.problems import Problem, from_json, to_json
from kvstore.health.reports import NodeReport
from kvstore.manager import status as collector
from kvstore.manager.manager import SERVER_SCRIPT, ClusterManager
from kvstore.manager.remote_cluster import ClusterOperator
from kvstore.manager.status_table import render_status
from kvstore.node.server_commands.admin_commands import unjoined_fields
from kvstore.settings.address import Address
from kvstore.settings.parsing import parse_settings
from kvstore.testing import Cluster
from raft.core.membership import Identity
from tests.kvstore.health.stage import cure_command, printed, provokes
from tests.raft.support.ports import find_free_ports
from tests.support.in_process.local_cluster import Node, local_cluster
from tests.support.processes import cluster as processes
from tests.support.processes.cluster import ANSWER_S, eventually

pytestmark = pytest.mark.slow

STARTS_OR_KILLS = re.compile(r"\b(start|kill) (it|them|the)\b", re.IGNORECASE)


def advisers(shown: dict[str, str]) -> set[str]:
    """Return the names of the tools whose output advises starting or killing a node."""
    return {name for name, text in shown.items() if STARTS_OR_KILLS.search(" ".join(text.split()))}


# ---- Faults of processes and of the network between them ----


def observe(*asked) -> dict[str, str]:
    """Return the output of ``kv-cluster status``, and each node's STATUS and logged problems."""
    status = ClusterOperator([Address("127.0.0.1", each.port) for each in asked]).health()
    shown = {"status": printed(render_status(status, 200))}
    for each in asked:
        shown[f"STATUS at {each.name}"] = str(each.status())
        shown[f"log of {each.name}"] = "\n".join(re.findall("problem began .*", each.log))
    return shown


@pytest.mark.exhaustive
@pytest.mark.cluster
@pytest.mark.parametrize("was_primary", [False, True])
@pytest.mark.parametrize(
    ("fault", "code"),
    [("kill", Code.NODE_DOWN), ("freeze", Code.NODE_DOWN), ("partition", Code.LINK_CUT)],
)
def test_status_advises_a_restart_for_a_dead_node_but_not_a_partitioned_one(
    fault, code, was_primary
):
    with Cluster(3) as cluster:
        primary = cluster.primary()
        victim = next(each for each in cluster.nodes if (each is primary) == was_primary)
        others = [each for each in cluster.nodes if each is not victim]
        getattr(cluster, fault)(victim)

        def settled() -> dict[str, str] | None:
            is_cut = fault == "partition"
            shown = observe(*others, *[victim] * is_cut)
            has_noticed = not is_cut or Code.NO_MAJORITY in shown[f"log of {victim.name}"]
            is_logged = any(Code.NODE_DOWN in shown[f"log of {each.name}"] for each in others)
            is_named = code in shown["status"] and "Degraded: " in shown["status"]
            return shown if has_noticed and is_logged and is_named else None

        shown = eventually(settled, "all have noticed it")

    assert advisers(shown) == ({"status"} if code is Code.NODE_DOWN else set())
    assert not [name for name, text in shown.items() if "no majority of the voters follows" in text]
    assert Code.NODE_DOWN not in shown.get(f"STATUS at {victim.name}", "")


# ---- A node that only the tool can't reach ----


@contextmanager
def hidden_from_tool(*nodes: Node) -> Iterator[None]:
    """Make the tool's queries to these nodes time out, as if a firewall blocked their ports."""
    query = collector.query_node

    def filtered(address, *args):
        if address in [each.address for each in nodes]:
            raise TimeoutError("timed out")
        return query(address, *args)

    with patch.object(collector, "query_node", filtered):
        yield


@provokes(Code.NOT_REACHED)
def test_node_is_not_reported_as_down_if_only_the_cli_cannot_reach_it(start):
    stage = start()
    stage.await_silence()
    first, second, third = stage.cluster.nodes
    for hidden, verdict in [
        ([third], "Degraded: this tool can't reach node3."),
        ([first], "Not known: node2 follows node1, which this tool can't reach."),
        ([first, third], "Not known: node2 follows node1, which this tool can't reach."),
        ([second, third], "Not known: node1 serves, but this tool can't reach node2 and node3."),
    ]:
        with hidden_from_tool(*hidden):
            status = ClusterOperator([Address(*n.address) for n in stage.cluster.nodes]).health()

        assert cluster_headline(status).startswith(verdict)
        assert {each.code for each in status.problems} == {Code.NOT_REACHED}
        assert not advisers({"status": printed(render_status(status, 200))})
        assert not status.has_lost_majority


# ---- A node that is cut off from one other ----


@provokes(Code.LINK_CUT)
@pytest.mark.exhaustive
@pytest.mark.parametrize("other", ["primary", "watched"])
def test_broken_link_between_two_nodes_is_not_reported_as_a_dead_node(other, start):
    stage = start()
    pair = stage.third, getattr(stage, other)
    with ExitStack() as stack:
        for node, peer in (pair, pair[::-1]):
            inbox, sender = node.server.inbox, peer.raft.identity.member_id

            def deliver(messages, on_messages=inbox._handler.on_messages, sender=sender):
                on_messages([each for each in messages if each.sender != sender])

            stack.enter_context(patch.object(inbox._handler, "on_messages", deliver))

        def is_named(text: str) -> bool:
            # In an idle cluster, secondaries send each other nothing.
            stage.admin.call("INCR", "n")
            return Code.LINK_CUT in text

        stage.await_tools(is_named)
        shown = stage.outputs()

    assert not advisers(shown)
    assert not [name for name, text in shown.items() if "Not healthy" in text]


# ---- Nodes that run, but are no members now ----


@contextmanager
def loading(node: Node) -> Iterator[None]:
    """Restart a node, and hold it at 43 % of loading its data."""
    machine, may_go_on = kv_store_server.StoreMachine, threading.Event()

    def load(state, clock, progress):
        progress(43, 100)
        may_go_on.wait(2 * ANSWER_S)
        return machine(state, clock, progress)

    node.stop()
    node.server._http.server_close()
    starter = threading.Thread(target=node.start)
    with patch.object(kv_store_server, "StoreMachine", load):
        starter.start()
        try:
            yield
        finally:
            may_go_on.set()
            starter.join()


@provokes(Code.CATCHING_UP)
@pytest.mark.exhaustive
def test_node_is_not_reported_as_down_while_it_is_loading_data(start):
    stage = start()
    with loading(stage.third):
        stage.await_tools(lambda text: Code.CATCHING_UP in text and Code.NODE_DOWN not in text)
        shown = stage.outputs()

    assert not advisers(shown)
    assert "loading 43%" in shown["status"]
    assert "node3 is loading its data: 43%" in shown["top"]
    stage.await_silence()


@provokes(Code.NODE_EMPTY)
@pytest.mark.exhaustive
@pytest.mark.cluster
def test_running_nodes_that_lost_their_data_are_not_reported_as_down(tmp_path):
    with processes.Cluster(*processes.SHORT_TIMERS) as cluster:
        cluster.kill("node2", "node3")
        flags = [f"--join={cluster.address('node1')}"]
        with ExitStack() as stack:
            for node in map(cluster.node, ("node2", "node3")):
                shutil.rmtree(node.directory)
                stack.enter_context(running(node.node_id, node.port, node.directory, *flags))
            operator = ClusterOperator([cluster.address("node1")])

            def settled():
                status = operator.health()
                codes = [(each.code, *each.nodes) for each in status.problems]
                return {(Code.NODE_EMPTY, "node2"), (Code.NODE_EMPTY, "node3")} <= {
                    *codes
                } and status

            status = eventually(settled, "both are known to be empty")
            rescue = cure_command(
                Code.NODE_EMPTY,
                "kv-cluster backup FILE --from-node HOST:PORT",
                FILE=tmp_path / "rescued.kv",
                HOST_PORT=cluster.address("node1"),
            )
            assert main(rescue[1:]) == 0

    shown = printed(render_status(status, 200))
    assert not advisers({"status": shown})
    assert "node2 and node3 run with empty data directories" in cluster_headline(status)


@contextmanager
def running(name: str, port: int, directory: Path, *flags: str) -> Iterator[None]:
    """Run a node as a process that the manager does not know."""
    own = f"--node-id={name}", f"--port={port}", f"--data-dir={directory}"
    with subprocess.Popen([sys.executable, SERVER_SCRIPT, *own, *flags]) as process:
        try:
            yield
        finally:
            process.kill()


@provokes(Code.NOT_JOINED)
@pytest.mark.exhaustive
@pytest.mark.cluster
def test_nodes_that_are_waiting_to_bootstrap_are_not_reported_as_down(tmp_path):
    ports = find_free_ports(6)
    addresses = [Address("127.0.0.1", port) for port in ports[:3]]
    flags = f"--join={','.join(map(str, addresses))}", "--bootstrap-expect=3"
    with ExitStack() as stack:
        for at in (0, 1):
            more = *flags, f"--peer-port={ports[3 + at]}"
            stack.enter_context(running(f"node{at}", ports[at], tmp_path / f"node{at}", *more))
        operator = ClusterOperator(addresses[:2])
        eventually(lambda: all(each.role for each in operator.status().nodes), "both answer")
        status = operator.health()

    assert {each.code for each in status.problems} == {Code.NOT_JOINED}
    assert not advisers({"cures": " ".join(each.cure for each in status.problems)})


def test_status_shows_a_node_as_catching_up_while_it_loads_redis_files():
    identity, text = Identity("", "m", "node1"), "this node is loading Redis' data"
    fields = unjoined_fields(identity, text, parse_settings([], {}), 0.0, is_loading=True)
    row = NodeReport("", 6379).with_status_reply(json.loads(json.dumps(fields)))

    status = summarize([row], None, ()).with_flaws(0)

    assert cluster_headline(status) == "Not healthy: node1 is loading Redis' data."
    assert {each.code for each in status.problems} == {Code.CATCHING_UP}


def test_single_node_cluster_is_reported_as_healthy(tmp_path):
    """Without a cluster record, the manager probes the ports of a default three-node cluster."""
    with local_cluster(tmp_path, nodes=1) as cluster:
        manager = ClusterManager(3, cluster.nodes[0].address[1], tmp_path)
        inspect = manager._processes.inspect

        # The ports of node2 and node3 may belong to other tests, so they must not be probed.
        def inspect_first(node):
            is_first = node.node_id == "node1"
            absent = NodeReport(node.node_id, node.port, managed=True, problem="is not running")
            return inspect(node) if is_first else absent

        with patch.object(manager._processes, "inspect", inspect_first):
            status = manager.health()

    assert [each.node_id for each in status.nodes] == ["node1"]
    assert not status.problems


def test_cli_hides_outdated_advice_that_an_older_node_sends():
    """A node sends its own advice with each problem."""
    [sent] = to_json([Problem.of(Code.NODE_DOWN, "node3 does not answer node1", "node3")])

    [problem] = from_json([sent | {"cure": "Start it; if it hangs, kill it first."}])

    assert not advisers({"top": problem.cure})
