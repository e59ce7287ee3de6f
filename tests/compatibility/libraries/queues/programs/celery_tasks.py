"""Test tasks for Celery. Start a worker with ``celery -A celery_tasks worker``."""

import os
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta

from celery import Celery, chain, chord, group
from ledger import note

URL = os.environ["REDIS_URL"]
app = Celery("celery_tasks", broker=URL, backend=URL)
note = app.task(note)


@app.task
def add(x: int, y: int) -> int:
    return x + y


@app.task
def tsum(numbers: list[int]) -> int:
    return sum(numbers)


@app.task
def now() -> str:
    return datetime.now(UTC).isoformat()


def show() -> None:
    assert chain(add.s(2, 2), add.s(4), add.s(8))().get() == 16
    assert group(add.s(i, i) for i in range(10))().get() == [2 * i for i in range(10)]
    assert chord(add.s(i, i) for i in range(10))(tsum.s()).get() == 90
    start = datetime.now(UTC)
    done = datetime.fromisoformat(now.apply_async(countdown=1).get())
    assert done - start >= timedelta(seconds=1)


def send(numbers: Iterable[int]) -> None:
    for number in numbers:
        note.delay(number)
