"""A Celery app with late acknowledgment, so that a killed worker's task is redelivered."""

import os
import signal
from collections.abc import Iterable
from pathlib import Path

import ledger
from celery import Celery

app = Celery("celery_late", broker=os.environ["REDIS_URL"])
app.conf.update(
    task_acks_late=True,
    # Redeliver a task that is not acknowledged within a second. Workers check every second.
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
