"""Measures how long other clients wait while a batch job saturates the cluster, here and in Redis.

    python -m benchmarks.overload --record
    python -m benchmarks.overload --only ZADD --via primary secondary proxy --before HEAD

redis-benchmark sends a burst: a few deep pipelines, or many connections. Meanwhile three bystanders
use the same address. One sends GET, one a write and one a small script, each with a pause after every
reply. The table has the worst of their median waits, and the burst's rate as the server counts it.
The systems alternate, and each figure is the median of the rounds.
"""

import argparse
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import redis

from benchmarks.harness.report import add_record_option, machine_facts, print_progress, report
from benchmarks.harness.systems import (
    HOST,
    ROOT,
    KVCluster,
    ProxyProcess,
    RedisReplicas,
    checkout,
    primary_of,
    require_programs,
    scratch_directory,
)
from benchmarks.harness.workload import LoadError
from cluster_manager import ManagerError

ROUTES: Final = ("primary", "secondary", "proxy")
PAUSE_S: Final = 0.02  # of a bystander, after each reply
WARM_UP_S: Final = 1.5
DRAINED_S: Final = 0.2  # without another command of the burst, after which its backlog is gone
TIMEOUT_S: Final = 60.0
_RANDOM: Final = "__rand_int__"
_VALUE: Final = "x" * 100
_ENQUEUE: Final = """
local id = redis.call('INCR', KEYS[1]) % 5000
redis.call('HSET', 'job:' .. id, 'name', 'mail', 'data', ARGV[1])
redis.call('ZADD', 'due', id, id)
redis.call('XADD', 'events', 'MAXLEN', '~', 1000, '*', 'added', id)
return id
"""
_INCREMENT: Final = "return redis.call('INCR', KEYS[1])"


class Burst(NamedTuple):
    """What the batch job sends. ``{sha}`` stands for a script that enqueues a job."""

    title: str
    connections: int
    depth: int  # of each connection's pipeline
    words: Sequence[str]


_MEMBERS: Final = (_RANDOM, f"m:{_RANDOM}")
BURSTS: Final = (
    Burst("`SET EX`, 8 pipelines of 1,000", 8, 1000, ("SET", f"k:{_RANDOM}", _VALUE, "EX", "600")),
    Burst("`ZADD`, 8 pipelines of 1,000", 8, 1000, ("ZADD", "z", *_MEMBERS)),
    Burst("`ZADD` of 100 members, 8 pipelines of 100", 8, 100, ("ZADD", "z", *_MEMBERS * 100)),
    Burst("a script, 8 pipelines of 1,000", 8, 1000, ("EVALSHA", "{sha}", "1", "id", _VALUE)),
    Burst("a script, 1,000 connections", 1000, 1, ("EVALSHA", "{sha}", "1", "id", _VALUE)),
    Burst("`HGETALL` of 1,000 fields, 200 connections", 200, 1, ("HGETALL", "wide")),
)


class Target(NamedTuple):
    """Where the clients connect, and the server behind that, which counts their commands."""

    port: int
    server_port: int


def _connect(port: int) -> redis.Redis:
    return redis.Redis(HOST, port, socket_timeout=TIMEOUT_S, retry=None)


@contextmanager
def _sending(burst: Burst, port: int, sha: str) -> Iterator[None]:
    """Send the burst during this context. Raises LoadError if it ends early, as after an error reply."""
    argv = ["redis-benchmark", "-q", "-h", HOST, "-p", str(port), "-n", str(10**9), "-r", "50000"]
    argv += ["-c", str(burst.connections), "-P", str(burst.depth)]
    argv += [word.format(sha=sha) for word in burst.words]
    with subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as process:
        try:
            yield
            if process.poll() is not None:
                raise LoadError(f"redis-benchmark: {process.communicate()[1][-300:]!r}")
        finally:
            process.kill()


def _median_wait_s(call: Callable[[], object], until_s: float) -> float:
    waits_s: list[float] = []
    while (began_s := time.monotonic()) < until_s or not waits_s:
        call()
        waits_s.append(time.monotonic() - began_s)
        time.sleep(PAUSE_S)
    return statistics.median(waits_s)


def _count_calls(server: redis.Redis, command: str) -> tuple[int, float]:
    """How often the server has executed the command, and the time of that reading."""
    stats: Any = server.info("commandstats")
    return stats.get(f"cmdstat_{command.lower()}", {}).get("calls", 0), time.monotonic()


