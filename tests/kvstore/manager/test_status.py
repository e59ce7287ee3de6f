"""How a cluster's health is assessed and displayed. No node runs."""

import json
import re
from dataclasses import replace
from io import StringIO

import pytest
from rich.console import Console

from cluster_manager import main
from kvstore.health.cluster_checks import ClusterStatus, find_primary, summarize
from kvstore.health.codes import Code
from kvstore.health.problems import Problem, from_json, to_json
from kvstore.health.reports import MemberReport, NodeReport
from kvstore.manager.remote_cluster import ClusterOperator, quorum_risk
from kvstore.manager.status_table import health_summary, render_status
from kvstore.text import manual_links
from raft.transport.peer_auth import explain_outdated_peer

COLUMNS = 80


def healthy(node_id: str, role: str = "SECONDARY", **more) -> NodeReport:
    known = {"term": 3, "commit_index": 10, "applied_index": 10, "cluster_id": "c", **more}
    return NodeReport(node_id, 6379, alive=True, role=role, member_id=f"m-{node_id}", **known)


def troubled(node_id: str, text: str, code: Code = Code.OTHER, **more) -> NodeReport:
    """Return the report of a node that observes one problem of its own."""
    return healthy(node_id, own_problems=(Problem.of(code, text, node_id),), **more)


def down(node_id: str) -> NodeReport:
    return NodeReport(node_id, 6379, problem="is not running")


def status_of(*nodes: NodeReport, voters: int = 3) -> ClusterStatus:
    """Return the status of a cluster whose voters are node1, node2 and so on."""
    primary = find_primary(nodes, "c")
    names = [f"node{number}" for number in range(1, voters + 1)]
    members = [MemberReport(name, f"m-{name}", "127.0.0.1", 6379, voter=True) for name in names]
    return summarize(nodes, primary, members if primary else ())


def partly_healthy(well: int, voters: int) -> ClusterStatus:
    """Return a status in which node1 leads, and only the first ``well`` voters are healthy."""
    names = [f"node{number}" for number in range(2, voters + 1)]
    others = [*map(healthy, names[: well - 1]), *map(down, names[well - 1 :])]
    return status_of(healthy("node1", "PRIMARY"), *others, voters=voters)


def shown(status: ClusterStatus) -> list[str]:
    text = StringIO()
    Console(file=text, width=COLUMNS).print(render_status(status, COLUMNS))
    return text.getvalue().splitlines()


# ---- What more may fail --------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("well", "voters", "text"),
    [
        (1, 1, "1 node tolerates 0 failures"),
        (2, 2, "2 nodes tolerate 0 failures"),
        (3, 3, "3 nodes tolerate 1 failure"),
        (2, 3, "2 of 3 nodes tolerate 0 failures"),
        (1, 3, "1 of 3 nodes tolerates 0 failures"),
        (5, 5, "5 nodes tolerate 2 failures"),
        (4, 5, "4 of 5 nodes tolerate 1 failure"),
    ],
)
def test_status_says_how_many_more_node_failures_are_tolerated(well, voters, text):
    assert partly_healthy(well, voters).tolerance_text == text


@pytest.mark.parametrize(
    ("well", "voters", "leaving", "voters_then", "text"),
    [
        (3, 3, "node1", 3, ""),
        (2, 3, "node1", 3, "it takes 2 of 3 voters, and 1 would be left"),
        (1, 1, "node1", 1, "it takes 1 of 1 voter, and 0 would be left"),
        (3, 3, "node1", 2, ""),
        (2, 3, "node1", 2, "it takes 2 of 2 voters, and 1 would be left"),
        (1, 3, "node1", 3, "no majority of the voters follows a primary"),
        # Two of five voters are not a majority.
        (2, 5, "node1", 5, "no majority of the voters follows a primary"),
        (2, 3, "node3", 2, ""),  # node3 is already down, so the majority does not depend on it.
    ],
)
def test_manager_computes_whether_a_majority_remains_without_a_given_node(
    well, voters, leaving, voters_then, text
):
    """``voters_then`` is the number of voters afterwards: a removal lowers it, a restart does not."""
    assert quorum_risk(partly_healthy(well, voters), leaving, voters=voters_then) == text


