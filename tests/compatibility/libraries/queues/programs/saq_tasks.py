"""Test tasks for SAQ. Start a worker with ``saq saq_tasks.settings``."""

import asyncio
import os
import time
from collections.abc import Iterable

import ledger
from saq import Queue


async def add(ctx: dict[str, object], *, x: int, y: int) -> int:
    return x + y


async def note(ctx: dict[str, object], *, number: int) -> None:
    ledger.note(number)


queue = Queue.from_url(os.environ["REDIS_URL"])
# SAQ's sweep for stuck jobs wrongly aborts a job that is dequeued during the sweep. So sweep only
# at startup, and let producers wait for that sweep.
settings = {"queue": queue, "functions": [add, note], "timers": {"sweep": 3600}}


async def await_worker() -> None:
    while not await queue.redis.exists(queue.namespace("sweep")):
        await asyncio.sleep(0.01)


async def show() -> None:
    await await_worker()
    assert await queue.apply("add", x=1, y=2) == 3
    assert await queue.map("add", [{"x": 3, "y": 4}, {"x": 5, "y": 6}]) == [7, 11]
    assert await queue.apply("add", x=7, y=8, scheduled=time.time() + 1) == 15


async def send(numbers: Iterable[int]) -> None:
    await await_worker()
    for number in numbers:
        await queue.enqueue("note", number=number)
