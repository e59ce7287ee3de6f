"""APScheduler with a Redis job store. The same process schedules and runs the jobs."""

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
    # By default, a job that is more than a second late would be skipped.
    scheduler = BackgroundScheduler(timezone=UTC, job_defaults={"misfire_grace_time": None})
    scheduler.add_jobstore(RedisJobStore(**parse_url(os.environ["REDIS_URL"])))
    scheduler.start(paused)
    return scheduler


def finish(scheduler: BackgroundScheduler) -> None:
    while scheduler.get_jobs():
        time.sleep(0.05)
    scheduler.shutdown()


def show() -> None:
    """Check that a second scheduler finds the stored jobs, and runs them in order of due time."""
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
