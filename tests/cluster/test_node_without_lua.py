"""A node without Lua is reported in the status, and hands over when it gets a script."""

import json
import threading
import time
from unittest.mock import patch

import pytest

from kvstore.node.peers.announcer import Announcer
from kvstore.node.watchdog import dependency_checks
from tests.simulated.whole_system.cluster import PROXY_ADDRESS, Cluster, Node, eventually
from tests.simulated.whole_system.connections import NO_LOGIN, Connection, Error
from tests.simulated.whole_system.kernel.processes import own_program
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401

pytestmark = pytest.mark.proof

INCREMENT = "EVAL", "return redis.call('INCR', KEYS[1])", 1, "jobs"


def set_lua(node: Node, has_lua: bool) -> None:
    node.machine.has_lua = has_lua
    node.restart()
    node.cluster.await_ready()


def list_problems(node: Node) -> list[tuple[str, list[str]]]:
    return [(each["code"], each["nodes"]) for each in node.status()["problems"]]


def is_primary(node: Node) -> bool:
    return node.status()["role"] == "PRIMARY"


def force_election_of(bare: Node, other: Node) -> None:
    """Make ``bare`` win an election: give it a longer log than ``other``, and kill the primary."""
    primary = bare.cluster.primary()
    other.stop()
    primary.call("SET", "newer", 1)
    primary.kill()
    other.start()


@simulated
def test_node_without_lua_is_named_from_the_moment_that_it_is_ready() -> None:
    cluster = Cluster.found()
    bare = cluster.secondaries()[0]

    set_lua(bare, False)

    assert "it can't run scripts without Lua" in bare.log()
    status = json.loads(cluster.run_tool("status", "--json").output)
    assert status["headline"].startswith(f"Degraded: Lua is missing on {bare.name}.")
    for node in cluster.nodes:
        expected = [("LUA_MISSING", [bare.name])]
        eventually(lambda n=node, e=expected: list_problems(n) == e, f"{node} names it")
    assert bare.call(*INCREMENT) == 1

    set_lua(bare, True)
    eventually(lambda: not any(map(list_problems, cluster.nodes)), "the problem has ended")


@pytest.mark.parametrize(
    "requests",
    [
        [INCREMENT],
        [INCREMENT] * 3,
        [["MULTI"], INCREMENT, ["EXEC"]],
        [["SCRIPT", "LOAD", "return"]],
    ],
    ids=["alone", "pipelined", "MULTI", "SCRIPT LOAD"],
)
@pytest.mark.parametrize("at", ["bare", "other"])
@simulated
def test_scripts_wait_while_an_elected_node_without_lua_hands_over(requests, at) -> None:
    cluster = Cluster.found()
    bare, other = cluster.secondaries()
    set_lua(bare, False)
    replies, is_running = [], True

    def send() -> None:
        with {"bare": bare, "other": other}[at].connect() as client:
            while is_running:
                replies.extend(client.pipeline(requests))

    force_election_of(bare, other)
    other.await_log("serving clients")
    (thread := threading.Thread(target=send, daemon=True)).start()
    eventually(lambda: cluster.find_primary() is other, "the node with Lua leads")
    time.sleep(0.5)
    is_running = False
    thread.join()

    assert "it has a higher priority" in bare.log()
    assert replies
    assert not [each for each in replies if isinstance(each, Error)]
    counted = [each for each in replies if isinstance(each, int | list)]
    assert int(other.call("GET", "jobs") or 0) == len(counted)


@simulated
def test_node_without_lua_leads_while_no_other_can_and_says_why_scripts_fail() -> None:
    cluster = Cluster.found()
    first, bare = cluster.primary(), cluster.secondaries()
    for node in bare:
        set_lua(node, False)

    # A frozen proxy slows the shutdown, because the node waits for it to move its subscriber.
    proxy = cluster.start_proxy(own_program().machine, endpoints=f"{first.host}:{first.port}")
    client = eventually(lambda: Connection(PROXY_ADDRESS, NO_LOGIN, 5), "the proxy listens")
    client.call("SUBSCRIBE", "news")
    proxy.freeze()

    (stopping := threading.Thread(target=first.stop, daemon=True)).start()

    primary = eventually(lambda: next(filter(is_primary, bare), None), "it has handed over")
    assert primary.call("SET", "k", "v") == "OK"
    for node in bare:
        assert f"{primary.name} is the primary, but it can't run scripts" in node.call(*INCREMENT)
    stopping.join()
    assert ("SCRIPTS_REFUSED", [primary.name]) in list_problems(primary)
    assert not any("higher priority" in node.log() for node in bare), "none has handed back"

    first.start()
    eventually(lambda: cluster.find_primary() is first, "the node with Lua leads")
    assert primary.call(*INCREMENT) == 1
    eventually(lambda: {code for code, _ in list_problems(first)} == {"LUA_MISSING"}, "it fades")


