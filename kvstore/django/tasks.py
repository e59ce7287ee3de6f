"""A backend for Django's tasks framework, ``django.tasks``, on this store or on Redis.

A queue is two sorted sets. ``ready`` has the runnable tasks, by priority and age. ``later`` has the
others, by the time when they become ready. That is ``run_after``, or, for a running task, the end
of the worker's *lease*. A live worker renews its lease, and a dead worker's task becomes ready by
itself. So a task is in one of the two sets until its outcome is stored.

A stream with a consumer group would do for a simple queue, but has neither priorities nor delays.

A task runs at least once. It runs again if its worker dies, or can't renew the lease in time,
before the outcome is stored. If both workers finish, the first outcome counts.

Rule: every request must be safe to repeat, because a client that got no reply can't know whether
the first attempt was executed, or still will be. So any request can be retried at another node. If
the reply to ``_CLAIM`` is lost, the claimed task starts when its lease has expired.
"""

import json
import logging
import math
import re
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import cache
from traceback import format_exception
from typing import Any, Final, NamedTuple

import redis
from django.core.checks import CheckMessage, Error
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import (
    TASK_MAX_PRIORITY,
    Task,
    TaskContext,
    TaskError,
    TaskResult,
    TaskResultStatus,
)
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils import timezone
from django.utils.crypto import get_random_string
from django.utils.json import normalize_json
from django.utils.module_loading import import_string
from redis.backoff import NoBackoff
from redis.exceptions import AskError, ClusterDownError, ReadOnlyError, TryAgainError
from redis.retry import Retry

from kvstore.errors import NO_DATA_AT_WITNESS
from kvstore.protocol.error_kinds import ErrorKind, error_kind
from raft.util.json_input import parse_json

__all__ = ["TaskBackend"]

log = logging.getLogger(__name__)


# A node that hangs is abandoned after this time.
_SOCKET_TIMEOUT_S: Final = 5.0
_PAUSE_S: Final = 0.1
# The BLPOP timeout of an idle worker. A new task wakes the worker at once, but a delayed task that
# becomes due does not, so it is noticed only after this timeout.
_IDLE_S: Final = 1

# The script that adds a task to a queue. It does nothing if the task exists already, so that a
# retry can't enqueue it twice.
_ENQUEUE: Final = """
local task, queue, wake = KEYS[1], KEYS[2], KEYS[3]
if redis.call('EXISTS', task) == 1 then return end
redis.call('HSET', task, 'call', ARGV[1], 'workers', '')
redis.call('ZADD', queue, ARGV[2], ARGV[3])
redis.call('RPUSH', wake, '')
redis.call('LTRIM', wake, 0, 0)
"""
# A worker holds a task for a limited time, its lease. Leases are timed by the store's clock,
# because the workers' clocks may differ.
_NOW: Final = """
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
"""
# The Lua script that takes the next task, and leases it to a worker. Each queue has two sorted
# sets: ``ready`` for runnable tasks, and ``later`` for delayed and leased ones. The script first
# moves due tasks to ``ready``, at most a hundred per queue so that it finishes quickly.
_CLAIM: Final = f"""{_NOW}
local tasks, lease, worker, moment = unpack(ARGV)
local first, place
for i = 1, #KEYS, 2 do
  local ready, later = KEYS[i], KEYS[i + 1]
  for _, id in ipairs(redis.call('ZRANGEBYSCORE', later, 0, now, 'LIMIT', 0, 100)) do
    redis.call('ZREM', later, id)
    redis.call('ZADD', ready, 0, id)
  end
  local id = redis.call('ZRANGE', ready, 0, 0)[1]
  if id and (not first or id < first) then first, place = id, i end
end
if not first then return end
redis.call('ZREM', KEYS[place], first)
redis.call('ZADD', KEYS[place + 1], now + lease, first)
local task = tasks .. first
redis.call('HSETNX', task, 'started_at', moment)
redis.call('HSET', task, 'last_attempted_at', moment,
           'workers', (redis.call('HGET', task, 'workers') or '') .. worker .. ' ')
return {{first, KEYS[place], KEYS[place + 1], redis.call('HGETALL', task)}}
"""
_RENEW: Final = f"""{_NOW}
redis.call('ZADD', KEYS[1], 'XX', now + ARGV[1], ARGV[2])
"""
# The script for a task that a worker has claimed, but can't import. It returns 0 if the task has
# been unknown for too long. Otherwise it erases the attempt, unless another worker has claimed the
# task since. The task becomes ready again when the lease expires.
_POSTPONE: Final = f"""{_NOW}
local task, workers, patience = KEYS[1], ARGV[1], tonumber(ARGV[2])
if redis.call('HGET', task, 'workers') ~= workers then return 1 end
redis.call('HSETNX', task, 'unknown_since', now)
if now - redis.call('HGET', task, 'unknown_since') > patience then return 0 end
local earlier = string.gsub(workers, '[^ ]* $', '')
redis.call('HSET', task, 'workers', earlier)
if earlier == '' then redis.call('HDEL', task, 'started_at', 'last_attempted_at') end
return 1
"""


