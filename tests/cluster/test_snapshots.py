"""Snapshots and log compaction, on real processes with small logs."""

import contextlib
import shutil
from functools import partial
from itertools import chain
from pathlib import Path

import pytest

from tests.support.processes.cluster import STEADY_TIMERS, Cluster

pytestmark = pytest.mark.cluster

VALUE = "x" * 500


def is_compacted(cluster: Cluster, node_id: str) -> bool:
    directory: Path = cluster.node(node_id).directory
    log_bytes = 0
    for path in directory.glob("log-*.seg"):
        with contextlib.suppress(FileNotFoundError):  # Compaction may delete the file meanwhile.
            log_bytes += path.stat().st_size
    status = cluster.status(node_id)
    return log_bytes < 2 * 1024**2 and status is not None and status["first_index"] > 1


def test_all_keys_survive_a_restart_after_log_compaction() -> None:
    with Cluster(*STEADY_TIMERS, "--max-log", "1MiB") as cluster:
        with cluster.resp(cluster.primary()) as connection:
            for first in range(0, 10_000, 100):  # Write 5 MiB in total.
                pairs = [(f"key:{i}", f"{VALUE}{i}") for i in range(first, first + 100)]
                assert connection.ask("MSET", *chain.from_iterable(pairs)) == "OK"
        for node_id in cluster.node_ids:
            cluster.eventually(
                partial(is_compacted, cluster, node_id), f"the log of {node_id} is cut"
            )
        before = cluster.await_in_sync()

        cluster.kill(*cluster.node_ids)
        cluster.start(*cluster.node_ids)

        primary = cluster.primary()  # This waits until the primary has applied its log.
        after = cluster.await_in_sync()
        assert (after["keys"], after["state_hash"]) == (before["keys"], before["state_hash"])
        assert cluster.ask(primary, "GET key:9999")["value"] == f"{VALUE}9999"


def test_wiped_node_is_replaced_without_an_error_in_any_log() -> None:
    with Cluster(*STEADY_TIMERS, "--max-log", "1MiB") as cluster:
        primary, wiped = cluster.primary(), cluster.secondaries()[0]
        with cluster.resp(primary) as connection:
            for number in range(50):
                assert connection.ask("SET", f"key:{number}", "x" * 100_000) == "OK"
        cluster.eventually(partial(is_compacted, cluster, primary), "the primary's log is cut")
        cluster.kill(wiped)
        shutil.rmtree(cluster.node(wiped).directory)

        cluster.manager.start()

        cluster.eventually(lambda: not cluster.ask(wiped, "STATUS")["progress"], "its steps end")
        logs = "".join(cluster.node(each).log.read_text() for each in cluster.node_ids)
        assert "installed a snapshot" in logs
        assert " ERROR " not in logs
