"""Real nodes whose wall clocks are wrong, jump, and come back: what expires, and when."""

from __future__ import annotations

import time

import pytest

from kvstore.protocol.replies import OK
from tests.support.clocked_server import CLOCKED_SERVER, clock_file
from tests.support.cluster import SHORT_TIMERS, Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

HOUR_S = 3600
LOCK_MS = 2000


def set_clocks(cluster: Cluster, ahead_s: float, *node_ids: str) -> None:
    for node_id in node_ids or cluster.node_ids:
        file = clock_file(cluster.node(node_id).directory)
        new = file.with_suffix(".new")
        new.write_text(str(ahead_s))
        new.replace(file)


def left_ms(cluster: Cluster, key: str, node_id: str = "") -> int:
    """The time that a key has left; less than 0 once it is gone."""
    with cluster.resp(node_id or cluster.primary()) as client:
        found = client.ask("PTTL", key)
        assert isinstance(found, int)
        return found


@pytest.fixture
def cluster() -> Cluster:
    return Cluster(*SHORT_TIMERS, server_script=CLOCKED_SERVER)


@pytest.mark.parametrize("who", ["the primary", "all"])
def test_lock_after_a_wall_clock_was_ahead_lasts_as_long_as_it_should(
    cluster: Cluster, who: str
) -> None:
    """One write in the future, as after a wrong NTP answer, must not stop cluster time."""
    with cluster:
        primary = cluster.primary()
        nodes = (primary,) if who == "the primary" else cluster.node_ids
        with cluster.resp(primary) as client:
            set_clocks(cluster, HOUR_S, *nodes)
            assert client.ask("SET", "x", "1") == OK
            set_clocks(cluster, 0, *nodes)

            begun_s = time.monotonic()
            assert client.ask("SET", "lock", "me", "NX", "PX", str(LOCK_MS)) == OK
            cluster.eventually(lambda: client.ask("GET", "lock") is None, "the lock ends")
            assert time.monotonic() - begun_s >= LOCK_MS / 1000
            unix_s = int(time.time()) + 600
            cluster.eventually(
                lambda: (
                    client.ask("SET", "e", "1", "EXAT", str(unix_s)) == OK
                    and client.ask("EXISTS", "e")
                ),
                "a moment in the future is in the future",
            )


def test_lock_when_a_primary_whose_clock_is_ahead_dies_keeps_its_time(cluster: Cluster) -> None:
    """The next primary goes on from cluster time, not from its own wall clock."""
    with cluster:
        primary = cluster.primary()
        set_clocks(cluster, 60, primary)
        cluster.eventually(
            lambda: "60 s ahead" in str(cluster.ask(primary, "STATUS")["trouble"]),
            "the wrong clock is named",
        )
        with cluster.resp(primary) as client:
            assert client.ask("SET", "lock", "me", "PX", "600000") == OK
        cluster.kill(primary)

        successor = cluster.primary(among=cluster.others(primary))
        assert 0 < left_ms(cluster, "lock", successor) <= 600_000


def test_time_while_all_nodes_are_down_counts_by_most_of_the_clocks(cluster: Cluster) -> None:
    """An hour passes for two of three wall clocks while nothing runs: what had less is gone."""
    with cluster:
        with cluster.resp(cluster.primary()) as client:
            assert client.ask("SET", "short", "v", "EX", "1800") == OK
            assert client.ask("SET", "long", "v", "EX", "7200") == OK
        cluster.await_in_sync()
        cluster.kill(*cluster.node_ids)
        set_clocks(cluster, HOUR_S)
        cluster.heal()

        assert left_ms(cluster, "short") == -2
        assert 0 < left_ms(cluster, "long") <= HOUR_S * 1000


def test_time_to_live_after_clocks_were_corrected_and_the_power_failed_goes_on(
    cluster: Cluster,
) -> None:
    """The offset of Unix time is only in the log, which a new primary has to apply first."""
    with cluster:
        with cluster.resp(cluster.primary()) as client:
            assert client.ask("SET", "k", "v", "EX", "1800") == OK
            set_clocks(cluster, HOUR_S)
            unix_s = str(int(time.time()) + HOUR_S + 600)
            cluster.eventually(
                lambda: (
                    client.ask("SET", "e", "1", "EXAT", unix_s) == OK
                    and left_ms(cluster, "e") <= 600_000
                ),
                "the new time is agreed on",
            )
        cluster.kill(*cluster.node_ids)
        cluster.heal()

        assert 0 < left_ms(cluster, "k") <= 1_800_000
