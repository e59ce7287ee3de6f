"""The Django task backend, tested against this store and against Redis."""

import os
import shutil
import signal
import socket
import socketserver
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import django
import pytest
import redis
from asgiref.sync import async_to_sync
from django.core.management import CommandError, call_command
from django.tasks import task_backends
from django.tasks.exceptions import TaskResultDoesNotExist
from django.test import override_settings

from kvstore.django import tasks
from kvstore.django.tasks import ClaimedTask, TaskBackend
from kvstore.errors import NO_DATA_AT_WITNESS, UNKNOWN_AT_WITNESS
from kvstore.protocol.resp import ReplyParser
from kvstore.testing import Cluster
from tests.compatibility.redis_replies.servers import our_server, redis_server
from tests.support import django_jobs
from tests.support.django_jobs import (
    add,
    count_attempts,
    divide,
    greet,
    make_object,
    misnamed,
    note,
)
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually
from tests.support.program import ROOT

pytestmark = pytest.mark.proof  # needs packages that the README's command does not install

django.setup()

QUEUES = ["default", "email"]


def settings(*nodes: str) -> Any:
    backend = "kvstore.django.tasks.TaskBackend"
    return override_settings(
        TASKS={"default": {"BACKEND": backend, "QUEUES": QUEUES, "OPTIONS": {"nodes": nodes}}}
    )


