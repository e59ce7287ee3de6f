"""Measures collections: throughput relative to SET and GET, memory relative to Redis, startup.

    python -m benchmarks.collection_costs requests memory start
    python -m benchmarks.collection_costs --record

**Requests**: three nodes hold a hash, a list, a set and a sorted set of a million elements.
redis-benchmark sends requests of one kind after the other over 50 connections, round after round. A
ratio is that of requests per second to those of SET, or GET, in the same round. The processor time
is
that of the primary.

**Memory**: how much a new process grows when it gets the elements in random order. Redis is one
process. KV Store is measured without the node around it, whose log and caches do not depend on
the type.

**Start**: a saved state of many elements is loaded and fully verified.
"""

import argparse
import multiprocessing
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import Final, NamedTuple

import psutil
import redis

from benchmarks.blocks import MILLION, new_store, write
from benchmarks.harness.report import add_record_option, machine_facts, print_progress, report
from benchmarks.harness.systems import (
    HOST,
    KVCluster,
    Processes,
    cpu_time_s,
    primary_of,
    processes_of,
    require_programs,
    run_redis_benchmark,
    scratch_directory,
    wait_until,
)
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_schema import StateHeader


class DataType(NamedTuple):
    """A data type's commands to add and read elements. # stands for a number, and @ for a value."""

    name: str
    add: str
    element: str
    reads: tuple[str, ...] = ()
    elements_per_command: int = 1000  # at most
    size: int = MILLION  # number of elements while requests are measured


