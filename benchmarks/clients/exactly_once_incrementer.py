"""The client of ``incrementer.py`` with ``kvstore.redis``, sync or asyncio, in default settings.

python -m benchmarks.clients.exactly_once_incrementer asyncio KIND PREFIX HOST:PORT,HOST:PORT
"""

import asyncio
import itertools
import sys
import threading

import kvstore.redis
import kvstore.redis.asyncio
from benchmarks.clients.incrementer import CALLERS, PAUSE_S, increment_forever, reported


async def increment_in_tasks(url: str, prefixes: list[str]) -> None:
    client = kvstore.redis.asyncio.Redis.from_url(url)

    async def increment(prefix: str) -> None:
        for number in itertools.count():
            with reported(key := f"{prefix}:{number}"):
                await client.incr(key)
            await asyncio.sleep(PAUSE_S)

    await asyncio.gather(*map(increment, prefixes))


def main() -> None:
    mode, _, prefix, addresses = sys.argv[1:]
    url, prefixes = f"redis://{addresses}", [f"{prefix}:{caller}" for caller in range(CALLERS)]
    if mode == "asyncio":
        asyncio.run(increment_in_tasks(url, prefixes))
    else:
        client = kvstore.redis.Redis.from_url(url)
        for each in prefixes:
            threading.Thread(target=increment_forever, args=(client, each)).start()


if __name__ == "__main__":
    main()
