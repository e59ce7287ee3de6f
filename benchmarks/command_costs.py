"""Measures the processor time of common commands, here and in Redis.

    python -m benchmarks.command_costs --record
    python -m benchmarks.command_costs --only wide HGET    # the rows with one of these words
    python -m benchmarks.command_costs --before HEAD       # did a change help?

Each system has three nodes, and syncs each write. A figure is the processor time of the primary and
its script worker for one command, in microseconds: the median of rounds in which the systems take
turns. The secondaries apply each write too, which is not counted.

In the first table, four connections send pipelines of eight, so that wake-ups count little. In the
second, 50 connections also send one command at a time, as most applications do. It has Redis'
usec_per_call from INFO commandstats, which leaves out reading, parsing, logging and sending.

The collections have 1,000 elements, and values 100 bytes. After a while PFADD, SETBIT and SADD change
nothing, so Redis does not log them. KV Store logs every write.
"""

import argparse
import json
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Final, NamedTuple

import psutil
import redis

from benchmarks.harness.report import add_record_option, machine_facts, print_progress, report
from benchmarks.harness.systems import (
    HOST,
    KVCluster,
    RedisReplicas,
    checkout,
    require_programs,
    run_redis_benchmark,
    scratch_directory,
)
from benchmarks.harness.workload import LoadError
from cluster_manager import ManagerError

ELEMENTS: Final = 1000
RANDOM_NUMBERS: Final = 5000  # that redis-benchmark draws from, for each RANDOM
RANDOM: Final = "__rand_int__"
VALUE: Final = "v" * 100
DOCUMENT: Final = json.dumps(
    {f"item{n}": {"id": n, "name": "some name", "tags": ["a", "b"]} for n in range(20)},
    separators=(",", ":"),
)


class Load(NamedTuple):
    """A request, and the title of its row."""

    title: str
    argv: Sequence[str]
    is_typical: bool = False  # it is also measured without pipelines, for benchmarks/capacity.py


def repeated(count: int, text: str) -> str:
    """The text ``count`` times, with a running number in place of each #."""
    return " ".join(text.replace("#", str(number)) for number in range(count))


def command(title: str, text: str, *, is_typical: bool = False) -> Load:
    return Load(title, text.split(), is_typical)


def script(title: str, source: str, *args: str, is_typical: bool = False) -> Load:
    return Load(f"script: {title}", ["EVAL", source, *args], is_typical)


# Reads come first: a faster system would get more keys from the writes before a SCAN.
LOADS: Final = (
    command("GET", "GET string:1", is_typical=True),
    command("EXISTS", "EXISTS string:1"),
    command("HGET", "HGET hash field:1", is_typical=True),
    command("PFCOUNT", "PFCOUNT visitors"),
    command("BITCOUNT", "BITCOUNT bits"),
    command("INFO", "INFO"),
    command("wide: HGETALL 20", "HGETALL small", is_typical=True),
    command("wide: HGETALL 1,000", "HGETALL hash", is_typical=True),
    command("wide: HMGET 100", f"HMGET hash {repeated(100, 'field:#')}"),
    command("wide: MGET 100", f"MGET {repeated(100, 'string:#')}", is_typical=True),
    command("wide: SMEMBERS 1,000", "SMEMBERS set"),
    command("wide: LRANGE 100", "LRANGE list 0 99"),
    command("wide: ZRANGE 100 WITHSCORES", "ZRANGE zset 0 99 WITHSCORES"),
    command("wide: ZRANGEBYSCORE 100", "ZRANGEBYSCORE zset -inf +inf LIMIT 0 100"),
    command("wide: XRANGE 100", "XRANGE stream - + COUNT 100"),
    command("wide: SCAN 1,000 MATCH", "SCAN 0 MATCH string:* COUNT 1000"),
    command("wide: HSCAN 100", "HSCAN hash 0 COUNT 100"),
    command("wide: SINTER 500", "SINTER set half"),
    command("wide: GEOSEARCH", "GEOSEARCH places FROMLONLAT 13.05 52.05 BYRADIUS 1 km ASC"),
    command("SET", f"SET key:{RANDOM} {VALUE}", is_typical=True),
    command("SET EX", f"SET session:{RANDOM} {VALUE} EX 600", is_typical=True),
    command("INCR", f"INCR counter:{RANDOM}", is_typical=True),
    command("EXPIRE", "EXPIRE string:2 600"),
    command("LPUSH", f"LPUSH queue {VALUE}", is_typical=True),
    command("ZADD", f"ZADD scores {RANDOM} member:{RANDOM}", is_typical=True),
    command("XADD", f"XADD events MAXLEN ~ 1000 * data {VALUE}"),
    command("PFADD", f"PFADD seen {RANDOM}"),
    command("SETBIT", "SETBIT bits 7000000 1"),
    command("MSET 100", f"MSET {repeated(100, f'copy:# {VALUE}')}"),
    command("HSET 20", f"HSET user:{RANDOM} {repeated(20, f'field:# {RANDOM}')}", is_typical=True),
    command("SADD 100", f"SADD tags {repeated(100, RANDOM)}"),
    command("ZADD 100", f"ZADD ranking {repeated(200, RANDOM)}"),
    script("return", "return 1", "0"),
    script(
        "rate limit",
        "local n = redis.call('INCR', KEYS[1]) redis.call('PEXPIRE', KEYS[1], 9000) return n",
        "1",
        "limit",
        is_typical=True,
    ),
    script("HGETALL 1,000", "return #redis.call('HGETALL', KEYS[1])", "1", "hash"),
    script("cjson 1 KiB", "return #cjson.encode(cjson.decode(ARGV[1]))", "0", DOCUMENT),
    script(
        "cmsgpack 1 KiB",
        "return #cmsgpack.pack(cmsgpack.unpack(redis.call('GET', KEYS[1])))",
        "1",
        "packed",
    ),
)