# ---- Who counts ----------------------------------------------------------------------------------


def test_status_picks_the_higher_term_when_two_nodes_claim_to_be_primary():
    """node1 was deposed, but does not know it yet."""
    status = status_of(
        healthy("node1", "PRIMARY", term=3),
        healthy("node2", "PRIMARY", term=4, commit_index=15, applied_index=15),
        healthy("node3", term=4),
    )

    assert status.primary == "node2"
    assert status.healthy
    assert status.failures_tolerated == 0
    assert [node.lag for node in status.nodes] == [5, 0, 5]


def test_status_does_not_count_a_node_of_another_cluster_as_a_voter():
    foreign_node = healthy("node3", "PRIMARY", term=9, cluster_id="x")

    status = status_of(healthy("node1", "PRIMARY"), healthy("node2"), foreign_node)

    assert status.primary == "node1"
    assert status.nodes[2].problem == "belongs to another cluster, x"
    assert not status.nodes[2].voter
    assert status.failures_tolerated == 0


def test_lag_is_not_measured_against_a_node_of_another_cluster():
    foreign_node = healthy("node3", "PRIMARY", cluster_id="x", commit_index=99, applied_index=99)

    status = status_of(healthy("node1", "PRIMARY"), healthy("node2"), foreign_node)

    assert status.with_flaws(status.committed).flaws == ("node3 belongs to another cluster, x",)


def test_restarted_node_does_not_count_as_available_until_it_knows_the_primary():
    """The node reads its term from disk, so a current term does not show that it has rejoined."""
    starting = healthy("node3", knows_primary=False)

    status = status_of(healthy("node1", "PRIMARY"), healthy("node2"), starting)

    assert status.tolerance_text == "2 of 3 nodes tolerate 0 failures"


def test_status_still_lists_a_down_voter_as_a_voter():
    assert partly_healthy(2, 3).nodes[2].voter
    assert status_of(healthy("node1"), healthy("node2")).nodes[0].voter is None


# ---- The verdict ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("third", "problem"),
    [
        (troubled("node3", "the disk is full"), "node3 reports: the disk is full"),
        (healthy("node3", applied_index=4), "node3 has applied 4 of 10 entries"),
        (healthy("node3", term=2), "node3 does not follow node1 yet"),
        (healthy("node3", "CANDIDATE"), "node3 does not follow node1 yet"),
        (down("node3"), "node3 is not running"),
    ],
)
def test_status_is_degraded_and_yellow_when_one_node_is_unhealthy(third, problem):
    status = status_of(healthy("node1", "PRIMARY"), healthy("node2"), third).with_flaws(10)

    assert status.healthy
    assert status.flaws == (problem,)
    assert re.match(r"Degraded: .*node3.*\. node1 is primary; ", health_summary(status).plain)
    assert health_summary(status).style == "yellow"
    assert f"{problem}." in shown(status)


def test_status_stays_healthy_when_a_learner_is_unreachable():
    """Learners on application hosts come and go, and must not hold up a rolling restart."""
    trio = (healthy("node1", "PRIMARY"), healthy("node2"), healthy("node3"))
    voters = [
        MemberReport(row.node_id, f"m-{row.node_id}", "127.0.0.1", 6379, True) for row in trio
    ]
    learner = MemberReport("app", "m-app", "10.0.0.9", 6379, voter=False, stays_learner=True)
    silent = NodeReport("app", 6379, host="10.0.0.9", problem="does not answer at 10.0.0.9:6379")

    status = summarize([*trio, silent], trio[0], [*voters, learner]).with_flaws(10)

    assert status.flaws == ()
    assert health_summary(status).plain == "Healthy: node1 is primary; 3 nodes tolerate 1 failure."
    assert "LEARNER_AWAY: If it is permanently gone, remove it " in " ".join(shown(status))
    assert status.unready_reasons(10, ["app"]) == ["app does not answer at 10.0.0.9:6379"]

    locked = replace(
        silent, alive=True, locked=True, problem="refuses access at 10.0.0.9:6379: DENIED"
    )
    status = summarize([*trio, locked], trio[0], [*voters, learner]).with_flaws(10)

    assert not status.degraded
    assert "app is a learner, and refuses access at 10.0.0.9:6379: DENIED." in " ".join(
        shown(status)
    )


