"""Exercises one recipe until a line arrives on standard input: ``python workloads.py use_rq``.

Each workload yields 1, 2, 3 and so on, as reported by the store or a worker, so a lost or repeated
write breaks the sequence. The numbers are appended to the file ``steps``.
"""

import asyncio
import http.client
import importlib
import itertools
import json
import os
import select
import socket
import sys
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import mail

PAUSE_S = 0.1


def _count_in_cache(alias: str) -> Iterator[int]:
    os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
    from django.core.cache import caches

    assert caches[alias].add("count", 0, timeout=None)
    while True:
        yield caches[alias].incr("count")


def use_django() -> Iterator[int]:
    return _count_in_cache("default")


def use_django_redis() -> Iterator[int]:
    return _count_in_cache("django-redis")


def use_django_sessions() -> Iterator[int]:
    os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
    from django.conf import settings

    store = importlib.import_module(settings.SESSION_ENGINE).SessionStore
    session = store()
    while True:
        session["count"] = session.get("count", 0) + 1
        session.save()
        session = store(session.session_key)
        yield session["count"]


def use_secure() -> Iterator[int]:
    from secure import r

    while True:
        yield r.incr("count")


def use_rq() -> Iterator[int]:
    from rq_app import queue

    for number in itertools.count(1):
        yield queue.enqueue(mail.send, number).latest_result(timeout=600).return_value


def use_rq_scheduler() -> Iterator[int]:
    from rq_app import queue

    for number in itertools.count(1):
        job = queue.enqueue_in(timedelta(0), mail.send, number)
        yield job.latest_result(timeout=600).return_value


def use_dramatiq() -> Iterator[int]:
    from dramatiq_app import send

    for number in itertools.count(1):
        send.send(number)
        send.broker.join(send.queue_name)
        yield number


def use_arq() -> Iterator[int]:
    from arq_app import redis

    with asyncio.Runner() as runner:
        for number in itertools.count(1):
            job = runner.run(redis.enqueue_job("send", number))
            yield runner.run(job.result(poll_delay=PAUSE_S))


def use_celery() -> Iterator[int]:
    from celery_app import app, send

    # Celery must find a result even if its pub/sub notification never arrives.
    key = app.backend.get_key_for_task("unannounced")
    stored = app.backend.encode({"task_id": "unannounced", "status": "SUCCESS", "result": 0})
    result = app.AsyncResult("unannounced")
    assert result.get(on_interval=lambda: app.backend.client.set(key, stored)) == 0

    # SimpleQueue consumes without an event loop, as a gevent worker does.
    with app.connection() as connection, connection.SimpleQueue("celery-simple") as queue:
        for number in itertools.count(1):
            queue.put(send.delay(number).get())
            message = queue.get()
            message.ack()
            while not app.control.ping(limit=1):  # A failover may lose the ping, so retry.
                pass
            yield message.payload


def use_celery_tools() -> Iterator[int]:
    """Schedule each job with RedBeat, and check that Flower sees new tasks from Celery beat."""
    from celery_tools_app import app
    from redbeat import RedBeatSchedulerEntry

    seen: set[str] = set()
    for number in itertools.count(1):
        entry = RedBeatSchedulerEntry(str(number), "mail.send", 3600, args=[number], app=app)
        entry.last_run_at = None  # This makes the entry due at once.
        entry.save()
        while str(number) not in Path("sent").read_text().split():
            time.sleep(PAUSE_S)
        seen |= _http("GET", "/api/tasks?taskname=tick").keys()
        while _http("GET", "/api/tasks?taskname=tick").keys() <= seen:
            time.sleep(PAUSE_S)
        queues = _http("GET", "/api/queues/length")["active_queues"]
        assert "celery" in [queue["name"] for queue in queues]
        yield number


def use_limits() -> Iterator[int]:
    from limits import RateLimitItemPerHour
    from rate_limits import limiter

    limit = RateLimitItemPerHour(100_000)
    while limiter.hit(limit):
        yield limit.amount - limiter.get_window_stats(limit).remaining


def use_lock() -> Iterator[int]:
    from accounts import deposit

    while True:
        yield deposit(1)


def use_fastapi() -> Iterator[int]:
    while True:
        yield _http("POST", "/visits")


def _http(method: str, path: str) -> Any:
    while True:
        client = http.client.HTTPConnection("localhost")
        with socket.socket(socket.AF_UNIX) as client.sock:
            if not client.sock.connect_ex("http.sock"):
                client.request(method, path)
                return json.loads(client.getresponse().read())
        time.sleep(PAUSE_S)  # The server is still starting.


def main() -> None:
    Path("sent").touch()
    with Path("steps").open("a", buffering=1) as steps:
        for number in globals()[sys.argv[1]]():
            steps.write(f"{number}\n")
            if select.select([sys.stdin], [], [], PAUSE_S)[0]:
                return


if __name__ == "__main__":
    main()
