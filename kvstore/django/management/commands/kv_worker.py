"""``manage.py kv_worker``: runs tasks, one at a time."""

import math
import os
import signal
import socket
import threading
from types import FrameType
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import close_old_connections
from django.tasks import task_backends

from kvstore.django.tasks import TaskBackend


class Command(BaseCommand):
    """The task worker. A first SIGTERM or SIGINT lets it finish its task; a second ends it."""

    help = "Run tasks, one at a time. Start more workers to run several at once."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("queues", nargs="*", help="default: the QUEUES of the backend")
        parser.add_argument("--backend", default="default", help="its name in TASKS")

    def handle(self, *args: Any, queues: list[str], backend: str, **options: Any) -> None:
        tasks = task_backends[backend]
        if not isinstance(tasks, TaskBackend):
            hint = "set its BACKEND in TASKS to kvstore.django.tasks.TaskBackend"
            raise CommandError(f"the backend {backend!r} has no tasks in a store: {hint}")
        queues = queues or sorted(tasks.queues)
        if not queues or (tasks.queues and not tasks.queues.issuperset(queues)):
            known = ", ".join(sorted(tasks.queues))
            raise CommandError(f"name queues that TASKS has in QUEUES: {known}")
        tasks.patience_s = math.inf  # wait out any outage, as a worker has nothing else to do
        stopping = threading.Event()

        def stop(number: int, frame: FrameType | None) -> None:
            stopping.set()
            # Put a time limit on retries again, so that the worker can exit during an outage.
            tasks.patience_s = TaskBackend.patience_s
            signal.signal(number, signal.SIG_DFL)

        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, stop)
        worker_id = f"{socket.gethostname()}-{os.getpid()}"
        self.stdout.write(f"{worker_id} runs tasks of {', '.join(queues)}")
        self.stdout.flush()
        while not stopping.is_set():
            # Close stale database connections between tasks, as Django does between requests.
            close_old_connections()
            if not tasks.run_next(queues, worker_id):
                tasks.wait(queues)
