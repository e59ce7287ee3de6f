"""Projects that use queues: a worker and a producer, each connected to a node of its own.

Their tasks are in ``programs``, as the documentation of each library shows them.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Self

import psutil

from kvstore.settings.address import Address
from tests.support.program import run_program

PACKAGES: Final = {"npm": "npm", "sidekiq": "ruby-sidekiq"}  # Debian's names


@dataclass(frozen=True)
class Library:
    """The commands of a library's programs."""

    worker: Sequence[str]  # empty if the producer does the tasks itself
    producer: Sequence[str]  # ``show`` or ``send`` follows
    environ: Mapping[str, str] = field(default_factory=dict)
    needs: str = ""  # a program that neither pip nor npm installs

    def missing(self) -> str:
        """What to install first; empty if nothing is missing."""
        if not self.needs or shutil.which(self.needs):
            return ""
        return f"{self.needs} is missing: apt-get install {PACKAGES[self.needs]}"


def _python(tasks: str, *worker: str, **environ: str) -> Library:
    run = (sys.executable, "-m")
    return Library((*run, *worker) if worker else (), (*run, "producer", tasks), environ)


def _taskiq(broker: str) -> Library:
    worker = ("taskiq", "worker", "taskiq_tasks:broker", "--workers=1")
    return _python("taskiq_tasks", *worker, BROKER=broker)


LIBRARIES: Final = {
    "apscheduler": _python("apscheduler_jobs"),
    "arq": _python("arq_tasks", "arq", "arq_tasks.WorkerSettings", PYTHONPATH="older"),
    "bullmq": Library(
        ("node", "bullmq_jobs.mjs", "work"), ("node", "bullmq_jobs.mjs"), needs="npm"
    ),
    "celery": _python("celery_tasks", "celery", "--app=celery_tasks", "worker", "--concurrency=2"),
    "channels": _python("channels_tasks", "channels_tasks"),
    "dramatiq": _python("dramatiq_tasks", "dramatiq", "dramatiq_tasks", "--processes=1"),
    "huey": _python("huey_tasks", "huey.bin.huey_consumer", "huey_tasks.huey"),
    "rq": _python("rq_tasks", "rq.cli", "worker"),
    "saq": _python("saq_tasks", "saq", "saq_tasks.settings", PYTHONPATH="older"),
    "sidekiq": Library(
        ("sidekiq", "--require=./sidekiq_jobs.rb"), ("ruby", "sidekiq_jobs.rb"), needs="sidekiq"
    ),
    "taskiq-list": _taskiq("ListQueueBroker"),
    "taskiq-stream": _taskiq("RedisStreamBroker"),
}

LATE: Final = _python("celery_late", "celery", "--app=celery_late", "worker", "--concurrency=1")

_CELERY_WORKER: Final = [
    "celery",
    "--app=full.celery_jobs",
    "worker",
    "--concurrency=1",
    "--without-mingle",
]
# With the jobs of ``programs/full``. Each worker runs one job at a time.
FOR_FULL_SERVERS: Final = {
    "BullMQ": Library(
        ("node", "full/bullmq_jobs.mjs", "work"), ("node", "full/bullmq_jobs.mjs"), needs="npm"
    ),
    "Celery": _python("full.celery_jobs", *_CELERY_WORKER),
    "Celery with acks_late": _python("full.celery_jobs", *_CELERY_WORKER, ACKS_LATE="yes"),
    "Dramatiq": _python(
        "full.dramatiq_jobs", "dramatiq", "full.dramatiq_jobs", "--processes=1", "--threads=1"
    ),
    "Huey": _python("full.huey_jobs", "huey.bin.huey_consumer", "full.huey_jobs.huey"),
    # With several queues, RQ pops its jobs. With one it moves them, which can lose none.
    "RQ": _python("full.rq_jobs", "rq.cli", "worker", "--with-scheduler", "urgent", "default"),
    "Sidekiq": Library(
        ("sidekiq", "--require=./full/sidekiq_jobs.rb", "--concurrency=1"),
        ("ruby", "full/sidekiq_jobs.rb"),
        needs="sidekiq",
    ),
}


class Process:
    """A program with its children, until the end of the ``with`` block."""

    def __init__(
        self, argv: Sequence[str], directory: Path, environ: Mapping[str, str], log: Path
    ) -> None:
        self._log = log
        with log.open("ab") as output:
            self.popen = psutil.Popen(
                argv,
                cwd=directory,
                env=environ,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=subprocess.STDOUT,
                text=True,
                start_new_session=True,  # so that a kill reaches its children too
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error:
            error.add_note("\n".join(self.output_lines()[-30:]))
        self.kill()

    def send(self, numbers: Iterable[int]) -> None:
        """Write each number on a line of the program's standard input, unless it has ended."""
        with suppress(BrokenPipeError):
            self.popen.stdin.write("".join(f"{number}\n" for number in numbers))
            self.popen.stdin.flush()

    def kill(self) -> None:
        """SIGKILL for the program and its children, unless all have ended."""
        with suppress(ProcessLookupError):
            os.killpg(self.popen.pid, signal.SIGKILL)
        self.popen.communicate()

    def family(self) -> set[psutil.Process]:
        """The program and its children, without those that have ended."""
        if self.popen.poll() is not None:
            return set()
        return {self.popen, *self.popen.children(recursive=True)}

    def output_lines(self) -> list[str]:
        """The lines of its output."""
        return self._log.read_text(errors="replace").splitlines()


class Project:
    """One library at work. ``directory`` is empty."""

    def __init__(
        self,
        library: Library,
        programs: Path,
        directory: Path,
        for_workers: Address,
        for_producers: Address,
    ) -> None:
        self._library = library
        self._programs = programs
        self._directory = directory
        self._for_workers = for_workers
        self._for_producers = for_producers
        self.ledger = directory / "ledger"
        self.ledger.touch()

    def _environ(self, node: Address) -> dict[str, str]:
        own = {"REDIS_URL": f"redis://{node}", "LEDGER": str(self.ledger)}
        environ = {**os.environ, **own, **self._library.environ}
        environ.pop("DJANGO_SETTINGS_MODULE", None)  # of other tests: Celery would look for it
        return environ

    def _start(self, argv: Sequence[str], node: Address, log: str) -> Process:
        return Process(argv, self._programs, self._environ(node), self._directory / log)

    def work(self) -> AbstractContextManager[Process | None]:
        """A worker, if the library has any."""
        if not self._library.worker:
            return nullcontext()
        return self._start(self._library.worker, self._for_workers, "worker.log")

    def show(self) -> None:
        """Use what the documentation shows first. Raises AssertionError if a result is wrong."""
        argv = (*self._library.producer, "show")
        run_program(argv, self._programs, self._environ(self._for_producers))

    def produce(self) -> Process:
        """A producer, which sends a task for each number on a line of its standard input."""
        argv = (*self._library.producer, "send")
        return self._start(argv, self._for_producers, "producer.log")

    def attempts(self) -> set[str]:
        """The jobs of ``programs/full`` that have begun."""
        return {path.suffix for path in self._directory.glob("ledger.[0-9]*")}

    def done(self) -> Counter[int]:
        """How often each task has been done."""
        return Counter(map(int, self.ledger.read_text().split()))