@pytest.mark.parametrize(
    ("first", "others", "message", "colour"),
    [
        (healthy("node1", "PRIMARY"), {}, "Healthy: node1 is primary", "green"),
        # The other nodes are in a different term.
        (healthy("node1", "PRIMARY"), {"term": 1}, "Not healthy: ", "red"),
        (healthy("node1", "CANDIDATE"), {}, "Not healthy: ", "red"),
        # The primary itself reports that it has no majority.
        (
            healthy("node1", "PRIMARY", serving=False),
            {},
            "Not healthy: node1 is primary, but can't serve now.",
            "red",
        ),
    ],
)
def test_status_is_green_when_healthy_and_red_without_a_serving_primary(
    first, others, message, colour
):
    status = status_of(first, healthy("node2", **others), healthy("node3", **others)).with_flaws(10)

    assert status.healthy == (colour == "green")
    assert health_summary(status).plain.startswith(message)
    assert health_summary(status).style == colour


@pytest.mark.parametrize(
    ("others", "section"),
    [
        ([healthy("node2"), healthy("node3")], ""),
        ([healthy("node2"), down("node3")], "A node is dead"),
        (
            [healthy("node2"), troubled("node3", "the disk is full")],
            "Messages, and what to do",
        ),
        (
            [troubled("node2", "there are two clusters", Code.TWO_CLUSTERS)],
            "Split brain: two clusters",
        ),
        ([down("node2"), down("node3")], "Lost quorum and disaster recovery"),
    ],
)
def test_status_ends_with_the_troubleshooting_section_for_the_problem(others, section):
    last = shown(status_of(healthy("node1", "PRIMARY"), *others).with_flaws(10))[-1]

    assert last.startswith("What to do: docs/") == bool(section)
    assert section in last


def test_status_suggests_another_endpoint_when_the_only_one_is_dead(capsys, nobody):
    """The other nodes may be healthy, so the output must not suggest that the cluster is lost."""
    where = ["--endpoints", nobody]

    assert main(["--action", "status", *where]) == 1
    assert main(["--action", "failover", "node1", *where]) == 1

    captured = capsys.readouterr()
    assert "Not known: no node answers at the addresses in --endpoints." in captured.out
    assert "Ask another node of the cluster: --endpoints HOST:PORT" in captured.out
    assert "Name another node of the cluster" in captured.err


def test_status_does_not_report_a_lost_majority_for_an_unjoined_node():
    """The cluster that the node wants to join may be healthy."""
    new = troubled(
        "node4", "waiting to join: node1 does not answer", role="LEARNER", cluster_id=None
    )
    status = status_of(new).with_flaws(0)

    assert status.unready_reasons(0) == ["no node that answers has joined a cluster yet"]
    assert status.flaws == ("node4 reports: waiting to join: node1 does not answer",)
    assert shown(status)[-2:] == [
        "Not healthy: no node that answers has joined a cluster yet.",
        'What to do: docs/TROUBLESHOOTING.md ("A new node does not join")',
    ]


def test_health_check_warns_if_the_primary_has_not_contacted_every_voter_yet():
    """Stopping another node at this moment could break the quorum."""
    primary = healthy("node1", "PRIMARY", tolerates=0)

    status = status_of(primary, healthy("node2"), healthy("node3")).with_flaws(10)

    assert status.flaws == ("node1 has not reached every voter yet",)


@pytest.mark.parametrize("argv", [("status", "--wait"), ("failover", "node1")])
def test_subcommands_that_need_a_primary_keep_polling_until_it_is_available(
    argv, monkeypatch, capsys, nobody
):
    """Failing during a brief election would abort an upgrade script halfway."""
    others = healthy("node2"), healthy("node3")
    looks = [
        status_of(healthy("node1"), *others),
        status_of(healthy("node1", "PRIMARY", serving=False), *others),
        status_of(healthy("node1", "PRIMARY"), *others),
    ]
    monkeypatch.setattr(
        ClusterOperator, "status", lambda _: looks.pop(0) if len(looks) > 1 else looks[0]
    )

    assert main(["--action", *argv, "--endpoints", nobody]) == 0
    assert "node1 is" in capsys.readouterr().out


