"""taskiq, with the broker and the tasks of ``taskiq_tasks.py``."""

import asyncio

from caller import make_async_calls
from taskiq import TaskiqEvents, TaskiqState
from taskiq_tasks import add_one, broker, note


@broker.on_event(TaskiqEvents.WORKER_STARTUP)
async def keep_awake(state: TaskiqState) -> None:
    """Wake the event loop regularly. An idle worker notices a signal only then, also with Redis."""
    loop = asyncio.get_running_loop()

    def tick() -> None:
        loop.call_later(0.1, tick)

    tick()


async def call(number: int) -> int:
    task = await add_one.kiq(2 * number - 1)
    return (await task.wait_result()).return_value


async def main() -> None:
    await broker.startup()
    await make_async_calls(note.kiq, call)
    await broker.shutdown()


if __name__ == "__main__":
    asyncio.run(main())
