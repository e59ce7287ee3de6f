"""Celery jobs for ``test_full_cluster.py``. ``ACKS_LATE`` turns on late acknowledgment."""

import os
from collections.abc import Iterable

from celery import Celery

from full import URL, delay_s, name_of, perform

app = Celery("jobs", broker=URL)
app.conf.task_acks_late = "ACKS_LATE" in os.environ


@app.task(autoretry_for=(ConnectionError,), default_retry_delay=0)
def job(name: str) -> None:
    perform(name, job.delay)


def send(numbers: Iterable[int]) -> None:
    for number in numbers:
        job.apply_async([name_of(number)], countdown=delay_s(number) or None)
