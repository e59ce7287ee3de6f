"""Calls the tasks of ``saq_tasks.py``."""

import asyncio

from caller import make_async_calls
from saq_tasks import await_worker, queue


async def main() -> None:
    await await_worker()
    await make_async_calls(
        lambda number: queue.enqueue("note", number=number),
        lambda number: queue.apply("add", x=number, y=number),
    )
    await queue.disconnect()


asyncio.run(main())