def measure(burst: Burst, target: Target, seconds: float) -> tuple[float, float]:
    """Return the burst's rate, and the worst of the bystanders' median waits in milliseconds."""
    with ExitStack() as stack:
        server = stack.enter_context(_connect(target.server_port))
        reader, writer, scripter = (stack.enter_context(_connect(target.port)) for _ in range(3))
        writer.hset("wide", mapping={f"field:{number}": "v" * 20 for number in range(1000)})
        sha = str(scripter.script_load(_ENQUEUE))
        # GETSET and EVAL, so that the count of the burst's command leaves them out.
        calls: list[Callable[[], object]] = [
            partial(reader.get, "a"),
            partial(writer.getset, "a", 1),
            partial(scripter.eval, _INCREMENT, 1, "b"),
        ]
        for call in calls:
            call()
        with _sending(burst, target.port, sha), ThreadPoolExecutor(len(calls)) as pool:
            time.sleep(WARM_UP_S)
            before, began_s = _count_calls(server, burst.words[0])
            waits_s = [*pool.map(partial(_median_wait_s, until_s=began_s + seconds), calls)]
            after, ended_s = _count_calls(server, burst.words[0])
        _await_drained(server, calls, burst.words[0])
    return (after - before) / (ended_s - began_s), 1000 * max(waits_s)


def _await_drained(
    server: redis.Redis, calls: Sequence[Callable[[], object]], command: str
) -> None:
    """Wait until the server has executed what the burst had sent."""
    while True:
        before, _ = _count_calls(server, command)
        for call in calls:
            call()
        time.sleep(DRAINED_S)
        if _count_calls(server, command)[0] == before:
            return


def _start_cluster(stack: ExitStack, tree: Path, directory: Path) -> dict[str, Target]:
    """Start three nodes and a proxy, and return the target of each route."""
    cluster = KVCluster(tree=tree)
    stack.callback(cluster.stop)
    cluster.start(directory)
    primary = primary_of(cluster.manager)
    secondary = next(node.port for node in cluster.manager.nodes if node.port != primary.port)
    proxy = ProxyProcess([primary.address], directory / "proxy.log", tree=tree)
    stack.callback(proxy.stop)
    return {
        "primary": Target(primary.port, primary.port),
        "secondary": Target(secondary, secondary),
        "proxy": Target(proxy.address.port, primary.port),
    }


def _compare(
    burst: Burst, targets: dict[str, Target], args: argparse.Namespace
) -> dict[str, dict[str, float]]:
    """Measure the systems in turn, and return the medians of each."""
    runs: dict[str, list[tuple[float, float]]] = {system: [] for system in targets}
    for number in range(args.rounds):
        for system in reversed(targets) if number % 2 else targets:
            rate, wait_ms = measure(burst, targets[system], args.seconds)
            runs[system].append((rate, wait_ms))
            print_progress(f"{burst.title}, {system}: {rate:,.0f} a second, {wait_ms:,.0f} ms")
    return {
        system: {
            "rate": round(statistics.median(rate for rate, _ in found), 1),
            "wait_ms": round(statistics.median(wait_ms for _, wait_ms in found), 1),
        }
        for system, found in runs.items()
    }


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "--only",
        nargs="+",
        default=[""],
        metavar="WORD",
        help="the bursts with this in their title",
    )
    parser.add_argument(
        "--via", nargs="+", choices=ROUTES, default=["primary"], help="where all clients connect"
    )
    parser.add_argument("--before", help="a revision or checkout to compare with")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5.0, help="of each run")
    add_record_option(parser)
    args = parser.parse_args()
    args.bursts = [each for each in BURSTS if any(word in each.title for word in args.only)]
    if not args.bursts:
        parser.error(f"--only matches none of: {'; '.join(each.title for each in BURSTS)}")
    if args.record and args.before:
        parser.error("the manual has one version: --record takes no --before")
    return args


def main() -> int:
    args = _parse_arguments()
    require_programs("redis-server", "redis-benchmark")
    try:
        with scratch_directory() as directory, ExitStack() as stack:
            machine = machine_facts(directory)
            trees = {"kv": ROOT}
            if args.before:
                trees["before"] = checkout(args.before, directory / "source")
            routes = {name: _start_cluster(stack, t, directory / name) for name, t in trees.items()}
            peer = RedisReplicas()
            stack.callback(peer.stop)
            peer.start(directory / "redis")
            rows = []
            for burst in args.bursts:
                for via in args.via:
                    targets = {name: each[via] for name, each in routes.items()}
                    if via == "primary":
                        targets["redis"] = Target(peer.port, peer.port)
                    rows.append(
                        {"burst": burst.title, "via": via, **_compare(burst, targets, args)}
                    )
    except (LoadError, ManagerError, redis.RedisError) as error:
        print(f"overload: {error}", file=sys.stderr)
        return 1
    note = f"Medians of {args.rounds} interleaved runs of {args.seconds:g} s."
    report("overload", machine, {"rows": rows}, is_recorded=args.record, note=note)
    return 0


if __name__ == "__main__":
    sys.exit(main())
