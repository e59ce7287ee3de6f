"""Celery with its default settings, and with results."""

import os

import ledger
from caller import make_calls

if os.environ["CLIENT"] == "kvstore.redis":
    from kvstore.redis.celery import Celery
else:
    from celery import Celery

URL = os.environ["REDIS_URL"]
app = Celery("celery_burst", broker=URL, backend=URL)
note = app.task(ledger.note)


@app.task(queue="urgent")
def double(number: int) -> int:
    return 2 * number


if __name__ == "__main__":
    make_calls(note.delay, lambda number: double.delay(number).get())
