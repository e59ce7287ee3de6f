"""The tasks of ``queues.py`` for Celery, and a program that sends them."""

from benchmarks.clients import queue_tasks

if queue_tasks.IS_PROTECTED:
    from kvstore.redis.celery import Celery
else:
    from celery import Celery

app = Celery("queues", broker=queue_tasks.URLS)
app.conf.broker_transport_options = {
    "master_name": queue_tasks.SERVICE,
    # A task that a worker took and did not acknowledge comes back after 30 to 40 seconds. By
    # default that takes an hour.
    "visibility_timeout": 30,
    "unacked_restore_throttle": 1,
}


work = app.task(queue_tasks.work)

if __name__ == "__main__":
    queue_tasks.produce(work.delay)
