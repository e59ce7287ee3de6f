"""Code shared by the Python producers and workers of ``queues.py``.

``QUEUE_URLS`` names the servers: ``sentinel://HOST:PORT`` for each Sentinel, or
``redis://HOST:PORT`` for each node, with semicolons between them. One URL with commas between the
nodes selects ``kvstore.redis``. ``QUEUE_DONE`` is the file that says what was done.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import urlsplit

import redis
from redis.sentinel import Sentinel

import kvstore.redis

URLS: Final = os.environ["QUEUE_URLS"]
SERVICE: Final = "mymaster"
IS_PROTECTED: Final = "," in URLS
Redis: Final = kvstore.redis.Redis if IS_PROTECTED else redis.Redis


def sentinel_addresses() -> list[tuple[str, int]]:
    """The addresses of the Sentinels; none if the URLs name nodes."""
    parts = [urlsplit(url) for url in URLS.split(";")]
    return [(str(p.hostname), int(p.port or 0)) for p in parts if p.scheme == "sentinel"]


def connect() -> Any:
    """Return a client with default settings. A plain client uses only the first URL."""
    if found := sentinel_addresses():
        return Sentinel(found).master_for(SERVICE)
    return Redis.from_url(URLS.partition(";")[0])


def work(number: int) -> None:
    """The task: record its number with one atomic append."""
    file = os.open(os.environ["QUEUE_DONE"], os.O_WRONLY | os.O_APPEND)
    os.write(file, f"{time.monotonic()} {number}\n".encode())
    os.close(file)


def produce(send: Callable[[int], object]) -> None:
    """Send a task for each number on standard input, and print it with the error, if any."""
    for line in sys.stdin:
        problem = ""
        try:
            send(int(line))
        except Exception as error:  # noqa: BLE001 - the libraries raise errors of many kinds
            problem = f"{type(error).__name__}: {error}".replace("\n", " ")
        print(int(line), problem, flush=True)
