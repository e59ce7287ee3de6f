"""MULTI, EXEC, DISCARD, WATCH and UNWATCH.

``kvstore/store/state/transactions.py`` defines how a transaction is stored in the log and applied.

The check of the watched keys has two halves, which meet at a position in the creation log
(``kvstore/store/data/engine/creation_log.py``). This node has seen each change up to the last entry that
it has applied. The transaction names that position, and the store checks the rest when it executes
the transaction. The store may refuse without being sure. But by then this node has applied the
entries in between, so it knows, and tries again if no watched key has changed.
"""

from collections.abc import Iterator
from functools import partial
from typing import Final, Protocol

from kvstore.errors import (
    BadRequestError,
    ForbiddenError,
    KVError,
    NoPrimaryError,
    NotPrimaryError,
    TooLargeError,
    request_memory_error,
)
from kvstore.node.client_state.client import Client
from kvstore.node.execution import admission, request_stats
from kvstore.node.execution.reply_encoding import is_resumable
from kvstore.node.execution.request import QueuedTransaction
from kvstore.node.execution.runner import RequestRunner
from kvstore.node.persistence.state_machine import LOADING_TEXT
from kvstore.node.service.proposals import as_logged
from kvstore.protocol.arguments import NoDatabaseError
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.limits import SMALL_REQUEST_BYTES, compute_room_bytes
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import (
    NULL_ARRAY,
    OK,
    QUEUED,
    Argv,
    EncodedReply,
    Reply,
    without_traceback,
)
from kvstore.protocol.would_block import WouldBlockError
from kvstore.store.state.batch_sessions import WATCH_FAILED, KeptReply
from kvstore.store.state.transactions import (
    WATCHED_BYTES_MAX,
    CommandQueue,
    ExecAbortError,
    QueuedCommand,
    Watched,
    watched_key_size_bound,
)
from raft.core.limits import STEP_ITEM_BYTES_MAX, STEP_S_MAX

TRANSACTION_COMMANDS: Final = frozenset(("MULTI", "EXEC", "DISCARD", "WATCH", "UNWATCH"))
_NEVER_QUEUED: Final = frozenset(("BACKUP", "SAVE", "PSYNC", "SYNC"))
_DISCARDED: Final = "Transaction discarded because of previous errors."
# EXEC gives up, as if a watched key had changed, when the store has refused it this many times.
# Each refusal takes another client's SWAPDB of a large database, or tens of thousands of new keys,
# within the time of one commit.
WATCH_ATTEMPTS_MAX: Final = 100


class TransactionExecutor(Protocol):
    """The interface that transactions need from the client's ``Executor``."""

    def call_handler(self, name: str, argv: Argv) -> tuple[Reply, float]:
        """Run the handler of a command that does not touch the store. Returns its reply and CPU
        time.
        """


