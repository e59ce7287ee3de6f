"""Counts the round trips that requests wait for when all machines are in different zones.

    python -m benchmarks.zones --record

The application and three nodes are each 100 ms from the others (there and back), so that only the
network counts. A figure is the median time of a request, divided by those 100 ms. ``kv-proxy`` runs
beside the application. The delay comes from ``tests/cluster/chaos/links.py``, which needs Linux.
"""

import statistics
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

import redis

from benchmarks.harness.report import machine_facts, parse_rounds_and_record, print_progress, report
from benchmarks.harness.systems import (
    ProxyProcess,
    scratch_directory,
)
from benchmarks.harness.workload import LoadError
from benchmarks.harness.zoned_cluster import ZonedCluster
from cluster_manager import ManagerError
from kvstore.settings.address import Address

ROUND_TRIP_S: Final = 0.1
_INCREMENT: Final = "EVAL return(redis.call('INCR',KEYS[1])) 1 counter"
# The steps of each row. A step is a pipeline, and is sent when the one before it is answered.
REQUESTS: Final[Mapping[str, Sequence[Sequence[str]]]] = {
    "`GET`": [["GET key"]],
    "`SET`": [["SET key value"]],
    "a script that writes": [[_INCREMENT]],
    "a pipeline of 100 `SET`s": [["SET key value"] * 100],
    "`SET`, then `WAITAOF 1 1`": [["SET key value"], ["WAITAOF 1 1 0"]],
    "`LPUSH`, then `BRPOP`": [["LPUSH list job"], ["BRPOP list 0"]],
    "`WATCH`, `GET`, then a transaction": [
        ["WATCH key"],
        ["GET key"],
        ["MULTI", "SET key value", "EXEC"],
    ],
}


def count_round_trips(client: redis.Redis, steps: Sequence[Sequence[str]]) -> float:
    # What an earlier request has left to do, such as acknowledging a pop, must not count.
    time.sleep(2 * ROUND_TRIP_S)
    began_s = time.perf_counter()
    for requests in steps:
        pipeline = client.pipeline(transaction=False)
        for request in requests:
            pipeline.execute_command(*request.split())
        pipeline.execute()
    return (time.perf_counter() - began_s) / ROUND_TRIP_S


def measure_route(address: Address, rounds: int) -> dict[str, float]:
    """The median round trips of each row, for a client of this address."""
    with redis.Redis(*address) as client:
        # The first requests connect, open the proxy's session, and start the script worker.
        count_round_trips(client, [[_INCREMENT]])
        return {
            title: round(
                statistics.median(count_round_trips(client, steps) for _ in range(rounds)), 2
            )
            for title, steps in REQUESTS.items()
        }


def measure(directory: Path, rounds: int) -> dict[str, dict[str, float]]:
    """The figures of each route."""
    routes = {}
    with closing(ZonedCluster(directory / "nodes")) as cluster:
        cluster.start(ROUND_TRIP_S, are_nodes_apart=True)
        addresses = cluster.addresses()
        for place, address in addresses.items():
            print_progress(f"at the {place}")
            routes[place] = measure_route(address, rounds)
            with ExitStack() as stack:
                proxy = ProxyProcess([address], directory / "proxy.log")
                stack.callback(proxy.stop)
                routes[f"{place}, by `kv-proxy`"] = measure_route(proxy.address, rounds)
        if cluster.addresses() != addresses:
            raise LoadError("the primary has changed during the run: repeat it on an idle machine")
    return routes


def main() -> int:
    args = parse_rounds_and_record("zones", __doc__)
    with scratch_directory() as directory:
        machine = machine_facts(directory)
        try:
            routes = measure(directory, args.rounds)
        except (LoadError, ManagerError, OSError, redis.RedisError) as error:
            print(f"zones: {error}", file=sys.stderr)
            return 1
    note = f"A round trip took {ROUND_TRIP_S * 1000:.0f} ms. Medians of {args.rounds} requests."
    report("zones", machine, {"routes": routes}, is_recorded=args.record, note=note)
    return 0


if __name__ == "__main__":
    sys.exit(main())