@cache
def _nodes(*urls: str) -> deque[redis.Redis]:
    """Return a redis-py client for each node. All threads share this deque.

    Requests go to the first client, and the deque is rotated when that one fails.
    """
    return deque(
        redis.Redis.from_url(
            url,
            decode_responses=True,
            socket_timeout=_SOCKET_TIMEOUT_S,
            retry=Retry(NoBackoff(), 0),
        )
        for url in urls
    )


# The errors that mean "this node can't serve the request now". They are recognized both by class
# and by text, because only some versions of redis-py have a class for them, and those versions
# strip the error code from the text. The pattern also allows the prefix that redis-py adds in a
# transaction.
_RETRYABLE_CLASSES: Final = AskError, ClusterDownError, ReadOnlyError, TryAgainError
_RETRYABLE_PATTERN: Final = re.compile(
    r"(^|of pipeline caused error: \W*)"
    rf"((UNKNOWN|MOVED|CLUSTERDOWN|MASTERDOWN|TRYAGAIN|BUSY|NOREPLICAS)\b|{NO_DATA_AT_WITNESS})"
)


def _is_retryable(error: redis.RedisError) -> bool:
    """Whether a retry may succeed, on another node or later on the same one."""
    if isinstance(error, redis.ResponseError):
        return isinstance(error, _RETRYABLE_CLASSES) or bool(_RETRYABLE_PATTERN.search(str(error)))
    if isinstance(error, redis.AuthenticationError):
        return error_kind(error) is ErrorKind.WITNESS_HAS_NO_USERS
    return True


class ClaimedTask(NamedTuple):
    """A task that a worker has leased."""

    task_id: str
    # The keys of the queue's sorted sets: one for runnable tasks, one for delayed and leased tasks.
    ready: str
    later: str
    fields: Mapping[str, str]