STRINGS: Final = DataType("strings", "SET", "string:# @#", ("GET string:#",), 1, MILLION // 10)
COLLECTIONS: Final = (
    DataType("hash", "HSET hash", "field:# @#", ("HGET hash field:#",)),
    DataType("list", "LPUSH list", "@#", ("LRANGE list 0 9",)),
    DataType("set", "SADD set", "@#", ("SISMEMBER set @#",)),
    DataType("sorted set", "ZADD zset", "# @#", ("ZRANGE zset 0 9",)),
    DataType("stream", "XADD stream *", "field @#", (), 1, MILLION // 10),
)
SMALL_HASHES: Final = DataType(
    "hashes of 5 fields",
    "HSET",
    "hash:# a @ b @ c @ d @ e @",
    ("HGETALL hash:#",),
    elements_per_command=1,
    size=MILLION // 10,
)
KINDS: Final = (STRINGS, *COLLECTIONS, SMALL_HASHES)

CONNECTIONS: Final = 50
VALUES_BYTES: Final = (8, 64, 512)
# Python's dicts are as full then as with a million.
MEMORY_COUNT: Final = MILLION // 4
_STRIDE: Final = 7919  # a prime: its multiples visit all numbers below a million, in no order


def add_commands(
    kind: DataType, count: int, value_bytes: int = 8, stride: int = 1
) -> Iterator[list[bytes]]:
    """Yield the commands that add ``count`` elements, in the order of names or by strides."""
    value = "." * value_bytes
    head, element = kind.add.encode().split(), kind.element.replace("@", value)
    for start in range(0, count, kind.elements_per_command):
        numbers = range(start, min(start + kind.elements_per_command, count))
        texts = [element.replace("#", f"{n * stride % count:012}") for n in numbers]
        yield [*head, *" ".join(texts).encode().split()]


# ---- Requests ------------------------------------------------------------------------------------


def measure_requests(directory: Path, rounds: int, seconds: float) -> dict[str, list[float]]:
    """By request: its rate and the primary's microseconds, and both as a share of SET's or GET's."""
    cluster = KVCluster()
    try:
        cluster.start(directory)
        primary = primary_of(cluster.manager)
        process = processes_of(cluster.manager)[primary.node_id]
        for kind in KINDS:
            print_progress(f"{kind.name}: {kind.size:,} elements")
            _send_pipelined(redis.Redis(HOST, primary.port), add_commands(kind, kind.size))
        runs: dict[str, list[tuple[float, float, float, float]]] = {}
        for _ in range(rounds):
            for is_read in (False, True):
                baseline = None
                for request, count in _requests(is_read=is_read):
                    found = _load(primary.port, process, request, count, seconds)
                    baseline = baseline or found
                    shares = found[0] / baseline[0], found[1] / baseline[1]
                    runs.setdefault(request.split()[0], []).append((*found, *shares))
                    print_progress(f"{request}: {found[0]:,.0f}/s, {found[1]:.0f} us")
        return {
            name: [round(statistics.median(each), 2) for each in zip(*found, strict=True)]
            for name, found in runs.items()
        }
    finally:
        cluster.stop()


def _requests(*, is_read: bool) -> list[tuple[str, int]]:
    """Return each request with the number of names it draws from. The baseline comes first."""
    if is_read:
        return [(read, kind.size) for kind in KINDS for read in kind.reads]
    # Half of the names that are written are new.
    return [(f"{kind.add} {kind.element}", 2 * kind.size) for kind in (STRINGS, *COLLECTIONS)]


def _load(
    port: int, process: psutil.Process, request: str, keys: int, seconds: float
) -> tuple[float, float]:
    """Run one request. Returns requests per second, and the process's microseconds for each."""
    argv = request.replace("@", "........").replace("#", "__rand_int__").split()

    def run(count: int) -> float:
        return run_redis_benchmark(port, argv, CONNECTIONS, count, keys).rps

    count = int(run(2000) * seconds)
    before_s = cpu_time_s(process)
    rps = run(count)
    return rps, (cpu_time_s(process) - before_s) / count * 1e6


def _send_pipelined(client: redis.Redis, all_commands: Iterator[list[bytes]]) -> None:
    with client, client.pipeline(transaction=False) as pipeline:
        for argv in all_commands:
            pipeline.execute_command(*argv)  # type: ignore[no-untyped-call]
            if len(pipeline) * len(argv) > 5000:
                pipeline.execute()
        pipeline.execute()


# ---- Memory --------------------------------------------------------------------------------------


def measure_memory() -> dict[str, list[float]]:
    """Measure memory by type and value size: MiB here, MiB in Redis, and their ratio."""
    found = {}
    for kind in KINDS:
        for value_bytes in VALUES_BYTES:
            ours = _in_new_process(_growth_bytes, kind, value_bytes) / 2**20
            with _redis_server() as (client, process):
                before = process.memory_info().rss
                _send_pipelined(client, add_commands(kind, MEMORY_COUNT, value_bytes, _STRIDE))
                theirs = (process.memory_info().rss - before) / 2**20
            name = f"{kind.name}, {value_bytes} bytes"
            found[name] = [round(each, 2) for each in (ours, theirs, ours / theirs)]
            print_progress(f"{name}: {ours:.0f} MiB, Redis {theirs:.0f}: {ours / theirs:.2f}")
    return found


def _in_new_process(do: Callable[..., float], *arguments: object) -> float:
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
        return pool.submit(do, *arguments).result()


def _growth_bytes(kind: DataType, value_bytes: int) -> float:
    store, process = new_store(), psutil.Process()
    before = process.memory_info().rss
    for argv in add_commands(kind, MEMORY_COUNT, value_bytes, _STRIDE):
        write(store, *argv)
    return float(process.memory_info().rss - before)


@contextmanager
def _redis_server() -> Iterator[tuple[redis.Redis, psutil.Process]]:
    """Run Redis on a Unix socket only, so that it can't be confused with another server."""
    with scratch_directory() as directory:
        path = directory / "redis"
        processes = Processes()
        processes.spawn_redis(directory, 0, "--unixsocket", str(path))
        try:
            wait_until(path.exists, "Redis")
            yield redis.Redis(unix_socket_path=str(path)), processes.running()[0]
        finally:
            processes.stop()


# ---- Start ---------------------------------------------------------------------------------------


def measure_start(directory: Path, millions: int) -> dict[str, float]:
    """Measure the seconds that a saved state takes to load."""
    directory.mkdir()
    _in_new_process(_save, directory, millions)
    seconds = _in_new_process(_measure_load_s, directory)
    count = millions * MILLION * len(_SAVED)
    print_progress(f"a start with {count:,} elements: {seconds:.1f} s")
    return {"elements": count, "seconds": round(seconds, 1)}


# The others take long to add.
_SAVED: Final = [kind for kind in COLLECTIONS if kind.elements_per_command > 1]


def _save(directory: Path, millions: int) -> float:
    store = new_store()
    for kind in _SAVED:
        for number in range(millions):
            first, _, rest = kind.add.partition(" ")
            for argv in add_commands(kind._replace(add=f"{first} {number}{rest}"), MILLION):
                write(store, *argv)
    with closing(StateDb(directory, fsync=False)) as file:
        flush = store.begin_flush()
        file.save(StateHeader.of(flush, 1, b"", 0), flush.slices(nullcontext()))
    return 0.0


def _measure_load_s(directory: Path) -> float:
    with closing(StateDb(directory, fsync=False)) as file:
        began_s = time.perf_counter()
        file.load()
        return time.perf_counter() - began_s


def main() -> int:
    args = _parse_args()
    if "memory" in args.parts:
        require_programs("redis-server")
    parts: dict[str, object] = {}
    with scratch_directory() as directory:
        machine = machine_facts(directory)
        if "requests" in args.parts:
            parts["requests"] = measure_requests(directory / "nodes", args.rounds, args.seconds)
        if "memory" in args.parts:
            parts["memory"] = measure_memory()
        if "start" in args.parts:
            parts["start"] = measure_start(directory / "state", 3)
    report("collection_costs", machine, parts, is_recorded=args.record)
    return 0


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.collection_costs",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    names = ("requests", "memory", "start")
    parser.add_argument("parts", nargs="*", default=names, metavar="PART", help=" ".join(names))
    parser.add_argument("--rounds", type=int, default=3, help="(default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=1.0, help="of each run")
    add_record_option(parser)
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
