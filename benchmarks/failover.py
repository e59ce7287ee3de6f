"""Measures how long writes stop when the primary's process is killed.

    python -m benchmarks.failover --kills 20 --record

The time runs from just before ``kill -9`` to the answer to the next write of a ``KVStoreClient``
that was connected to the old primary. So it includes the election, and the client's search for the
new primary. Before the next kill the node is started again, and has caught up and votes. A primary
that hangs is measured by ``benchmarks/redis_clients.py``.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path

from benchmarks.harness.report import add_record_option, machine_facts, print_progress, report
from benchmarks.harness.systems import (
    discard_report,
    primary_of,
    scratch_directory,
    start_kv_cluster,
)
from benchmarks.harness.workload import LoadError
from cluster_manager import ClusterManager
from kvstore.client import KVStoreClient

WRITE_TIMEOUT_S = 60.0


def measure_failovers(directory: Path, kills: int) -> list[float]:
    """The seconds that each of ``kills`` failovers took, on a cluster started for this."""
    manager = start_kv_cluster(directory)
    try:
        nodes = [f"{host}:{port}" for host, port in manager.addresses]
        with KVStoreClient(nodes, timeout_s=WRITE_TIMEOUT_S) as client:
            samples_s: list[float] = []
            for number in range(1, kills + 1):
                samples_s.append(_kill_once(manager, client, number))
                print_progress(f"kill {number} of {kills}: {samples_s[-1]:.2f} s")
                manager.start(report=discard_report)
                _check_no_write_lost(client, number)
        return samples_s
    finally:
        manager.stop(report=discard_report)


def _kill_once(manager: ClusterManager, client: KVStoreClient, number: int) -> float:
    client.set(f"before:{number}", number)  # so the client is connected to the primary
    primary = primary_of(manager).node_id

    start_s = time.monotonic()
    manager.kill_node(primary)
    client.set(f"after:{number}", number)

    return time.monotonic() - start_s


def _check_no_write_lost(client: KVStoreClient, kills: int) -> None:
    """Check that no acknowledged write was lost. Otherwise a short failover is worth nothing."""
    for number in range(1, kills + 1):
        for when in ("before", "after"):
            if client.get(f"{when}:{number}") != number:
                raise LoadError(f"kill {number}: the write {when} it is lost")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--kills", type=int, default=20)
    add_record_option(parser)
    args = parser.parse_args()
    with scratch_directory() as directory:
        machine = machine_facts(directory)
        samples_s = measure_failovers(directory, args.kills)
    figures = {"failover_s": [round(seconds, 3) for seconds in samples_s]}
    report("failover", machine, figures, is_recorded=args.record)


if __name__ == "__main__":
    main()
