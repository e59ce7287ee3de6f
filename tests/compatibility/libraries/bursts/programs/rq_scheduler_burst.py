"""rq-scheduler, which moves jobs that are due to the queue of an RQ worker."""

import os
from datetime import timedelta

from caller import make_calls
from redis import Redis
from rq_scheduler import Scheduler

scheduler = Scheduler(connection=Redis.from_url(os.environ["REDIS_URL"], socket_timeout=None))


def send(number: int) -> None:
    scheduler.enqueue_in(timedelta(), "ledger.note", number)


def call(number: int) -> int:
    job = scheduler.enqueue_in(timedelta(), "operator.mul", 2, number, queue_name="urgent")
    return job.latest_result(timeout=600).return_value


make_calls(send, call)
