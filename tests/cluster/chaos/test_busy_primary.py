"""A primary that is only busy is not replaced: real nodes, with the default timers."""

import time
from typing import Final

import pytest

from kvstore.errors import KVError, OutcomeUnknownError
from tests.cluster.chaos.workloads import WORKLOADS, Load, Observations
from tests.support.processes.cluster import WAIT_TIMEOUT_S, Cluster, RespConnection

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SEED: Final = 7
MEMBERS: Final = 200_000
MEMBERS_AT_ONCE: Final = 2000
VALUE_BYTES: Final = 30_000_000
PIPELINES: Final = 40
PIPELINE_LENGTH: Final = 500
PAUSE_S: Final = 3.0  # Three times as long as the silence that triggers an early failover.


def execute(connection: RespConnection, *argv: str | bytes) -> None:
    """Run a command. It may time out on a slow machine, but it must not be refused."""
    reply = connection.ask(*argv)
    assert isinstance(reply, OutcomeUnknownError) or not isinstance(reply, KVError), argv[0]


def run_long_commands(connection: RespConnection) -> None:
    for first in range(0, MEMBERS, MEMBERS_AT_ONCE):
        numbers = range(first, first + MEMBERS_AT_ONCE)
        execute(connection, "SADD", "large", *(str(n * 7919 % 1_000_003) for n in numbers))
    execute(connection, "SORT", "large", "LIMIT", "0", "1")  # A read loads only the primary.
    execute(connection, "SORT", "large", "STORE", "sorted")
    execute(connection, "SUNIONSTORE", "copy", "large", "large")
    execute(connection, "SET", "value", bytes(VALUE_BYTES))


def run_pipelines(connection: RespConnection) -> None:
    replies = connection.replies()
    for number in range(PIPELINES):
        for each in range(PIPELINE_LENGTH):
            connection.send("SET", f"many:{number}:{each}", "x" * 100)
        for _ in range(PIPELINE_LENGTH):
            next(replies)


def test_no_election_starts_while_the_primary_is_merely_busy() -> None:
    """Clients are waiting at all nodes, which makes the followers probe the primary."""
    with Cluster() as cluster:
        primary, notes = cluster.primary(), Observations()
        secondaries = cluster.others(primary)
        term = cluster.ask(primary, "STATUS")["term"]
        workloads = [kind(cluster.manager.addresses, notes, SEED) for kind in WORKLOADS]

        with Load(notes, workloads), RespConnection(cluster.address(primary), WAIT_TIMEOUT_S) as at:
            # Pause all nodes before the heavy commands: a recently busy primary may be silent
            # longer.
            cluster.eventually(lambda: notes.counts["ok"] > 100 or None, "clients are served")
            cluster.suspend(*secondaries, primary)
            time.sleep(PAUSE_S)
            cluster.resume(primary, *secondaries)
            run_long_commands(at)
            for node_id in cluster.node_ids:
                with RespConnection(cluster.address(node_id), WAIT_TIMEOUT_S) as connection:
                    execute(connection, "BGSAVE")
            run_pipelines(at)
            execute(at, "DEL", "large", "sorted", "copy", "value")
        cluster.await_in_sync()

        terms = {cluster.ask(node_id, "STATUS")["term"] for node_id in cluster.node_ids}
        assert terms == {term}, cluster.describe()
        assert notes.problems == []
