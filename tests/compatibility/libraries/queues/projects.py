"""Starts a worker and a producer for each task queue library. Their code is in ``programs/``."""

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

PACKAGES: Final = {"npm": "npm", "sidekiq": "ruby-sidekiq"}  # The Debian package of each program.


@dataclass(frozen=True)
class Library:
    """The command lines that start a queue library's worker and producer."""

    worker: Sequence[str]  # Empty if the producer runs the tasks itself.
    producer: Sequence[str]  # "show" or "send" is appended.
    environ: Mapping[str, str] = field(default_factory=dict)
    needs: str = ""  # A required program that pip and npm don't install.

    def missing(self) -> str:
        """Return a message that says what to install, or "" if nothing is missing."""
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
# These run the jobs in ``programs/full``. Each worker runs one job at a time.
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
    # Use two queues to make RQ pop its jobs. With one queue it uses LMOVE, which can't lose a job.
    "RQ": _python("full.rq_jobs", "rq.cli", "worker", "--with-scheduler", "urgent", "default"),
    "Sidekiq": Library(
        ("sidekiq", "--require=./full/sidekiq_jobs.rb", "--concurrency=1"),
        ("ruby", "full/sidekiq_jobs.rb"),
        needs="sidekiq",
    ),
}


class Process:
    """A subprocess that is killed, with its children, at the end of a ``with`` block."""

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
                start_new_session=True,  # This lets killpg reach the children too.
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error:
            error.add_note("\n".join(self.output_lines()[-30:]))
        self.kill()

    def send(self, numbers: Iterable[int]) -> None:
        with suppress(BrokenPipeError):
            self.popen.stdin.write("".join(f"{number}\n" for number in numbers))
            self.popen.stdin.flush()

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.popen.pid, signal.SIGKILL)
        self.popen.communicate()

    def family(self) -> set[psutil.Process]:
        """Return the process and its descendants, or an empty set if it has exited."""
        if self.popen.poll() is not None:
            return set()
        return {self.popen, *self.popen.children(recursive=True)}

    def output_lines(self) -> list[str]:
        return self._log.read_text(errors="replace").splitlines()


class Project:
    """Runs one queue library's programs, with their logs and ledger in ``directory``."""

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
        # Other tests set this variable, and Celery would try to load those settings.
        environ.pop("DJANGO_SETTINGS_MODULE", None)
        return environ

    def _start(self, argv: Sequence[str], node: Address, log: str) -> Process:
        return Process(argv, self._programs, self._environ(node), self._directory / log)

    def work(self) -> AbstractContextManager[Process | None]:
        """Return a context that runs a worker, unless the library has no separate worker."""
        if not self._library.worker:
            return nullcontext()
        return self._start(self._library.worker, self._for_workers, "worker.log")

    def show(self) -> None:
        """Run the library's introductory examples. Raise AssertionError if a result is wrong."""
        argv = (*self._library.producer, "show")
        run_program(argv, self._programs, self._environ(self._for_producers))

    def produce(self) -> Process:
        """Start a producer that enqueues a task for each number on its standard input."""
        argv = (*self._library.producer, "send")
        return self._start(argv, self._for_producers, "producer.log")

    def attempts(self) -> set[str]:
        """Return the numbers, as file suffixes, of the ``programs/full`` jobs that have started."""
        return {path.suffix for path in self._directory.glob("ledger.[0-9]*")}

    def done(self) -> Counter[int]:
        """Return how many times each task has run."""
        return Counter(map(int, self.ledger.read_text().split()))
