"""The script scheduler: batches scripts, runs them in the worker, and commits their writes.

A *batch* is the requests that run one after another and share a log entry. A *step* is one script,
command or transaction in a batch. The *read version* identifies the state that a batch has read.
The *write gate* holds other clients' writes back while a batch runs. The package's docstring
explains the design.

Rule 1: safety rests on the read version (``ReadVersion``). If anything changed between the batch's
reads and its entry, the entry is a no-op on every node and the scripts rerun. The worker may have
cached rows in an earlier batch: ``kvstore/node/scripts/worker_cache_sync.py`` explains why they still
match the read version.
Rule 2: the write gate ensures progress. While it is closed, other clients' writes wait instead of
causing a conflict. A short timeout reopens the gate, so that an endless loop can't block others.
Rule 3: short scripts go first. A script that runs long while others wait is killed, and restarts in
a batch of its own. Such batches get at most half of the scheduler's time. So endless loops delay
other clients only briefly, unless an operator has lifted the time limit.
Rule 4: a script is answered when its batch's entry is applied. A read-only batch needs no entry,
but must confirm leadership like any read (``kvstore/node/scripts/early_barriers.py``).
Rule 5: a secondary runs scripts too, but discards their writes: see
``kvstore/node/scripts/speculative_reads.py``. Such runs need no gate and no entry.
Rule 6: whatever goes wrong with a script, its client gets an error and the node survives. A script
that crashed this node could crash them all, because each new primary would run it.
Rule 7: a step that exceeds a limit is refused before its batch is proposed, and the batch's other
requests run again. The nodes do not check memory again when they apply the batch's entry, so no
script is left half applied for lack of memory.
Rule 8: a script that clears a large cache should run only once. So while a script makes progress,
the gate stays closed (despite rule 2) and the script is not killed to let others run (despite
rule 3). The script's time limit still applies.

- Progress means deleting keys that existed before the script. After such a deletion, SCAN is also
  progress, but each part of the keyspace counts only once. The data is finite, so an endless loop
  can't keep making progress.
- Progress doubles the time allowed: a batch that makes progress after 1 s may run until 2 s.
  Likewise, a rerun after a conflict gets twice the time of the first run.
- A call of KEYS is protected in the same way while it runs, but earns no further time.

Rule 9: a transaction with watched keys is the first of its batch. The store can then check those
keys, on the state that the read version names.

Each batch is a generator, which starts on the event loop. It moves to the thread
``script-scheduler`` where it yields MAY_BLOCK, or if it takes long: see
``kvstore/node/scripts/task_runner.py``. ``kvstore/node/scripts/runner.py`` is the worker's side.
"""

import logging
import math
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Final, Protocol

from kvstore.errors import BadRequestError, BusyError, KVError, TooLargeError
from kvstore.node.access.users import User
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.node.scripts.call_observer import CallReport, ScriptObserver
from kvstore.node.scripts.early_barriers import EarlyBarrier, ReadPredictor
from kvstore.node.scripts.forward_encoding import result_commands
from kvstore.node.scripts.script_batch import BatchEncoder, Ceilings, ScriptBatch, locate_step
from kvstore.node.scripts.script_cache import ScriptCache
from kvstore.node.scripts.script_request import GATE_TIMEOUT_S, ScriptRequest
from kvstore.node.scripts.speculative_reads import SpeculativeRun
from kvstore.node.scripts.task_runner import MAY_BLOCK, QUICK_BYTES_MAX, Task, TaskRunner
from kvstore.node.scripts.worker_cache_sync import KeysByDatabase, WorkerCacheSync
from kvstore.node.scripts.worker_process import SCRIPT_S_MAX, ScriptWorker, WorkerDiedError
from kvstore.node.scripts.worker_protocol import ScriptBatchHeader
from kvstore.node.scripts.write_gate import WriteGate
from kvstore.protocol.replies import Argv, without_traceback
from kvstore.protocol.resp import decode_error, encode_reply, error_text
from kvstore.protocol.subscription_kind import SubscriptionKind
from kvstore.store.commands import registry
from kvstore.store.data.engine.unique_timestamps import ASK_FOR_TIME, timestamp_digit_for_term
from kvstore.store.state.batch_sessions import ResumeError
from kvstore.store.state.entry_payload import NO_ENVELOPE, Write, encode_batch
from kvstore.store.state.transactions import (
    COMMANDS_BYTES_MAX,
    ReadVersion,
    encode_exec,
    queued_commands_size_bound,
)
from raft.core.errors import (
    AskAgainError,
    NoLeaderError,
    NoSpaceError,
    OutcomeUnknownError,
    OutdatedError,
    RaftError,
)
from raft.node import RaftNode
from raft.requests.pending import PendingRequest

log = logging.getLogger(__name__)

# The most requests in one batch. Batches are kept small because other clients' writes wait while
# one runs, and because a conflicting write makes the whole batch run again.
REQUESTS_MAX: Final = 200
SHORT_SCRIPT_S: Final = 0.5  # how long a script may run while others wait

# The most changed rows that the event loop sends to the worker for one batch.
_QUICK_ROWS_MAX: Final = 1000
# The worker's queries that the event loop answers. Each concerns a limited number of rows.
_QUICK_QUERIES: Final = frozenset((b"ROWS", b"EXISTS", b"BLOCKS", b"SUBSCRIBERS", b"TIME"))

