"""A producer that pushes jobs at even intervals, and workers that wait for them in BRPOP.

    python benchmarks/clients/job_queue.py ROLE WORKERS RATE HOST:PORT,...

``ROLE`` is ``producer`` (redis-py without a timeout), ``workers`` (bare connections without a
handshake, which take little processor time), or ``kvstore.redis`` (both, on one asyncio client).
One worker starts at once, and the others at SIGUSR1. The producer does not make up for the pushes
that it misses while it waits.

The output is that of ``incrementer.py``, with the keys ``push:JOB`` and ``pop:JOB``.
"""

import asyncio
import gc
import itertools
import os
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

import redis

import kvstore.redis.asyncio
from benchmarks.clients.incrementer import reported

QUEUE = "jobs"
RETRY_PAUSE_S = 0.1

Pop = Callable[[], Awaitable[bytes]]


class BareConnection:
    """A connection that can only pop. After an error it connects again."""

    def __init__(self, host: str, port: int) -> None:
        self._address = host, port
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def pop(self) -> bytes:
        reader, writer = self._streams or await asyncio.open_connection(*self._address)
        self._streams = None
        writer.write(
            b"*3\r\n$5\r\nBRPOP\r\n$%d\r\n%b\r\n$1\r\n0\r\n" % (len(QUEUE), QUEUE.encode())
        )
        if (head := await reader.readline()) != b"*2\r\n":
            writer.close()
            raise ConnectionError(f"BRPOP got {head!r}")
        *_, job = [await reader.readuntil(b"\r\n") for _ in range(4)]
        self._streams = reader, writer
        return job.rstrip()


async def work(pop: Pop) -> None:
    while True:
        began_s, job, problem = time.monotonic(), "", ""
        try:
            job = (await pop()).decode()
        except (OSError, EOFError, redis.RedisError) as error:
            problem = repr(error)
        line = f"{began_s} {time.monotonic()} pop:{job} {problem}\n"
        os.write(sys.stdout.fileno(), line.encode())
        if problem:
            await asyncio.sleep(RETRY_PAUSE_S)


async def run_workers(pops: list[Pop]) -> None:
    may_start = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, may_start.set)
    first = asyncio.create_task(work(pops[0]))
    await may_start.wait()
    await asyncio.gather(first, *map(work, pops[1:]))


def produce(client: redis.Redis, period_s: float) -> None:
    for job in itertools.count():
        time.sleep(-time.monotonic() % period_s)
        with reported(f"push:{job}"):
            client.lpush(QUEUE, job)


async def produce_and_work(addresses: str, workers: int, period_s: float) -> None:
    url = f"redis://{addresses}"
    client: Any = kvstore.redis.asyncio.Redis.from_url(url, max_connections=workers + 1)

    async def pop() -> bytes:
        _, job = await client.brpop(QUEUE)
        return bytes(job)

    async def push_periodically() -> None:
        for job in itertools.count():
            await asyncio.sleep(-time.monotonic() % period_s)
            with reported(f"push:{job}"):
                await client.lpush(QUEUE, job)

    await asyncio.gather(run_workers([pop] * workers), push_periodically())


def main() -> None:
    role, workers, rate, addresses = sys.argv[1:]
    period_s = 1 / int(rate)
    gc.disable()  # This process' own pauses would count as waits.
    if role == "kvstore.redis":
        asyncio.run(produce_and_work(addresses, int(workers), period_s))
        return
    host, port = addresses.split(":")
    if role == "producer":
        produce(redis.Redis(host, int(port), socket_timeout=None), period_s)
    else:
        asyncio.run(run_workers([BareConnection(host, int(port)).pop for _ in range(int(workers))]))


if __name__ == "__main__":
    main()
