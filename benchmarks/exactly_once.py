"""Measures what exactly-once writes cost one client: ``kvstore.redis`` relative to redis-py.

It starts three nodes with default settings. Both clients are connected to the primary, and take
turns in short rounds, because a shared machine changes its speed within seconds. The table shows
the median of the rounds' ratios. For a long reply it compares the client's processor time, with
and without asyncio. It takes about two minutes.
"""

import argparse
import asyncio
import statistics
import sys
import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

import redis
import redis.asyncio

import kvstore.redis
import kvstore.redis.asyncio
from benchmarks.harness.report import add_record_option, machine_facts, print_progress, report
from benchmarks.harness.systems import KVCluster, primary_of, scratch_directory
from benchmarks.harness.workload import VALUE_BYTES, LoadError
from cluster_manager import ManagerError

Operation = Callable[[redis.Redis], object]

CALLS: Final = 25  # of each client in a round
LONG_REPLY_ENTRIES: Final = 50_000
VALUE: Final = "v" * VALUE_BYTES
SCRIPT: Final = "return redis.call('INCR', KEYS[1])"


def transaction(client: redis.Redis) -> None:
    client.pipeline().set("key", VALUE).incr("counter").execute()


def push_and_pop(client: redis.Redis) -> None:
    client.rpush("list", VALUE)
    client.blpop(["list"], 1)


def pipeline(client: redis.Redis) -> None:
    requests = client.pipeline(transaction=False)
    for number in range(100):
        requests.set(f"key:{number}", VALUE)
    requests.execute()


OPERATIONS: Final[Mapping[str, Operation]] = {
    "GET": lambda client: client.get("key"),
    "SET": lambda client: client.set("key", VALUE),
    "INCR": lambda client: client.incr("counter"),
    "MULTI, SET, INCR, EXEC": transaction,
    "EVAL of an INCR": lambda client: client.eval(SCRIPT, 1, "counter"),
    "RPUSH, then BLPOP": push_and_pop,
    "pipeline of 100 SETs": pipeline,
}


def mean_ms(operation: Operation, client: redis.Redis) -> float:
    began_s = time.perf_counter()
    for _ in range(CALLS):
        operation(client)
    return (time.perf_counter() - began_s) * 1000 / CALLS


def processor_ms(call: Callable[[], object]) -> float:
    began_s = time.process_time()
    call()
    return (time.process_time() - began_s) * 1000


def measure(title: str, timers: Sequence[Callable[[], float]], rounds: int) -> dict[str, object]:
    """The median times of redis-py and ``kvstore.redis``, and the quartiles of their ratio."""
    print_progress(f"{title}: {rounds} rounds")
    for timer in timers:
        timer()  # connects, opens the session, compiles the script
    times_ms: tuple[list[float], list[float]] = [], []
    for number in range(rounds):
        for side in (1, 0) if number % 2 else (0, 1):
            times_ms[side].append(timers[side]())
    quartiles = statistics.quantiles([own / plain for plain, own in zip(*times_ms, strict=True)])
    return {
        "times_ms": [round(statistics.median(each), 3) for each in times_ms],
        "ratio_quartiles": [round(ratio, 3) for ratio in quartiles],
    }


def measure_long_reply(url: str, clients: Sequence[redis.Redis], rounds: int) -> dict[str, object]:
    """The rows for the processor time of one long reply."""
    for _ in range(LONG_REPLY_ENTRIES // 1000):
        clients[0].rpush("long", *[VALUE] * 1000)
    async_clients = redis.asyncio.from_url(url), kvstore.redis.asyncio.from_url(url)

    async def read(client: redis.asyncio.Redis) -> None:
        await client.lrange("long", 0, -1)

    with asyncio.Runner() as runner:
        title = f"processor time, LRANGE of {LONG_REPLY_ENTRIES:,}"
        calls = {
            title: [partial(client.lrange, "long", 0, -1) for client in clients],
            f"{title}, asyncio": [lambda c=client: runner.run(read(c)) for client in async_clients],
        }
        rows = {
            title: measure(title, [partial(processor_ms, call) for call in pair], rounds)
            for title, pair in calls.items()
        }
        for client in async_clients:
            runner.run(client.aclose())
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=60, help="at least 2")
    add_record_option(parser)
    args = parser.parse_args()
    warnings.simplefilter("error", kvstore.redis.NotExactlyOnceWarning)
    cluster, rows = KVCluster(), {}
    with scratch_directory() as directory:
        machine = machine_facts(directory)
        try:
            cluster.start(directory / "nodes")
            url = f"redis://{primary_of(cluster.manager).address}"
            with redis.Redis.from_url(url) as plain, kvstore.redis.Redis.from_url(url) as own:
                plain.set("key", VALUE)
                for title, operation in OPERATIONS.items():
                    timers = [partial(mean_ms, operation, client) for client in (plain, own)]
                    rows[title] = measure(title, timers, args.rounds)
                rows |= measure_long_reply(url, (plain, own), args.rounds)
        except (LoadError, ManagerError, OSError, redis.RedisError) as error:
            sys.exit(f"exactly_once: {error}")
        finally:
            cluster.stop()
    note = (
        f"Medians of {args.rounds} rounds of {CALLS} calls or one long reply, interleaved, "
        f"with redis-py {redis.__version__}."
    )
    report("exactly_once", machine, {"operations": rows}, is_recorded=args.record, note=note)


if __name__ == "__main__":
    main()