def fill_commands() -> list[list[str]]:
    """The commands that create what LOADS read."""
    scores = (f"{1.7e9 + n / 8} member:{n}" for n in range(ELEMENTS))
    places = (f"{13 + n % 32 / 320} {52 + n // 32 / 320} {n}" for n in range(ELEMENTS))
    texts = (
        f"MSET {repeated(ELEMENTS, f'string:# {VALUE}')}",
        f"HSET hash {repeated(ELEMENTS, f'field:# {VALUE[:20]}')}",
        f"HSET small {repeated(20, f'field:# {VALUE[:20]}')}",
        f"SADD set {repeated(ELEMENTS, 'member:#')}",
        f"SADD half {repeated(ELEMENTS // 2, 'member:#')}",
        f"RPUSH list {repeated(ELEMENTS, VALUE)}",
        f"ZADD zset {' '.join(scores)}",
        f"GEOADD places {' '.join(places)}",
        f"PFADD visitors {repeated(20_000, '#')}",
        "SETBIT bits 7000000 1",
        *[f"XADD stream * event added data {VALUE}"] * 100,
    )
    pack = "redis.call('SET', KEYS[1], cmsgpack.pack(cjson.decode(ARGV[1])))"
    return [*map(str.split, texts), ["EVAL", pack, "1", "packed", DOCUMENT]]


class Traffic(NamedTuple):
    """How requests are sent."""

    connections: int
    pipeline: int
    run_length: int = 1  # as a multiple of --seconds


PIPELINED: Final = Traffic(4, 8)
# Each run opens its connections anew. In a short run, 50 of them would be much of the cost.
UNPIPELINED: Final = Traffic(50, 1, run_length=4)


