"""When space runs out, queue libraries lose no more jobs on this store than on Redis.

Each case runs real workers against both servers. A job is lost unless it ran, or is still stored
and not marked as failed. Redis has no disk limit, so it gets a memory limit in those cases.
"""

import itertools
import re
import shutil
import sys
import threading
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from kvstore.settings.address import Address
from tests.cluster.limits.cells import is_refusal
from tests.cluster.limits.columns import COLUMNS, DISK_LOW, NOEVICTION, VOLATILE_LRU, memory_limit
from tests.cluster.limits.servers import Server, running_redis, running_store
from tests.compatibility.libraries.queues.projects import FOR_FULL_SERVERS, Process, Project
from tests.support.in_process.local_cluster import Client
from tests.support.processes.cluster import eventually
from tests.support.program import ROOT

KINDS: Final = ("succeeds", "retries", "delayed", "enqueues")
LIMITS: Final = ("memory", "cache", "disk")
# "starts": the worker starts on a full server. "runs": the server fills while it runs a job.
WORKERS: Final = ("starts", "runs")

JOBS: Final = frozenset(range(1, 11))
DELAY_S: Final = 5
QUIET_S: Final = 3.0  # A worker that makes no progress for this long is assumed to be stuck.
START_S: Final = 120.0
# maxmemory. The filler data is twice as large, so the server stays full whatever the jobs free.
BYTES_MAX: Final = 2 << 20

# Each key is read with all three commands, and the WRONGTYPE errors are ignored.
_READS: Final = (("LRANGE", "0", "-1"), ("HVALS",), ("ZRANGE", "0", "-1"))


class Cell(NamedTuple):
    """One test case: a library, a kind of job, a resource limit, and when the worker starts."""

    library: str
    kind: str
    limit: str
    worker: str

    def __str__(self) -> str:
        return "-".join(self).replace(" ", "_")


CELLS: Final = [*map(Cell._make, itertools.product(FOR_FULL_SERVERS, KINDS, LIMITS, WORKERS))]


def documented_losses() -> dict[tuple[str, str], str]:
    """Parse the table of possible job losses in docs/QUEUES.md, by library and kind of job."""
    section = (ROOT / "docs/QUEUES.md").read_text().partition("### Which jobs can be lost")[2]
    rows = re.findall(r"^\| (\w[\w ]+) \|(.*)\|$", section.partition("\n#")[0], re.MULTILINE)
    return {
        (library, kind): text.strip()
        for library, texts in rows
        for kind, text in zip(KINDS, texts.split("|"), strict=True)
    }


def may_lose(cell: Cell) -> bool:
    """Return whether docs/QUEUES.md says that jobs can be lost in this case."""
    text = documented_losses().get((cell.library, cell.kind), "")
    return text.startswith("lost") and (cell.worker == "runs" or "running" not in text)


@contextmanager
def caching(server: Server) -> Iterator[None]:
    """Keep writing small values with a TTL in the background, ignoring any errors."""
    stopped = threading.Event()

    def cache() -> None:
        with Client(server.address) as client:
            while not stopped.wait(0.05):
                client.ask("SET", f"page:{time.time_ns()}", "x", "EX", "600")

    thread = threading.Thread(target=cache, name="cache")
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


@contextmanager
def full(server: Server, limit: str) -> Iterator[None]:
    with ExitStack() as stack:
        if limit == "disk":
            stack.enter_context(COLUMNS[DISK_LOW](server))
        else:
            policy = VOLATILE_LRU if limit == "cache" else NOEVICTION
            stack.enter_context(memory_limit(server, policy, BYTES_MAX))
        if limit == "cache":
            stack.enter_context(caching(server))
        yield


def stored_jobs(server: Server) -> set[int]:
    """Return the jobs still stored. RQ keeps dead jobs too, so count only those it still lists."""
    keys = [key for key in server.operator.call("KEYS", "*") if not key.startswith(b"page:")]
    reads = [(name, key, *rest) for key in keys for name, *rest in _READS]
    values: dict[bytes, list[bytes]] = {
        read[1]: reply
        for read, reply in zip(reads, server.operator.ask_all(*reads), strict=True)
        if isinstance(reply, list) and reply
    }
    lists = (b"rq:queue:", b"rq:scheduled:", b"rq:wip:")
    rq_ids = {id_.split(b":")[0] for key in values if key.startswith(lists) for id_ in values[key]}
    return {
        int(number)
        for key, items in values.items()
        if not key.startswith(b"rq:") or key.removeprefix(b"rq:job:") in rq_ids
        for number in re.findall(rb"job-(\d+)\.", b" ".join(items))
    }


