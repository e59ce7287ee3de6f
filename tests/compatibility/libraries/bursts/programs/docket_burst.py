"""docket."""

import asyncio
import os

import ledger
from caller import make_async_calls
from docket import Docket


async def note(number: int) -> None:
    ledger.note(number)


async def double(number: int) -> int:
    return 2 * number


tasks = [note, double]


async def main() -> None:
    async with Docket(url=os.environ["REDIS_URL"]) as docket:

        async def call(number: int) -> int:
            return await (await docket.add(double)(number)).get_result()

        await make_async_calls(lambda number: docket.add(note)(number), call)


if __name__ == "__main__":
    asyncio.run(main())