def reporting(node_id: str, *problems: Problem, role: str = "SECONDARY") -> NodeReport:
    return healthy(node_id, role, own_problems=problems)


def test_identical_problems_from_several_nodes_are_reported_only_once():
    def full(name: str, since: int) -> Problem:
        return replace(Problem.of(Code.MEMORY_FULL, "it is full", name), since=since)

    low = Problem.of(Code.DISK_LOW, "little is left", "node1")
    nodes = (
        reporting("node1", low, full("node1", 9), role="PRIMARY"),
        reporting("node2", full("node2", 5)),
    )

    status = status_of(*nodes, healthy("node3")).with_flaws(10)

    assert status.flaws == ("node1, node2 report: it is full", "node1 reports: little is left")
    assert status.problems[0].since == 5
    assert health_summary(status).plain.startswith(
        "Degraded: writes are refused, because the memory is full. node1 is primary;"
    )


def test_status_does_not_report_a_lost_majority_for_one_partitioned_node():
    lost = Problem.of(Code.NO_MAJORITY, "no majority can be reached", "node3")
    gone = Problem.of(Code.NODE_DOWN, "node1 does not answer node3", "node1")
    nodes = healthy("node1", "PRIMARY"), healthy("node2"), reporting("node3", lost, gone)

    status = status_of(*nodes).with_flaws(10)

    assert [each.code for each in status.problems] == [Code.NOT_SERVING]


def test_status_gives_the_upgrade_step_for_a_node_below_level_11():
    nodes = healthy("node1", "PRIMARY"), healthy("node2"), healthy("node3", version="0.9.0")

    [problem] = status_of(*nodes).with_flaws(10).problems

    assert problem.nodes == ("node3",)
    assert "Stop all nodes, and start them with this release" in problem.text


def test_refused_login_is_not_taken_for_a_lost_majority():
    locked = [
        NodeReport(f"node{n}", 6379, alive=True, locked=True, problem="refuses access: WRONGPASS")
        for n in (1, 2, 3)
    ]

    status = status_of(*locked).with_flaws(0)

    assert {each.code for each in status.problems} == {Code.LOGIN_REFUSED}
    assert quorum_risk(status, "node1", voters=3) == "the nodes answer, but refuse access"
    assert manual_links.LOGIN_SECTION in shown(status)[-1]


def test_expired_certificate_is_not_taken_for_a_refused_login():
    why = "refuses access: its TLS certificate is refused: certificate has expired"

    status = status_of(NodeReport("node1", 6379, alive=True, locked=True, problem=why)).with_flaws(
        0
    )

    assert {each.code for each in status.problems} == {Code.CERTIFICATE}
    assert health_summary(status).plain.startswith("Not known: ")


def test_status_shows_an_unknown_problem_code_of_a_newer_version():
    newer = Problem("FROM_THE_FUTURE", "critical", ("node3",), "it is odd", "Wait.", "Oddities")
    third = reporting("node3", *from_json(json.loads(json.dumps(to_json([newer])))))

    status = status_of(healthy("node1", "PRIMARY"), healthy("node2"), third).with_flaws(10)

    assert health_summary(status).plain.startswith("Degraded: node3 reports: it is odd. ")


# ---- Columns and remarks -------------------------------------------------------------------------


def test_status_table_fits_80_columns_with_long_names_and_numbers():
    """Long names are shortened in the middle, because most names differ at the end."""
    figures = {
        "host": "192.168.100.101",
        "pid": 4194303,
        "commit_index": 123_456_789_012,
        "applied_index": 123_456_000_000,
        "term": 12_345,
        "keys": 98_765_432,
        "memory_bytes": 12 * 1024**3,
        "cpu_percent": 123.4,
        "uptime_seconds": 9e6,
    }
    status = status_of(healthy("node1", "PRIMARY", **figures), healthy("node2"), healthy("node3"))
    long = [
        replace(row, node_id=f"kv-production-eu-west-{number}")
        for number, row in enumerate(status.nodes, 11)
    ]

    lines = shown(replace(status, nodes=tuple(long), primary=long[0].node_id))

    assert max(map(len, lines)) <= COLUMNS
    ends = [line.split()[0][-2:] for line in lines[1:4]]
    assert ends == ["11", "12", "13"]
    assert lines[1].split()[1:] == [
        *("PRIMARY", "12345", "123.5G", "123.5G", "789012", "98.77M", "4194303", "12288M", "123%"),
        "104d4h",
    ]


