"""FastStream. The variable DESTINATION says what carries the messages: channel, list or stream."""

import asyncio
import os
from collections.abc import Callable

import ledger
from caller import make_async_calls
from faststream import FastStream
from faststream.redis import RedisBroker, StreamSub

DESTINATION = os.environ["DESTINATION"]
broker = RedisBroker(os.environ["REDIS_URL"])
app = FastStream(broker)


def subscribe(name: str) -> Callable:
    # Without a group, a stream's reader misses what is added between two of its first reads.
    source = StreamSub(name, group="workers", consumer="one") if DESTINATION == "stream" else name
    return broker.subscriber(**{DESTINATION: source})


@subscribe("urgent")
async def double(number: int) -> int:
    return 2 * number


@subscribe("notes")
async def note(number: int) -> None:
    ledger.note(number)


async def send(number: int) -> None:
    await broker.publish(number, **{DESTINATION: "notes"})


async def call(number: int) -> int:
    reply = await broker.request(number, **{DESTINATION: "urgent"}, timeout=600)
    return await reply.decode()


async def main() -> None:
    async with broker:
        await make_async_calls(send, call)


if __name__ == "__main__":
    asyncio.run(main())
