"""Test tasks for Dramatiq. Start a worker with ``dramatiq dramatiq_tasks``."""

import os
from collections.abc import Iterable

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend
from ledger import note

URL = os.environ["REDIS_URL"]
broker = RedisBroker(url=URL)
broker.add_middleware(Results(backend=RedisBackend(url=URL)))
dramatiq.set_broker(broker)
note = dramatiq.actor(note)


@dramatiq.actor(store_results=True)
def add(x: int, y: int) -> int:
    return x + y


def show() -> None:
    assert add.send(1, 2).get_result(block=True) == 3
    assert (add.message(1, 2) | add.message(3)).run().get_result(block=True) == 6
    group = dramatiq.group(add.message(i, i) for i in range(10)).run()
    assert list(group.get_results(block=True)) == [2 * i for i in range(10)]
    assert add.send_with_options(args=(3, 4), delay=1000).get_result(block=True) == 7


def send(numbers: Iterable[int]) -> None:
    for number in numbers:
        note.send(number)
