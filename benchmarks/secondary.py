"""Measures the latency of lone requests and wake-ups at the primary, a secondary and a learner.

    python -m benchmarks.secondary --record

It starts three voters and a learner. A wake-up lasts from a write at the primary until a client that
waits at the measured node has read its message. Each round measures all three nodes, and the table
has the median of the rounds' ratios. It takes 90 seconds.

The primary serves a node promptly for some seconds after its last request. That would hide delays at
that node, and slow the others down. So each node's turn begins with a pause, and with the listeners.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from benchmarks.harness.recordings import Connection
from benchmarks.harness.report import add_record_option, machine_facts, print_progress, report
from benchmarks.harness.systems import KVLearner, scratch_directory
from benchmarks.harness.workload import LoadError
from cluster_manager import ManagerError
from kvstore.errors import KVError
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_request

ROUNDS: Final = 3
PAUSE_S: Final = 5.5
REQUESTS: Final = 100  # of each kind, in each turn
WAKE_UPS: Final = 20
SETTLE_S: Final = 0.025  # before each wake-up: the client blocks, and the last batch ends


class WakeUp(NamedTuple):
    """What a client sends to wait, and the write that wakes it."""

    waits: str
    write: str
    is_subscription: bool = False  # it is sent once


WAKE_UP_KINDS: Final = {
    "keyspace event": WakeUp("SUBSCRIBE __keyspace@0__:set", "SADD set NUMBER", True),
    "PUBLISH wake-up": WakeUp("SUBSCRIBE channel", "PUBLISH channel message", True),
    "XREAD wake-up": WakeUp("XREAD BLOCK 0 STREAMS events $", "XADD events * field value"),
    "BRPOP wake-up": WakeUp("BRPOP list 0", "LPUSH list job"),
    "XREADGROUP wake-up": WakeUp(
        "XREADGROUP GROUP all me BLOCK 0 STREAMS jobs >", "XADD jobs * job 1"
    ),
}

_INCREMENT: Final = "EVAL return(redis.call('INCR',KEYS[1])) 1 counter"
# Each string is a round trip, with semicolons between its requests.
REQUEST_KINDS: Final = {
    "GET": ["GET key"],
    "SET": ["SET key value"],
    "WATCH, GET, transaction": ["WATCH key", "GET key", "MULTI; SET key value; EXEC"],
    "script": [_INCREMENT],
    "script in MULTI": [f"MULTI; {_INCREMENT}; SET key value; EXEC"],
}


def send(connection: Connection, requests: str) -> int:
    """Send a pipeline, and return the number of its requests."""
    encoded = [encode_request(each.encode().split()) for each in requests.split(";")]
    connection.socket.sendall(b"".join(encoded))
    return len(encoded)


def receive(connection: Connection) -> Reply:
    """The next reply or message. Raises LoadError if it is an error."""
    if isinstance(reply := connection.receive(), KVError):
        raise LoadError(f"a node has answered: {reply}")
    return reply


def call(connection: Connection, requests: str) -> None:
    for _ in range(send(connection, requests)):
        receive(connection)


def time_requests(client: Connection, round_trips: Sequence[str]) -> Iterator[float]:
    for _ in range(REQUESTS):
        began_s = time.perf_counter()
        for requests in round_trips:
            call(client, requests)
        yield time.perf_counter() - began_s


def time_wake_ups(client: Connection, writer: Connection, kind: WakeUp) -> Iterator[float]:
    if kind.is_subscription:
        call(client, kind.waits)
    for number in range(WAKE_UPS):
        if not kind.is_subscription:
            send(client, kind.waits)
        time.sleep(SETTLE_S)
        began_s = time.perf_counter()
        send(writer, kind.write.replace("NUMBER", str(number)))
        receive(client)
        yield time.perf_counter() - began_s
        receive(writer)


def measure_node(port: int, primary_port: int) -> dict[str, float]:
    """The median milliseconds of each kind of wake-up and request."""
    times_s = {}
    with Connection(primary_port) as writer:
        call(writer, "FLUSHALL; XGROUP CREATE jobs all $ MKSTREAM")
        time.sleep(PAUSE_S)
        for title, kind in WAKE_UP_KINDS.items():
            with Connection(port) as client:
                times_s[title] = [*time_wake_ups(client, writer, kind)]
    with Connection(port) as client:
        for title, round_trips in REQUEST_KINDS.items():
            times_s[title] = [*time_requests(client, round_trips)]
    return {title: 1000 * statistics.median(each) for title, each in times_s.items()}


def summary(rounds: Sequence[Mapping[str, Mapping[str, float]]]) -> dict[str, object]:
    """For each row, the primary's median and the others' median ratios to it."""
    return {
        title: {
            "primary_ms": round(statistics.median(each["primary"][title] for each in rounds), 3),
            "ratios": {
                place: round(
                    statistics.median(r[place][title] / r["primary"][title] for r in rounds), 3
                )
                for place in ("secondary", "learner")
            },
        }
        for title in rounds[0]["primary"]
    }


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.secondary",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add_record_option(parser)
    args = parser.parse_args()
    cluster = KVLearner()
    cluster.flags = ("--notify-keyspace-events", "Ks")  # for sets, which only one row writes
    rounds = []
    with scratch_directory() as directory:
        machine = machine_facts(directory)
        try:
            cluster.start(directory / "nodes")
            ports = cluster.ports()
            for number in range(ROUNDS):
                print_progress(f"round {number + 1} of {ROUNDS}")
                rounds.append({at: measure_node(ports[at], ports["primary"]) for at in ports})
        except (LoadError, ManagerError, OSError) as error:
            sys.exit(f"secondary: {error}")
        finally:
            cluster.stop()
    note = f"Medians of {ROUNDS} rounds."
    report("secondary", machine, {"rows": summary(rounds)}, is_recorded=args.record, note=note)
    return 0


if __name__ == "__main__":
    sys.exit(main())
