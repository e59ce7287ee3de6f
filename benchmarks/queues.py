"""Counts the queue tasks that are lost or run twice while the primary is killed repeatedly.

    python -m benchmarks.queues --record
    python -m benchmarks.queues --system kv-proxy --record    # the other rows stay

Four libraries share a cluster. Each has six workers, and a program that sends 10,000 tasks while
the primary is killed ten times, and started again after each. ``queue_celery.py`` and its like are
these programs, set up as the documentation of the libraries says. With ``kvstore.redis``, the three
Python libraries follow docs/REDIS_PY.md, and the node that is killed is their own. BullMQ
uses kv-proxy instead, and the node that is killed is the proxy's.

A task adds a line to a file, of which no server under test knows. **Lost** is one whose call has
returned without an error, and that was not done: all nodes ran again, the workers had nothing to
do, and QUIET_S had passed. A worker that exits is started again, as process managers do.

The libraries come from PyPI and npm.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import shutil
import subprocess
import sys
import threading
import time
from bisect import bisect
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from importlib.metadata import version
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from benchmarks.harness import doc_tables
from benchmarks.harness.failing_clusters import (
    ClientsNodeLeads,
    FailingCluster,
    LastNodeLeads,
    RedisWithSentinel,
    ThisStore,
    WithProxy,
)
from benchmarks.harness.report import add_record_option, machine_facts, print_progress, report
from benchmarks.harness.systems import ROOT, require_programs, scratch_directory, wait_until
from benchmarks.redis_clients import kill

CLIENTS: Final = Path(__file__).with_name("clients")
WORKERS: Final = 6  # of each library
ROUND_S: Final = 24.0  # from one kill to the next, at least: Redis needs that long to recover
CALM_S: Final = 1.0  # before each kill
# Longer than any of the libraries needs to bring back a task that a worker took and did not do.
QUIET_S: Final = 160.0
RESTART_S: Final = 1.0  # before a worker that exited is restarted

Run = Mapping[str, str | int | float]  # what became of a library's tasks, as in JSON


# ---- The systems ---------------------------------------------------------------------------------


class Setup(NamedTuple):
    """A cluster, and the URLs that its clients are given."""

    name: str
    cluster: Callable[[], FailingCluster]
    urls: Callable[[FailingCluster], Sequence[str]]  # of a producer, then of its workers
    libraries: Sequence[str] = ("celery", "rq", "dramatiq", "bullmq")  # that take part


def _one_node_each(cluster: FailingCluster) -> Sequence[str]:
    """The producer knows the first node, and the workers the second."""
    producer, worker, _ = (f"redis://{node}" for node in cluster.nodes)
    return [producer, *[worker] * WORKERS]


def _one_url(cluster: FailingCluster) -> Sequence[str]:
    """A URL for ``kvstore.redis``. All clients begin at the primary."""
    nodes = ",".join(map(str, cluster.addresses_for_client("kvstore.redis", 0)))
    return [f"redis://{nodes}/0?discover=true"] * (1 + WORKERS)


def _proxy(cluster: FailingCluster) -> Sequence[str]:
    (proxy,) = cluster.addresses_for_client("kv-proxy", 0)
    return [f"redis://{proxy}"] * (1 + WORKERS)


def _sentinels(cluster: FailingCluster) -> Sequence[str]:
    return [";".join(f"sentinel://{each}" for each in cluster.sentinels)] * (1 + WORKERS)


SETUPS: Final = {
    "kv": Setup("KV Store", LastNodeLeads, _one_node_each),
    "kv-sentinel": Setup("KV Store, by Sentinel", ThisStore, _sentinels),
    "kvstore.redis": Setup(
        "KV Store, kvstore.redis", ClientsNodeLeads, _one_url, ("celery", "rq", "dramatiq")
    ),
    "kv-proxy": Setup("KV Store, kv-proxy", WithProxy, _proxy, ("bullmq",)),
    "redis": Setup("Redis with Sentinel", RedisWithSentinel, _sentinels),
}


# ---- The libraries -------------------------------------------------------------------------------


class Library(NamedTuple):
    """A library for queues, and the commands that run its programs."""

    name: str
    version: str
    worker: Sequence[str]
    producer: Sequence[str]


def _python(name: str, package: str, *worker: str) -> Library:
    run = (sys.executable, "-m")
    producer = (*run, f"benchmarks.clients.queue_{package}")
    return Library(name, version(package), (*run, *worker), producer)


def _celery(_: Path) -> Library:
    worker = ("celery", "-A", "benchmarks.clients.queue_celery", "worker", "--concurrency", "1")
    return _python("Celery", "celery", *worker)


def _rq(_: Path) -> Library:
    # By default an idle worker looks for abandoned tasks every seven minutes.
    often = ("--worker-ttl", "20", "--maintenance-interval", "10", "--job-monitoring-interval", "5")
    module = "benchmarks.clients.queue_rq"
    worker = ("rq.cli", "worker", "--config", module, f"--connection-class={module}.Redis", *often)
    return _python("RQ", "rq", *worker)


def _dramatiq(_: Path) -> Library:
    worker = ("dramatiq", "benchmarks.clients.queue_dramatiq", "--processes", "1")
    return _python("Dramatiq", "dramatiq", *worker)


def _bullmq(directory: Path) -> Library:
    require_programs("npm")
    npm = ("npm", "install", "--silent", "--no-audit", "--no-fund", "bullmq", "ioredis")
    subprocess.run(npm, cwd=directory, check=True)
    # A program finds only packages that lie beside it.
    run = ("node", str(shutil.copy(CLIENTS / "queue_bullmq.mjs", directory)))
    manifest = json.loads((directory / "node_modules" / "bullmq" / "package.json").read_text())
    return Library("BullMQ", manifest["version"], (*run, "worker"), run)


LIBRARIES: Final[Mapping[str, Callable[[Path], Library]]] = {
    "celery": _celery,
    "rq": _rq,
    "dramatiq": _dramatiq,
    "bullmq": _bullmq,
}


# ---- Workers and producers -----------------------------------------------------------------------


class Worker(threading.Thread):
    """A library's worker, which is restarted whenever it exits."""

    def __init__(self, command: Sequence[str], environ: Mapping[str, str], log: Path) -> None:
        super().__init__()
        self.has_exited = False  # since the last check
        self._command = command
        self._environ = environ
        self._log = log
        self._stopping = threading.Event()

    def run(self) -> None:
        with self._log.open("ab") as log:
            while True:
                process = psutil.Popen(
                    self._command, cwd=ROOT, env=self._environ, stdout=log, stderr=log
                )
                while process.poll() is None and not self._stopping.wait(0.1):
                    pass
                if self._stopping.is_set():
                    break
                self.has_exited = True
                self._stopping.wait(RESTART_S)
        if process.poll() is None:
            for each in (*process.children(recursive=True), process):
                each.kill()
            process.wait()

    def stop(self) -> None:
        self._stopping.set()
        self.join()