def test_status_lists_each_nodes_version_during_an_upgrade():
    """Mixed versions are normal during a rolling upgrade, so the cluster is not degraded."""
    old, new = {"version": "0.14.0"}, {"version": "0.15.0"}
    nodes = healthy("node1", "PRIMARY", **new), healthy("node2", **old), healthy("node3", **old)

    status = status_of(*nodes).with_flaws(10)

    assert not status.degraded
    assert "Different versions run: 0.14.0 on node2, node3; 0.15.0 on node1." in shown(status)


def test_status_shows_settings_that_were_changed_at_runtime():
    """This tells an operator why changing a flag had no effect."""
    primary = healthy("node1", "PRIMARY", config_set={"maxmemory": "2gb", "timeout": "60"})

    text = " ".join(shown(status_of(primary, healthy("node2"), healthy("node3"))))

    assert (
        "CONFIG SET applies to all nodes, and overrides flags: maxmemory=2gb, timeout=60." in text
    )


def test_status_table_shows_the_progress_of_a_snapshot_transfer():
    status = partly_healthy(3, 3)
    loading = replace(status.nodes[2], installing=0.42)

    assert "loads 42%" in "".join(shown(replace(status, nodes=(*status.nodes[:2], loading))))


def test_status_table_shows_the_progress_of_a_loading_node():
    status = partly_healthy(3, 3)
    loading = replace(status.nodes[2], loading=0.43)

    assert "loading 43%" in "".join(shown(replace(status, nodes=(*status.nodes[:2], loading))))


def test_node_is_not_reported_as_lagging_for_missing_only_the_newest_writes():
    """Under load, a secondary always lacks the very latest entries."""
    status = status_of(healthy("node1", "PRIMARY"), healthy("node2", applied_index=9), voters=2)

    assert status.has_lagging_node(10)
    assert not status.has_lagging_node(9)
    assert status.with_flaws(9).flaws == ()


def test_health_check_polls_again_if_the_primary_seems_to_lag_behind_a_follower(monkeypatch):
    """The nodes are queried at different moments, so a follower may know a later commit index."""
    polls = (
        status_of(
            healthy("node1", "PRIMARY", commit_index=index, applied_index=index),
            healthy("node2"),
            voters=2,
        )
        for index in (9, 10)
    )
    monkeypatch.setattr(ClusterOperator, "status", lambda _: next(polls))

    status = ClusterOperator(clock=lambda: 0.0).health()

    assert (status.node("node1").applied_index, status.flaws) == (10, ())


# ---- Text of others ------------------------------------------------------------------------------


def test_status_table_escapes_markup_and_control_characters_from_nodes():
    odd = troubled("[/b]:smile:\x1b[2J", "[red]\x9b\u202e\rfull")

    text = "\n".join(shown(status_of(healthy("node1", "PRIMARY"), odd).with_flaws(10)))

    assert "\n" + r"[/b]:smile:\u001b[2J " in text
    assert r"reports: [red]\u009b\u202e\rfull." in text
    assert text.replace("\n", "").isprintable()


def test_error_messages_escape_control_characters_in_file_names(capsys):
    assert main(["--action", "verify", "a\x1b]0;b\x07"]) == 1
    with pytest.raises(SystemExit):
        main(["--action", "verify", "a", "b\x1b"])

    output = capsys.readouterr().err
    assert r"a\u001b]0;b\u0007 is not a file" in output and r"argument 'b\x1b'" in output


# ---- Every node's view ---------------------------------------------------------------------------


