"""Enqueues the tasks of a module: ``python producer.py celery_tasks show`` (or ``send``).

``show`` runs the library's introductory examples, and fails if a result is wrong. ``send`` enqueues
a task for each number on standard input, and prints "accepted" and the number.
"""

import asyncio
import inspect
import sys
from collections.abc import Iterator
from importlib import import_module


def numbers() -> Iterator[int]:
    for number in map(int, sys.stdin):
        yield number
        sys.stdout.write(f"accepted {number}\n")
        sys.stdout.flush()


tasks = import_module(sys.argv[1])
done = tasks.show() if sys.argv[2] == "show" else tasks.send(numbers())
if inspect.iscoroutine(done):
    asyncio.run(done)