class CompletedTask(NamedTuple):
    """The time and number of a completed task."""

    at_s: float
    number: int


class QueueTrial:
    """One library under test: its workers, and a producer that sends a task for each number."""

    def __init__(self, library: Library, urls: Sequence[str], directory: Path) -> None:
        directory.mkdir()
        self.library = library
        self._given_s: list[float] = []  # when the producer got each number
        self._ended = 0  # workers, each at most once for a kill
        self._done = directory / "done"
        self._done.touch()
        self._answers = directory / "answers"
        own, *others = (
            {**os.environ, "QUEUE_URLS": url, "QUEUE_DONE": str(self._done)} for url in urls
        )
        self._workers = [
            Worker(library.worker, environ, directory / f"worker-{number}")
            for number, environ in enumerate(others)
        ]
        for worker in self._workers:
            worker.start()
        with self._answers.open("wb") as answers:
            self._producer = subprocess.Popen(
                library.producer,
                cwd=ROOT,
                env=own,
                stdin=subprocess.PIPE,
                stdout=answers,
                stderr=subprocess.DEVNULL,  # warnings of the libraries
                text=True,
            )

    def feed_producer(self, numbers: Sequence[int]) -> None:
        """Give the producer these numbers, evenly over ROUND_S."""
        assert self._producer.stdin is not None
        began_s = time.monotonic()
        for position, number in enumerate(numbers):
            time.sleep(max(0.0, began_s + ROUND_S * position / len(numbers) - time.monotonic()))
            self._given_s.append(time.monotonic())
            self._producer.stdin.write(f"{number}\n")
            self._producer.stdin.flush()

    def count_exited_workers(self) -> None:
        """Count the workers that have exited since the last kill.

        A worker that finds no primary exits repeatedly, but that is one failure.
        """
        for worker in self._workers:
            self._ended += worker.has_exited
            worker.has_exited = False

    def completed_tasks(self) -> list[CompletedTask]:
        lines = (line.split() for line in self._done.read_text().splitlines())
        return sorted(CompletedTask(float(at_s), int(number)) for at_s, number in lines)

    def finish(self) -> None:
        """Wait until the producer has sent all."""
        self._producer.communicate()

    def result(self, end_s: float) -> Run:
        """Count the refused, lost and duplicated tasks so far."""
        answers = [line.split(" ", 1) for line in self._answers.read_text().splitlines()]
        accepted = {int(number) for number, problem in answers if not problem}
        problems = Counter(problem for _, problem in answers if problem)
        for problem, count in problems.most_common(3):
            print_progress(f"    {self.library.name}, {count} times: {problem}")
        done = self.completed_tasks()
        times = Counter(each.number for each in done)
        return {
            "library": self.library.name,
            "version": self.library.version,
            "refused": problems.total(),
            "lost": len(accepted - times.keys()),
            "twice": sum(count > 1 for count in times.values()),
            "ended": self._ended,
            "pause_s": round(longest_pause_s(done, self._given_s, end_s), 1),
        }

    def stop(self) -> None:
        self._producer.kill()
        self._producer.communicate()
        for worker in self._workers:
            worker.stop()


