"""A producer that pushes jobs at even intervals, and workers that wait for them in BRPOP.

    python benchmarks/clients/job_queue.py ROLE WORKERS RATE HOST:PORT,...

``ROLE`` is ``producer`` or ``workers``, or ``kvstore.redis`` for both on one asyncio client. The first
two use bare connections without a handshake, which take little processor time. They have the same
settings, as in one application, so ``kv-proxy --pool`` lends the producer's connection to workers.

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
from functools import partial
from typing import Any

import redis

import kvstore.redis.asyncio
from benchmarks.clients.incrementer import reported

QUEUE = "jobs"
RETRY_PAUSE_S = 0.1

Push = Callable[[int], Awaitable[object]]
Pop = Callable[[], Awaitable[bytes]]


class BareConnection:
    """A connection that can only push and pop. After an error it connects again."""

    def __init__(self, address: str) -> None:
        self._host, self._port = address.split(":")
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def push(self, job: int) -> None:
        await self._execute("LPUSH", QUEUE, str(job), reply_start=b":", more_lines=0)

    async def pop(self) -> bytes:
        return await self._execute("BRPOP", QUEUE, "0", reply_start=b"*2", more_lines=4)

    async def _execute(self, *argv: str, reply_start: bytes, more_lines: int) -> bytes:
        """Return the reply's last line."""
        reader, writer = self._streams or await asyncio.open_connection(self._host, self._port)
        self._streams = None
        arguments = "".join(f"${len(each)}\r\n{each}\r\n" for each in argv)
        writer.write(f"*{len(argv)}\r\n{arguments}".encode())
        if not (line := await reader.readline()).startswith(reply_start):
            writer.close()
            raise ConnectionError(f"{argv[0]} got {line!r}")
        for _ in range(more_lines):
            line = await reader.readuntil(b"\r\n")
        self._streams = reader, writer
        return line.rstrip()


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


async def produce(push: Push, period_s: float) -> None:
    for job in itertools.count():
        await asyncio.sleep(-time.monotonic() % period_s)
        with reported(f"push:{job}"):
            await push(job)


async def produce_and_work(addresses: str, workers: int, period_s: float) -> None:
    url = f"redis://{addresses}"
    client: Any = kvstore.redis.asyncio.Redis.from_url(url, max_connections=workers + 1)

    async def pop() -> bytes:
        _, job = await client.brpop(QUEUE)
        return bytes(job)

    push = partial(client.lpush, QUEUE)
    await asyncio.gather(run_workers([pop] * workers), produce(push, period_s))


def main() -> None:
    role, workers, rate, addresses = sys.argv[1:]
    period_s = 1 / int(rate)
    gc.disable()  # This process' own pauses would count as waits.
    if role == "kvstore.redis":
        asyncio.run(produce_and_work(addresses, int(workers), period_s))
    elif role == "producer":
        asyncio.run(produce(BareConnection(addresses).push, period_s))
    else:
        asyncio.run(run_workers([BareConnection(addresses).pop for _ in range(int(workers))]))


if __name__ == "__main__":
    main()
