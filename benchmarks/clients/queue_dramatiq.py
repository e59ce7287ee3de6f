"""The tasks of ``queues.py`` for Dramatiq, and a program that sends them."""

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from benchmarks.clients import queue_tasks

dramatiq.set_broker(RedisBroker(client=queue_tasks.connect()))
work = dramatiq.actor(queue_tasks.work)

if __name__ == "__main__":
    queue_tasks.produce(work.send)