def longest_pause_s(done: Sequence[CompletedTask], given_s: Sequence[float], end_s: float) -> float:
    """The longest time in which the producer was given tasks, and nothing was done."""
    pauses_s = []
    for before_s, after_s in itertools.pairwise([*(each.at_s for each in done), end_s]):
        following = bisect(given_s, before_s)
        if following < len(given_s):
            pauses_s.append(after_s - given_s[following])
    return max(pauses_s, default=0.0)


# ---- Measuring -----------------------------------------------------------------------------------


def measure(
    setup: Setup, libraries: Sequence[Library], tasks: int, kills: int, directory: Path
) -> list[Run]:
    """What became of the tasks of each library. All of them use one cluster at the same time."""
    cluster = setup.cluster()
    with ExitStack() as stack:
        cluster.start(directory / "nodes")
        stack.callback(cluster.stop)
        trials = []
        for library in libraries:
            trials.append(QueueTrial(library, setup.urls(cluster), directory / library.name))
            stack.callback(trials[-1].stop)
        for number in range(kills):
            share = range(tasks * number // kills, tasks * (number + 1) // kills)
            with ThreadPoolExecutor(len(trials)) as pool:
                giving = [pool.submit(trial.feed_producer, share) for trial in trials]
                wait_until(lambda: all(trial.completed_tasks() for trial in trials), "a worker")
                time.sleep(CALM_S)
                kill(cluster)
                cluster.restart_stopped_nodes()
                print_progress(f"{setup.name}: kill {number + 1} of {kills}")
            for each, trial in zip(giving, trials, strict=True):
                each.result()  # raises what went wrong
                trial.count_exited_workers()
        for trial in trials:
            trial.finish()
        end_s = await_quiet(trials)
        return [
            {"system": setup.name, "tasks": tasks, "kills": kills, **trial.result(end_s)}
            for trial in trials
        ]


def await_quiet(trials: Sequence[QueueTrial]) -> float:
    """Wait until no task has completed for QUIET_S, and return the time."""
    began_s = now_s = time.monotonic()
    while now_s - max(began_s, *(trial.completed_tasks()[-1].at_s for trial in trials)) < QUIET_S:
        time.sleep(1)
        now_s = time.monotonic()
    return now_s


def merge_with_recorded(runs: Sequence[Run]) -> list[Run]:
    """These runs, and the recorded ones that they do not replace."""
    old = doc_tables.load_results("queues")
    recorded = [{"date": old["machine"]["date"], **run} for run in old["runs"]]
    by_name = {(str(run["system"]), str(run["library"])): run for run in (*recorded, *runs)}
    return [by_name[name] for name in sorted(by_name)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--system", choices=SETUPS, nargs="+", default=[*SETUPS])
    parser.add_argument("--library", choices=LIBRARIES, nargs="+", default=[*LIBRARIES])
    parser.add_argument("--tasks", type=int, default=10_000, help="for each library")
    parser.add_argument("--kills", type=int, default=10)
    add_record_option(parser)
    args = parser.parse_args()
    if "redis" in args.system:
        require_programs("redis-server")
    names = {
        system: [each for each in args.library if each in SETUPS[system].libraries]
        for system in args.system
    }
    with scratch_directory() as directory:
        machine = machine_facts(directory)
        libraries = {name: LIBRARIES[name](directory) for name in set().union(*names.values())}
        runs: list[Run] = []
        for system in filter(names.get, names):
            chosen = [libraries[name] for name in names[system]]
            found = measure(SETUPS[system], chosen, args.tasks, args.kills, directory / system)
            runs += [{**run, "date": str(machine["date"])} for run in found]
    figures = {"runs": merge_with_recorded(runs) if args.record else runs}
    report("queues", machine, figures, is_recorded=args.record)


if __name__ == "__main__":
    main()