class TaskBackend(BaseTaskBackend):
    """``"BACKEND": "kvstore.django.tasks.TaskBackend"``, with the URLs of all nodes.

    "OPTIONS": {"nodes": ["redis://10.0.0.1:6379", "redis://10.0.0.2:6379", "redis://10.0.0.3:6379"]}
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    # A worker's lease on its task lasts this long. If the worker dies and stops renewing the lease,
    # the task runs again.
    lease_s = 30.0
    # How long the outcome of a task is kept: one day.
    outcome_s = 86400
    # How long a task that the workers can't import waits for a deployment, before it fails.
    unknown_s = 86400
    # How long to keep retrying a request while no node answers. This covers a failover, which takes
    # up to 8 s if the primary hangs.
    patience_s = 15.0

    def check(self, **kwargs: Any) -> list[CheckMessage]:
        """Validate OPTIONS without contacting a node, as Django runs this before each command."""
        with suppress(KeyError, TypeError, ValueError, AttributeError):
            if _nodes(*self.options["nodes"]):
                return []
        hint = """"OPTIONS": {"nodes": ["redis://10.0.0.1:6379", "redis://10.0.0.2:6379"]}"""
        text = f"The task backend {self.alias!r} needs a list with the URL of each node."
        return [Error(text, hint=hint, id="kvstore.E001")]

    # ---- For producers ---------------------------------------------------------------------------

    def enqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult:
        """Store a task. Raises ImportError or ValueError if no worker could find it by its name."""
        self.validate_task(task)
        call = {
            "path": task.module_path,
            "args": normalize_json(args),
            "kwargs": normalize_json(kwargs),
            "priority": task.priority,
            "queue_name": task.queue_name,
            "run_after": task.run_after and task.run_after.isoformat(),
            "enqueued_at": timezone.now().isoformat(),
        }
        fields = {"call": json.dumps(call), "workers": ""}
        # Workers take the task with the lowest id first. So the id begins with the inverted
        # priority, followed by the current time.
        rank = f"{TASK_MAX_PRIORITY - task.priority:03}{time.time_ns() // 1_000_000}"
        task_id = rank + get_random_string(32)
        result = self._load_result(task_id, fields)

        run_after_ms = task.run_after and math.ceil(task.run_after.timestamp() * 1000)
        queue = self._key("later" if run_after_ms else "ready", task.queue_name)
        keys = self._key("task", task_id), queue, self._key("wake", task.queue_name)
        self._request_with_retry(
            lambda node: node.eval(_ENQUEUE, 3, *keys, fields["call"], run_after_ms or 0, task_id)
        )
        task_enqueued.send_robust(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> TaskResult:
        """The task's current result. Raises TaskResultDoesNotExist a day after it has finished."""
        fields: Any = self._request_with_retry(
            lambda node: node.hgetall(self._key("task", result_id))
        )
        if "call" not in fields:
            raise TaskResultDoesNotExist(result_id)
        return self._load_result(result_id, fields)

    # ---- For workers -----------------------------------------------------------------------------

    def wait(self, queues: Sequence[str]) -> None:
        """Wait for a new task, for a second at most."""
        keys = [self._key("wake", queue) for queue in queues]
        self._request_with_retry(lambda node: node.blpop(keys, timeout=_IDLE_S))

    def run_next(self, queues: Sequence[str], worker_id: str) -> bool:
        """Run the first task that may begin, and store its outcome. False if there is none."""
        claimed = self._claim(queues, worker_id)
        if claimed is None:
            return False
        with self._hold_lease(claimed):
            try:
                result = self._load_result(claimed.task_id, claimed.fields)
            except Exception as error:  # importing the task's module can raise anything
                log.exception("task %s can't begin in this worker", claimed.task_id)
                if not self._postpone(claimed):
                    self._store_outcome(claimed, _encode_failure_outcome(error))
                return True
            task_started.send_robust(type(self), task_result=result)
            try:
                outcome = _encode_success_outcome(_run(result))
            except KeyboardInterrupt:
                raise  # Ctrl-C stops the worker, and must not be recorded as a task failure
            except BaseException as error:  # noqa: BLE001  # SystemExit too, as in Django's backends
                # Finish inside the except block, so that Django logs the traceback.
                self._finish(claimed, _encode_failure_outcome(error))
            else:
                self._finish(claimed, outcome)
        return True

    def _claim(self, queues: Sequence[str], worker_id: str) -> ClaimedTask | None:
        keys = [self._key(kind, queue) for queue in queues for kind in ("ready", "later")]
        args = self._key("task", ""), self._lease_ms, worker_id, timezone.now().isoformat()
        claimed = self._request_with_retry(lambda node: node.eval(_CLAIM, len(keys), *keys, *args))
        if claimed is None:
            return None
        task_id, ready, later, pairs = claimed
        return ClaimedTask(task_id, ready, later, dict(zip(pairs[::2], pairs[1::2], strict=True)))

    def _postpone(self, claimed: ClaimedTask) -> bool:
        """Leave a task to a worker with newer code. False if it has waited for one too long."""
        args = self._key("task", claimed.task_id), claimed.fields["workers"], self.unknown_s * 1000
        return bool(self._request_with_retry(lambda node: node.eval(_POSTPONE, 1, *args)))

    @contextmanager
    def _hold_lease(self, claimed: ClaimedTask) -> Iterator[None]:
        """Renew the task's lease in a background thread, so that no other worker claims it."""
        done = threading.Event()

        def renew() -> None:
            args = claimed.later, self._lease_ms, claimed.task_id
            while not done.wait(self.lease_s / 3):
                try:
                    self._request_with_retry(lambda node: node.eval(_RENEW, 1, *args))
                except redis.RedisError:
                    log.exception("the lease of task %s was not renewed", claimed.task_id)

        threading.Thread(target=renew, name="kv-lease", daemon=True).start()
        try:
            yield
        finally:
            done.set()

    def _finish(self, claimed: ClaimedTask, outcome: str) -> None:
        self._store_outcome(claimed, outcome)
        result = self._load_result(claimed.task_id, {**claimed.fields, "outcome": outcome})
        task_finished.send_robust(type(self), task_result=result)

    def _store_outcome(self, claimed: ClaimedTask, outcome: str) -> None:
        """Store a task's outcome, and remove the task from its queue.

        If another worker has run the same task and finished first, its outcome is kept.
        """
        task = self._key("task", claimed.task_id)

        def store(node: redis.Redis) -> None:
            with node.pipeline() as transaction:
                transaction.hsetnx(task, "outcome", outcome)
                transaction.expire(task, self.outcome_s)
                # A running task is in the queue's sorted set ``later``, with the delayed tasks. If
                # its lease has expired, the task may be back in the set ``ready``. So remove the
                # task from both sets.
                transaction.zrem(claimed.ready, claimed.task_id)
                transaction.zrem(claimed.later, claimed.task_id)
                transaction.execute()

        self._request_with_retry(store)

    # ---- For both --------------------------------------------------------------------------------

    @property
    def _lease_ms(self) -> int:
        return int(self.lease_s * 1000)

    def _key(self, kind: str, name: str) -> str:
        return f"django-tasks:{self.alias}:{kind}:{name}"

    def _request_with_retry[T](self, request: Callable[[redis.Redis], T]) -> T:
        """Call ``request`` with one node's client after another, until one gives a reply.

        The request must be safe to repeat, because a node may have executed it without replying.
        """
        nodes = _nodes(*self.options["nodes"])
        started_s = time.monotonic()
        failures = 0
        while True:
            node = nodes[0]
            try:
                return request(node)
            except redis.RedisError as error:
                waited_s = time.monotonic() - started_s
                if not _is_retryable(error) or waited_s > self.patience_s:
                    raise
                failures += 1
                if failures == 1:
                    log.warning("a node gave no answer, the others are asked: %s", error)
            # Move on to the next node, unless another thread has already done so.
            if nodes[0] is node:
                nodes.rotate(-1)
            time.sleep(_PAUSE_S)

    def _load_result(self, task_id: str, fields: Mapping[str, str]) -> TaskResult:
        """Build the result from a task's stored fields.

        Raises ImportError or ValueError if this process cannot import the task.
        """
        call = parse_json(fields["call"])
        task = import_string(call["path"])
        if not isinstance(task, Task):
            raise ValueError(f"{call['path']} is no task")
        outcome = parse_json(fields.get("outcome", "{}"))
        workers = fields["workers"].split()
        begun = TaskResultStatus.RUNNING if workers else TaskResultStatus.READY
        result = TaskResult(
            task=task.using(
                priority=call["priority"],
                queue_name=call["queue_name"],
                run_after=_parse_datetime(call["run_after"]),
                backend=self.alias,
            ),
            id=task_id,
            status=TaskResultStatus(outcome.get("status", begun)),
            enqueued_at=_parse_datetime(call["enqueued_at"]),
            started_at=_parse_datetime(fields.get("started_at")),
            last_attempted_at=_parse_datetime(fields.get("last_attempted_at")),
            finished_at=_parse_datetime(outcome.get("finished_at")),
            args=call["args"],
            kwargs=call["kwargs"],
            backend=self.alias,
            errors=[TaskError(**error) for error in outcome.get("errors", ())],
            worker_ids=workers,
        )
        object.__setattr__(result, "_return_value", outcome.get("return_value"))
        return result


def _parse_datetime(text: str | None) -> datetime | None:
    return datetime.fromisoformat(text) if text else None


def _run(result: TaskResult) -> object:
    context = [TaskContext(task_result=result)] if result.task.takes_context else []
    return result.task.call(*context, *result.args, **result.kwargs)


def _encode_success_outcome(value: object) -> str:
    """Encode a task's return value. Raises TypeError or ValueError if JSON can't hold it."""
    outcome = _encode_outcome(TaskResultStatus.SUCCESSFUL, return_value=normalize_json(value))
    parse_json(outcome)
    return outcome


def _encode_failure_outcome(error: BaseException) -> str:
    name = f"{type(error).__module__}.{type(error).__qualname__}"
    task_error = {"exception_class_path": name, "traceback": "".join(format_exception(error))}
    return _encode_outcome(TaskResultStatus.FAILED, errors=[task_error])


def _encode_outcome(status: TaskResultStatus, **more: object) -> str:
    return json.dumps({"status": status, "finished_at": timezone.now().isoformat(), **more})
