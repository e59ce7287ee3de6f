"""Two servers of python-socketio. The caller emits events to a client of the worker's server."""

import asyncio
import os

import ledger
import socketio
from aiohttp import web
from caller import make_async_calls
from roles import run_role

manager = socketio.AsyncRedisManager(os.environ["REDIS_URL"])
server = socketio.AsyncServer(client_manager=manager, async_mode="aiohttp")


async def work() -> None:
    app = web.Application()
    server.attach(app)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    client = socketio.AsyncClient(handle_sigint=False)
    client.on("note", ledger.note)
    client.on("double", lambda number: 2 * number)
    try:
        await client.connect(f"http://127.0.0.1:{runner.addresses[0][1]}", transports=["websocket"])
        await server.enter_room(client.get_sid(), "client")
        await asyncio.Event().wait()
    finally:
        await client.disconnect()
        await runner.cleanup()


async def ask(number: int) -> int:
    return await server.call("double", number, to="client", timeout=600)


async def call() -> None:
    # A server starts to listen when its first client connects, and this one has no clients.
    manager.initialize()
    await make_async_calls(lambda number: server.emit("note", number, to="client"), ask)


run_role(work, call)
