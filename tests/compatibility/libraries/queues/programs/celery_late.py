"""Celery, set so that no task is lost with its worker: ``celery -A celery_late worker``."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterable
from pathlib import Path

import ledger
from celery import Celery

app = Celery("celery_late", broker=os.environ["REDIS_URL"])
app.conf.update(
    task_acks_late=True,
    # A task that is not acknowledged after a second goes to another worker. They look each second.
    broker_transport_options={
        "visibility_timeout": 1,
        "unacked_restore_interval": 1,
        "unacked_restore_throttle": 1,
    },
)


@app.task
def hang_once(number: int) -> None:
    ledger.note(number)
    if Path(os.environ["LEDGER"]).read_text() == f"{number}\n":
        signal.pause()


def send(numbers: Iterable[int]) -> None:
    for number in numbers:
        hang_once.delay(number)
