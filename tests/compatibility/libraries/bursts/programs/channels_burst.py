"""A chat on a channel layer of Django Channels. The variable LAYER names the layer's class.

Each visitor joins a group of its own, sends a message to the worker, and leaves that group.
"""

import os
from pkgutil import resolve_name

import ledger
from caller import make_async_calls
from channels_tasks import SERVER
from roles import run_role

layer = resolve_name(os.environ["LAYER"])(hosts=[SERVER], capacity=1000)


async def work() -> None:
    channel = await layer.new_channel()
    await layer.group_add("chat", channel)
    while True:
        match await layer.receive(channel):
            case {"type": "note", "number": number}:
                ledger.note(number)
            case {"type": "double", "number": number, "group": group}:
                await layer.group_send(group, {"type": "result", "number": 2 * number})


async def call() -> None:
    channel = await layer.new_channel()

    async def send(number: int) -> None:
        await layer.group_add(f"visitor{number}", channel)
        await layer.group_send("chat", {"type": "note", "number": number})
        await layer.group_discard(f"visitor{number}", channel)

    async def ask(number: int) -> int:
        group = f"visitor{number}"
        await layer.group_add(group, channel)
        await layer.group_send("chat", {"type": "double", "number": number, "group": group})
        reply = await layer.receive(channel)
        await layer.group_discard(group, channel)
        return reply["number"]

    await make_async_calls(send, ask)


run_role(work, call)
