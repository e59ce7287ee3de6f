"""Test tasks for Huey. Start a worker with ``huey_consumer huey_tasks.huey``."""

import os
from collections.abc import Iterable

from huey import RedisHuey
from ledger import note

huey = RedisHuey("huey_tasks", url=os.environ["REDIS_URL"])
note = huey.task()(note)


@huey.task()
def add(a: int, b: int) -> int:
    return a + b


def show() -> None:
    assert add(1, 2)(blocking=True) == 3
    assert add.schedule((3, 4), delay=1)(blocking=True) == 7
    assert huey.enqueue(add.s(1, 2).then(add, 3).then(add, 4)).get(blocking=True) == [3, 6, 10]


def send(numbers: Iterable[int]) -> None:
    for number in numbers:
        note(number)
