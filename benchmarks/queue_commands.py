"""Measures the commands that queues send, relative to SET and to Redis.

    python -m benchmarks.queue_commands --record
    python -m benchmarks.queue_commands --only ZADD,ZPOPMIN

**The load**: 50 connections, each with one request in flight, on one sorted set, one hash, two
lists and one
stream. Each begins with JOBS elements. Every command finds something to do, and has its own ids or
scores: what ZADD and XADD add in a round, ZPOPMIN and XREADGROUP take. Ids and values have 16
bytes.

**Redis** syncs each write (``appendfsync always``), and a ``WAIT 1`` follows it on the same
connection. Here each
write is on the disks of a majority before it is answered.

The systems alternate in each round. A ratio is the median of the ratios of each round. The
processor time is what a request costs each node of KV Store.
"""

from __future__ import annotations

import argparse
import itertools
import random
import re
import selectors
import socket
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

import redis

from benchmarks.harness.report import add_record_option, machine_facts, print_progress, report
from benchmarks.harness.systems import (
    HOST,
    KVCluster,
    RedisReplicas,
    cpu_time_s,
    primary_of,
    processes_of,
    require_programs,
    scratch_directory,
)
from benchmarks.harness.workload import LoadError, make_key
from kvstore.protocol.resp import encode_request

CONNECTIONS: Final = 50
JOBS: Final = 20_000
REQUESTS: Final = 3_000  # of a command in each round; fewer than JOBS
RECEIVE_BYTES: Final = 4096
ANSWER_S_MAX: Final = 10.0
_FILL_BATCH_SIZE: Final = 1000
BASE: Final = "SET"  # to which the others are compared
_WAIT: Final = encode_request([b"WAIT", b"1", b"%d" % (ANSWER_S_MAX * 1000)])
_WAITED: Final = rb":[12]\r\n"

Args = Sequence[str | bytes | int]


class QueueCommand(NamedTuple):
    """A command, and the reply to one that found something to do."""

    reply: bytes  # a pattern
    requests: Callable[[redis.Redis], list[Args]]


def _random_requests(make_args: Callable[[int], Args]) -> Callable[[redis.Redis], list[Args]]:
    """Return a builder of requests that do not depend on the stored data, in random order."""
    return lambda _: [make_args(number) for number in random.sample(range(JOBS), REQUESTS)]


def _acks(client: redis.Redis) -> list[Args]:
    """Return an XACK for each entry that was delivered last."""
    pending = client.xpending_range("stream", "group", "-", "+", REQUESTS)
    return [("XACK", "stream", "group", entry["message_id"]) for entry in pending]


_BULK: Final = rb"\$\d+\r\n[^\r]+\r\n"
KINDS: Final[Mapping[str, QueueCommand]] = {
    "SET": QueueCommand(
        rb"\+OK\r\n", _random_requests(lambda n: ("SET", make_key(n), _new_job_id()))
    ),
    "ZADD": QueueCommand(
        rb":1\r\n", _random_requests(lambda n: ("ZADD", "zset", n, _new_job_id()))
    ),
    "ZPOPMIN": QueueCommand(
        rb"\*2\r\n" + 2 * _BULK, _random_requests(lambda _: ("ZPOPMIN", "zset"))
    ),
    "HSET": QueueCommand(
        rb":[01]\r\n", _random_requests(lambda n: ("HSET", "hash", make_key(n), _new_job_id()))
    ),
    "LPUSH": QueueCommand(
        rb":\d+\r\n", _random_requests(lambda _: ("LPUSH", "list", _new_job_id()))
    ),
    "LMOVE": QueueCommand(
        _BULK, _random_requests(lambda _: ("LMOVE", "list", "taken", "RIGHT", "LEFT"))
    ),
    "XADD": QueueCommand(
        _BULK, _random_requests(lambda _: ("XADD", "stream", "*", "job", _new_job_id()))
    ),
    "XREADGROUP": QueueCommand(
        rb"\*1\r\n\*2\r\n" + _BULK + rb"\*1\r\n\*2\r\n" + _BULK + rb"\*2\r\n" + 2 * _BULK,
        _random_requests(
            lambda _: (
                *("XREADGROUP", "GROUP", "group", "worker"),
                *("COUNT", 1, "STREAMS", "stream", ">"),
            )
        ),
    ),
    "XACK": QueueCommand(rb":1\r\n", _acks),
}


def _new_job_id() -> bytes:
    """Return a unique job id."""
    return random.randbytes(8).hex().encode()


def fill(port: int) -> None:
    """Fill the queues before the measurement."""
    with redis.Redis(HOST, port) as client:
        for start in range(0, JOBS, _FILL_BATCH_SIZE):
            numbers, names = (
                range(start, start + _FILL_BATCH_SIZE),
                [_new_job_id() for _ in range(_FILL_BATCH_SIZE)],
            )
            client.mset({make_key(number): _new_job_id() for number in numbers})
            client.zadd("zset", dict(zip(names, numbers, strict=True)))
            client.hset("hash", mapping={make_key(number): _new_job_id() for number in numbers})
            client.lpush("list", *names)
            client.lpush("taken", *names)
            with client.pipeline(transaction=False) as pipeline:
                for name in names:
                    pipeline.execute_command("XADD", "stream", "*", "job", name)
                pipeline.execute()
        client.xgroup_create("stream", "group", "0")