class TransactionHandler:
    """Handles one client's transaction commands."""

    def __init__(self, client: Client, runner: RequestRunner) -> None:
        self._client = client
        self._service = client.service
        self._node = client.service.node
        self._runner = runner

    def execute(self, name: str, argv: Argv, caller: TransactionExecutor) -> Reply:
        """Execute one of TRANSACTION_COMMANDS.

        EXEC uses ``caller`` to run the queued commands that don't touch the store, such as PING.
        """
        client = self._client
        match name:
            case "MULTI":
                self._multi()
            case "EXEC":
                return self._exec(argv, caller)
            case "DISCARD":
                if client.queue is None:
                    raise BadRequestError("DISCARD without MULTI")
                client.end_transaction()
            # A valid WATCH runs as a read request, so only an invalid one gets here.
            case "WATCH":
                raise watch_error(client, argv) or AssertionError
            case "UNWATCH":
                client.unwatch()
        return OK

    def _multi(self) -> None:
        client = self._client
        if client.queue is not None:
            raise BadRequestError("MULTI calls can not be nested")
        client.queue = CommandQueue(client.database, self._service.store.databases.check)

    def enqueue(
        self, queue: CommandQueue, item: ParsedRequest, spec: CommandSpec | KVError
    ) -> Reply:
        """Queue a command, or mark the transaction as failed. Returns the reply.

        ``spec`` is the command's spec, or the error if the command has failed its checks.
        """
        if isinstance(spec, KVError):
            has_no_database = isinstance(spec, NoDatabaseError)
            # As in Redis, a command with a bad argument is still queued. Its error appears in the
            # reply to EXEC, and the other commands run.
            is_for_exec = has_no_database or admission.has_wrong_arguments(item)
            refusal = None if is_for_exec else spec
        else:
            assert not isinstance(item, KVError)
            refusal = self._check_queueable(spec)
            if refusal is None and not queue.is_aborted:
                refusal = queue.deferred_changes.check(spec, item)
        if refusal is None:
            assert not isinstance(item, KVError)
            try:
                queue.add(spec, item if isinstance(spec, KVError) else as_logged(item))
            except TooLargeError as error:
                refusal = without_traceback(error)
            if queue.size_bytes > SMALL_REQUEST_BYTES and not queue.is_aborted:
                room_bytes = self._service.memory.find_request_room_bytes()
                room_bytes = compute_room_bytes(room_bytes, queue.arguments_count)
                if queue.size_bytes > room_bytes:
                    refusal = request_memory_error("a transaction", room_bytes)
        if refusal is not None:
            queue.abort()
            return refusal
        return QUEUED

    def on_rejected(self, item: ParsedRequest, error: KVError) -> KVError:
        """Abort any open transaction after a command was rejected, and return the error to send.

        This is for a command that was rejected without reaching ``enqueue``, such as EXEC itself.
        """
        if self._client.queue is not None:
            self._client.queue.abort()
        if isinstance(item, KVError) or item[0].upper() != b"EXEC":
            return error
        self._client.end_transaction()
        return ExecAbortError.because_of(error)

    def _check_queueable(self, spec: CommandSpec) -> KVError | None:
        if "subscribes" in spec.flags or spec.name in _NEVER_QUEUED:
            return BadRequestError("Command not allowed inside a transaction")
        if not spec.is_for_store and "publishes" not in spec.flags:
            return None
        if self._client.is_served_by_any_node:
            return None
        if self._client.is_readonly and "read" in spec.flags:
            return None
        # Only the primary may run this command for this client. If another node is the primary,
        # redirect the client now, rather than at EXEC.
        primary = None if self._node.is_leader else self._node.status().leader
        if primary is None:
            return None
        return NotPrimaryError(primary.node_id, primary.host, primary.port)

    # ---- EXEC ----

    def _exec(self, argv: Argv, caller: TransactionExecutor) -> Reply:
        client = self._client
        if client.queue is None:
            raise BadRequestError("EXEC without MULTI")
        # The event loop can't execute the transaction here, so one of two exceptions is raised.
        # BarrierNeededError, from ``_catch_up``, makes the loop catch up with the log and try
        # again. WouldBlockError hands the EXEC to the client's thread.
        if client.is_on_loop:
            self._catch_up()
            raise WouldBlockError
        try:
            for _ in range(WATCH_ATTEMPTS_MAX):
                request = self._attempt(client.queue, argv, caller)
                if not request.watch_failed or client.watched.is_touched:
                    break
            return self._finish(caller, request)
        except ForbiddenError as error:
            self._service.access.record_denial(client, error)
            raise
        finally:
            client.end_transaction()

    def _attempt(
        self, queue: CommandQueue, argv: Argv, caller: TransactionExecutor
    ) -> QueuedTransaction:
        """Execute the queued commands for the store, unless a watched key has changed."""
        watched = None
        if self._client.watched.versions:
            if error := self._runner.run_with_retry(self._catch_up):
                raise error
            if self._service.machine.is_loading:
                raise NoPrimaryError(LOADING_TEXT)
            with self._service.machine.lock:
                watched = self._advance_watch_position()
        request = self._build_request(queue, watched, argv, caller)
        request.watch_failed = self._client.watched.is_touched
        if (request.argvs or watched) and not request.watch_failed:
            self._preload_scripts(queue)
            with self._runner.turn(request):
                self._runner.execute(request)
        return request

    def _advance_watch_position(self) -> Watched:
        """Return the watched keys with the current position, from which the store is to check them.

        Sets ``is_touched`` if one has changed before that position. The caller holds the store lock.
        """
        machine, local = self._service.machine, self._client.watched
        watched = Watched(local.versions, machine.store.watch_position)
        machine.touch_if_changed_locked(local, watched)
        return watched

    @property
    def _must_catch_up(self) -> bool:
        """Whether keys are watched at level 11, where the store keeps no creation log."""
        return bool(self._client.watched.versions) and self._service.store.watch_position is None

    def _catch_up(self) -> None:
        """If need be, wait until this node has applied every write that the client may have seen."""
        if self._must_catch_up:
            self._client.pass_barrier(self._service.proposer.barrier)

    def exec_request(self, argv: Argv, caller: TransactionExecutor) -> QueuedTransaction | None:
        """Return the queued transaction as a request for the event loop, or None if it can't run
        there.

        The event loop can run a transaction only if none of its commands can block. This method
        leaves the queue as it is, so the client's thread can still run the transaction instead.
        """
        client, queue = self._client, self._client.queue
        assert queue is not None
        must_catch_up = self._must_catch_up and (
            client.passed_barrier is not self._service.proposer.barrier
        )
        if must_catch_up or client.cache is not None:
            return None
        specs = (each.command for each in queue.commands if not isinstance(each, KVError))
        if not all(spec.is_for_store or {"in_batch", "on_loop"} <= spec.flags for spec in specs):
            return None
        watched, machine = None, self._service.machine
        if client.watched.versions:
            if client.watched.size_bytes > STEP_ITEM_BYTES_MAX or not machine.try_lock(STEP_S_MAX):
                return None
            try:
                watched = self._advance_watch_position()
            finally:
                machine.lock.release()
            if client.watched.is_touched:
                return None
        try:
            request = self._build_request(queue, watched, argv, caller)
        except KVError:
            return None
        return request if request.argvs else None

    def _build_request(
        self,
        queue: CommandQueue,
        watched: Watched | None,
        exec_argv: Argv,
        caller: TransactionExecutor,
    ) -> QueuedTransaction:
        """Build one request from the queued reads, writes and scripts.

        Raises KVError if EXEC must fail.
        """
        client = self._client
        if queue.is_aborted:
            raise ExecAbortError(_DISCARDED)
        queued = (
            (each.command, each.argv) for each in queue.commands if not isinstance(each, KVError)
        )
        if error := admission.permission_error(client, queued):
            denied = (error.reason, error.what) if isinstance(error, ForbiddenError) else ()
            text = "the rules of this user have changed since MULTI: nothing was done"
            raise ForbiddenError(text, *denied)
        request = QueuedTransaction(
            client, queue.store_commands(), watched, exec_argv, partial(self._reply, caller)
        )
        # Memory or disk space may have run out since the commands were queued.
        error = admission.check_queued(client, [*request.commands_with_specs()])
        if error := error or self._service.rewrite_error(request.commands_with_databases()):
            raise ExecAbortError.because_of(error)
        return request

    def _reply(self, caller: TransactionExecutor, request: QueuedTransaction) -> Reply:
        """Finish a transaction from ``exec_request``, and return the reply to its EXEC.

        This also counts the EXEC in the statistics, because it has bypassed the usual command
        dispatch.
        """
        reply = self._finish(caller, request)
        if request.error is None:
            request_stats.record_local_command(self._client, [b"EXEC"], reply)
        return reply

    def _finish(self, caller: TransactionExecutor, request: QueuedTransaction) -> Reply:
        """End a transaction whose commands for the store have run, and return the reply to EXEC.

        The queued commands that do not touch the store, such as PING, run now.
        """
        # Without a creation log, the store misses a key that came and went just before the reads.
        if request.kind == "read" and request.watched and request.watched.position is None:
            request.watch_failed |= self._client.watched.is_touched
        queue = self._end_transaction()
        if request.error is not None or request.watch_failed:
            return request.error or NULL_ARRAY
        return self._run_queue(queue, (reply for reply, _ in request.results), caller)

    def replay(self, kept: KeptReply, caller: TransactionExecutor, *, if_lost: KVError) -> Reply:
        """Answer a resent EXEC whose transaction has already run.

        ``kept`` holds the saved replies to the transaction's commands. If they are missing or
        incomplete, the reply is ``if_lost``.
        """
        queue = self._end_transaction()
        if kept is None:
            return if_lost
        if tuple(kept) == WATCH_FAILED:
            return NULL_ARRAY
        # The saved replies can't be matched to the commands if their numbers differ. That happens
        # if this node rejects a resent command that was accepted the first time.
        if len(kept) != len(queue.store_commands()):
            return if_lost
        return self._run_queue(queue, map(EncodedReply, kept), caller)

    def replay_unexecuted(self, caller: TransactionExecutor) -> Reply:
        """Return the reply to a resent EXEC whose transaction did not execute the first time.

        The transaction is reported as failed, and is not tried again. The commands that the client
        pipelined after it may have run already, so it would run out of order.
        """
        was_watching = bool(self._client.watched.versions)
        queue = self._end_transaction()
        if was_watching and not queue.is_aborted:
            return NULL_ARRAY
        if queue.is_aborted or queue.store_commands():
            return ExecAbortError(_DISCARDED)
        return self._run_queue(queue, iter(()), caller)

    def _end_transaction(self) -> CommandQueue:
        queue = self._client.end_transaction()
        assert queue is not None
        return queue

    def _run_queue(
        self, queue: CommandQueue, replies: Iterator[Reply], caller: TransactionExecutor
    ) -> Reply:
        """Return EXEC's reply: the replies to all queued commands, in order.

        The reads, writes and scripts have already run, and ``replies`` yields their replies. The
        other commands, such as PING, run here.
        """
        client, cache = self._client, self._client.cache
        client.transition("run_queue")
        try:
            exec_replies = [self._reply_to(queued, replies, caller) for queued in queue.commands]
        finally:
            client.transition("finish")
        # The transaction has turned CLIENT TRACKING on. Its reads ran before that, so their keys
        # are not tracked. Tell the client to drop everything that it has cached.
        if client.cache not in (cache, None):
            self._service.feeds.tracking.invalidate_cache(client.cache)
        if client.session_mode is not None:
            # This client retries by itself. If a command such as CONFIG SET got a temporary error,
            # return only that error, so that the client resends the transaction. The writes are not
            # repeated then, but the commands that don't touch the store all execute again.
            return next(filter(is_resumable, exec_replies), exec_replies)
        return exec_replies

    def _preload_scripts(self, queue: CommandQueue) -> None:
        """Cache the scripts of queued SCRIPT LOAD commands before the transaction runs.

        EXEC runs all commands that touch the store, including EVALSHA, before commands such as
        SCRIPT LOAD. Without this step, an EVALSHA would not find a script loaded earlier in its
        transaction.
        """
        for queued in queue.commands:
            if not isinstance(queued, KVError) and queued.command.name == "SCRIPT":
                subcommand, *rest = queued.argv[1:]
                if subcommand.upper() == b"LOAD" and len(rest) == 1:
                    self._service.scripts.cache.add_local(*rest)

    def _reply_to(
        self, queued: QueuedCommand | KVError, replies: Iterator[Reply], caller: TransactionExecutor
    ) -> Reply:
        """Return the reply to one queued command.

        A read, write or script has already run, so its reply comes from ``replies``. Any other
        command runs now.
        """
        if isinstance(queued, KVError):
            return queued
        spec, _, argv = queued
        if spec.is_for_store:
            self._client.feed_monitors([argv])
            return next(replies)
        reply, busy_s = caller.call_handler(spec.name, argv)
        request_stats.record_local_command(self._client, argv, reply, busy_s)
        return reply


def watch_error(client: Client, argv: Argv) -> KVError | None:
    """Return the error that this WATCH gets, if any."""
    if client.queue is not None:
        return BadRequestError("WATCH inside MULTI is not allowed")
    watched = client.watched
    added = {key for key in argv[1:] if (client.database, key) not in watched.versions}
    if watched.size_bytes + sum(map(watched_key_size_bound, added)) > WATCHED_BYTES_MAX:
        return TooLargeError(f"the watched keys may have {WATCHED_BYTES_MAX} bytes at most")
    return None
