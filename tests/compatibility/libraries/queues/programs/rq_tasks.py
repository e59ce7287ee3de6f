"""Test tasks for RQ. Start a worker with ``rq worker``."""

import os
from collections.abc import Iterable

from redis import Redis
from rq import Queue, Retry

queue = Queue(connection=Redis.from_url(os.environ["REDIS_URL"]))


def show() -> None:
    first = queue.enqueue("math.sqrt", 16)
    second = queue.enqueue("math.sqrt", 25, depends_on=first)
    wrong = queue.enqueue("math.sqrt", -1, retry=Retry(max=1))
    assert second.latest_result(timeout=60).return_value == 5
    assert first.return_value() == 4
    assert "ValueError" in wrong.latest_result(timeout=60).exc_string


def send(numbers: Iterable[int]) -> None:
    for number in numbers:
        queue.enqueue("ledger.note", number)
