"""RQ. Its worker needs no code of ours but the ledger."""

import os
from importlib import import_module

from caller import make_calls
from rq import Queue

connection = import_module(os.environ["CLIENT"]).Redis.from_url(os.environ["REDIS_URL"])


def send(number: int) -> None:
    Queue(connection=connection).enqueue("ledger.note", number)


def call(number: int) -> int:
    job = Queue("urgent", connection=connection).enqueue("operator.mul", 2, number)
    return job.latest_result(timeout=600).return_value


make_calls(send, call)
