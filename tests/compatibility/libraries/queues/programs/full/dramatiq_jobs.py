"""Dramatiq jobs for ``test_full_cluster.py``."""

from collections.abc import Iterable

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from full import URL, delay_s, name_of, perform

dramatiq.set_broker(RedisBroker(url=URL))


@dramatiq.actor(min_backoff=100, max_backoff=200)
def job(name: str) -> None:
    perform(name, job.send)


def send(numbers: Iterable[int]) -> None:
    for number in numbers:
        job.send_with_options(args=(name_of(number),), delay=1000 * delay_s(number) or None)
