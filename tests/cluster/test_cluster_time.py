"""Key expiry when the nodes' wall clocks are wrong or jump."""

import time
from collections.abc import Iterable

import pytest

from tests.simulated.whole_system.cluster import Cluster, Node, eventually
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401
from tests.support.processes.cluster import SHORT_TIMERS

pytestmark = pytest.mark.proof

HOUR_S = 3600
LOCK_S = 2


def set_clocks(nodes: Iterable[Node], ahead_s: float) -> None:
    for node in nodes:
        node.machine.wall_offset_s = ahead_s


def restart_all(cluster: Cluster, ahead_s: float) -> None:
    """Kill all nodes, and start them with wall clocks that are ``ahead_s`` seconds fast."""
    for node in cluster.nodes:
        node.kill()
    set_clocks(cluster.nodes, ahead_s)
    for node in cluster.nodes:
        node.start()
    cluster.await_ready()


@pytest.mark.parametrize("who", ["the primary", "all"])
@simulated
def test_key_expires_on_time_after_a_wall_clock_was_briefly_ahead(who: str) -> None:
    """A write made while the clock is ahead, as after a bad NTP reply, must not freeze TTLs."""
    cluster = Cluster.found(*SHORT_TIMERS)
    primary = cluster.primary()
    nodes = [primary] if who == "the primary" else cluster.nodes
    set_clocks(nodes, HOUR_S)
    assert primary.call("SET", "x", 1) == "OK"
    set_clocks(nodes, 0)

    began_s = time.monotonic()
    assert primary.call("SET", "lock", "me", "NX", "EX", LOCK_S) == "OK"
    eventually(lambda: primary.call("GET", "lock") is None, "the lock ends")

    assert LOCK_S <= time.monotonic() - began_s < LOCK_S + 0.5
    unix_s = int(time.time()) + 600
    eventually(
        lambda: primary.call("SET", "e", 1, "EXAT", unix_s) == "OK" and primary.call("EXISTS", "e"),
        "a moment in the future is in the future",
    )


@simulated
def test_key_keeps_its_ttl_after_the_death_of_a_primary_whose_clock_was_ahead() -> None:
    """The new primary continues from the replicated cluster time, not from its own wall clock."""
    cluster = Cluster.found(*SHORT_TIMERS)
    primary = cluster.primary()
    set_clocks([primary], 60)
    eventually(lambda: "60 s ahead" in str(primary.status()["trouble"]), "the wrong clock is named")
    assert primary.call("SET", "lock", "me", "PX", 600_000) == "OK"

    primary.kill()

    assert 590_000 < cluster.primary().call("PTTL", "lock") <= 600_000


@simulated
def test_ttls_keep_running_while_all_nodes_are_down() -> None:
    cluster = Cluster.found(*SHORT_TIMERS)
    assert cluster.primary().call("SET", "short", "v", "EX", 1800) == "OK"
    assert cluster.primary().call("SET", "long", "v", "EX", 7200) == "OK"

    restart_all(cluster, HOUR_S)

    assert cluster.primary().call("TTL", "short") == -2
    assert HOUR_S - 10 < cluster.primary().call("TTL", "long") <= HOUR_S


@simulated
def test_relative_and_unix_expiries_survive_a_clock_correction_and_a_full_restart() -> None:
    """The clock correction is only in the Raft log, so the new primary must apply that first."""
    cluster = Cluster.found(*SHORT_TIMERS)
    primary, unix_s = cluster.primary(), int(time.time()) + HOUR_S + 600
    assert primary.call("SET", "k", "v", "EX", 1800) == "OK"
    set_clocks(cluster.nodes, HOUR_S)
    eventually(
        lambda: primary.call("SET", "e", 1, "EXAT", unix_s) and primary.call("TTL", "e") <= 600,
        "the new time is agreed on",
    )

    restart_all(cluster, HOUR_S)

    assert 1700 < cluster.primary().call("TTL", "k") <= 1800
    assert 500 < cluster.primary().call("TTL", "e") <= 600
