"""A client that increments counters with redis-py, as its documentation shows, while servers fail.

    python benchmarks/clients/incrementer.py sentinel PREFIX 127.0.0.1:6379,127.0.0.1:6380

``plain``, ``sentinel`` or ``cluster`` is the kind of client. A plain one knows the first address
only. All settings are the library's defaults.

Each INCR is of a key of its own: a key that holds 2 was incremented twice. For each, standard
output gets a line: when the call began and ended, on the system's monotonic clock, the key, and the
error if there was one. It exits when its output is closed. ``incrementer.mjs``,
``incrementer.php`` and ``incrementer.rb`` do the same; ``redis_clients.py`` runs them all.
"""

import itertools
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import redis
from redis.cluster import ClusterNode, RedisCluster
from redis.sentinel import Sentinel

CALLERS = 4
SERVICE = "mymaster"
PAUSE_S = 0.03


def connect(kind: str, nodes: list[tuple[str, int]]) -> Any:
    """Return a redis-py client of this kind. The kinds have no common type."""
    if kind == "cluster":
        startup_nodes = [ClusterNode(*node) for node in nodes]  # type: ignore[no-untyped-call]
        return RedisCluster(startup_nodes=startup_nodes)
    if kind == "sentinel":
        return Sentinel(nodes).master_for(SERVICE)
    return redis.Redis(*nodes[0])


@contextmanager
def reported(key: str) -> Iterator[None]:
    """Print the line for the call in the ``with`` block, and swallow its error."""
    began_s, problem = time.monotonic(), ""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - the libraries raise errors of many kinds
        problem = f"{type(error).__name__}: {error}".replace("\n", " ")
    line = f"{began_s} {time.monotonic()} {key} {problem}\n"
    os.write(sys.stdout.fileno(), line.encode())  # a whole line, whatever other threads write


def increment_forever(client: Any, prefix: str) -> None:
    """Increment one key after the other, for ever."""
    for number in itertools.count():
        with reported(key := f"{prefix}:{number}"):
            client.incr(key)
        time.sleep(PAUSE_S)


def main() -> None:
    kind, prefix, addresses = sys.argv[1:]
    nodes = [(host, int(port)) for host, port in (a.split(":") for a in addresses.split(","))]
    client = connect(kind, nodes)
    for caller in range(CALLERS):
        threading.Thread(target=increment_forever, args=(client, f"{prefix}:{caller}")).start()


if __name__ == "__main__":
    main()
