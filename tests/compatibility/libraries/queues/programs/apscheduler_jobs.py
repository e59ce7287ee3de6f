"""APScheduler with jobs in Redis. The process that schedules them runs them too."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path

from apscheduler.jobstores.redis import RedisJobStore
from apscheduler.schedulers.background import BackgroundScheduler
from ledger import note
from redis.connection import parse_url


def start(paused: bool = False) -> BackgroundScheduler:
    # A job is run however late it is. By default it is skipped after a second.
    scheduler = BackgroundScheduler(timezone=UTC, job_defaults={"misfire_grace_time": None})
    scheduler.add_jobstore(RedisJobStore(**parse_url(os.environ["REDIS_URL"])))
    scheduler.start(paused)
    return scheduler


def finish(scheduler: BackgroundScheduler) -> None:
    while scheduler.get_jobs():
        time.sleep(0.05)
    scheduler.shutdown()


def show() -> None:
    """A scheduler that starts later finds the jobs, and runs them in their order."""
    soon = datetime.now(UTC) + timedelta(seconds=1)
    first = start(paused=True)
    for number in (2, 1):
        first.add_job(note, "date", [number], run_date=soon + timedelta(milliseconds=100 * number))
    first.shutdown()

    finish(start())

    assert Path(os.environ["LEDGER"]).read_text() == "1\n2\n"


def send(numbers: Iterable[int]) -> None:
    scheduler = start()
    for number in numbers:
        scheduler.add_job(note, args=[number])
    finish(scheduler)
