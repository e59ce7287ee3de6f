"""The problems that a node derives from its own state and its peers' reports. No node runs."""

from dataclasses import replace

import pytest

from kvstore.health.cluster_checks import ClusterStatus
from kvstore.health.codes import Code
from kvstore.health.node_checks import NodeFacts, node_problems
from kvstore.health.problems import Problem
from kvstore.health.reports import NodeReport
from kvstore.node.peers.health_monitor import PeerReport
from kvstore.node.service.health_report import HealthReport, health_report
from kvstore.text import manual_links
from raft.status import Alarm, AlarmKind
from tests.kvstore.node.server_commands.test_advertised_master import as_learner, member, status_of
from tests.support.in_process.prompt_node import client_of

# The status of node2, a healthy secondary in a cluster that node1 leads.
READY = replace(status_of(me=2), is_voter=True, has_caught_up=True, voters=3, failures_tolerated=1)
OUTAGE = replace(READY, is_serving=False, alarms=(Alarm(AlarmKind.NOT_SERVING, "why"),))


def with_third(third):
    return NodeFacts(replace(READY, members=(*READY.members[:2], third)))


@pytest.mark.parametrize(
    ("facts", "code"),
    [
        (NodeFacts(READY), None),
        (NodeFacts(OUTAGE), Code.NOT_SERVING),
        (NodeFacts(replace(OUTAGE, is_stranded=True)), Code.STRANDED),
        (NodeFacts(replace(OUTAGE, alarms=(Alarm(AlarmKind.HALTED, "why"),))), Code.HALTED),
        (NodeFacts(replace(READY, has_caught_up=False)), Code.CATCHING_UP),
        (NodeFacts(replace(READY, cut_links=(("node1", "node3"),))), Code.LINK_CUT),
        (NodeFacts(replace(READY, left_behind=("node3",))), Code.CANT_CATCH_UP),
        (NodeFacts(READY, moved_to="10.0.0.9:6379"), Code.KEYS_MOVED),
        (NodeFacts(READY, data_bytes=79, data_bytes_max=100, was_memory_full=True), None),
        (NodeFacts(READY, data_bytes=99, data_bytes_max=100), Code.MEMORY_LOW),
        (
            NodeFacts(READY, data_bytes=99, data_bytes_max=100, was_memory_full=True),
            Code.MEMORY_FULL,
        ),
        (with_third(replace(member(3), is_slow=True)), Code.NODE_SLOW),
        (with_third(replace(member(3), is_behind=True, match_index=1, lag=5)), Code.CATCHING_UP),
        (with_third(replace(member(3), silent_s=2.5)), None),
        (with_third(replace(member(3), silent_s=3.5)), Code.NODE_DOWN),
        # Right after an election, the new leader's match index for a follower is still 0.
        (with_third(replace(member(3), is_behind=True, match_index=0, silent_s=0.1)), None),
        (
            with_third(replace(member(3), is_behind=True, match_index=0, silent_s=1.5)),
            Code.NODE_DOWN,
        ),
        (with_third(replace(as_learner(member(3)), link="timed out")), Code.LEARNER_AWAY),
    ],
)
def test_node_status_maps_to_the_expected_problem_code(facts, code):
    assert [each.code for each in node_problems(facts)] == [code] * bool(code)


@pytest.mark.parametrize(
    ("role", "cluster_id", "advice"),
    [
        (None, None, ": start node1"),
        ("secondary", None, ": start node1 with its old data directory. It runs with an empty one"),
        (
            "secondary",
            "c",
            ": start node1. But node1 runs: check the network between it and the other nodes",
        ),
    ],
)
def test_status_advises_starting_a_node_only_if_it_is_not_already_running(role, cluster_id, advice):
    lack = "node2 lacks writes that the witness no longer has in its log"
    trouble = f"{lack}: start node1. See {manual_links.STRANDED}"
    nodes = (
        NodeReport("node1", 1, role=role, cluster_id=cluster_id),
        NodeReport(
            "node2",
            2,
            role="secondary",
            cluster_id="c",
            trouble=trouble,
            unreachable={"node1": "refused"},
            own_problems=(Problem.of(Code.STRANDED, trouble, "node2"),),
        ),
    )

    assert ClusterStatus(False, None, 0, "c", nodes, ()).stranded_reason == lack + advice


def hearing(name, *problems):
    return HealthReport(READY, [], {name: PeerReport(problems, 0, 0.0)})


def test_partitioned_follower_does_not_report_other_nodes_as_down():
    lost = Problem.of(Code.NO_MAJORITY, "no majority can be reached", "node3")

    report = hearing("node3", lost, Problem.of(Code.NODE_DOWN, "no answer", "node1"))

    assert [(each.code, each.nodes) for each in report.problems] == [("NOT_SERVING", ("node3",))]
    assert report.headline.startswith("Degraded: node3 can't serve requests now. ")


def test_node_is_not_healthy_once_its_primary_has_lost_the_majority():
    report = hearing("node1", Problem.of(Code.NO_MAJORITY, "no majority answers", "node1"))

    assert report.headline == "Not healthy: node1 can't reach a majority of the voters."


def test_status_reports_lower_fault_tolerance_while_a_member_is_unresponsive():
    report = HealthReport(READY, node_problems(with_third(replace(member(3), silent_s=4))), {})

    assert report.headline.endswith("2 of 3 nodes tolerate 0 failures.")


@pytest.mark.parametrize(("ttl_s", "codes"), [(None, [Code.MEMORY_LOW]), (999, [])])
def test_warning_about_low_memory_ignores_keys_that_can_be_evicted(
    server, node, clock, ttl_s, codes
):
    with client_of(server) as client:
        client.config_set("maxmemory", 100_000, "maxmemory-policy", "volatile-lru")
        client.set("page", "x", ex=999)
        client.set("large", bytes(90_000), ex=ttl_s)
    server.service.memory.cron()

    problems = health_report(server.service, node.status()).own

    assert [each.code for each in problems if "MEMORY" in each.code] == codes


def test_status_explains_that_a_node_of_the_old_cluster_is_blocking_a_restore():
    old = NodeReport("c", 3, role="SECONDARY", cluster_id="old", voters=3, serving=False)
    old = replace(old, alive=True, unreachable={"a": "refused", "b": "refused"})
    waiting = NodeReport("a", 1, role="SECONDARY", alive=True, restore_waits_for="h:3")
    nodes = waiting, replace(waiting, node_id="b"), old

    (problem,) = ClusterStatus(False, None, 0, None, nodes, ()).with_flaws(0).problems

    assert problem.text == "a and b can't restore the backup while h:3 has the old cluster"
    assert problem.cure.startswith("Stop the node with the old cluster")
