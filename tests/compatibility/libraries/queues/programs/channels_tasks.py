"""Tests the Redis channel layer of Django Channels. Run this file to start a consumer."""

import asyncio
import os
from collections.abc import Iterable

import ledger
from channels_redis.core import RedisChannelLayer

# The layer blocks for 5 s at a time, which would hit the 5 s default timeout of redis-py 8.
SERVER = {"address": os.environ["REDIS_URL"], "socket_timeout": None}
layer = RedisChannelLayer(hosts=[SERVER], capacity=1000)


async def show() -> None:
    names = [await layer.new_channel() for _ in range(3)]
    for name in names:
        await layer.group_add("chat", name)
    await layer.group_send("chat", {"type": "chat.message", "text": "hello"})
    assert [(await layer.receive(name))["text"] for name in names] == ["hello"] * 3
    await layer.send("tasks", {"type": "echo", "text": "hello", "reply_channel": names[0]})
    assert await layer.receive(names[0]) == {"type": "echoed", "text": "hello"}


async def send(numbers: Iterable[int]) -> None:
    for number in numbers:
        await layer.send("tasks", {"type": "note", "number": number})


async def consume() -> None:
    while True:
        match await layer.receive("tasks"):
            case {"type": "note", "number": number}:
                ledger.note(number)
            case {"type": "echo", "text": text, "reply_channel": name}:
                await layer.send(name, {"type": "echoed", "text": text})


if __name__ == "__main__":
    asyncio.run(consume())
