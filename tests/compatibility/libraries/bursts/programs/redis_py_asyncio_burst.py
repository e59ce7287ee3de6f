"""The requests and replies of ``redis_py_burst.py``, with asyncio."""

import os
from importlib import import_module

import ledger
from caller import make_async_calls
from roles import run_role

client = import_module(f"{os.environ['CLIENT']}.asyncio").Redis.from_url(os.environ["REDIS_URL"])
subscriber = client.pubsub(ignore_subscribe_messages=True)


async def work() -> None:
    async with client, subscriber:
        await subscriber.subscribe("notes", "urgent")
        async for message in subscriber.listen():
            number = int(message["data"])
            if message["channel"] == b"notes":
                ledger.note(number)
            else:
                await client.publish(f"reply:{number}", 2 * number)


async def send(number: int) -> None:
    await subscriber.subscribe(f"reply:{number}")
    await client.publish("notes", number)
    await subscriber.unsubscribe(f"reply:{number}")


async def ask(number: int) -> int:
    await subscriber.subscribe(f"reply:{number}")
    await client.publish("urgent", number)
    reply = await anext(subscriber.listen())
    await subscriber.unsubscribe(f"reply:{number}")
    return int(reply["data"])


async def call() -> None:
    async with client, subscriber:
        await make_async_calls(send, ask)


run_role(work, call)
