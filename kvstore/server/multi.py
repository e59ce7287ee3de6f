"""MULTI, EXEC, DISCARD, WATCH and UNWATCH.

``kvstore/state/transactions.py`` defines how a transaction is stored in the log and applied.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, Protocol

from kvstore.access.users import User
from kvstore.commands import registry
from kvstore.errors import BadRequestError, ForbiddenError, KVError, NotPrimaryError, TooLargeError
from kvstore.protocol.arguments import NoDatabaseError
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import NULL_ARRAY, OK, Argv, Reply, SimpleString
from kvstore.protocol.resp import error_text
from kvstore.server import admission, request_stats
from kvstore.server.request import Request, Transaction
from kvstore.server.retrying_runner import RequestRunner
from kvstore.service.client import Client
from kvstore.service.proposals import with_session_id
from kvstore.state.entry_payload import IN_DATABASE
from kvstore.state.transactions import (
    WATCHED_BYTES_MAX,
    CommandQueue,
    QueuedCommand,
    watched_keys_size_bound,
)

TRANSACTION_COMMANDS: Final = frozenset(("MULTI", "EXEC", "DISCARD", "WATCH", "UNWATCH"))
_NEVER_QUEUED: Final = frozenset(("BACKUP", "SAVE", "PSYNC", "SYNC"))

_WATCH: Final = registry.COMMANDS["WATCH"]


class TransactionExecutor(Protocol):
    """The interface that transactions need from the client's ``Executor``."""

    def call_handler(self, name: str, argv: Argv) -> tuple[Reply, float]:
        """Run a local command's handler. Returns the reply and the CPU time spent."""

    def track_reads(self, request: Request) -> None:
        """Register the keys that the request reads, for client-side caching."""


class ExecAbortError(BadRequestError):
    """EXEC discarded the transaction without running any command."""

    resp_code = "EXECABORT"


