"""RQ jobs for ``test_full_cluster.py``."""

from collections.abc import Iterable
from datetime import timedelta

from redis import Redis
from rq import Queue, Retry

from full import KIND, URL, delay_s, name_of, perform

queue = Queue(connection=Redis.from_url(URL))


def job(name: str) -> None:
    perform(name, lambda child: queue.enqueue(job, child))


def send(numbers: Iterable[int]) -> None:
    for number in numbers:
        if delay := delay_s(number):
            queue.enqueue_in(timedelta(seconds=delay), job, name_of(number))
        else:
            queue.enqueue(job, name_of(number), retry=Retry(max=1) if KIND == "retries" else None)
