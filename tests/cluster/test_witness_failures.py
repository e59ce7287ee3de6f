"""A simulated cluster of two data nodes and a witness survives the loss of any one node."""

import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.redis import Redis
from tests.simulated.whole_system.cluster import WAIT_S, Cluster, Node, eventually
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.simulated import simulated, simulated_fixture, simulator  # noqa: F401
from tests.support.processes.cluster import SHORT_TIMERS

pytestmark = pytest.mark.proof

MISSED_ENTRIES = 20  # Far fewer than the witness's log can hold.


def connect(cluster: Cluster) -> Redis:
    return Redis.from_url(f"redis://{cluster.endpoints}", failover_timeout=WAIT_S)


@simulated_fixture
def cluster() -> Iterator[Cluster]:
    """Yield a cluster whose counter a client keeps incrementing. No increment may go wrong."""
    cluster, is_over = Cluster(), threading.Event()
    for role in ("--bootstrap-expect=2", "--bootstrap-expect=2", "--witness"):
        cluster.add_node(role, *SHORT_TIMERS, "--max-log=1MiB")
    heal(cluster)

    def count() -> int:
        client, done = connect(cluster), 0
        while not is_over.wait(0.05):
            done += 1
            assert client.incr("n") == done
        return done

    counted = ThreadPoolExecutor(1).submit(count)
    eventually(lambda: cluster.primary().call("GET", "n"), "the client counts")
    yield cluster
    heal(cluster)
    is_over.set()
    assert counted.result() == int(connect(cluster).get("n"))
    cluster.await_in_sync()


def heal(cluster: Cluster) -> None:
    """Start the nodes that are down, and wait until all vote and have caught up."""
    for node in cluster.nodes:
        if not node.is_running:
            node.start()
    cluster.await_ready()
    result = cluster.run_tool("status", "--wait")
    assert result.status == 0, result.output


def roles(cluster: Cluster) -> tuple[Node, Node, Node]:
    """Return the primary, the secondary and the witness."""
    return cluster.primary(), *cluster.secondaries(), cluster.nodes[-1]


def kill_and_write(victim: Node) -> None:
    victim.kill()
    assert connect(victim.cluster).set("without", victim.name)


def outrun(follower: Node, ahead: Node) -> None:
    """Write until ``ahead`` has compacted away entries that the cut-off follower is missing."""
    primary = follower.cluster.primary()

    def is_behind() -> bool:
        assert primary.call("SET", "filler", "x" * 100_000) == "OK"
        return ahead.status()["first_index"] > follower.status()["last_index"] + MISSED_ENTRIES

    eventually(is_behind, f"{follower} is behind the log")


def await_trouble(node: Node, text: str) -> None:
    eventually(lambda: text in (node.status().get("trouble") or ""), f"{node} says {text!r}")


@simulated
def test_writes_continue_after_the_failure_of_any_single_node(cluster: Cluster) -> None:
    primary, secondary, witness = roles(cluster)
    for victim in secondary, primary, witness:
        kill_and_write(victim)
        heal(cluster)


@simulated
def test_writes_that_only_the_witness_replicated_survive_the_primarys_death(
    cluster: Cluster,
) -> None:
    primary, secondary, witness = roles(cluster)
    with network.cut((primary.machine, secondary.machine), (secondary.machine, primary.machine)):
        for _ in range(2 * MISSED_ENTRIES):
            last = primary.call("INCR", "missed")
        assert witness.status()["commit_index"] > secondary.status()["last_index"] + MISSED_ENTRIES

        kill_and_write(primary)

        assert secondary.call("INCR", "missed") == last + 1


@simulated
def test_status_advises_restarting_the_dead_primary_if_only_it_has_the_latest_writes(
    cluster: Cluster,
) -> None:
    primary, secondary, witness = roles(cluster)
    with secondary.cut_off():
        outrun(secondary, witness)
        primary.lose_power()

    for node in secondary, witness:
        await_trouble(node, f"no longer has in its log: start {primary.name}")


@simulated
def test_witness_that_fell_behind_the_compacted_log_still_enables_a_failover(
    cluster: Cluster,
) -> None:
    primary, _, witness = roles(cluster)
    with witness.cut_off():
        outrun(witness, primary)
    heal(cluster)

    kill_and_write(cluster.primary())


@simulated
def test_failover_still_works_after_the_witness_has_lost_its_directory(cluster: Cluster) -> None:
    *_, witness = roles(cluster)
    kill_and_write(witness)
    shutil.rmtree(witness.data_dir)
    heal(cluster)

    kill_and_write(cluster.primary())