class TransactionHandler:
    """Handles one client's transaction commands."""

    def __init__(self, client: Client, runner: RequestRunner) -> None:
        self._client = client
        self._service = client.service
        self._node = client.service.node
        self._runner = runner
        # The user for whom the queued commands were admitted.
        self._user_at_multi: User | None = None

    def execute(self, name: str, argv: Argv, caller: TransactionExecutor) -> Reply:
        """Execute one of TRANSACTION_COMMANDS. EXEC uses ``caller`` for queued local commands."""
        client = self._client
        match name:
            case "MULTI":
                self._multi()
            case "EXEC":
                return self._exec(caller)
            case "DISCARD":
                if client.queue is None:
                    raise BadRequestError("DISCARD without MULTI")
                client.queue = None
                client.unwatch()
            case "WATCH":
                self._watch(argv[1:])
            case "UNWATCH":
                client.unwatch()
        return OK

    def _multi(self) -> None:
        client = self._client
        if client.queue is not None:
            raise BadRequestError("MULTI calls can not be nested")
        client.queue = CommandQueue(client.database, self._service.store.databases.check)
        self._user_at_multi = client.user

    def enqueue(
        self, queue: CommandQueue, item: ParsedRequest, spec: CommandSpec | KVError
    ) -> Reply:
        """Queue a command, or mark the transaction as failed. Returns the reply.

        ``spec`` is the result of admission: the command's spec, or the error.
        """
        if isinstance(spec, KVError):
            has_no_database = isinstance(spec, NoDatabaseError)
            # As in Redis, EXEC reports a bad argument and runs the other commands.
            is_for_exec = has_no_database or admission.has_wrong_arguments(item)
            refusal = None if is_for_exec else spec
        else:
            refusal = self._check_queueable(spec)
        if refusal is None:
            assert not isinstance(item, KVError)
            try:
                queue.add(spec, with_session_id(item))
            except TooLargeError as error:
                refusal = error
        if refusal is not None:
            queue.abort()
            return refusal
        return SimpleString("QUEUED")

    def on_rejected(self, item: ParsedRequest, error: KVError) -> KVError:
        """Fail the transaction after EXEC or another unqueued command was rejected. Returns the reply."""
        if self._client.queue is not None:
            self._client.queue.abort()
        if isinstance(item, KVError) or item[0].upper() != b"EXEC":
            return error
        self._client.queue = None
        self._client.unwatch()
        return _exec_abort_error(error)

    def _check_queueable(self, spec: CommandSpec) -> KVError | None:
        if "subscribes" in spec.flags or spec.name in _NEVER_QUEUED:
            return BadRequestError("Command not allowed inside a transaction")
        if not spec.is_for_store and "primary" not in spec.flags:
            return None
        if self._client.is_served_by_any_node or self._service.is_starting:
            return None
        if self._client.is_readonly and "read" in spec.flags:
            return None
        # Redirect cluster clients at the first command.
        primary = None if self._node.is_leader else self._node.status().leader
        if primary is None:
            return None
        return NotPrimaryError(primary.node_id, primary.host, primary.port)

    def _watch(self, keys: Argv) -> None:
        client = self._client
        if client.queue is not None:
            raise BadRequestError("WATCH inside MULTI is not allowed")
        versions = client.watched.versions
        watched = versions.keys() | {(client.database, key) for key in keys}
        if watched_keys_size_bound(watched) > WATCHED_BYTES_MAX:
            raise TooLargeError(f"the watched keys may have {WATCHED_BYTES_MAX} bytes at most")
        envelope = IN_DATABASE[client.database]
        request = Transaction(
            client, [QueuedCommand(_WATCH, envelope, [b"VERSION", k]) for k in keys], {}
        )
        if error := self._runner.execute_read(request) or request.error:
            raise error
        for key, (version, _) in zip(keys, request.results, strict=True):
            assert isinstance(version, int)
            versions.setdefault((client.database, key), version)
        self._service.machine.watch(client.watched)

    def _exec(self, caller: TransactionExecutor) -> Reply:
        client = self._client
        queue = client.queue
        if queue is None:
            raise BadRequestError("EXEC without MULTI")
        client.queue, client.is_in_exec = None, True
        try:
            return self._exec_queue(queue, caller)
        finally:
            client.is_in_exec = False
            client.unwatch()

    def _exec_queue(self, queue: CommandQueue, caller: TransactionExecutor) -> Reply:
        client = self._client
        if queue.is_aborted:
            raise ExecAbortError("Transaction discarded because of previous errors.")
        if client.user is not self._user_at_multi and not client.is_unrestricted:
            raise ForbiddenError(
                "the rules of this user have changed since MULTI: nothing was done"
            )
        cache, watched = client.cache, client.watched
        request = Transaction(client, queue.store_commands(), watched.versions)
        request.was_monitored = True  # each command is sent to MONITOR below, in order
        for (
            spec,
            argv,
        ) in (
            request.commands_with_specs()
        ):  # memory or disk may have run out since they were queued
            if error := admission.check_availability(client, spec, argv):
                raise _exec_abort_error(error)
        if request.argvs or watched.versions:
            if watched.versions and request.kind != "read":
                # The client may have read a watched key on any node, so apply everything it could
                # have seen before checking for changes.
                if error := self._runner.run_with_retry(self._service.proposer.catch_up):
                    raise error
                if watched.is_touched:
                    return NULL_ARRAY
            self._preload_scripts(queue)
            caller.track_reads(request)
            self._runner.execute(request)
            if request.error is not None:
                raise request.error
            if request.watch_failed or (request.kind == "read" and watched.is_touched):
                return NULL_ARRAY
        replies = (reply for reply, _ in request.results)
        exec_replies = [self._reply_to(queued, replies, caller) for queued in queue.commands]
        # CLIENT TRACKING ON takes effect after the reads of the same transaction.
        if client.cache not in (cache, None):
            self._service.feeds.tracking.invalidate_cache(client.cache)
        return exec_replies

    def _preload_scripts(self, queue: CommandQueue) -> None:
        """Cache the scripts of queued SCRIPT LOADs, because store commands such as EVALSHA run first."""
        for queued in queue.commands:
            if not isinstance(queued, KVError) and queued.command.name == "SCRIPT":
                subcommand, *rest = queued.argv[1:]
                if subcommand.upper() == b"LOAD" and len(rest) == 1:
                    self._service.scripts.cache.add_local(*rest)

    def _reply_to(
        self, queued: QueuedCommand | KVError, replies: Iterator[Reply], caller: TransactionExecutor
    ) -> Reply:
        """Return the reply to one queued command. ``replies`` yields those of the store commands."""
        if isinstance(queued, KVError):
            return queued
        spec, _, argv = queued
        if spec.is_for_store:
            self._client.feed_monitors([argv])
            return next(replies)
        reply, busy_s = caller.call_handler(spec.name, argv)
        request_stats.record_local_command(self._client, argv, reply, busy_s)
        return reply


def _exec_abort_error(error: KVError) -> ExecAbortError:
    reason = error_text(error).removeprefix("ERR ")
    return ExecAbortError(f"Transaction discarded because of: {reason}")