# SCRIPT KILL stops only commands that start with EVAL, and FUNCTION KILL only those with FCALL.
_KILLABLE_PREFIXES: Final = {"SCRIPT": "EVAL", "FUNCTION": "FCALL"}


class NotBusyError(BadRequestError):
    """SCRIPT KILL or FUNCTION KILL found no long-running script to kill."""

    resp_code = "NOTBUSY"


class WrongKillCommandError(BadRequestError):
    """SCRIPT KILL was used on a function, or FUNCTION KILL on a script."""

    resp_code = "BUSY"


class CallAdmission(Protocol):
    """The server's checks of the commands that scripts call."""

    def is_needed(self) -> bool: ...
    def check(self, argv: Argv) -> KVError | None: ...


class ScriptScheduler:
    """Runs the scripts of all clients of a node."""

    def __init__(
        self,
        node: RaftNode,
        machine: StoreMachine,
        write_rejection: Callable[[], KVError | None],
        with_evictions: Callable[[Sequence[Write]], Sequence[Write]],
        mark_evictions_proposed: Callable[[], None],
        broadcast: Callable[[Argv], object],
        forward_to_leader: Callable[[], bool],
        ceilings: Callable[[], Ceilings],
        find_room_bytes: Callable[[], int],
        find_user: Callable[[str], User | None],
        observer: ScriptObserver,
        next_time_us: Callable[[], int],
        redis_version: str,
        explain_worker_failure: Callable[[KVError], KVError | RaftError],
    ) -> None:
        """Create the scheduler. ``start`` starts its thread.

        - ``write_rejection`` returns the error for writes that add data, if the node is out of
          memory or disk space.
        - ``with_evictions`` takes a list of writes, and appends commands that evict keys to make
          room. ``mark_evictions_proposed`` is called once those are proposed, or never will be.
        - ``broadcast`` sends a script's message while the cluster level keeps it out of the log.
        - ``forward_to_leader`` says whether scripts' writes may be forwarded to a new primary if
          this node has lost leadership.
        - ``ceilings`` returns the memory and disk limits that scripts must stay within.
        - ``find_room_bytes`` returns the size of the largest writes that the node can hold now.
        - ``next_time_us`` returns this node's next timestamp for TIME.
        - ``explain_worker_failure`` is told that no worker could start, and returns the error for
          the clients.
        """
        self.gate = WriteGate(node.loop.wake)
        node.hold_back_when(self.gate.holds_back_loop)
        self.cache = ScriptCache(machine)
        self.script_s_max = SCRIPT_S_MAX
        self._node = node
        self._machine = machine
        self._write_rejection = write_rejection
        self._with_evictions = with_evictions
        self._mark_evictions_proposed = mark_evictions_proposed
        self._ceilings, self._find_room_bytes = ceilings, find_room_bytes
        self._broadcast = broadcast
        self._forward_to_leader = forward_to_leader
        self._find_user = find_user
        self._observer = observer
        self._next_time_us = next_time_us
        self._redis_version = redis_version
        self._explain_worker_failure = explain_worker_failure
        self._tasks = TaskRunner(node.loop, self._next_task, self._schedule)
        self.step = self._tasks.step
        self._lock = threading.Lock()  # guards the fields from here to ``_current_step``
        self._queue: deque[ScriptRequest] = deque()  # requests that have not run yet
        # Batches that must run again. They go before the requests in ``_queue``.
        self._reruns: deque[Sequence[ScriptRequest]] = deque()
        # Used only on a secondary, which first runs scripts itself and forwards them to the primary
        # only if they write. These groups of requests wait for that local run.
        self._speculations: deque[SpeculativeRun] = deque()
        # True while Raft commits the last scripts' writes, or confirms leadership for their reads.
        # No further script starts until this is False.
        self._is_committing = False
        self._is_stopping = False
        self._is_busy = False  # whether the current batch has been running for a long time
        # While ``_is_busy``: the commands of the running script or transaction, and its seconds so
        # far.
        self._current_step: tuple[Sequence[Argv], float] | None = None
        # Only the running task uses the fields below, except that ``kill`` and ``stop``
        # access ``_worker`` from other threads.
        self._worker: ScriptWorker | None = None
        self._cache_sync = WorkerCacheSync(machine, self.cache)
        self._predictor = ReadPredictor()
        # The most script requests in the next batch. It shrinks when a batch can't finish all its
        # requests, and doubles when one can.
        self._requests_max = REQUESTS_MAX
        # Requests that were killed for running long while others waited. Each is run again in a
        # batch of its own.
        self._slow: deque[ScriptRequest] = deque()
        # Scripts that were killed for running long are not restarted before this time.
        self._slow_from_s = 0.0
        # True if the script process was killed because a slow script kept others waiting.
        self._was_preempted = False

    # ---- Any thread ----

    def submit(self, requests: Sequence[ScriptRequest]) -> None:
        """Queue script requests. They run in ``_execute_batch``.

        Each request's ``on_done`` is called once, on any thread, and must not block. There is one
        exception: another node sent the request as a direct message, and the replies were committed
        to the log. ``on_done`` is not called then, because that node reads the replies from the
        log.
        """
        with self._lock:
            self._queue += requests
        self._schedule()

    def submit_speculative(self, speculation: SpeculativeRun) -> None:
        """Queue requests to be tried on this secondary's own state. Any writes are discarded."""
        with self._lock:
            if speculation.tries_count:
                # These requests have been tried before, so they are older than the queued ones.
                # Put them first.
                self._speculations.appendleft(speculation)
            else:
                self._speculations.append(speculation)
        self._schedule()

    def _schedule(self) -> None:
        """Have the event loop start the next task, if there is one. Fail them all after ``stop``."""
        if not (self._queue or self._speculations or self._reruns or self._slow):
            return
        if not self._is_stopping:
            if not self._is_committing:
                self.step.schedule()
            return
        with self._lock:
            left = [*chain(*self._reruns), *self._slow, *self._queue]
            left += chain.from_iterable(speculation.requests for speculation in self._speculations)
            for queue in (self._reruns, self._slow, self._queue, self._speculations):
                queue.clear()
        _fail_requests(left, NoLeaderError("the node is stopping"))

    @property
    def running_step(self) -> tuple[Sequence[Argv], float] | None:
        """Return the commands of the running script or transaction, and its run time in seconds.

        Return None if no script is running, or if scripts have been running only briefly.
        """
        with self._lock:
            return self._current_step if self._is_busy else None

    @property
    def has_worker(self) -> bool:
        """Whether a script worker was started, and has not been found dead."""
        return self._worker is not None

    def kill(self, kind: str) -> None:
        """Kill the long-running script, if it matches ``kind``: SCRIPT or FUNCTION.

        Raises NotBusyError or WrongKillCommandError.
        """
        # Hold the lock from the check to the kill. Otherwise the script could finish in between,
        # and an innocent script could be killed.
        with self._lock:
            commands = self._current_step[0] if self._is_busy and self._current_step else ()
            names = [registry.lookup(argv).name for argv in commands]
            kinds = [
                each
                for each, call in _KILLABLE_PREFIXES.items()
                if any(n.startswith(call) for n in names)
            ]
            if self._worker is None or not kinds:
                raise NotBusyError("No scripts in execution right now.")
            if kind not in kinds:
                raise WrongKillCommandError(
                    "Redis is busy running a script. "
                    f"You can only call {kinds[0]} KILL or SHUTDOWN NOSAVE."
                )
            self._worker.kill(f"Script killed by user with {kind} KILL")

    def start(
        self,
        on_fatal: Callable[[BaseException], None],
        call_server: Callable[[Argv], bytes],
        admission: CallAdmission,
    ) -> None:
        """Start the scheduler thread. ``on_fatal`` is called if it dies.

        ``call_server`` returns the encoded reply to a script's INFO or PUBSUB.
        """
        self._call_server, self._admission = call_server, admission
        self._tasks.start(self._on_stopped, on_fatal)

    def stop(self) -> None:
        """Kill the worker. Requests that have not started fail, and are safe to retry."""
        self._is_stopping = True
        self._tasks.stop()
        if worker := self._worker:
            worker.kill("the node is stopping")

    def _on_stopped(self) -> None:
        """Clean up after the last task, on the thread ``script-scheduler``."""
        if self._worker is not None:
            self._worker.close()
        self._schedule()

    # ---- Tasks: on the event loop, or on the thread script-scheduler ----

    def _next_task(self) -> Task[None] | None:
        """Return the task for the next requests, or None if none may run now."""
        with self._lock:
            if self._is_committing:
                return None
            if self._speculations:
                return self._execute_speculation(self._merge_speculative_runs())
            if self._reruns:
                return self._execute_batch(self._reruns.popleft())
            if self._slow:
                if self._slow_from_s <= self._node.clock.now_s():
                    return self._execute_batch([self._slow.popleft()])
                self.step.timer.reschedule(self._slow_from_s)
            return self._execute_batch(self._take_batch()) if self._queue else None

    def _lock_store(self) -> Task[None]:
        """Acquire the store lock. If it is busy, leave the event loop to wait for it."""
        if not self._machine.lock.acquire(blocking=False):
            yield MAY_BLOCK
            self._machine.lock.acquire()

    def _take_batch(self) -> Sequence[ScriptRequest]:
        """Dequeue the requests for the next batch (rule 9). The caller holds ``_lock``."""
        queue = self._queue
        requests = [queue.popleft()]
        count_max = 1 if requests[0].runs_alone else self._requests_max
        while queue and len(requests) < count_max and not (queue[0].watched or queue[0].runs_alone):
            requests.append(queue.popleft())
        return requests

    def _merge_speculative_runs(self) -> SpeculativeRun:
        """Dequeue scripts that wait to run on this secondary, as one ``SpeculativeRun``.

        Queued runs are merged as long as the total stays within REQUESTS_MAX requests. The caller
        holds ``_lock``.
        """
        speculation = self._speculations.popleft()
        while (
            self._speculations
            and len(speculation.requests) + len(self._speculations[0].requests) <= REQUESTS_MAX
        ):
            earlier, speculation = speculation, self._speculations.popleft()
            speculation.merge(earlier)
        return speculation

    def _rerun_batch(self, batch: ScriptBatch) -> None:
        """Queue scripts to run again, usually because another client's write conflicted with them.

        To avoid a second conflict, the rerun may block other clients' writes for twice as long as
        the first run took.
        """
        for request in batch.requests:
            request.gate_timeout_s = max(
                GATE_TIMEOUT_S, 2 * (self._node.clock.now_s() - batch.began_s)
            )
        waiting = self._machine.store.forwarded_scripts
        # Do not run a forwarded request twice. Skip duplicates within the batch. Also skip a
        # request that came through the log if the replicated state no longer holds it, because an
        # earlier primary has answered it.
        due = {
            request.name or id(request): request
            for request in batch.requests
            if not request.is_logged or request.name in waiting
        }
        if due:
            with self._lock:
                self._reruns.appendleft([*due.values()])

    def _drop_other_terms(self, requests: Sequence[ScriptRequest]) -> Sequence[ScriptRequest]:
        """Fail the forwarded requests that were meant for an earlier term, and return the others.

        When a new term begins, a secondary assumes that its unanswered requests were not executed,
        and may send them again. Running the old copy too would execute a request twice.
        """
        terms = 0, self._node.term
        if outdated := [each for each in requests if each.term not in terms]:
            _fail_requests(outdated, NoLeaderError())
            return [each for each in requests if each.term in terms]
        return requests

    def _drop_fenced(self, requests: Sequence[ScriptRequest]) -> Task[Sequence[ScriptRequest]]:
        """Fail the requests that their client has since retried, and return the others.

        A client that wants exactly-once execution numbers its attempts. Before a retry, it commits
        a *fence*: a log entry after which all earlier attempts are refused. A request also fails if
        its client's session has expired.
        """
        tagged = [(request, request.first_tag) for request in requests if request.first_tag]
        if not tagged:
            return requests
        yield from self._lock_store()
        try:
            store = self._machine.store
            now_ms = max(self._node.cluster_clock.now_ms(), store.last_stamp_ms)
            refusals = {each: store.sessions.batches.refusal(tag, now_ms) for each, tag in tagged}
        finally:
            self._machine.lock.release()
        # A client's attempt may have arrived twice, so that ``requests`` has two copies of it. The
        # check above accepts both copies, because neither is in the Raft log yet. Refuse the second
        # copy.
        first_copies = {tag[:3]: request for request, tag in reversed(tagged)}
        for request, tag in tagged:
            if first_copies[tag[:3]] is not request:
                refusals[request] = ResumeError("this attempt at the batch has arrived twice")
        for request, refusal in refusals.items():
            if refusal is not None:
                request.on_done(refusal, 0)
        return [request for request in requests if refusals.get(request) is None]

    def _execute_batch(self, requests: Sequence[ScriptRequest]) -> Task[None]:
        requests = yield from self._drop_fenced(self._drop_other_terms(requests))
        if not requests:
            return
        if refusal := self._machine.store.migrated_error:
            _fail_requests(requests, refusal)
            return
        try:
            worker = yield from self._ensure_worker()
        except Exception as error:  # noqa: BLE001  # no script may crash the node (rule 6)
            failure = error if isinstance(error, KVError) else internal_error(error)
            _fail_requests(requests, self._explain_worker_failure(failure))
            return
        began_s = self._node.clock.now_s()
        self._was_preempted = False
        try:
            self.gate.close()
            batch = yield from self._run_in_worker(worker, requests)
        except RaftError as error:
            _fail_requests(requests, error)
        except WorkerDiedError as error:
            with self._lock:
                self._worker, self._is_busy = None, False
            self._handle_worker_death(requests, error)
        except Exception as error:  # noqa: BLE001  # no script may crash the node (rule 6)
            yield MAY_BLOCK
            worker.close()  # the worker's state is unknown
            with self._lock:
                self._worker, self._is_busy = None, False
                if len(requests) > 1:  # rerun them singly, so that only the culprit fails
                    self._reruns.extendleft([request] for request in reversed(requests))
                    return
            _fail_requests(requests, internal_error(error))
        else:
            self._after_batch(batch)
        finally:
            if requests[0].is_slow:
                self._slow_from_s = 2 * self._node.clock.now_s() - began_s
            self.gate.open()

    def _execute_speculation(self, speculation: SpeculativeRun) -> Task[None]:
        """Run script requests on this secondary, hoping that they only read.

        The results go to ``SpeculativeRunner._on_run_end``. It answers the requests that only read,
        and forwards the others to the primary.
        """
        speculation.batch = None
        try:
            worker = yield from self._ensure_worker()
            try:
                batch = speculation.batch = yield from self._run_in_worker(
                    worker, speculation.requests, speculation
                )
                speculation.requests = batch.requests
                # A script's writes have exceeded a limit on this secondary. Only the primary may
                # reject writes, so mark the run as failed. The requests are then forwarded to the
                # primary.
                if batch.refusal is not None:
                    speculation.batch, speculation.has_failed = None, True
                if batch.remaining:
                    self.submit_speculative(speculation.for_remaining(batch.remaining))
            except WorkerDiedError as error:
                self._worker = None
                if worker.is_killed and speculation.requests:
                    index, _ = locate_step(speculation.requests, error.number)
                    speculation.timed_out = speculation.requests[index]
                else:
                    speculation.has_failed = True
        except RaftError:
            # Leadership may have changed. ``on_end`` will forward the requests to the primary.
            pass
        except Exception as error:  # noqa: BLE001  # no script may crash the node (rule 6)
            speculation.has_failed = True
            if not isinstance(error, KVError):
                internal_error(error)
            if self._worker is not None:
                yield MAY_BLOCK
                self._worker.close()  # the worker's state is unknown
                self._worker = None
        speculation.on_end(speculation)

    def _after_batch(self, batch: ScriptBatch) -> None:
        """Commit the writes of scripts that have just run, or run the scripts again.

        All run again after a conflicting write. If a request has exceeded a limit or written during
        CLIENT PAUSE, that request is refused and the others run again.
        """
        if batch.remaining:
            # A batch that did not run for a watched key says nothing about how many requests fit.
            has_run = batch.replies != [None]
            self._defer(batch.remaining, len(batch.requests) if has_run else self._requests_max)
        else:
            self._requests_max = min(2 * self._requests_max, REQUESTS_MAX)
        store = self._machine.store
        if batch.has_conflict:
            self._rerun_batch(batch)
        elif batch.refusal is not None:
            self._refuse_step(batch, *batch.refusal)
        elif batch.read_version.now_ms < store.pause.ends_ms and any(batch.have_effects()):
            # Clients are paused, but some scripts that were queued before the CLIENT PAUSE have
            # written or published. Discard that. OutdatedError makes those scripts retry after the
            # pause.
            #
            # A pause that begins after the batch has started needs no check here. CLIENT PAUSE
            # changes the replicated state, and any such change makes the batch's entry a no-op.
            pairs = [*zip(batch.requests, batch.have_effects(), strict=True)]
            batch.requests = [request for request, writes in pairs if not writes]
            # Rerun the batch's read-only scripts, because they may have read the discarded writes.
            self._rerun_batch(batch)
            _fail_requests([request for request, writes in pairs if writes], OutdatedError())
        else:
            if batch.read_version.now_ms < store.pause.ends_ms or store.migration is not None:
                batch.keep_expired_keys()
            self._commit_batch(batch)

    def _defer(self, requests: Sequence[ScriptRequest], fitting_count: int) -> None:
        """Put the requests that did not fit into the last batch at the head of the queue.

        ``fitting_count`` is how many requests did fit. The next batch takes at most that many.
        """
        self._requests_max = fitting_count
        with self._lock:
            self._queue.extendleft(reversed(requests))

    def _refuse_step(self, batch: ScriptBatch, number: int, error: KVError) -> None:
        """Fail one script, command or transaction of the batch, and run the other requests again.

        ``number`` is the index of the one that fails. The others may have read its writes, so all
        results are discarded.
        """
        index, step = locate_step(batch.requests, number)
        refused, later = batch.requests[index], batch.requests[index + 1 :]
        if later:
            self._defer(later, index + 1)
        batch.requests = batch.requests[:index]
        self._rerun_batch(batch)
        refused.fail(step, error)

    def _handle_worker_death(
        self, requests: Sequence[ScriptRequest], error: WorkerDiedError
    ) -> None:
        """Fail the request that was running when the script worker died, and rerun the others.

        The scheduler itself may have killed the worker, because a slow script kept others waiting.
        The slow request does not fail then, but runs again later in a batch of its own. No request
        fails either if the worker had died before the batch, while it was idle. All fail if a new
        worker could not start.

        The batch's earlier requests have already run without harm, so they rerun first. The later
        requests are untried and might kill the worker again, so they get a separate batch.
        """
        index, step = locate_step(requests, error.number)
        blamed, others = requests[index], [requests[:index], requests[index + 1 :]]
        if self._is_stopping or error.was_idle:
            others = [requests]
        elif self._was_preempted:
            blamed.is_slow = True
            with self._lock:
                self._slow.append(blamed)
        elif error.never_started:
            _fail_requests(requests, self._explain_worker_failure(error))
            return
        else:
            blamed.fail(step, without_traceback(error))
        with self._lock:
            self._reruns.extendleft(filter(None, reversed(others)))

    def _ensure_worker(self) -> Task[ScriptWorker]:
        """Return the worker, starting a new one if needed. Raises KVError."""
        if self._worker is None or self._worker.is_killed:
            yield MAY_BLOCK
            if self._worker is not None:
                self._worker.close()
                self._worker = None
            try:
                self._worker = ScriptWorker(self._redis_version)
            except OSError as error:
                raise BusyError(f"the script worker can't be started now: {error}") from None
            self._cache_sync.reset()
        return self._worker

    # ---- Talking to the worker ----

    def _run_in_worker(
        self,
        worker: ScriptWorker,
        requests: Sequence[ScriptRequest],
        speculation: SpeculativeRun | None = None,
    ) -> Task[ScriptBatch]:
        sent = [argv for request in requests for _, argv in request.commands]
        if (
            queued_commands_size_bound(sent) > QUICK_BYTES_MAX
            or self._cache_sync.count_changed_rows() > _QUICK_ROWS_MAX
        ):
            yield MAY_BLOCK
        encoder = BatchEncoder(requests)
        wants_argv = self._observer.wants_argv or any(request.wants_argv for request in requests)
        batch, forgets_rows, rows = yield from self._start_batch(
            requests, encoder.keys, speculation.barrier if speculation else None
        )
        if batch.replies:  # A watched key has changed.
            return batch
        if speculation is None:
            digit = timestamp_digit_for_term(batch.term)
        else:
            digit = ASK_FOR_TIME
            # The primary must see each new script, so that a later EVALSHA works on any node. So
            # this secondary ignores the source code in EVAL, and runs only cached scripts. A new
            # script fails here with NOSCRIPT, and is then forwarded to the primary.
            encoder.scripts, encoder.eval_scripts = dict.fromkeys(encoder.scripts), {}
        batch.rejection = self._write_rejection()
        # ``encode_rows`` looks up each user's current permissions. A user may have lost a
        # permission while the request was queued, and must not read data written after that.
        is_blocked = self._machine.local.has_blocked_clients
        commands = [*encoder.encode_rows(self._find_user, has_blocked_clients=is_blocked)]
        forgets, codes = self._cache_sync.scripts_to_send(encoder.scripts)
        for code in encoder.eval_scripts.values():
            self.cache.add_local(code)
        cluster_level, ceilings = self._machine.store.cluster_level, self._ceilings()
        header = ScriptBatchHeader(
            revision=batch.read_version.revision,
            clock_offset_ms=cluster_level.clock_offset_ms,
            level=cluster_level.level,
            rejection=error_text(batch.rejection) if batch.rejection else "",
            forgets_scripts=forgets,
            forgets_rows=forgets_rows,
            scripts_count=len(codes),
            rows_count=len(rows),
            unix_us=self._node.cluster_clock.unix_us(),
            time_digit=digit,
            wants_argv=wants_argv,
            growth_bytes_max=ceilings.consumer_memory_bytes,
            needs_admission=self._admission.is_needed(),
            log_timestamp_ms=batch.log_timestamp_ms,
        )
        if speculation is None and self._predictor.expects_only_reads(encoder.scripts):
            # Raise nothing here: the worker must get the rows that are recorded as sent.
            with suppress(RaftError):
                batch.early_barrier = EarlyBarrier(self._node)
        yield from worker.run_batch(
            batch.read_version.now_ms,
            [header.encode(), *codes.items(), *rows, *commands],
            partial(self._answer_query, batch, is_speculative=speculation is not None),
            partial(self._on_results, worker, batch),
            partial(self._on_long_batch, worker, batch) if speculation is None else lambda _: None,
            self.script_s_max if speculation is None else SHORT_SCRIPT_S,
        )
        if speculation is None:
            has_written = any(batch.writes)
            self._predictor.record(encoder.scripts, has_written=has_written)
            batch.record_step_times(self._machine.slow_log)
            if has_written:
                batch.check_rewrites(self._machine.store, self._machine.disk.last)
                if any(ceilings):
                    yield from self._check_ceilings(batch, ceilings)
        return batch

    def _check_ceilings(self, batch: ScriptBatch, ceilings: Ceilings) -> Task[None]:
        """Set ``batch.refusal`` if the scripts' writes would make the data too large."""
        yield from self._lock_store()
        try:
            if not batch.may_exceed(self._machine.store.keys, ceilings):
                return
        finally:
            self._machine.lock.release()
        yield MAY_BLOCK
        with self._machine.lock:
            batch.check_ceilings(self._machine.store.keys, ceilings)

    def _start_batch(
        self,
        requests: Sequence[ScriptRequest],
        declared_keys: KeysByDatabase,
        barrier: PendingRequest | None,
    ) -> Task[tuple[ScriptBatch, bytes, Sequence[Argv]]]:
        """Start a batch of scripts. Returns the same values as ``_start_on_current_state``.

        The primary passes no ``barrier``, and first waits until all earlier entries are applied.

        A secondary passes its finished read barrier. This raises NoLeaderError if the term has
        changed since, or if the data has been migrated to another store.
        """
        node = self._node
        if barrier is not None:
            term, now_ms = barrier.term, barrier.cluster_ms or node.cluster_clock.now_ms()
        else:
            if (applied_term := node.get_term_if_applied()) is None:
                yield MAY_BLOCK
                applied_term = node.wait_until_applied()
            term, now_ms = applied_term, node.stamp_ms()
        yield from self._lock_store()
        try:
            if barrier and (node.is_outdated(barrier) or self._machine.store.migrated_error):
                raise NoLeaderError
            return self._start_on_current_state(requests, declared_keys, now_ms, term)
        finally:
            self._machine.lock.release()

    def _start_on_current_state(
        self,
        requests: Sequence[ScriptRequest],
        declared_keys: KeysByDatabase,
        now_ms: int,
        term: int,
    ) -> tuple[ScriptBatch, bytes, Sequence[Argv]]:
        """Create a ``ScriptBatch`` that reads the store as it is now.

        Return the batch, what the script worker must drop from its cache, and the data to send to
        the worker. The caller holds the store lock.
        """
        store = self._machine.store
        batch = ScriptBatch(
            requests,
            ReadVersion(store.revision, max(now_ms, store.last_stamp_ms)),
            term,
            self._node.clock.now_s(),
        )
        batch.log_timestamp_ms = store.last_stamp_ms
        assert not any(request.watched for request in requests[1:]), "see rule 9"
        if requests and (watched := requests[0].watched):
            store.context.has_met_unlogged_expiry = False
            with store.viewed_at(now_ms):
                has_changed = store.has_watched_key_changed(watched)
            if has_changed:
                batch.abort_first_request()
                batch.has_met_expired_keys = store.context.has_met_unlogged_expiry
                return batch, b"", ()
        return batch, *self._cache_sync.rows_to_send(declared_keys)

    def _answer_query(
        self, batch: ScriptBatch, query: Argv, *, is_speculative: bool
    ) -> Task[Sequence[Argv]]:
        """Answer a query of the worker, on the event loop if that is quick."""
        if query[0] not in _QUICK_QUERIES:
            yield MAY_BLOCK
            return self._answer_slow_query(batch, query, is_speculative=is_speculative)
        if query == [b"TIME"]:
            return [[b"TIME", b"%d" % self._next_time_us()]]
        yield from self._lock_store()
        try:
            return self._answer_from_store(batch, query)
        finally:
            self._machine.lock.release()

    def _answer_slow_query(
        self, batch: ScriptBatch, query: Argv, *, is_speculative: bool
    ) -> Sequence[Argv]:
        """Answer a query that may block or take long."""
        if query[0] == b"CALL":
            return [[b"CALL", self._call_server(query[1:])]]
        if query == [b"ROOM"]:
            return [[b"ROOM", b"%d" % self._find_room_bytes()]]
        if query[0] == b"ADMIT":
            return [[b"ADMIT", encode_reply(self._admission.check(query[1:]))]]
        if query[0] == b"PROGRESS":
            batch_s = self._node.clock.now_s() - batch.began_s
            batch.has_reported_deletions |= query[1] == b"DELETIONS"
            if batch.has_reported_deletions:
                batch.spared_s = 2 * batch_s
            else:
                batch.spared_s = min(batch.spared_s, batch_s + GATE_TIMEOUT_S)
            # The worker reports that a command such as KEYS has finished, and asks for no data. So
            # skip the check below, which aborts the script if the store has changed. A script that
            # only reads can still finish on the data that it already has.
            if query[1] == b"NAMES":
                return [[b"PROGRESS"]]
            # The worker reports that the script is deleting keys, so the script is known to write.
            # A secondary would discard those writes. So on a secondary, abort the script now by
            # setting ``has_conflict``.
            batch.has_conflict |= is_speculative
        with self._machine.lock:
            answer = self._answer_from_store(batch, query)
        # The worker is about to load all key names, which can take long. A conflicting write could
        # make the script start over. So block other clients' writes without a timeout in the two
        # cases that rule 8 protects: the script has deleted keys, or is calling KEYS.
        # (``query[4:]`` is empty for KEYS. DBSIZE, SCAN and RANDOMKEY put their question there.)
        if answer[0][0] == b"NAMES" and (not query[4:] or batch.has_reported_deletions):
            batch.spared_s = math.inf
        return answer

    def _answer_from_store(self, batch: ScriptBatch, query: Argv) -> Sequence[Argv]:
        """Answer a query about the replicated state. The caller holds the store lock."""
        if query[0] == b"SUBSCRIBERS":
            count = self._machine.store.subscriptions.count(SubscriptionKind(query[1]), query[2])
            return [[b"SUBSCRIBERS", b"%d" % count]]
        batch.has_conflict |= not self._cache_sync.matches_read_version(batch.read_version)
        if batch.has_conflict:
            return [[b"TORN"]]
        if query[0] == b"PROGRESS":
            return [[b"PROGRESS"]]
        return self._cache_sync.answer_query(query)

    def _on_long_batch(self, worker: ScriptWorker, batch: ScriptBatch, script_s: float) -> None:
        """Keep slow scripts from holding up other clients. Called periodically while scripts run.

        After a timeout, other clients' writes are unblocked. A slow script is also killed if other
        scripts are waiting, and runs again later. ``script_s`` is how long the current script has
        run.
        """
        with self._lock:
            self._is_busy = True
            index, step = locate_step(batch.requests, worker.step)
            self._current_step = batch.requests[index].step_commands(step), script_s
        batch_s = self._node.clock.now_s() - batch.began_s
        if batch_s < batch.spared_s:
            return
        if batch_s > max(request.gate_timeout_s for request in batch.requests):
            self.gate.open()
        others_wait = len(batch.requests) > 1 or self._queue or self._reruns
        if script_s > SHORT_SCRIPT_S and others_wait and not batch.requests[0].is_slow:
            self._was_preempted = True
            worker.kill("others wait")

    def _on_results(
        self, worker: ScriptWorker, batch: ScriptBatch, results: Sequence[Argv]
    ) -> None:
        """Store the script worker's results in ``batch``.

        Raises one of MALFORMED_MESSAGE_ERRORS if the results are invalid, or if the worker was
        killed just as it finished.
        """
        with self._lock:
            self._is_busy = False
            if worker.is_killed:
                raise ValueError
        if results[0][0] == b"TORN":
            if not batch.has_conflict:
                raise ValueError
        elif results[0][0] == b"REFUSED":
            _, step, error = results[0]
            batch.refusal = int(step), decode_error(error.decode())
        else:
            batch.load_results(results, self._machine.store.cluster_level.level)

    # ---- Committing a batch ----

    def _commit_batch(self, batch: ScriptBatch) -> None:
        """Propose the batch's writes, or fail its requests."""
        with self._lock:
            self._is_committing = True
        try:
            self._propose(batch)
        except Exception as error:  # no script may crash the node
            # Read ``batch.requests`` only now. ``_propose`` may have requeued requests whose writes
            # did not fit into the log entry, and those must not fail.
            if not isinstance(error, KVError | RaftError):
                log.error("failed to propose script writes", exc_info=error)
                error = OutcomeUnknownError(f"this node failed as it wrote ({error!r:.200})")
            _fail_requests(batch.requests, error)
            self._end_commit()

    def _end_commit(self) -> None:
        """Let the next scripts run, now that the previous ones have committed or failed."""
        with self._lock:
            self._is_committing = False
        self._schedule()

    def _propose(self, batch: ScriptBatch) -> None:
        """Propose one log entry with the writes of all scripts in the batch.

        If there is nothing to log, confirm leadership with a read barrier instead. Either way,
        ``_notify_clients`` is called with the result.
        """
        keeps: list[list[Write]] = []
        for number, request in enumerate(batch.requests):
            replies, writes = batch.replies[number], batch.writes[number]
            keeps.append(request.keep_commands(replies, has_written=bool(writes)))
            if request.name:
                batch.writes[number] = result_commands(
                    request,
                    replies,
                    writes,
                    batch.calls.monitored.get(number, ()),
                    has_other_effects=bool(keeps[-1] or batch.broadcasts[number]),
                    is_disk_full=bool(self._node.internal.disk_space_alarm),
                )
        self._trim_to_entry_size(batch, keeps)
        on_done = partial(self._notify_clients, batch)
        commands: list[Write] = []
        for request, writes, kept in zip(batch.requests, batch.writes, keeps, strict=False):
            commands += kept
            if writes:
                commands += writes if request.is_logged else [(NO_ENVELOPE, encode_exec(writes))]
        if not commands:
            if batch.early_barrier is None or batch.has_met_expired_keys:
                self._node.read_later(on_done, needs_timestamp=batch.has_met_expired_keys)
            else:
                batch.early_barrier.call_when_done(on_done)
            return
        try:
            entry_commands = self._with_evictions(
                [(NO_ENVELOPE, encode_exec(commands, read_version=batch.read_version))]
            )
            payload = encode_batch(batch.read_version.now_ms, entry_commands)
            self._machine.store.cache_decoded(payload, batch.read_version.now_ms, entry_commands)
            # If this node has just lost leadership, it may forward the entry to the new primary.
            # That is safe, because the entry is a no-op if the data has changed since the scripts
            # ran.
            #
            # But the batch may include a request that a secondary sent as a direct message, not
            # through the log. The secondary retries such a request when the term changes. So the
            # entry must then be appended in the request's term or never (``only_in_term``), or the
            # request would run twice.
            self._node.propose_later(
                [payload],
                on_done,
                forward_to_leader=self._forward_to_leader(),
                preserve_order=True,
                only_in_term=max((request.term for request in batch.requests), default=0),
            )
        finally:
            self._mark_evictions_proposed()

    def _trim_to_entry_size(self, batch: ScriptBatch, keeps: Sequence[list[Write]]) -> None:
        """Keep only as many requests as fit into one log entry. Queue the others to run again."""
        count = size_bytes = 0
        for writes, kept in zip(batch.writes, keeps, strict=True):
            size_bytes += queued_commands_size_bound([argv for _, argv in writes + kept])
            if size_bytes > COMMANDS_BYTES_MAX:
                break
            count += 1
        else:
            return
        rest = batch.requests[count:]
        if not count:
            does = "write and return together, at a secondary," if rest[0].name else "write"
            text = f"a script may {does} {COMMANDS_BYTES_MAX} bytes at most"
            last_step = len(batch.step_reports[0]) - 1
            rest[0].fail(last_step, TooLargeError(text))
            rest = rest[1:]
        if rest:
            with self._lock:
                self._reruns.appendleft(rest)
        batch.requests, batch.writes = batch.requests[:count], batch.writes[:count]
        batch.replies, batch.broadcasts = batch.replies[:count], batch.broadcasts[:count]
        # Drop the batch's command statistics. They include the requests that were requeued above,
        # which will be counted again when they rerun.
        batch.calls = CallReport(monitored=batch.calls.monitored)

    def _notify_clients(self, batch: ScriptBatch, pending: PendingRequest) -> None:
        """Answer the scripts' clients, or rerun the scripts if their results are outdated.

        ``pending`` is the finished Raft request: the proposal of the scripts' writes, or a
        leadership check if the scripts only read.
        """
        if pending.error is not None:
            self._end_commit()
            error = pending.error
            read_error = NoLeaderError() if isinstance(error, OutcomeUnknownError) else error
            # The disk is too full to log the scripts' writes. Read-only scripts need no disk space,
            # so they are retried instead of failing.
            if isinstance(error, NoSpaceError):
                read_error = AskAgainError()
            for request, writes in zip(batch.requests, batch.writes, strict=True):
                request.on_done(error if writes else read_error, 0)
            return
        if pending.results:
            ((reply, _), *_), *_ = pending.results
            # The reply is None if another write changed the data after the scripts had read it.
            is_valid = reply is not None
        else:
            # The batch only read. Its results may be stale if the term has changed since it
            # started, because another primary may have committed writes meanwhile. They are also
            # invalid if the data has been migrated to another store.
            is_valid = pending.term == batch.term and not self._machine.store.migrated_error
        if not is_valid:
            self._rerun_batch(batch)
            self._end_commit()
            return
        self._end_commit()
        for argv in chain(*batch.broadcasts):
            self._broadcast(argv)
        self._observer.record_calls(batch.calls)
        for number, request in enumerate(batch.requests):
            # Record latency and MONITOR output only for this node's own clients. A forwarded
            # request, which has a ``name``, is recorded by the node that forwarded it.
            if not request.name:
                if number in batch.calls.monitored:
                    self._observer.feed_monitors(batch.calls.monitored[number])
                count = len(batch.replies[number] or ())
                write_index = pending.last_index if batch.writes[number] else 0
                self._observer.record_latency(request.began_s, count, write_index)
                if write_index and request.on_written:
                    request.on_written(write_index)
            elif request.term and batch.writes[number]:
                # Send no reply: the node that forwarded this request finds it in the log entry.
                continue
            # For a client of this node, ``on_done`` is usually ``Attempt._on_script_done``.
            request.on_done(batch.replies[number], pending.last_index)


def internal_error(error: Exception) -> KVError:
    """Log an unexpected exception, and return the error for the client."""
    log.error("a script could not be run", exc_info=error)
    return KVError(f"this node can't run the script ({error!r:.200}). Nothing of it was done")


def _fail_requests(requests: Sequence[ScriptRequest], error: KVError | RaftError) -> None:
    for request in requests:
        request.on_done(without_traceback(error), 0)