@simulated
def test_failover_never_chooses_a_node_without_lua() -> None:
    cluster = Cluster.found()
    first, (bare, other) = cluster.primary(), cluster.secondaries()
    set_lua(bare, False)
    time.sleep(2)

    refusal = cluster.run_tool("failover", bare.name)
    assert (refusal.status, cluster.primary()) == (1, first)
    assert f"{bare.name} lacks Lua" in refusal.output
    for successor in other, first:
        assert cluster.run_tool("failover").status == 0
        assert cluster.primary() is successor
    assert "higher priority" not in bare.log()


@pytest.mark.parametrize("has_run_script", [False, True])
@simulated
def test_primary_without_lua_stays_until_it_gets_a_script(has_run_script) -> None:
    cluster = Cluster.found()
    first, bare = cluster.primary(), cluster.secondaries()
    for node in bare:
        set_lua(node, False)

    def replace_first() -> Node:
        first.kill()
        eventually(lambda: cluster.find_primary() in bare, "a node without Lua leads")
        first.start()
        cluster.await_ready()
        time.sleep(2)  # The node is ready a moment before the primary knows that it could lead.
        return cluster.primary()

    if has_run_script:
        first.call("SCRIPT", "LOAD", "return 1")
    primary = replace_first()
    # Go on until a node leads that has handed over for a script in an earlier term.
    while has_run_script and "higher priority" not in primary.log():
        assert primary.call("EVAL", "return redis.call('DEL', 'k')", 0) == 0
        assert "higher priority" in primary.log()
        primary = replace_first()
    time.sleep(30)

    assert cluster.primary() is primary is not first
    assert primary.call(*INCREMENT) == 1
    assert cluster.primary() is first


@simulated
def test_only_node_with_lua_may_fail_over_unless_it_runs_scripts() -> None:
    cluster = Cluster.found()
    first = cluster.primary()
    for node in cluster.secondaries():
        set_lua(node, False)
    time.sleep(2)

    assert cluster.run_tool("failover").status == 0
    assert cluster.primary() is not first

    assert first.call(*INCREMENT) == 1
    assert "lacks Lua" in cluster.run_tool("failover").output


@simulated
def test_cluster_without_lua_stays_healthy_and_keeps_its_primary() -> None:
    cluster = Cluster()
    for _ in range(3):
        cluster.add_node("--bootstrap-expect=3").machine.has_lua = False
    for node in cluster.nodes:
        node.start()
    cluster.await_ready()
    term = cluster.primary().status()["term"]

    time.sleep(30)

    assert not any(map(list_problems, cluster.nodes))
    assert "Healthy: " in cluster.run_tool("status").output
    assert cluster.primary().status()["term"] == term
    assert cluster.run_tool("failover", cluster.secondaries()[0].name).status == 0


@simulated
def test_cluster_with_loaded_scripts_is_not_healthy_once_its_last_node_has_lost_lua() -> None:
    cluster = Cluster.found()
    cluster.primary().call("SCRIPT", "LOAD", "return 1")

    for node in cluster.nodes:
        set_lua(node, False)

    assert "Lua is missing on node1, node2 and node3" in cluster.run_tool("status").output


@simulated
def test_lua_that_a_running_primary_has_lost_is_noticed_at_the_first_script() -> None:
    """No installed file changes here, as when a system library has been removed."""
    cluster = Cluster.found()
    first = cluster.primary()
    first.machine.has_lua = False

    assert isinstance(first.call(*INCREMENT), Error)

    eventually(lambda: cluster.find_primary() not in (None, first), "it has handed over", 5)
    assert first.call(*INCREMENT) == 1


@simulated
def test_only_node_with_lua_can_be_removed() -> None:
    cluster = Cluster.found()
    first = cluster.primary()
    for node in cluster.secondaries():
        set_lua(node, False)

    removal = cluster.run_tool("remove", first.name)

    assert removal.status == 0
    assert f"Only {first.name} has Lua" in removal.output
    eventually(lambda: cluster.find_primary() not in (None, first), "another node leads")


@simulated
def test_lack_is_forgotten_when_the_node_comes_back_and_says_nothing() -> None:
    """A node that was rolled back to level 11 may not report whether it has Lua."""
    cluster = Cluster.found()
    first, node = cluster.primary(), cluster.secondaries()[0]
    set_lua(node, False)
    eventually(lambda: list_problems(first), "the primary knows of the lack")

    with patch.object(Announcer, "announce"):
        set_lua(node, True)
        time.sleep(2)

        assert not isinstance(first.call("FAILOVER", "TO", node.name), Error)


@simulated
def test_primary_that_loses_lua_leads_until_its_running_worker_dies() -> None:
    cluster = Cluster.found()
    first = cluster.primary()
    assert first.call(*INCREMENT) == 1
    first.machine.has_lua = False

    with patch.object(dependency_checks, "_read_installation_stamp", return_value=["changed"]):
        eventually(lambda: list_problems(first) == [("LUA_MISSING", [first.name])], "it is named")
        assert (first.call(*INCREMENT), cluster.primary()) == (2, first)

        for process in [each for each in first.machine.processes if each.parent]:
            process.kill()

        assert first.call(*INCREMENT) == 3
        assert cluster.primary() is not first
