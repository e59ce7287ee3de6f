"""The script scheduler: batches scripts, runs them in the worker, and commits their writes.

Waiting scripts run in *script batches*, one after another in the script worker
(``kvstore/scripts/worker_process.py``), each seeing the writes of those before it. The batch's
writes go into one log entry, together with the version of the state that it read (``ReadVersion``).
This is optimistic concurrency control.

Rule 1: safety rests on the read version. If anything changed between the batch's reads and its
entry, the entry is a no-op on every node and the scripts rerun. The worker may have cached rows in
an earlier batch: ``kvstore/scripts/row_sync.py`` explains why they still match the read version.
Rule 2: the write gate ensures progress. While it is closed, other clients' writes wait instead of
causing a conflict. It always reopens, after a short timeout even if the script is still running: an
endless loop must not block others.
Rule 3: short scripts go first. A script that runs long while others wait is killed, and restarts in
a batch of its own, which gets at most half of the time. So endless loops delay other clients only
briefly, unless an operator has lifted the time limit.
Rule 4: a script is answered when its batch's entry is applied. A read-only batch needs no entry,
but must confirm leadership like any read.
Rule 5: if many scripts are waiting and no other write is, batches *overlap*. A batch is *held*
until the next one is running in the worker, on the state that the first left there. Only then is
the first one's entry proposed and applied. The second gets an entry only if the store reached
exactly that state.
Rule 6: a secondary runs scripts too, but discards their writes: see
``kvstore/scripts/speculative.py``. Such runs need no gate and no entry.
Rule 7: whatever goes wrong with a script, its client gets an error and the node survives. A script
that crashed this node could crash them all, because each new primary would run it.

Runs on the thread ``script-turns``. ``kvstore/scripts/runner.py`` is the worker's side.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import chain, islice
from typing import Final

from kvstore.access.users import User
from kvstore.commands import registry
from kvstore.data.engine.unique_times import ASK_FOR_TIME, digit_of_term
from kvstore.errors import BadRequestError, BusyError, KVError, TooLargeError
from kvstore.protocol.replies import Argv, EncodedReply, Reply
from kvstore.protocol.resp import error_text
from kvstore.scripts.call_observer import Calls, Observer, encode_shown
from kvstore.scripts.row_sync import Supply
from kvstore.scripts.script_batch import Orders, Turn, step_of
from kvstore.scripts.script_cache import ScriptCache
from kvstore.scripts.script_request import PATIENCE_S, Job
from kvstore.scripts.speculative import Attempt
from kvstore.scripts.worker_process import SCRIPT_S_MAX, JobFailedError, ScriptProcess
from kvstore.scripts.write_gate import Gate
from kvstore.state.entry_payload import PLAIN, Write, encode_batch
from kvstore.state.forwarded_scripts import answer_request
from kvstore.state.state_machine import StoreMachine
from kvstore.state.transactions import COMMANDS_BYTES_MAX, Basis, encode_exec, exec_bytes
from raft.core.errors import NoLeaderError, OutcomeUnknownError, RaftError
from raft.node import RaftNode
from raft.requests.pending import Pending
from raft.util.fatal import Guard

log = logging.getLogger(__name__)

# Per batch. Other writes wait meanwhile, and a conflict reruns the whole batch.
JOBS_MAX: Final = 200
STEPS_MAX: Final = 500  # per batch, unless a single request has more
SHORT_S: Final = 0.5  # how long a script may run while others wait
# How long a batch waits to reach the size of the previous one. Those clients were just answered and
# most will send again, and one batch costs less than two.
GATHER_S: Final = 0.002
# Waiting scripts that will take this long in the worker are split into two overlapping batches.
# Below that, the extra entry is not worth it.
OVERLAP_S_MIN: Final = 0.002
# How long overlapping stays off after it has failed.
APART_S: Final = 0.1
# How much scripts may write before the worker must discard its changes: see
# ``kvstore/scripts/row_sync.py``.
KEPT_BYTES_MAX: Final = 2 * 1024 * 1024
_KEPT_OVERHEAD_BYTES: Final = 500
# How long a row fetch waits for the previous batch to commit. It counts toward the script's time.
ROW_S: Final = 0.2

# The command prefixes that SCRIPT KILL and FUNCTION KILL apply to.
_CALLS: Final = {"SCRIPT": "EVAL", "FUNCTION": "FCALL"}


class NotBusyError(BadRequestError):
    """No script is running long enough to be killed."""

    resp_code = "NOTBUSY"


class OtherKindError(BadRequestError):
    """SCRIPT KILL was used on a function, or FUNCTION KILL on a script."""

    resp_code = "BUSY"


class Scripts:
    """Runs the scripts of all clients of a node."""

    def __init__(
        self,
        node: RaftNode,
        machine: StoreMachine,
        shortage: Callable[[], KVError | None],
        with_evictions: Callable[[Sequence[Write]], Sequence[Write]],
        publish: Callable[[Argv], object],
        may_follow: Callable[[], bool],
        find_user: Callable[[str], User | None],
        observer: Observer,
        next_time_us: Callable[[], int],
        redis_version: str,
    ) -> None:
        """``write_rejection`` returns the error for writes that add data, if any.

        ``with_evictions`` appends any evictions that writes need. ``forward_to_leader`` reports
        whether a batch's entry may be forwarded to a new primary. ``next_time_us`` is this node's
        TIME.
        """
        self.gate = Gate(node.loop.wake)
        node.hold_back_when(lambda: self.gate.is_closed)
        self.cache = ScriptCache(machine)
        self.script_s_max = SCRIPT_S_MAX
        self._node = node
        self._machine = machine
        self._shortage = shortage
        self._with_evictions = with_evictions
        self._publish = publish
        self._may_follow = may_follow
        self._find_user = find_user
        self._observer = observer
        self._next_time_us = next_time_us
        self._redis_version = redis_version
        # Guards the next four fields, ``_is_busy`` and ``_current_step``. Notified on a new request
        # and on stop.
        self._changed = threading.Condition()
        self._jobs: deque[Job] = deque()  # requests that have not run yet
        self._again: deque[Sequence[Job]] = deque()  # batches that go before the queue
        self._attempts: deque[Attempt] = deque()  # on a secondary
        self._is_stopping = False
        self._is_busy = False  # a batch is running long
        # While busy: the commands of the running step, and its duration in seconds.
        self._present: tuple[Sequence[Argv], float] | None = None
        # Owned by the thread; ``kill`` only reads them.
        self._process: ScriptProcess | None = None
        self._supply = Supply(machine, self.cache)
        self._held: Turn | None = None  # its entry is proposed while the next batch runs
        self._last_count = 0  # requests in the previous batch
        self._jobs_max = JOBS_MAX  # what fits in a batch's time, judging by earlier ones
        self._apart_until_s = 0.0
        self._job_s = 0.0  # the previous batch's worker time per request
        self._kept_bytes = 0  # written since the worker last discarded its changes
        self._slow: deque[Job] = deque()  # each runs alone
        self._slow_from_s = 0.0  # when the next slow request may run
        self._gives_way = False  # the running script was killed so that others can run

    # ---- Any thread ----

    def submit(self, jobs: Sequence[Job]) -> None:
        """Queue requests. Each ``on_done`` is called once, on any thread, and must not block.

        Continues in ``_execute_batch`` on script-turns.
        """
        with self._changed:
            if not self._is_stopping:
                self._jobs += jobs
                self._changed.notify()
                return
        _fail(jobs, NoLeaderError("the node is stopping"))

    def attempt(self, attempt: Attempt) -> None:
        """Queue a speculative run on the local state. Its writes are discarded."""
        with self._changed:
            if not self._is_stopping:
                if attempt.tries_count:
                    self._attempts.appendleft(attempt)  # it started before the others
                else:
                    self._attempts.append(attempt)
                self._changed.notify()
                return
        _fail(attempt.jobs, NoLeaderError("the node is stopping"))

    @property
    def present(self) -> tuple[Sequence[Argv], float] | None:
        """The commands of a long-running step and its duration in seconds, or None."""
        with self._changed:
            return self._present if self._is_busy else None

    def kill(self, kind: str) -> None:
        """Kill the long-running script, if it matches ``kind``: SCRIPT or FUNCTION.

        Raises NotBusyError or WrongKillCommandError.
        """
        with self._changed:  # so that it can't hit a finished batch, or the next one
            run = self._present[0] if self._is_busy and self._present else ()
            names = [registry.lookup(argv).name for argv in run]
            kinds = [
                each for each, call in _CALLS.items() if any(n.startswith(call) for n in names)
            ]
            if self._process is None or not kinds:
                raise NotBusyError("No scripts in execution right now.")
            if kind not in kinds:
                raise OtherKindError(
                    "Redis is busy running a script. "
                    f"You can only call {kinds[0]} KILL or SHUTDOWN NOSAVE."
                )
            self._process.kill(f"Script killed by user with {kind} KILL")

    def start(self, on_fatal: Callable[[BaseException], None]) -> None:
        """Start the scheduler thread. ``on_fatal`` is called if it dies."""
        threading.Thread(
            target=self._run, args=(on_fatal,), name="script-turns", daemon=True
        ).start()

    def stop(self) -> None:
        """Kill the worker. Scripts that have not started get a definite error."""
        with self._changed:
            self._is_stopping = True
            self._changed.notify()
        if process := self._process:
            process.kill("the node is stopping")

    # ---- Thread script-turns ----

    def _run(self, on_fatal: Callable[[BaseException], None]) -> None:
        try:
            with Guard(on_fatal):
                while task := self._take():
                    if isinstance(task, Attempt):
                        self._try(task)
                    else:
                        self._do(task)
        finally:
            self.gate.open()  # a held batch may have left it closed
            if self._process is not None:
                self._process.close()

    def _take(self) -> Sequence[Job] | Attempt:
        """Wait for the next batch or speculative run. Returns an empty list when the node stops."""
        with self._changed:
            while not self._is_stopping:
                if self._attempts and self._held is None:
                    return self._next_attempt()
                if self._again:
                    return self._again.popleft()
                pause_s = self._slow_from_s - time.monotonic() if self._slow else None
                if pause_s is not None and pause_s <= 0:
                    return [self._slow.popleft()]
                if self._jobs:
                    if self._held is None:
                        self._changed.wait_for(
                            lambda: len(self._jobs) >= self._last_count or self._is_stopping,
                            GATHER_S,
                        )
                    self._last_count = self._next_count()
                    return [self._jobs.popleft() for _ in range(self._last_count)]
                self._changed.wait(pause_s)
            held = self._held.jobs if self._held is not None else ()
            left = [*held, *chain(*self._again), *self._slow, *self._jobs]
            left += chain.from_iterable(attempt.jobs for attempt in self._attempts)
            self._jobs.clear()
            self._attempts.clear()
        _fail(left, NoLeaderError("the node is stopping"))
        return []

    def _next_attempt(self) -> Attempt:
        """Merge as many queued speculative runs as fit in a batch. The caller holds ``_changed``."""
        attempt = self._attempts.popleft()
        while self._attempts and len(attempt.jobs) + len(self._attempts[0].jobs) <= JOBS_MAX:
            earlier, attempt = attempt, self._attempts.popleft()
            attempt.join(earlier)
        return attempt

    def _next_count(self) -> int:
        """Return how many queued requests to run now: all that fit, or half if batches can overlap."""
        count = len(self._jobs)
        held = len(self._held.jobs) if self._held is not None else 0
        if self._may_overlap(count + held):
            count = min(count, (count + held + 1) // 2)
        fits = steps_count = 0
        for job in islice(self._jobs, min(count, self._jobs_max)):
            steps_count += len(job.steps)
            if steps_count > STEPS_MAX:
                break
            fits += 1
        return max(1, fits)

    def _may_overlap(self, count: int) -> bool:
        """Whether ``count`` requests are worth two overlapping batches."""
        return count * self._job_s >= OVERLAP_S_MIN and time.monotonic() >= self._apart_until_s

    def _repeat(self, turn: Turn) -> None:
        """Requeue a batch after a conflict, with a longer gate timeout."""
        for job in turn.jobs:
            job.patience_s = max(PATIENCE_S, 2 * (time.monotonic() - turn.began_s))
        waiting = self._machine.store.jobs
        # Deduplicate, and drop forwarded requests that an earlier primary has completed.
        due = {job.name or id(job): job for job in turn.jobs if not job.name or job.name in waiting}
        if due:
            with self._changed:
                self._again.appendleft([*due.values()])
                self._changed.notify()

    def _do(self, jobs: Sequence[Job]) -> None:
        try:
            if refusal := self._machine.store.moved_away:
                raise refusal
            process = self._usable_process()
        except Exception as error:  # noqa: BLE001  # see rule 7
            self._finish_held()
            self.gate.open()
            _fail(jobs, error if isinstance(error, KVError) else surprise(error))
            return
        began_s = time.monotonic()
        self._gives_way = False
        try:
            self.gate.close()
            turn = self._run_scripts(process, jobs)
            if turn.before is not None:
                turn.before.has_come.wait()
                with self._machine.lock:
                    turn.is_torn |= not self._supply.is_on_basis(turn)
        except RaftError as error:
            self._finish_held()
            _fail(jobs, error)
        except JobFailedError as error:
            self._finish_held()
            with self._changed:
                self._process, self._is_busy = None, False
            self._sort_out(jobs, error)
        except Exception as error:  # noqa: BLE001  # see rule 7
            self._finish_held()
            process.close()  # the worker's state is unknown
            with self._changed:
                self._process, self._is_busy = None, False
                if len(jobs) > 1:  # rerun them singly, so that only the culprit fails
                    self._again.extendleft([job] for job in reversed(jobs))
                    return
            _fail(jobs, surprise(error))
        else:
            self._go_on(turn)
        finally:
            if jobs[0].is_slow:
                self._slow_from_s = 2 * time.monotonic() - began_s
            if self._held is None:
                self.gate.open()

    def _try(self, attempt: Attempt) -> None:
        """Run requests on the local state. Continues in ``SpeculativeRunner._on_run_end``."""
        attempt.turn = None
        try:
            process = self._usable_process()
            try:
                turn = attempt.turn = self._run_scripts(process, attempt.jobs, attempt)
                attempt.jobs = turn.jobs
                if turn.rest:
                    self.attempt(attempt.of_rest(turn.rest))
            except JobFailedError as error:
                self._process = None
                if process.is_killed and attempt.jobs:
                    place, _ = step_of(attempt.jobs, error.number)
                    attempt.slow = attempt.jobs[place]
                else:
                    attempt.has_failed = True
        except RaftError:
            pass  # another node may lead by now
        except Exception as error:  # noqa: BLE001  # see rule 7
            attempt.has_failed = True
            if not isinstance(error, KVError):
                surprise(error)
            if self._process is not None:
                self._process.close()  # the worker's state is unknown
                self._process = None
        attempt.on_end(attempt)

    def _go_on(self, turn: Turn) -> None:
        """Rerun, hold or commit a batch that the worker has finished."""
        if turn.rest:
            self._jobs_max = len(turn.jobs)
            with self._changed:
                self._jobs.extendleft(reversed(turn.rest))
        else:
            self._jobs_max = min(2 * self._jobs_max, JOBS_MAX)
        if turn.is_torn:
            self._repeat(turn)
            return
        self._job_s = sum(map(sum, turn.steps_s)) / len(turn.jobs)
        if self._may_hold(turn):
            self._held = turn
        else:
            self._finish(turn)
            self.gate.open()
            turn.end.has_come.wait()

    def _sort_out(self, jobs: Sequence[Job], error: JobFailedError) -> None:
        """Blame one request for the worker's death, and rerun the others.

        The earlier requests go first, since they are known to finish. No new request joins them: it
        could be the next that does not.
        """
        place, step = step_of(jobs, error.number)
        blamed, others = jobs[place], [jobs[:place], jobs[place + 1 :]]
        if self._is_stopping:
            others = [jobs]
        elif self._gives_way:
            blamed.is_slow = True
            self._slow.append(blamed)
        else:
            blamed.fail(step, error)
        with self._changed:
            self._again.extendleft(filter(None, reversed(others)))

    def _usable_process(self) -> ScriptProcess:
        """Return the worker, starting a new one if needed. Raises KVError."""
        if self._process is not None and self._process.is_killed:
            self._process.close()
            self._process = None
        if self._process is None:
            try:
                self._process = ScriptProcess(self._redis_version)
            except OSError as error:
                raise BusyError(f"the script worker can't be started now: {error}") from None
            self._supply.begin_anew()
        return self._process

    # ---- Talking to the worker ----

    def _run_scripts(
        self, process: ScriptProcess, jobs: Sequence[Job], attempt: Attempt | None = None
    ) -> Turn:
        orders = Orders(jobs)
        shortage = self._shortage()
        wants_words = self._observer.wants_words or any(job.wants_words for job in jobs)
        if attempt is None:
            turn, forgets_rows, rows = self._begin(jobs, orders.keys)
            digit = digit_of_term(turn.term)
        else:
            turn, forgets_rows, rows = self._begin_attempt(attempt, orders.keys)
            digit = ASK_FOR_TIME
            # Other nodes must know the script too, so code that came with EVAL is not enough.
            orders.scripts, orders.called = dict.fromkeys(orders.scripts), []
        # Resolve users only now: one who lost a permission must not see later writes.
        is_blocked = self._machine.store.has_blocked_clients
        commands = [*orders.rows(self._find_user, has_blocked_clients=is_blocked)]
        forgets, codes = self._supply.codes(orders.scripts)
        for code in orders.called:
            self.cache.keep(code)
        agreement = self._machine.store.agreement
        head = [
            *(b"TURN", b"%d" % turn.basis.revision, b"%d" % agreement.clock_offset_ms),
            *(
                b"%d" % agreement.level,
                error_text(shortage).encode() if shortage else b"",
                b"%d" % forgets,
                forgets_rows,
                b"%d" % len(codes),
                b"%d" % len(rows),
                b"%d" % self._node.cluster_clock.unix_us(),
                b"%d" % digit,
                b"%d" % wants_words,
            ),
        ]
        process.run(
            turn.basis.now_ms,
            [head, *codes.items(), *rows, *commands],
            self._finish_held,
            partial(self._answer, turn),
            partial(self._end, process, turn),
            partial(self._on_wait, process, turn) if attempt is None else lambda _: None,
            self.script_s_max if attempt is None else SHORT_S,
        )
        if attempt is None:
            turn.tell_slow(self._machine.slow_log)
        return turn

    def _begin(
        self, jobs: Sequence[Job], named: Iterable[tuple[int, bytes]]
    ) -> tuple[Turn, bytes, Sequence[Argv]]:
        """Return a new batch, which rows the worker must drop, and the rows to send."""
        if (held := self._held) is not None:
            if self._supply.has_all(named):
                basis = Basis(held.end.left[0], max(self._node.stamp_ms(), held.basis.now_ms))
                return Turn(jobs, basis, held.term, held.end), b"NONE", ()
            self._apart_until_s = time.monotonic() + APART_S
            self._finish_held()
        term = self._node.wait_until_applied()
        now_ms = self._node.stamp_ms()
        with self._machine.lock:
            return self._begin_now(jobs, named, now_ms, term)

    def _begin_attempt(
        self, attempt: Attempt, named: Iterable[tuple[int, bytes]]
    ) -> tuple[Turn, bytes, Sequence[Argv]]:
        """Like ``_start_batch``, behind the run's barrier. Raises NoLeaderError if that is outdated."""
        since = attempt.since
        now_ms = since.cluster_ms or self._node.cluster_clock.now_ms()
        with self._machine.lock:
            if self._node.is_outdated(since) or self._machine.store.moved_away:
                raise NoLeaderError
            return self._begin_now(attempt.jobs, named, now_ms, since.term)

    def _begin_now(
        self, jobs: Sequence[Job], named: Iterable[tuple[int, bytes]], now_ms: int, term: int
    ) -> tuple[Turn, bytes, Sequence[Argv]]:
        """Start a batch at the store's current revision. The caller holds the store lock."""
        self._kept_bytes = 0
        store = self._machine.store
        turn = Turn(jobs, Basis(store.revision, max(now_ms, store.last_stamp_ms)), term)
        return turn, *self._supply.rows(named)

    def _answer(self, turn: Turn, question: Argv) -> Sequence[Argv]:
        if question == [b"TIME"]:
            return [[b"TIME", b"%d" % self._next_time_us()]]
        if turn.before is not None:
            turn.before.has_come.wait(ROW_S)
        with self._machine.lock:
            turn.is_torn |= not self._supply.is_on_basis(turn)
            if turn.is_torn:
                return [[b"TORN"]]
            return self._supply.answer(question)

    def _on_wait(self, process: ScriptProcess, turn: Turn, script_s: float) -> None:
        """Open the gate or preempt the script if a batch runs long. ``script_s`` is its time so far."""
        with self._changed:
            self._is_busy = True
            place, step = step_of(turn.jobs, process.step)
            self._present = turn.jobs[place].of_step(step), script_s
        if time.monotonic() - turn.began_s > max(job.patience_s for job in turn.jobs):
            self.gate.open()
        others_wait = len(turn.jobs) > 1 or self._jobs or self._again
        if script_s > SHORT_S and others_wait and not turn.jobs[0].is_slow:
            self._gives_way = True
            process.kill("others wait")

    def _end(self, process: ScriptProcess, turn: Turn, results: Sequence[Argv]) -> None:
        """Store the worker's results. Raises MALFORMED_MESSAGE_ERRORS, also if it was just killed."""
        with self._changed:
            self._is_busy = False
            if process.is_killed:
                raise ValueError
        if results[0][0] == b"TORN":
            if not turn.is_torn:
                raise ValueError
        else:
            turn.read(results)

    # ---- Committing a batch ----

    def _may_hold(self, turn: Turn) -> bool:
        """Whether enough scripts are waiting to hold this batch's entry until the next batch runs.

        The gate stays closed meanwhile, so no write may be waiting at it.
        """
        if self.gate.has_kept:
            self._apart_until_s = time.monotonic() + APART_S
        with self._changed:
            is_free = not (self._again or self._attempts or self._is_stopping)
            waiting = len(self._jobs)
        return (
            is_free
            and 0 < len(turn.jobs) <= 2 * waiting
            and self._may_overlap(len(turn.jobs) + waiting)
            and self._kept_bytes < KEPT_BYTES_MAX
        )

    def _finish_held(self) -> None:
        held, self._held = self._held, None
        if held is not None:
            self._finish(held)

    def _finish(self, turn: Turn) -> None:
        """Propose the batch's writes, or fail its requests."""
        try:
            self._propose(turn)
        except Exception as error:  # see rule 7
            # Requests that did not fit in the entry run again.
            if not isinstance(error, KVError | RaftError):
                log.error("what scripts wrote could not be proposed", exc_info=error)
                error = OutcomeUnknownError(f"this node failed as it wrote ({error!r:.200})")
            _fail(turn.jobs, error)
            turn.end.has_come.set()

    def _propose(self, turn: Turn) -> None:
        """Propose the entry, or a read barrier if nothing was written. Continues in ``_notify_clients``."""
        for number, job in enumerate(turn.jobs):
            if job.name:
                turn.writes[number] = [_answer(job, turn.replies[number], turn.writes[number])]
        self._shorten(turn)
        on_done = partial(self._tell, turn)
        parts: list[Write] = []
        for number, (job, writes) in enumerate(zip(turn.jobs, turn.writes, strict=True)):
            if job.wants_words and (shown := turn.calls.shown.get(number)):
                parts.append((PLAIN, [b"CALLED", job.name, encode_shown(shown)]))
            if writes:
                parts.append(writes[0] if job.name else (PLAIN, encode_exec(writes)))
        if parts:
            batch = self._with_evictions([(PLAIN, encode_exec(parts, basis=turn.basis))])
            level = self._machine.store.agreement.level
            payload = encode_batch(turn.basis.now_ms, batch, level)
            self._machine.store.expect(payload, turn.basis.now_ms, batch)
            self._kept_bytes += len(payload) + _KEPT_OVERHEAD_BYTES * sum(map(len, turn.writes))
            # A new primary may commit it too: after a conflict it is a no-op.
            self._node.propose_later(
                [payload], on_done, may_follow=self._may_follow(), keeps_place=True
            )
        else:
            self._node.read_later(on_done)

    def _shorten(self, turn: Turn) -> None:
        """Cut the batch to what fits in one entry, and rerun the remaining requests."""
        count = size_bytes = 0
        for writes in turn.writes:
            for _, argv in writes:
                size_bytes += exec_bytes(argv)
            if size_bytes > COMMANDS_BYTES_MAX:
                break
            count += 1
        else:
            return
        rest = turn.jobs[count:]
        if not count:
            does = "write and return together, at a secondary," if rest[0].name else "write"
            text = f"a script may {does} {COMMANDS_BYTES_MAX} bytes at most"
            rest[0].fail(len(turn.steps_s[0]) - 1, TooLargeError(text))  # the last step that ran
            rest = rest[1:]
        if rest:
            with self._changed:
                self._again.appendleft(rest)
        turn.jobs, turn.writes = turn.jobs[:count], turn.writes[:count]
        turn.replies, turn.messages = turn.replies[:count], turn.messages[:count]
        # The counts are not per request, and the cut requests will call again.
        turn.calls = Calls(shown=turn.calls.shown)

    def _tell(self, turn: Turn, pending: Pending) -> None:
        """Answer or rerun the batch once its entry is applied, its read is confirmed, or either fails."""
        if pending.error is not None:
            turn.end.has_come.set()
            error = pending.error
            read_error = NoLeaderError() if isinstance(error, OutcomeUnknownError) else error
            for job, writes in zip(turn.jobs, turn.writes, strict=True):
                job.on_done(error if writes else read_error, 0)
            return
        revision = turn.basis.revision
        if pending.results:
            ((reply, _), *_), *_ = pending.results
            revision = pending.results[-1][-1][1]  # evictions may have followed
            is_valid = reply is not None  # None: a conflict made the entry a no-op
        else:
            # Otherwise another node may have led meanwhile, or the keys have migrated.
            is_valid = pending.term == turn.term and not self._machine.store.moved_away
        if not is_valid:
            self._repeat(turn)
            turn.end.has_come.set()
            return
        turn.end.is_as_left = revision == turn.end.left[0]
        turn.end.has_come.set()
        for argv in chain(*turn.messages):
            self._publish(argv)
        self._observer.note(turn.calls)
        now_s = time.monotonic()
        for number, job in enumerate(turn.jobs):
            if not job.name:  # a forwarded request is recorded by its own node
                if number in turn.calls.shown:
                    self._observer.show(turn.calls.shown[number])
                took_s, count = now_s - job.began_s, len(turn.replies[number] or ())
                self._observer.note_time(took_s, count, has_written=bool(turn.writes[number]))
            job.on_done(turn.replies[number], pending.last)


def _answer(job: Job, replies: Sequence[Reply] | None, writes: Sequence[Write]) -> Write:
    """Return the command that answers a forwarded request, with its replies and its writes."""
    encoded = [reply.data for reply in replies or () if isinstance(reply, EncodedReply)]
    return PLAIN, answer_request(job.name, encoded, writes)


def surprise(error: Exception) -> KVError:
    """Log an unexpected exception, and return the error for the client."""
    log.error("a script could not be run", exc_info=error)
    return KVError(f"this node can't run the script ({error!r:.200}). Nothing of it was done")


def _fail(jobs: Sequence[Job], error: KVError | RaftError) -> None:
    for job in jobs:
        job.on_done(error, 0)
