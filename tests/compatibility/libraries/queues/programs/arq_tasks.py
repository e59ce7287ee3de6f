"""Test tasks for arq. Start a worker with ``arq arq_tasks.WorkerSettings``."""

import os
from collections.abc import Iterable

import ledger
from arq import create_pool
from arq.connections import RedisSettings

REDIS = RedisSettings.from_dsn(os.environ["REDIS_URL"])


async def add(ctx: dict[str, object], x: int, y: int) -> int:
    return x + y


async def note(ctx: dict[str, object], number: int) -> None:
    ledger.note(number)


class WorkerSettings:
    functions = (add, note)
    redis_settings = REDIS


async def show() -> None:
    redis = await create_pool(REDIS)
    job = await redis.enqueue_job("add", 1, 2, _job_id="only one")
    assert await redis.enqueue_job("add", 1, 2, _job_id="only one") is None
    assert await job.result() == 3
    assert await (await redis.enqueue_job("add", 3, 4, _defer_by=1)).result() == 7


async def send(numbers: Iterable[int]) -> None:
    redis = await create_pool(REDIS)
    for number in numbers:
        await redis.enqueue_job("note", number)