class Bench:
    """Runs test cases on one server, and reuses producers, because they are slow to start."""

    def __init__(self, server: Server, programs: Path, paths: pytest.TempPathFactory) -> None:
        self.server, self._programs, self._paths = server, programs, paths
        self.closing = ExitStack()
        self._producers: dict[tuple[str, str], Process] = {}
        self._lost: dict[Cell, set[int]] = {}

    def new_project(self, cell: Cell) -> Project:
        """Reset the server to just filler data and an unrelated backlog, and return a project."""
        library = FOR_FULL_SERVERS[cell.library]
        if missing := library.missing():
            pytest.skip(missing)
        self.server.reset(
            ["SETRANGE", "other", str(2 * BYTES_MAX), "x"], ["RPUSH", "backlog", *["x"] * 100]
        )
        environ = {**library.environ, "KIND": cell.kind, "DELAY_S": str(DELAY_S)}
        library, address = replace(library, environ=environ), Address(*self.server.address)
        project = Project(library, self._programs, self._paths.mktemp(str(cell)), address, address)
        if cell[:2] not in self._producers:
            self.closing.close()
            self._producers = {cell[:2]: self.closing.enter_context(project.produce())}
        return project

    def enqueue(self, numbers: Collection[int]) -> None:
        (producer,) = self._producers.values()

        def accepted_count() -> int:
            return sum(line.startswith("accepted ") for line in producer.output_lines())

        count = accepted_count() + len(numbers)
        producer.send(sorted(numbers))
        eventually(lambda: accepted_count() == count, "the jobs are accepted", START_S)

    def _await_prefetch(self) -> None:
        """Wait until Celery stops prefetching. A job in transit would make the result random."""
        last = 0
        while (length := self.server.operator.call("LLEN", "celery")) != last:
            last = length
            time.sleep(1)

    def await_standstill(self, project: Project, worker: Process, due_s: float = 0.0) -> None:
        """Wait until the worker has done all jobs, has exited, or has stopped making progress."""

        def is_over() -> bool:
            return worker.popen.poll() is not None or project.done().keys() >= JOBS

        def progress() -> object:
            return project.attempts(), project.done(), stored_jobs(self.server)

        def has_begun() -> bool:
            """With delayed jobs, the only sign that Huey has begun is its "to schedule" log line."""
            log = worker.output_lines()
            return bool(project.attempts() or is_refusal(log) or "to schedule" in "".join(log))

        eventually(lambda: is_over() or has_begun(), "the worker has begun", START_S)
        last, changed_s = None, time.monotonic()
        while not is_over() and time.monotonic() < max(due_s, changed_s) + QUIET_S:
            if (now := progress()) != last:
                last, changed_s = now, time.monotonic()
            time.sleep(0.5)

    def lost_jobs(self, cell: Cell) -> set[int]:
        if cell not in self._lost:
            self._lost[cell] = self._run(cell)
        return self._lost[cell]

    def _run(self, cell: Cell) -> set[int]:
        project, accepted = self.new_project(cell), {*JOBS}
        with ExitStack() as stack:
            if cell.worker == "runs":
                worker = stack.enter_context(project.work())
                accepted.add(0)
                self.enqueue([0])
                eventually(project.attempts, "the worker is busy", START_S)
            self.enqueue(JOBS)
            due_s = time.monotonic() + DELAY_S * (cell.kind == "delayed")
            if cell.worker == "runs":
                self._await_prefetch()
            stack.enter_context(full(self.server, cell.limit))
            if cell.worker == "starts":
                assert stored_jobs(self.server) == JOBS
                worker = stack.enter_context(project.work())
            project.ledger.with_suffix(".go").touch()
            self.await_standstill(project, worker, due_s)
            return accepted - stored_jobs(self.server) - project.done().keys()


@pytest.fixture(scope="module")
def store(programs: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bench]:
    with running_store(tmp_path_factory.mktemp("store")) as server:
        bench = Bench(server, programs, tmp_path_factory)
        with bench.closing:
            yield bench


@pytest.fixture(scope="module")
def redis(programs: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bench]:
    if not shutil.which("redis-server"):
        pytest.skip("redis-server is missing: apt-get install redis-server")
    with running_redis(tmp_path_factory.mktemp("redis")) as server:
        bench = Bench(server, programs, tmp_path_factory)
        with bench.closing:
            yield bench


@pytest.mark.cluster
@pytest.mark.proof
@pytest.mark.parametrize("cell", CELLS, ids=str)
def test_job_queue_loses_no_more_jobs_than_on_redis_when_space_runs_out(
    store: Bench, redis: Bench, cell: Cell
) -> None:
    """Run pytest with ``-s`` to see how many jobs each server lost."""
    lost = store.lost_jobs(cell)
    lost_by_redis = redis.lost_jobs(cell._replace(limit="memory") if cell.limit == "disk" else cell)
    sys.stdout.write(f"{cell}: KV Store lost {len(lost)} jobs, and Redis {len(lost_by_redis)}\n")

    assert len(lost) <= len(lost_by_redis)
    assert may_lose(cell) or not lost


@pytest.mark.cluster
@pytest.mark.proof
@pytest.mark.parametrize("library", FOR_FULL_SERVERS)
def test_queued_jobs_are_processed_once_a_full_node_has_free_memory_again(
    store: Bench, library: str
) -> None:
    """The worker is restarted after memory is freed, as a supervisor would do."""
    project = store.new_project(Cell(library, "succeeds", "memory", "starts"))
    store.enqueue(JOBS)
    with full(store.server, "memory"), project.work() as worker:
        store.await_standstill(project, worker)

    with project.work():
        eventually(lambda: project.done().keys() == JOBS, "all jobs run", START_S)


def test_possible_job_losses_are_documented_for_every_queue_library() -> None:
    assert documented_losses().keys() == {(cell.library, cell.kind) for cell in CELLS}
