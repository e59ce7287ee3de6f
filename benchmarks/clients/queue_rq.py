"""The tasks of ``queues.py`` for RQ, the settings of its workers, and a program that sends them."""

from rq import Queue, Retry

from benchmarks.clients import queue_tasks

Redis = queue_tasks.Redis  # for `rq worker --connection-class`
# `rq worker --config` reads one of these.
if sentinels := queue_tasks.sentinel_addresses():
    SENTINEL = {"INSTANCES": sentinels, "MASTER_NAME": queue_tasks.SERVICE}
else:
    REDIS_URL = queue_tasks.URLS.partition(";")[0]

if __name__ == "__main__":
    queue = Queue(connection=queue_tasks.connect())
    queue_tasks.produce(lambda number: queue.enqueue(queue_tasks.work, number, retry=Retry(max=3)))
