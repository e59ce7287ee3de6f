"""streaq, which uses coredis instead of redis-py."""

import asyncio
import os

import ledger
from caller import make_async_calls
from streaq import Worker

worker = Worker(redis_url=os.environ["REDIS_URL"])


@worker.task
async def note(number: int) -> None:
    ledger.note(number)


@worker.task
async def double(number: int) -> int:
    return 2 * number


async def call(number: int) -> int:
    return (await (await double.enqueue(number)).result()).result


async def main() -> None:
    async with worker:
        await make_async_calls(note.enqueue, call)


if __name__ == "__main__":
    asyncio.run(main())