@pytest.fixture(scope="module", params=[our_server, redis_server], ids=["this store", "Redis"])
def url(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    if request.param is redis_server and not shutil.which("redis-server"):
        pytest.skip("redis-server is not installed")
    with request.param(tmp_path_factory.mktemp("store")) as (host, port):
        yield f"redis://{host}:{port}"


@pytest.fixture
def store(url: str) -> Iterator[redis.Redis]:
    """Yield a direct connection to the emptied store that backs the tasks."""
    with settings(url), redis.Redis.from_url(url, decode_responses=True) as store:
        store.flushall()
        yield store


@pytest.fixture
def backend(store: redis.Redis) -> TaskBackend:
    backend: TaskBackend = task_backends["default"]
    return backend


def work(backend: TaskBackend, worker_id: str = "worker-1") -> None:
    """Run all tasks that are due."""
    while backend.run_next(QUEUES, worker_id):
        pass


def take(backend: TaskBackend, worker_id: str) -> ClaimedTask:
    """Claim the next task without running it, like a worker that dies or stalls."""
    taken = backend._claim(QUEUES, worker_id)
    assert taken
    return taken


def make_due(store: redis.Redis) -> None:
    """Make all delayed tasks due, and expire all leases."""
    for queue in QUEUES:
        later = f"django-tasks:default:later:{queue}"
        for task_id in store.zrange(later, 0, -1):
            store.zadd(later, {str(task_id): 0})


# ---- What Django's page says -------------------------------------------------------------------


def test_successful_django_task_records_its_return_value(backend: TaskBackend) -> None:
    result = add.enqueue(1, 2)
    assert (result.status, result.attempts, result.args) == ("READY", 0, [1, 2])
    assert result.task == add

    work(backend)
    result.refresh()

    assert (result.status, result.return_value) == ("SUCCESSFUL", 3)
    assert result.worker_ids == ["worker-1"]
    assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at


def test_async_django_task_can_be_enqueued_run_and_queried(backend: TaskBackend) -> None:
    result = async_to_sync(greet.aenqueue)(name="Ada")

    work(backend)

    assert async_to_sync(greet.aget_result)(result.id).return_value == {"said": "Hello, Ada"}


def test_failed_django_task_records_its_exception(backend: TaskBackend) -> None:
    """A failed task is not retried. A result that JSON can't encode also counts as a failure."""
    results = [divide.enqueue(0), make_object.enqueue()]

    work(backend)

    errors = []
    for result in results:
        result.refresh()
        assert (result.status, result.attempts) == ("FAILED", 1)
        errors += result.errors
    assert [error.exception_class for error in errors] == [ZeroDivisionError, TypeError]
    assert "1 / number" in errors[0].traceback


def test_django_tasks_run_by_priority_and_then_by_age(backend: TaskBackend) -> None:
    """The order holds across all queues of the worker."""
    tasks = [*(add.using(priority=priority) for priority in (0, -100, 7)), greet, add]
    results = [task.enqueue(*([] if task.func is add.func else ["Ada"])) for task in tasks]

    for turn in range(5):
        assert backend.run_next(QUEUES, f"{turn}")
    assert not backend.run_next(QUEUES, "5")

    turns = [backend.get_result(result.id).worker_ids for result in results]
    assert turns == [["2"], ["4"], ["0"], ["1"], ["3"]]


def test_delayed_django_task_does_not_run_before_it_is_due(
    backend: TaskBackend, store: redis.Redis
) -> None:
    now = datetime.now(UTC)
    late, soon = (add.using(run_after=now + timedelta(days=days)).enqueue(1) for days in (1, -1))
    work(backend)
    assert [backend.get_result(each.id).status for each in (late, soon)] == ["READY", "SUCCESSFUL"]

    make_due(store)
    work(backend)

    assert backend.get_result(late.id).status == "SUCCESSFUL"


def test_django_worker_takes_tasks_only_from_its_own_queues(backend: TaskBackend) -> None:
    greet.enqueue("Ada")

    assert not backend.run_next(["default"], "worker-1")
    assert backend.run_next(["email"], "worker-1")


def test_worker_is_woken_when_a_django_task_is_enqueued(
    backend: TaskBackend, store: redis.Redis
) -> None:
    """While no worker is waiting, at most one wake-up token accumulates."""
    wake = "django-tasks:default:wake:default"
    for _ in range(3):
        add.enqueue()
    assert store.llen(wake) == 1

    backend.wait(QUEUES)

    assert store.llen(wake) == 0


def test_django_task_result_expires_after_a_day(backend: TaskBackend, store: redis.Redis) -> None:
    """A task that has not run yet never expires."""
    key = f"django-tasks:default:task:{add.enqueue().id}"
    assert store.ttl(key) == -1

    work(backend)

    assert 86300 < store.ttl(key) <= 86400


def test_looking_up_an_unknown_django_task_raises_an_error(backend: TaskBackend) -> None:
    with pytest.raises(TaskResultDoesNotExist):
        add.get_result("unknown")


# ---- Workers and nodes that die ----------------------------------------------------------------


def test_django_task_of_a_dead_worker_is_retried_after_its_lease_expires(
    backend: TaskBackend, store: redis.Redis
) -> None:
    result = count_attempts.enqueue()
    take(backend, "dead")
    assert not backend.run_next(QUEUES, "worker-1")
    assert backend.get_result(result.id).status == "RUNNING"

    make_due(store)
    work(backend)

    result.refresh()
    assert (result.return_value, result.worker_ids) == (2, ["dead", "worker-1"])
    assert result.started_at < result.last_attempted_at


def test_django_task_lease_is_renewed_while_the_task_runs(
    backend: TaskBackend, store: redis.Redis
) -> None:
    add.enqueue()
    taken = take(backend, "worker-1")
    make_due(store)
    backend.lease_s = 0.3
    began_s, _ = store.time()

    with backend._hold_lease(taken):
        end_ms = eventually(lambda: store.zscore(taken.later, taken.task_id), "it is renewed")

    assert float(end_ms) >= began_s * 1000 + 300


def test_first_result_wins_when_two_workers_finish_the_same_django_task(
    backend: TaskBackend, store: redis.Redis
) -> None:
    """The first worker was presumed dead, but was only slow."""
    result = count_attempts.enqueue()
    slow = take(backend, "slow")
    make_due(store)
    second = take(backend, "worker-2")

    for taken, value in (slow, "first"), (second, "second"):
        backend._finish(taken, tasks._encode_success_outcome(value))

    result.refresh()
    assert result.return_value == "first"
    make_due(store)
    assert not backend.run_next(QUEUES, "worker-3")


def test_django_task_is_not_run_again_if_a_slow_worker_finishes_it_late(
    backend: TaskBackend, store: redis.Redis
) -> None:
    """The slow worker's lease has expired, and the task is back in the queue."""
    add.enqueue()
    slow = take(backend, "slow")
    make_due(store)
    add.using(priority=1).enqueue()
    assert backend.run_next(QUEUES, "worker-1")
    assert store.zcard(slow.ready) == 1

    backend._finish(slow, tasks._encode_success_outcome(0))

    assert not backend.run_next(QUEUES, "worker-1")


@pytest.mark.parametrize(
    "error", [redis.ConnectionError("closed"), redis.ResponseError("UNKNOWN nobody saw it commit")]
)
def test_django_task_is_enqueued_once_despite_a_lost_reply(
    backend: TaskBackend, error: redis.RedisError, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds even if a delayed copy of the request arrives after the task has run."""
    evaluate = redis.Redis.eval
    requests: list[tuple[Any, ...]] = []

    def lose_first_reply(node: redis.Redis, *args: Any) -> object:
        requests.append(args)
        reply = evaluate(node, *args)
        if len(requests) == 1:
            raise error
        return reply

    monkeypatch.setattr(redis.Redis, "eval", lose_first_reply)
    add.enqueue(1)
    assert requests[0] == requests[1]

    assert backend.run_next(QUEUES, "worker-1")
    backend._request_with_retry(lambda node: node.eval(*requests[0]))
    assert not backend.run_next(QUEUES, "worker-1")


def test_django_backend_skips_a_dead_node(store: redis.Redis, url: str) -> None:
    with closing(socket.socket()) as dead:
        dead.bind(("127.0.0.1", 0))  # bound but not listening, so connections are refused
        port = dead.getsockname()[1]
        with settings(f"redis://127.0.0.1:{port}", url):
            result = add.enqueue(1)
            assert add.get_result(result.id).status == "READY"


@contextmanager
def refusing_node(error: str) -> Iterator[str]:
    """Yield the URL of a fake server that accepts clients and answers requests with ``error``."""
    replies = {b"HELLO": "%1\r\n+proto\r\n:3", b"CLIENT": "+OK", b"MULTI": "+OK"}
    replies[b"EXEC"] = "-EXECABORT Transaction discarded because of previous errors."

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            parser: Any = ReplyParser()
            while data := self.request.recv(65536):
                parser.feed(data)
                for name, *_ in parser.take():
                    self.request.sendall(f"{replies.get(name, f'-{error}')}\r\n".encode())

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=[0.01], name="refuses").start()
        try:
            yield f"redis://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


@pytest.mark.parametrize(
    "error",
    [
        f"ERR {NO_DATA_AT_WITNESS}: connect to 127.0.0.1:1 (node1)",
        f"ERR {NO_DATA_AT_WITNESS}, and no primary is known",
        f"WRONGPASS {UNKNOWN_AT_WITNESS}",
        "MOVED 5 127.0.0.1:1",
        "CLUSTERDOWN node2 has not joined a cluster yet",
        "LOADING no primary is known",
        "BUSY no primary has begun the script in time; try again",
        "UNKNOWN the primary was lost",
        "READONLY You can't write against a read only replica.",
        "MASTERDOWN Link with MASTER is down",
    ],
)
def test_django_backend_tries_the_next_node_after_an_unavailability_error(
    store: redis.Redis, url: str, error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every request tries the refusing node first, including the one that stores the result."""
    monkeypatch.setattr(tasks, "_PAUSE_S", 0)
    with refusing_node(error) as refusing, settings(refusing, url):
        nodes = tasks._nodes(refusing, url)
        monkeypatch.setattr(tasks, "_nodes", lambda *_: nodes.copy())
        result = add.enqueue(1, 2)
        task_backends["default"].wait(QUEUES)
        work(task_backends["default"])

        assert add.get_result(result.id).return_value == 3
        nodes[0].close()


@pytest.mark.parametrize("error", ["OOM command not allowed", "NOPERM no", "ERR syntax error"])
def test_django_backend_does_not_retry_oom_permission_or_syntax_errors(
    store: redis.Redis, url: str, error: str
) -> None:
    with refusing_node(error) as refusing, settings(refusing, url):
        with pytest.raises(redis.ResponseError):
            add.enqueue(1)
        tasks._nodes(refusing, url)[0].close()


def test_django_backend_raises_connection_error_if_no_node_answers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with closing(socket.socket()) as dead:
        dead.bind(("127.0.0.1", 0))
        with settings(f"redis://127.0.0.1:{dead.getsockname()[1]}"):
            task_backends["default"].patience_s = 0
            with pytest.raises(redis.ConnectionError, match="refused"):
                add.enqueue(1)


# ---- Mistakes ----------------------------------------------------------------------------------


def test_django_backend_does_not_retry_a_wrong_password(
    store: redis.Redis, url: str, caplog: pytest.LogCaptureFixture
) -> None:
    with settings(url.replace("://", "://nobody:wrong@")), pytest.raises(redis.AuthenticationError):
        add.enqueue()
    assert "a node gave no answer" not in caplog.text


def test_django_task_that_workers_cannot_import_is_refused_at_enqueue(backend: TaskBackend) -> None:
    """The task's import path leads to the plain function, not to the task object."""
    with pytest.raises(ValueError, match="plain is no task"):
        misnamed.enqueue()


def test_django_task_unknown_to_the_worker_waits_for_a_newer_worker(
    backend: TaskBackend, store: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens if the web processes are deployed before the workers."""
    result = count_attempts.enqueue()
    with monkeypatch.context() as older:
        older.delattr(django_jobs, "count_attempts")
        for _ in range(2):
            work(backend, "old")
            make_due(store)
    result.refresh()
    assert (result.status, result.started_at, result.last_attempted_at) == ("READY", None, None)

    work(backend, "new")

    result.refresh()
    assert (result.return_value, result.worker_ids) == (1, ["new"])


def test_django_task_that_no_worker_knows_for_a_day_fails_with_import_error(
    backend: TaskBackend, store: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens after a deployment that removed the task."""
    result = add.enqueue()
    with monkeypatch.context() as newer:
        newer.delattr(django_jobs, "add")
        work(backend)
        store.hincrby(f"django-tasks:default:task:{result.id}", "unknown_since", -86_401_000)
        make_due(store)
        work(backend)

    result.refresh()
    assert [error.exception_class for error in result.errors] == [ImportError]


@pytest.mark.parametrize(
    "options", [{}, {"nodes": []}, {"nodes": "redis://127.0.0.1"}, {"nodes": ["127.0.0.1:6379"]}]
)
def test_django_system_check_reports_missing_or_invalid_node_urls(
    options: dict[str, object],
) -> None:
    backend = TaskBackend("default", {"OPTIONS": options})

    assert [error.id for error in backend.check()] == ["kvstore.E001"]


def test_django_system_check_connects_to_no_node() -> None:
    """System checks run before each management command, even where no store is available."""
    with socket.create_server(("127.0.0.1", 0)) as node:
        with settings(f"redis://:password@127.0.0.1:{node.getsockname()[1]}/2"):
            call_command("check")
        node.setblocking(False)
        with pytest.raises(BlockingIOError):
            node.accept()


def test_django_worker_rejects_an_unknown_queue_name(backend: TaskBackend) -> None:
    with pytest.raises(CommandError, match="default, email"):
        call_command("kv_worker", "emial")


def test_django_worker_exits_on_sigterm_while_no_node_answers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(TaskBackend, "patience_s", 0)
    monkeypatch.setattr(tasks.log, "warning", lambda *_: signal.raise_signal(signal.SIGTERM))
    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}

    try:
        with closing(socket.socket()) as dead:
            dead.bind(("127.0.0.1", 0))
            url = f"redis://127.0.0.1:{dead.getsockname()[1]}"
            with settings(url), pytest.raises(redis.ConnectionError, match="refused"):
                call_command("kv_worker")
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


# ---- Real processes ----------------------------------------------------------------------------


@contextmanager
def worker(nodes: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Run ``manage.py kv_worker`` in a subprocess."""
    command = [sys.executable, "-m", "django", "kv_worker", "--pythonpath", str(ROOT)]
    settings = {"DJANGO_SETTINGS_MODULE": "tests.support.django_settings"}
    environ = {**os.environ, **settings, "KV_TEST_NODES": " ".join(nodes)}
    with subprocess.Popen(command, env=environ) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.cluster
@pytest.mark.proof
def test_all_django_tasks_finish_after_the_primary_and_a_worker_are_killed(tmp_path: Path) -> None:
    notes = tmp_path / "notes"
    notes.touch()

    def noted(text: str) -> list[int]:
        """Return the pids of the workers that have written ``text``."""
        lines = [line.split() for line in notes.read_text().splitlines()]
        return [int(pid) for noted_text, pid in lines if noted_text == text]

    with Cluster() as cluster:
        primary = cluster.primary()
        nodes = [primary.url, *(node.url for node in cluster.nodes if node is not primary)]
        with settings(*nodes), worker(nodes) as first, worker(nodes[::-1]) as second:
            hanging = note.enqueue(str(notes), "hangs", hangs=True)
            (pid,) = eventually(lambda: noted("hangs"), "a worker has begun")
            results = [note.enqueue(str(notes), f"{number}") for number in range(50)]
            eventually(lambda: noted("10"), "the other worker is busy")

            cluster.kill(primary)
            results += [note.enqueue(str(notes), f"{number}") for number in range(50, 100)]
            killed, other = (first, second) if first.pid == pid else (second, first)
            killed.kill()

            for result in (hanging, *results):
                eventually(partial(_is_done, result), f"{result.args} is done")
            assert hanging.worker_ids[0] != hanging.worker_ids[-1]
            assert all(noted(f"{number}") for number in range(100))
            other.terminate()
            assert other.wait(WAIT_TIMEOUT_S) == 0


def _is_done(result: Any) -> bool:
    result.refresh()
    assert result.status != "FAILED", result.errors
    return bool(result.is_finished)