class Primary:
    """The primary of a running system, and how many requests fill a run there."""

    def __init__(self, system: KVCluster | RedisReplicas, run_s: float) -> None:
        self._port, self._process, self._run_s = system.port, system.servers()[0], run_s
        self._rates: dict[tuple[str, Traffic], float] = {}  # requests per second

    def execute(self, commands: Sequence[Sequence[str]]) -> list[object]:
        with redis.Redis(HOST, self._port) as client:
            return [client.execute_command(*argv) for argv in commands]

    def measure_us(self, load: Load, traffic: Traffic) -> float:
        """The processor time of one request. Short trials precede the first run of a load."""
        run_s = self._run_s * traffic.run_length
        count = count_min = traffic.connections * traffic.pipeline
        while (load.title, traffic) not in self._rates:
            if (took_s := self._run(load, traffic, count)) > run_s / 5:
                self._rates[load.title, traffic] = count / took_s
            count *= 4
        # redis-benchmark sends whole pipelines, so any other count would be exceeded.
        count = count_min * (1 + int(self._rates[load.title, traffic] * run_s / count_min))
        before = self._cpu_times_s()
        self._run(load, traffic, count)
        used_s = sum(after - before.get(pid, 0) for pid, after in self._cpu_times_s().items())
        return used_s / count * 1e6

    def usec_per_call(self, load: Load) -> float:
        """What INFO commandstats says about a load's command."""
        (stats,) = self.execute([["INFO", "commandstats"]])
        assert isinstance(stats, dict)
        return float(stats[f"cmdstat_{load.argv[0].lower()}"]["usec_per_call"])

    def _run(self, load: Load, traffic: Traffic, count: int) -> float:
        """Send that many requests; returns the seconds that it took."""
        began_s = time.perf_counter()
        run_redis_benchmark(
            self._port,
            load.argv,
            traffic.connections,
            count,
            RANDOM_NUMBERS,
            pipeline=traffic.pipeline,
        )
        return time.perf_counter() - began_s

    def _cpu_times_s(self) -> dict[int, float]:
        """The processor time of the process and each child, more exact than psutil's 10 ms."""
        times_s = {}
        for process in (self._process, *self._process.children()):
            with suppress(OSError):  # a child has ended
                # The id of a process's clock on Linux, as clock_getcpuclockid(3) makes it.
                times_s[process.pid] = time.clock_gettime(~process.pid << 3 | 2)
        return times_s


def measure_load(primaries: Mapping[str, Primary], load: Load, rounds: int) -> dict[str, float]:
    """The figures of one row, by column."""
    samples: dict[str, list[float]] = defaultdict(list)
    primaries["redis"].execute([["CONFIG", "RESETSTAT"]])
    for _ in range(rounds):
        for name, primary in primaries.items():
            samples[name].append(primary.measure_us(load, PIPELINED))
            if load.is_typical and name != "before":
                samples[f"{name}_unpipelined"].append(primary.measure_us(load, UNPIPELINED))
    samples["usec_per_call"].append(primaries["redis"].usec_per_call(load))
    return {column: round(statistics.median(found), 2) for column, found in samples.items()}


def measure(args: argparse.Namespace, loads: Sequence[Load]) -> None:
    with scratch_directory() as directory, ExitStack() as stack:
        machine = machine_facts(directory)
        systems: dict[str, KVCluster | RedisReplicas] = {
            "redis": RedisReplicas(),
            "kv": KVCluster(),
        }
        if args.before:
            systems["before"] = KVCluster(tree=checkout(args.before, directory / "checkout"))
        primaries = {}
        for name, system in systems.items():
            stack.callback(system.stop)
            system.start(directory / name)
            primaries[name] = Primary(system, args.seconds)
            primaries[name].execute(fill_commands())
        rows = {}
        for load in loads:
            rows[load.title] = measure_load(primaries, load, args.rounds)
            print_progress(f"{load.title}: {rows[load.title]['kv']:,.0f} us")
    note = f"Medians of {args.rounds} interleaved runs."
    report("command_costs", machine, {"rows": rows}, is_recorded=args.record, note=note)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.command_costs",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--before", help="a folder or a revision to compare with")
    parser.add_argument("--only", nargs="+", metavar="WORD", help="parts of the rows' titles")
    parser.add_argument("--rounds", type=int, default=3, help="(default: %(default)s)")
    parser.add_argument(
        "--seconds", type=float, default=0.3, help="of a pipelined run (default: %(default)s)"
    )
    add_record_option(parser)
    args = parser.parse_args()
    loads = [load for load in LOADS if any(word in load.title for word in args.only or [""])]
    if not loads:
        parser.error(f"--only matches none of the rows: {'; '.join(load.title for load in LOADS)}")
    if args.rounds < 1 or args.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    if args.record and (args.only or args.before):
        parser.error("the manual has all rows of one version: --record takes no --only or --before")
    if sys.platform != "linux":
        parser.error("the processor times need Linux")
    require_programs("redis-server", "redis-benchmark")
    try:
        measure(args, loads)
    except (LoadError, ManagerError, OSError, psutil.Error, redis.RedisError) as error:
        print(f"command_costs: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
