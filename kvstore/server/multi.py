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
from kvstore.protocol.command_spec import Command
from kvstore.protocol.parser import Item
from kvstore.protocol.replies import NULL_ARRAY, OK, Argv, Reply, SimpleString
from kvstore.protocol.resp import error_text
from kvstore.server import accounting, admission
from kvstore.server.request import Request, Transaction
from kvstore.server.retry import ReplicatedState
from kvstore.service.client import Client
from kvstore.service.proposals import with_id
from kvstore.state.entry_payload import IN_DATABASE
from kvstore.state.transactions import (
    WATCHED_BYTES_MAX,
    CommandQueue,
    Queued,
    watched_bytes,
)

TRANSACTION_COMMANDS: Final = frozenset(("MULTI", "EXEC", "DISCARD", "WATCH", "UNWATCH"))
_NEVER_QUEUED: Final = frozenset(("BACKUP", "SAVE", "PSYNC", "SYNC"))

_WATCH: Final = registry.COMMANDS["WATCH"]


class Caller(Protocol):
    """The interface that transactions need from the client's ``Executor``."""

    def call(self, name: str, argv: Argv) -> tuple[Reply, float]:
        """Run a local command's handler. Returns the reply and the CPU time spent."""

    def begin_reply(self, request: Request) -> None:
        """Register the keys that the request reads, for client-side caching."""


class ExecAbortError(BadRequestError):
    """EXEC discarded the transaction without running any command."""

    resp_code = "EXECABORT"


class Transactions:
    """Handles one client's transaction commands."""

    def __init__(self, client: Client, state: ReplicatedState) -> None:
        self._client = client
        self._service = client.service
        self._node = client.service.node
        self._state = state
        self._user_at_multi: User | None = (
            None  # the user for whom the queued commands were admitted
        )

    def do(self, name: str, argv: Argv, caller: Caller) -> Reply:
        """Execute one of TRANSACTION_COMMANDS. EXEC uses ``caller`` for queued local commands."""
        client = self._client
        match name:
            case "MULTI":
                self._begin()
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

    def _begin(self) -> None:
        client = self._client
        if client.queue is not None:
            raise BadRequestError("MULTI calls can not be nested")
        client.queue = CommandQueue(client.database, self._service.store.databases.check)
        self._user_at_multi = client.user

    def enqueue(self, queue: CommandQueue, item: Item, command: Command | KVError) -> Reply:
        """Queue a command, or mark the transaction as failed. Returns the reply.

        ``spec`` is the result of admission: the command's spec, or the error.
        """
        if isinstance(command, KVError):
            has_no_database = isinstance(command, NoDatabaseError)
            # As in Redis, EXEC reports a bad argument and runs the other commands.
            is_for_exec = has_no_database or admission.has_wrong_arguments(item)
            refusal = None if is_for_exec else command
        else:
            refusal = self._misplaced(command)
        if refusal is None:
            assert not isinstance(item, KVError)
            try:
                queue.add(command, with_id(item))
            except TooLargeError as error:
                refusal = error
        if refusal is not None:
            queue.break_off()
            return refusal
        return SimpleString("QUEUED")

    def refuse(self, item: Item, error: KVError) -> KVError:
        """Fail the transaction after EXEC or another unqueued command was rejected. Returns the reply."""
        if self._client.queue is not None:
            self._client.queue.break_off()
        if isinstance(item, KVError) or item[0].upper() != b"EXEC":
            return error
        self._client.queue = None
        self._client.unwatch()
        return _discarded(error)

    def _misplaced(self, command: Command) -> KVError | None:
        if "subscribes" in command.flags or command.name in _NEVER_QUEUED:
            return BadRequestError("Command not allowed inside a transaction")
        if not command.is_for_store and "primary" not in command.flags:
            return None
        if self._client.is_served or self._service.is_starting:
            return None
        if self._client.is_readonly and "read" in command.flags:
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
        if watched_bytes(watched) > WATCHED_BYTES_MAX:
            raise TooLargeError(f"the watched keys may have {WATCHED_BYTES_MAX} bytes at most")
        envelope = IN_DATABASE[client.database]
        request = Transaction(client, [Queued(_WATCH, envelope, [b"VERSION", k]) for k in keys], {})
        if error := self._state.look_up(request) or request.error:
            raise error
        for key, (version, _) in zip(keys, request.results, strict=True):
            assert isinstance(version, int)
            versions.setdefault((client.database, key), version)
        self._service.machine.watch(client.watched)

    def _exec(self, caller: Caller) -> Reply:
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

    def _exec_queue(self, queue: CommandQueue, caller: Caller) -> Reply:
        client = self._client
        if queue.is_broken:
            raise ExecAbortError("Transaction discarded because of previous errors.")
        if client.user is not self._user_at_multi and not client.may_all:
            raise ForbiddenError(
                "the rules of this user have changed since MULTI: nothing was done"
            )
        cache, watched = client.cache, client.watched
        request = Transaction(client, queue.for_store(), watched.versions)
        request.was_shown = True  # each command is sent to MONITOR below, in order
        for (
            command,
            argv,
        ) in request.asked():  # memory or disk may have run out since they were queued
            if error := admission.no_room(client, command, argv):
                raise _discarded(error)
        if request.run or watched.versions:
            if watched.versions and request.way != "read":
                # The client may have read a watched key on any node, so apply everything it could
                # have seen before checking for changes.
                if error := self._state.hold(self._service.proposals.catch_up):
                    raise error
                if watched.is_touched:
                    return NULL_ARRAY
            self._keep_scripts(queue)
            caller.begin_reply(request)
            self._state.carry_out(request)
            if request.error is not None:
                raise request.error
            if request.has_changed or (request.way == "read" and watched.is_touched):
                return NULL_ARRAY
        replies = (reply for reply, _ in request.results)
        told = [self._reply_to(queued, replies, caller) for queued in queue.commands]
        # CLIENT TRACKING ON takes effect after the reads of the same transaction.
        if client.cache not in (cache, None):
            self._service.feeds.tracking.end_cache(client.cache)
        return told

    def _keep_scripts(self, queue: CommandQueue) -> None:
        """Cache the scripts of queued SCRIPT LOADs, because store commands such as EVALSHA run first."""
        for queued in queue.commands:
            if not isinstance(queued, KVError) and queued.command.name == "SCRIPT":
                word, *rest = queued.argv[1:]
                if word.upper() == b"LOAD" and len(rest) == 1:
                    self._service.scripts.cache.keep(*rest)

    def _reply_to(
        self, queued: Queued | KVError, replies: Iterator[Reply], caller: Caller
    ) -> Reply:
        """Return the reply to one queued command. ``replies`` yields those of the store commands."""
        if isinstance(queued, KVError):
            return queued
        command, _, argv = queued
        if command.is_for_store:
            self._client.show([argv])
            return next(replies)
        reply, busy_s = caller.call(command.name, argv)
        accounting.called(self._client, argv, reply, busy_s)
        return reply


def _discarded(error: KVError) -> ExecAbortError:
    reason = error_text(error).removeprefix("ERR ")
    return ExecAbortError(f"Transaction discarded because of: {reason}")