def test_cluster_has_no_fault_tolerance_if_its_two_secondaries_cannot_reach_each_other():
    """The primary reaches both secondaries. node2's reply has only the required fields."""
    links = [{"node_id": "node1", "link": "up"}, {"node_id": "node3", "link": "timed out"}]
    second = NodeReport("node2", 6379).with_status_reply(
        {"node_id": "node2", "member_id": "m-node2", "cluster_id": "c", "role": "SECONDARY"}
        | dict.fromkeys(("term", "voters", "keys", "uptime_seconds"), 3)
        | {"commit_index": 10, "applied_index": 10, "failures_tolerated": 0, "members": links}
    )

    status = status_of(healthy("node1", "PRIMARY", tolerates=1), second, healthy("node3"))

    assert status.failures_tolerated == 0
    assert status.unready_reasons(10) == ["node2 can't reach node3: timed out"]
    assert status.unready_reasons(10, ["node3"]) == status.unready_reasons(10)
    assert status.with_flaws(10).degraded
    assert "node2 and node3 can't reach each other" in quorum_risk(status, "node1", voters=3)
    assert quorum_risk(status, "node3", voters=3) == ""


def test_reported_fault_tolerance_ignores_a_node_with_an_outdated_member_list():
    behind = healthy("node2", voters=4, tolerates=0)

    assert status_of(healthy("node1", "PRIMARY"), behind, healthy("node3")).failures_tolerated == 1


@pytest.mark.parametrize(
    ("third", "reason", "tolerated"),
    [
        (healthy("node3", disk="stuck"), "node3 can't write to its disk", 0),
        (healthy("node3", unready_reason="catching up"), "node3 is not ready: catching up", 1),
    ],
)
def test_cluster_is_not_ready_while_any_node_says_that_it_is_not_ready(third, reason, tolerated):
    status = status_of(healthy("node1", "PRIMARY"), healthy("node2"), third)

    assert (status.unready_reasons(10), status.failures_tolerated) == ([reason], tolerated)


OVERLOADED = NodeReport("node1", 6379, overloaded=True, problem="does not answer")


@pytest.mark.parametrize(
    ("first", "second", "message", "section"),
    [
        (
            OVERLOADED,
            {"primary": "node1"},
            "Not known: node2 follows node1",
            manual_links.troubleshooting(manual_links.NETWORK_SECTION),
        ),
        (
            OVERLOADED,
            {},
            "Not healthy: ",
            manual_links.troubleshooting(manual_links.NETWORK_SECTION),
        ),
        (
            down("node1"),
            {"primary": "node1"},
            "Not healthy: ",
            manual_links.troubleshooting(manual_links.NETWORK_SECTION),
        ),
        (
            healthy("node1", "CANDIDATE"),
            {},
            "Not healthy: ",
            manual_links.troubleshooting(manual_links.NETWORK_SECTION),
        ),
        (down("node1"), {}, "Not healthy: ", manual_links.LOST_QUORUM),
        (healthy("node1", cluster_id=None), {}, "Not healthy: ", manual_links.LOST_QUORUM),
    ],
)
def test_disaster_recovery_is_advised_only_if_the_majority_is_gone(first, second, message, section):
    status = status_of(first, healthy("node2", voters=3, **second), down("node3"))

    assert health_summary(status).plain.startswith(message)
    assert shown(status)[-1] == f"What to do: {section}"


def test_status_gives_only_one_step_if_a_node_was_upgraded_beside_too_old_ones():
    refusal = explain_outdated_peer("node1", "0.9.0", "0.15.0")
    lonely = Problem.of(Code.NO_MAJORITY, f"no leader is known ({refusal})", "node3")
    status = status_of(
        healthy("node1", "PRIMARY", version="0.9.0", unreachable={"node3": refusal}),
        healthy("node2", version="0.9.0"),
        healthy("node3", "CANDIDATE", version="0.15.0", own_problems=(lonely,)),
    )

    problems = status.with_flaws(status.committed).problems

    assert [each.code for each in problems] == [Code.NOT_SERVING, Code.OTHER]
    assert all("stop all nodes" in each.text.lower() for each in problems)
    assert {each.cure for each in (lonely, *problems)} == {Code.OTHER.cure}
    assert from_json(to_json([lonely])) == (lonely,)
