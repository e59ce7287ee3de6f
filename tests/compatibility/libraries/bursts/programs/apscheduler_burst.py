"""The scheduler of ``apscheduler_jobs.py``, which runs its jobs in the caller's process."""

import operator
from queue import SimpleQueue

from apscheduler.events import EVENT_JOB_EXECUTED
from apscheduler_jobs import finish, start
from caller import make_calls
from ledger import note

scheduler = start()
results = SimpleQueue()
scheduler.add_listener(lambda event: event.retval and results.put(event.retval), EVENT_JOB_EXECUTED)


def call(number: int) -> int:
    scheduler.add_job(operator.mul, args=[2, number])
    return results.get()


make_calls(lambda number: scheduler.add_job(note, args=[number]), call)
finish(scheduler)
