"""Dramatiq with results."""

import os
from importlib import import_module

import dramatiq
import ledger
from caller import make_calls
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

client = import_module(os.environ["CLIENT"]).Redis.from_url(os.environ["REDIS_URL"])
broker = RedisBroker(client=client)
broker.add_middleware(Results(backend=RedisBackend(client=client)))
dramatiq.set_broker(broker)
note = dramatiq.actor(ledger.note)


@dramatiq.actor(queue_name="urgent", store_results=True)
def double(number: int) -> int:
    return 2 * number


if __name__ == "__main__":
    make_calls(note.send, lambda number: double.send(number).get_result(block=True, timeout=60_000))
