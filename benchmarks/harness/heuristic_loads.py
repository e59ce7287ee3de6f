"""The loads of ``benchmarks/heuristics.py``. Each returns a time, so less is better."""

import random
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final, NamedTuple

from benchmarks.harness.application_mix import ApplicationMix, encode, send_pipelined
from benchmarks.harness.exchange_load import STALL_S_MAX, Steps, Worker, connect, run_exchanges
from benchmarks.harness.open_loop import Routes, open_loop
from benchmarks.harness.systems import HOST, KVCluster, run_redis_benchmark
from benchmarks.harness.traffic_loads import JOB, KEYS, RANDOM
from benchmarks.harness.workload import KEY_PREFIX, LoadError, percentile

PRIMARY, SECONDARY = 0, 1  # positions in ``ports_of``
SHORT_ROUNDS: Final = 21
SET_MEMBERS: Final = 5000
BURST_CLIENTS: Final = 3000
MIX_KEYS: Final = 200_000
MIX_RATE: Final = 2000
STEADY_S: Final = 60.0  # each node saves at least once


class Load(NamedTuple):
    """A load, and where and how often it runs."""

    title: str
    measure: Callable[[Sequence[int], int], float]  # takes ``ports_of``, and its clients' node
    rounds: int = SHORT_ROUNDS
    nodes: Sequence[int] = (PRIMARY, SECONDARY)


def ports_of(cluster: KVCluster) -> list[int]:
    """The nodes' ports, the primary's first."""
    primary_port = cluster.port
    return sorted((node.port for node in cluster.manager.nodes), key=primary_port.__ne__)


def sets(connections: int) -> Load:
    """The time of a ``SET``."""

    def measure(ports: Sequence[int], node: int) -> float:
        args, requests = ["SET", KEY_PREFIX + RANDOM, "v" * 16], int(300 * connections**0.6)
        return 1 / run_redis_benchmark(ports[node], args, connections, requests, KEYS).rps

    return Load(f"`SET`, {connections} connection{'s' * (connections > 1)}", measure)


def hash_writes(connections: int, pipeline: int) -> Load:
    """The time of an ``HSET``."""

    def measure(ports: Sequence[int], node: int) -> float:
        args = ["HSET", "hash:" + RANDOM, "field", "v" * 16]
        sample = run_redis_benchmark(ports[node], args, connections, 3200, KEYS, pipeline=pipeline)
        return 1 / sample.rps

    return Load(f"`HSET`, {connections} connections, pipelines of {pipeline}", measure)


def script_calls(count: int, connections: int) -> Load:
    """The time of a script that reads ``count`` fields and then writes one."""
    code = (
        f"for field = 1, {count} do redis.call('HGET', KEYS[1], field) end "
        "return redis.call('HINCRBY', KEYS[1], 1, 1)"
    )

    def measure(ports: Sequence[int], node: int) -> float:
        args = ["EVAL", code, "1", "fields"]
        return 1 / run_redis_benchmark(ports[node], args, connections, 8 * connections, KEYS).rps

    return Load(f"a script with {count} reads, {connections} connections", measure)


def _slow_write(ports: Sequence[int], node: int) -> float:
    send_pipelined(ports[node], [("SADD", "members", *range(SET_MEMBERS))])
    args = ["SUNIONSTORE", "copy", "members", "other"]
    return 1 / run_redis_benchmark(ports[node], args, 1, 50, KEYS).rps


def jobs(pairs: int) -> Load:
    """The time of a job whose producer waits for the result, as both block in ``BRPOP``."""

    def measure(ports: Sequence[int], node: int) -> float:
        queue = b"jobs:%d" % random.getrandbits(32)

        def produce() -> Steps:
            result = b"result:%d" % random.getrandbits(64)
            yield [[b"LPUSH", queue, result]]
            (popped,) = yield [[b"BRPOP", result, b"0"]]
            if popped != [result, JOB]:
                raise LoadError(f"BRPOP returned {popped!r}")

        def work() -> Steps:
            ((_, result),) = yield [[b"BRPOP", queue, b"0"]]
            yield [[b"LPUSH", result, JOB]]

        with ExitStack() as stack:
            workers = [Worker(sock, work) for sock in connect(stack, ports[node], pairs)]
            producers, count = connect(stack, ports[node], pairs), int(60 * pairs**0.6)
            return 1 / run_exchanges(producers, produce, count, workers, count).rps

    return Load(f"jobs with results, {pairs} worker{'s' * (pairs > 1)}", measure)


def _wait_during(
    action: Callable[[int], object], share: float, ports: Sequence[int], node: int
) -> float:
    """A percentile of the waits of an application's requests, while ``action`` runs at their node."""
    routes = Routes()
    routes.set([ports[node]])
    with open_loop(routes, MIX_RATE, ApplicationMix(MIX_KEYS).next_request) as seen:
        time.sleep(0.5)
        began_s = time.monotonic()
        action(ports[node])
    if seen.errors:
        raise LoadError(f"a request has failed: {seen.errors[0][1]}")
    return percentile([wait_s for due_s, wait_s in seen.waits_s if due_s >= began_s], share)


def _burst(port: int) -> None:
    """Clients connect and subscribe. Then all close at once."""
    with ExitStack() as stack:
        socks = []
        for _ in range(BURST_CLIENTS):
            socks.append(stack.enter_context(socket.create_connection((HOST, port), STALL_S_MAX)))
            socks[-1].sendall(encode(("SUBSCRIBE", "news")))
        if not all(b"news" in sock.recv(1024) for sock in socks):
            raise LoadError("a client could not subscribe")
    time.sleep(2)


def _steady(ports: Sequence[int], node: int) -> float:
    if not send_pipelined(ports[node], [("EXISTS", "events")]):
        send_pipelined(ports[node], ApplicationMix(MIX_KEYS).data_set())
    return _wait_during(lambda _: time.sleep(STEADY_S), 0.99, ports, node)


SLOW_WRITE: Final = Load("`SUNIONSTORE` of 5,000 members, 1 connection", _slow_write)
BURST_OF_CLIENTS: Final = Load(
    "longest wait while 3,000 clients come and go", partial(_wait_during, _burst, 1.0), rounds=3
)
STEADY: Final = Load("p99 of 2,000 requests a second", _steady, rounds=2)