# ---- The load ------------------------------------------------------------------------------------


def run_load(port: int, name: str, *, waits: bool) -> float:
    """Measure requests per second. Raises LoadError unless each found something to do."""
    kind, wait, waited = KINDS[name], *((_WAIT, _WAITED) if waits else (b"", b""))
    with redis.Redis(HOST, port) as client:
        requests = [encode_request([*map(_encoded, w)]) + wait for w in kind.requests(client)]
    is_answer = re.compile(kind.reply + waited).fullmatch
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        received = {
            stack.enter_context(socket.create_connection((HOST, port))): b""
            for _ in range(CONNECTIONS)
        }
        for connection in received:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            selector.register(connection, selectors.EVENT_READ, connection)
        begin_s = time.perf_counter()
        for connection in received:
            connection.sendall(requests.pop())
        in_flight = CONNECTIONS
        while in_flight:
            ready = selector.select(ANSWER_S_MAX)
            if not ready:
                raise LoadError(
                    f"{name} has found nothing to do: {[*filter(None, received.values())]}"
                )
            for connection in (each.data for each, _ in ready):
                received[connection] += connection.recv(RECEIVE_BYTES)
                if not is_answer(received[connection]):
                    continue  # the rest is yet to come
                received[connection] = b""
                if requests:
                    connection.sendall(requests.pop())
                else:
                    in_flight -= 1
        return REQUESTS / (time.perf_counter() - begin_s)


def _encoded(arg: str | bytes | int) -> bytes:
    return arg if isinstance(arg, bytes) else str(arg).encode()


# ---- Both systems --------------------------------------------------------------------------------


class Run(NamedTuple):
    """The measurements of one command in one round."""

    rps: float
    primary_us: float  # processor time for each request
    secondary_us: float
    redis_rps: float


def measure(
    names: Sequence[str], rounds: int, directory: Path
) -> tuple[Mapping[str, Sequence[Run]], str]:
    """Load KV Store and Redis alternately. Also returns the version of Redis."""
    runs: dict[str, list[Run]] = {name: [] for name in names}
    with ExitStack() as stack:
        cluster, rival = KVCluster(), RedisReplicas()
        for system in (cluster, rival):
            print_progress(f"{system.name} starts, and gets its queues")
            stack.callback(system.stop)
            system.start(directory / system.name)
        primary = primary_of(cluster.manager)
        fill(primary.port)
        fill(rival.port)
        processes = processes_of(cluster.manager)
        nodes = [processes.pop(primary.node_id), *processes.values()]
        for number, name in itertools.product(range(1, rounds + 1), names):
            before_s = [*map(cpu_time_s, nodes)]
            rps = run_load(primary.port, name, waits=False)
            used = zip(map(cpu_time_s, nodes), before_s, strict=True)
            first_us, *others_us = [(after - before) / REQUESTS * 1e6 for after, before in used]
            redis_rps = run_load(rival.port, name, waits=True)
            runs[name].append(Run(rps, first_us, statistics.fmean(others_us), redis_rps))
            print_progress(f"round {number}: {name}: {rps:,.0f} /s, Redis {redis_rps:,.0f}")
        return runs, rival.version()


def summary(runs: Sequence[Run], sets: Sequence[Run]) -> dict[str, float]:
    """Medians of a command's rounds, and of its ratios to SET in the same ones."""
    found = {
        name: statistics.median(each)
        for name, each in zip(Run._fields, zip(*runs, strict=True), strict=True)
    }
    found["of_set"] = statistics.median(r.rps / s.rps for r, s in zip(runs, sets, strict=True))
    found["of_redis"] = statistics.median(run.rps / run.redis_rps for run in runs)
    return {name: round(figure, 2) for name, figure in found.items()}


def main() -> None:
    args = _parse_args()
    require_programs("redis-server")
    with scratch_directory() as directory:
        machine = machine_facts(directory)
        runs, version = measure(args.only, args.rounds, directory)
    commands = {name: summary(each, runs[BASE]) for name, each in runs.items()}
    note = f"Redis {version}. Medians of {args.rounds} rounds with {REQUESTS:,} requests of each command."
    report("queue_commands", machine, {"commands": commands}, is_recorded=args.record, note=note)


def _parse_args() -> argparse.Namespace:
    def parse_commands(text: str) -> list[str]:
        chosen = text.upper().split(",")
        if unknown := set(chosen) - set(KINDS):
            raise argparse.ArgumentTypeError(f"{', '.join(sorted(unknown))} not in {[*KINDS]}")
        return [name for name in KINDS if name == BASE or name in chosen]

    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.queue_commands",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--rounds", type=int, default=9, help="(default: %(default)s)")
    parser.add_argument(
        "--only",
        type=parse_commands,
        default=[*KINDS],
        metavar="NAME,...",
        help=f"which of {','.join(KINDS)}; {BASE} is always measured",
    )
    add_record_option(parser)
    return parser.parse_args()


if __name__ == "__main__":
    main()
