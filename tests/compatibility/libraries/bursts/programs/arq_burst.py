"""arq, with a connection pool of its own as in the recipe for kvstore.redis."""

import asyncio
import os
from importlib import import_module

import ledger
from arq import ArqRedis
from caller import make_async_calls

client = import_module(f"{os.environ['CLIENT']}.asyncio")
redis = ArqRedis(client.ConnectionPool.from_url(os.environ["REDIS_URL"]))


async def note(ctx: dict[str, object], number: int) -> None:
    ledger.note(number)


async def double(ctx: dict[str, object], number: int) -> int:
    return 2 * number


class WorkerSettings:
    functions = (note, double)
    redis_pool = redis


async def call(number: int) -> int:
    return await (await redis.enqueue_job("double", number)).result()


async def main() -> None:
    await make_async_calls(lambda number: redis.enqueue_job("note", number), call)
    await redis.aclose(close_connection_pool=True)


if __name__ == "__main__":
    asyncio.run(main())
