"""`kv-cluster top` names the cause while real nodes have a slow disk, a slow link or a bad client."""

import json
from contextlib import closing

import pytest

import cluster_manager
from tests.cluster.chaos.classes import TROUBLED_SERVER
from tests.cluster.chaos.links import LinkConditions, Network
from tests.cluster.chaos.stage import ChaosCluster, Stage
from tests.simulated.whole_system.cluster import Cluster
from tests.simulated.whole_system.kernel.network import network as simulated_network
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401
from tests.support.processes.cluster import ENDLESS_TIMERS, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SEED = 7
# Runs for a few tenths of a second. It counts, because the clock is frozen during a script.
LONG_SCRIPT = "for _ = 1, 2e8 do end return redis.call('SET', KEYS[1], 'done')"


@pytest.fixture(scope="module")
def shared_stage():
    with closing(Network(SEED)) as network:
        options = {"nodes": 3, "server_script": TROUBLED_SERVER, "timers": ENDLESS_TIMERS}
        # Without fsync, this machine's real disk can't be reported as the slow one.
        flags = "--early-failover=no", "--fsync=no"
        with closing(ChaosCluster(network, *flags, **options)) as cluster:
            cluster.heal()
            yield Stage(cluster, network, SEED, until=0.0)


@pytest.fixture
def stage(shared_stage):
    shared_stage.network.heal()
    forget(shared_stage.cluster)
    return shared_stage


def forget(cluster):
    with cluster.resp("node1") as operator:
        operator.ask("CONFIG", "RESETSTAT")
        operator.ask("SLOWLOG", "RESET")


def top(cluster, node_id):
    with cluster.resp(node_id) as operator:
        return json.loads(operator.ask("TOP"))


def await_cause(cluster, wanted, act, phase=None):
    """Repeat ``act`` until TOP on every node reports a cause that ``wanted`` accepts.

    If ``phase`` is given, it must be the slowest phase of writes. Retries are needed because other
    load on the machine may be reported for a while.
    """
    reports = []

    def is_named():
        forget(cluster)
        act()
        reports[:] = [top(cluster, node_id) for node_id in cluster.node_ids]
        if phase and not all(each["writes"] and longest_phase(each) == phase for each in reports):
            return None
        return all(wanted(report["cause"] or {"text": ""}) for report in reports) or None

    eventually(is_named, "the cause is named", explain=lambda: json.dumps(reports))
    return reports[0]


def starting(text):
    return lambda cause: cause["text"].startswith(text)


def sender(cluster, node_id, *command):
    def send():
        with cluster.resp(node_id) as client:
            client.ask(*command)

    return send


def longest_phase(report):
    return max(("queue", "disk", "majority", "apply"), key=lambda p: report["writes"][f"{p}_ms"])


def test_activity_report_identifies_the_node_with_a_slow_disk(stage):
    cluster = stage.cluster
    victim = cluster.secondaries()[0]
    write = sender(cluster, cluster.primary(), "SET", "k", "v")

    with cluster.disk_is("slow", victim):
        report = await_cause(cluster, starting(f"{victim}'s disk takes"), write)

    assert report["cause"]["section"] == "A slow disk"
    assert next(node for node in report["nodes"] if node["node_id"] == victim)["sync_ms"] >= 20


@pytest.mark.parametrize("through", ["primary", "secondary"])
def test_activity_report_blames_the_network_when_links_are_slow(stage, through):
    cluster = stage.cluster
    primary = cluster.primary()
    links = stage.both_ways([primary], cluster.node_ids)
    stage.set_conditions("distant", links, LinkConditions(delay_s=0.1))
    origin = primary if through == "primary" else cluster.others(primary)[0]
    write = sender(cluster, origin, "SET", "k", "v")

    report = await_cause(cluster, starting("A round trip between"), write, "majority")

    assert primary in report["cause"]["text"]
    assert report["cause"]["section"] == "A slow network"


@simulated
def test_activity_report_shows_no_bottleneck_once_the_cluster_is_fast_again():
    """This test is simulated, because on a busy real machine something is always slow."""
    cluster = Cluster.found()
    primary, slow = cluster.primary(), cluster.secondaries()[0]

    def reports():
        primary.call("CONFIG", "RESETSTAT")
        for _ in range(10):
            primary.call("SET", "k", "v")
        return [json.loads(node.call("TOP")) for node in cluster.nodes]

    usual_s, slow.disk.sync_s = slow.disk.sync_s, 0.05
    simulated_network.extra_delay_s[slow.machine] = 0.03
    eventually(lambda: all(each["cause"] for each in reports()), "a cause is named")
    slow.disk.sync_s = usual_s
    simulated_network.extra_delay_s.clear()

    eventually(lambda: not any(each["cause"] for each in reports()), "no cause is named")
    assert [node["node_id"] for node in reports()[0]["nodes"]] == ["node1", "node2", "node3"]


def test_activity_report_identifies_a_slow_script(stage, capsys):
    cluster = stage.cluster
    secondary = cluster.secondaries()[0]

    def run():
        """Run the script second in a transaction. The report must not blame the first command."""
        with cluster.resp(secondary) as client:
            client.ask("MULTI")
            client.ask("SET", "first", "1")
            client.ask("EVAL", LONG_SCRIPT, "1", "report\x1b[2J")
            client.ask("EXEC")

    report = await_cause(
        cluster, starting("A script (EVAL on report\x1b[2J) ran for"), run, "queue"
    )

    assert report["commands"][0]["name"] == "EVAL"
    assert report["slow_log"][0]["duration_ms"] >= 100
    assert report["slow_log"][0]["client"]
    assert cluster_manager.main(["top", "--endpoints", str(cluster.address(secondary))]) == 0
    shown = capsys.readouterr().out
    assert "report\\u001b[2J" in shown
    assert "\x1b" not in shown
    assert max(map(len, shown.splitlines())) <= 80


def test_activity_report_shows_which_key_caused_a_huge_reply(stage):
    cluster = stage.cluster
    sender(cluster, cluster.primary(), "SET", "piece", "x" * (1 << 20))()
    read = sender(cluster, cluster.secondaries()[0], "MGET", *["piece"] * 40)

    report = await_cause(cluster, starting("MGET piece returned 40 MiB"), read)

    assert report["cause"]["section"] == "A large reply"


def test_activity_report_lists_a_dead_node_as_missing(stage):
    cluster = stage.cluster
    primary, victim = cluster.primary(), cluster.secondaries()[0]
    cluster.kill(victim)

    with cluster.resp(primary) as operator:
        assert json.loads(operator.ask("MEMORY", "OVERVIEW"))["uncounted_nodes"] == [victim]
    assert top(cluster, primary)["missing_nodes"] == {victim: "does not answer"}
    cluster.heal()


def test_activity_report_lists_a_hung_node_as_missing(stage):
    cluster = stage.cluster
    victim = cluster.secondaries()[0]
    cluster.suspend(victim)
    try:
        report = top(cluster, cluster.primary(cluster.others(victim)))
        assert report["missing_nodes"] == {victim: "does not answer"}
    finally:
        cluster.resume(victim)
