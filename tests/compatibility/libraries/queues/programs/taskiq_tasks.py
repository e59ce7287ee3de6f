"""Test tasks for taskiq. The variable BROKER names the taskiq-redis broker class to use."""

import os
from collections.abc import Iterable

import taskiq_redis
from ledger import note

URL = os.environ["REDIS_URL"]
NAME = os.environ["BROKER"]
# A worker blocks indefinitely, which would hit the 5 s default timeout of redis-py 8.
broker = getattr(taskiq_redis, NAME)(URL, queue_name=NAME, socket_timeout=None)
broker = broker.with_result_backend(taskiq_redis.RedisAsyncResultBackend(URL))
note = broker.task(note)


@broker.task
async def add_one(value: int) -> int:
    return value + 1


async def show() -> None:
    await broker.startup()
    tasks = [await add_one.kiq(value) for value in range(10)]
    assert [(await task.wait_result(timeout=60)).return_value for task in tasks] == [*range(1, 11)]
    await broker.shutdown()


async def send(numbers: Iterable[int]) -> None:
    await broker.startup()
    for number in numbers:
        await note.kiq(number)
    await broker.shutdown()
