"""``Request``: the commands of one client that execute together.

``pipeline.py`` builds requests from received commands, ``engine.py`` executes them, and the caller
sends the replies.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, compress, islice, repeat
from typing import Final, Literal, Protocol

from kvstore.errors import (
    BusyError,
    KVError,
    MovedAwayError,
    NoPrimaryError,
    NoSpaceError,
    NotPrimaryError,
    OutOfMemoryError,
    StaleAdmissionError,
)
from kvstore.node.client_state.batch_session import precedes_write, tags_of
from kvstore.node.client_state.client import Client
from kvstore.node.client_state.read_barrier import SharedBarrier
from kvstore.node.execution.retries import RetryPolicy
from kvstore.node.overload.arrival_order import Ticket
from kvstore.protocol.batch_tag import PRECEDES_WRITE, BatchTag
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.replies import OK, QUEUED, Argv, LazyReply, Reply, SimpleString, concatenated
from kvstore.store.commands import registry
from kvstore.store.commands.dispatch import can_ack_before_apply
from kvstore.store.state.batch_sessions import ResumeError
from kvstore.store.state.entry_payload import IN_DATABASE, NO_ENVELOPE, Write, with_batch_tag
from kvstore.store.state.store import Result
from kvstore.store.state.transactions import ExecAbortError, QueuedCommand, Watched, encode_exec
from kvstore.version import BARE_READS_LEVEL
from raft.core.errors import RaftError

# The kind says where a request goes: "write" to the log, "read" to the store, "script" to the
# script worker, "wait" to the queues of blocked clients, and "subscribe" to the table of
# subscriptions. The other two are only for single commands of a ``MixedPipeline``. A "call" is a
# local command, which does not touch the store. A "watch" is a WATCH that has nothing to watch for,
# because its transaction is in the same request.
RequestKind = Literal["write", "read", "script", "wait", "subscribe", "call", "watch"]

_UNLOGGED_KINDS: Final = ("call", "watch")
# The store can refuse any write with these errors, whatever the command is.
_REFUSALS: Final = (MovedAwayError, StaleAdmissionError)
# With these errors, Raft or the store refuses a whole log entry. They are never a read's own reply.
_ENTRY_REFUSALS: Final = (NoPrimaryError, NotPrimaryError, BusyError, NoSpaceError)
_MULTI: Final = [b"MULTI"]
_EXEC: Final = [b"EXEC"]
# The placeholder result of a command that the client's thread has yet to run. Its type is
# ``LazyReply`` only so that the event loop passes it on to that thread.
NOT_DONE: Final[Result] = LazyReply(lambda: None), 0


class ReplyTarget(Protocol):
    """The connection or the waiting thread that gets the results of a request."""

    def send_results(self, request: Request) -> None:
        """Take a finished request. Any thread may call this, and it must not block.

        If the request has stopped early, its remaining commands are still to be executed.
        """

    def watch_disconnect(self) -> None:
        """Make sure that a disconnect ends the client's blocking command, which has just begun."""


class Request:
    """One or more commands of a client that execute as a unit.

    ``argvs`` holds the arguments of each command. For a pipeline of only plain SETs or only GETs,
    it is a compact object with one list of keys and, for SETs, one of values. That saves creating
    an object for each command.
    """

    __slots__ = (
        *("client", "database", "failure", "error", "results", "argvs", "size", "reply_target"),
        *("is_fast_path", "strings", "was_monitored", "kind", "size_bytes", "tags", "acl_revision"),
        *("ack_before_apply", "has_expired_key", "is_local", "cost_s", "__dict__"),
    )
    reply_target: ReplyTarget  # It is set before the request goes to ``Batch``.
    # Most requests keep the following defaults, so creating one does not pay for them.
    runs_alone = False  # The request gets an attempt of its own, instead of joining a queue.
    # If a client's thread waits for the request, this gives it the slow steps of an attempt.
    run_on_thread: Callable[[Callable[[], None]], None] | None = None
    has_successor = False  # More commands of the client have arrived, and may share its barrier.
    barrier: SharedBarrier | None = None
    ticket: Ticket | None = None  # It is set if the request does not just share its batch's.
    retry_policy: RetryPolicy | None = None
    needs_new_admission = (
        False  # Nothing was executed, because a user or a pause has changed since admission.
    )
    watched: Watched | None = None  # The keys that a transaction watches.
    # For a ``MixedPipeline``: how many of its commands are reads, and how many don't touch the
    # store, such as PING.
    reads_count = calls_count = 0
    frame: Sequence[Argv] = ()  # The MULTI and EXEC around the commands, if any.
    members: Sequence[Request] = ()  # The requests that a ``TransactionPipeline`` combines.

    def __init__(
        self,
        client: Client,
        argvs: Sequence[Argv],
        kind: RequestKind,
        database: int | None = None,
    ) -> None:
        """``database`` is needed only after a pipelined SELECT that has not been executed yet."""
        self.client = client
        self.argvs = argvs
        self.kind = kind
        self.database = client.database if database is None else database
        # The revision of the ACL under which the request was admitted.
        self.acl_revision = client.acl_revision
        # In a batch session, each command has a tag that makes it execute only once, even if the
        # client sends it again after a failover.
        self.tags: Sequence[BatchTag | None] = ()
        if client.session_mode is not None and kind != "read":
            self.tags = self._find_tags()
        # How many commands the request puts into the Raft log. Each of them gives one result.
        self.size = len(argvs)
        # An upper bound on the bytes that the request adds to the log. It is 0 if it was not
        # computed.
        self.size_bytes = 0
        self.cost_s = 0.0  # The estimated processor time, or 0 until ``request_cost_s`` is called.
        # The results of the first commands. Any commands after those have yet to run.
        self.results: Sequence[Result] = ()
        self.error: KVError | None = None  # It is set if the whole request has failed.
        # True if the request has only plain SETs or only GETs, and one bulk operation has executed
        # them all without error.
        self.is_fast_path = False
        # For a pipeline of plain GETs on the fast path, the values are stored here instead of in
        # ``results``.
        self.strings: Sequence[bytes | None] = ()
        self.was_monitored = False  # The commands have already been sent to MONITOR clients.
        # Why the last attempt gave no results. Unlike ``error``, this may be followed by a retry.
        self.failure: RaftError | KVError | None = None
        self.ack_before_apply = False  # The writes are answered before they are applied.
        # True if this node answers by itself, even without a primary, as it does a stale read.
        self.is_local = False
        self.has_expired_key = False  # The last attempt at this read found an expired key.

    def _find_tags(self) -> Sequence[BatchTag | None]:
        """Return each command's ``BatchTag``, the id by which the store recognizes a retry.

        Raises ProtocolError if a write has no tag.
        """
        return tags_of(self.argvs, self.client.protocol)

    def can_ack_before_apply(self) -> bool:
        """Whether, with asynchronous replication, these writes may be answered before they are applied."""
        return (
            self.kind == "write"
            and type(self) is Request
            # A write has a tag if its client retries by itself. The store may refuse such a write
            # as an outdated retry when it applies the write, so an early OK could be wrong.
            and not self.tags
            # In the plain-text protocol, the reply includes the write's revision number. That
            # number is unknown until the write is applied.
            and self.client.wire_protocol != "lines"
            # With CLIENT TRACKING (``cache``), the reply must come together with the write's
            # invalidations. Those exist only once the write is applied.
            and self.client.cache is None
            and all(map(can_ack_before_apply, self.argvs))
        )

    def enveloped_commands(self) -> list[Write]:
        """Return the commands as (metadata, command) pairs, the form that the Raft log stores.

        The metadata, or *envelope*, has the database number and any ids that identify a retry. The
        script worker takes commands in this form too.
        """
        writes = self.client.service.proposer.with_envelopes(self.argvs, self.database)
        return [*map(with_batch_tag, writes, self.tags)] if self.tags else writes

    @property
    def steps(self) -> Sequence[int]:
        """Return how many commands are in each atomic step of the script worker.

        A transaction is one step, and any other command is a step by itself.
        """
        return [1] * len(self.argvs)

    def log_commands(self) -> list[Write]:
        """Return the commands to propose. A transaction becomes a single command."""
        assert self.kind != "read", "a read-only request bypasses the log"
        return self.enveloped_commands()

    def read_commands(self) -> Sequence[Argv]:
        """Return the commands of a read-only request, which bypass the log."""
        return (
            self.argvs
            if self.client.wire_protocol != "lines"
            else [*map(_rewrite_get_as_gets, self.argvs)]
        )

    def set_results(self, results: Sequence[Result]) -> None:
        """Record the results of executing the commands."""
        self.results = results

    def set_script_replies(self, replies: Sequence[Reply] | None) -> None:
        """Record the script worker's replies. There may be fewer replies than commands.

        None means that a watched key has changed, which can happen only to a transaction.
        """
        assert replies is not None
        self.results = [(reply, 0) for reply in replies]

    def fail_step(self, step: int, error: KVError) -> None:
        """Fail only command number ``step`` with ``error``, and leave the others to run later.

        No command of this request has taken effect yet.
        """
        self.results = [*repeat(NOT_DONE, step), (error, 0)]

    def fail_scripts(self, error: KVError) -> None:
        """Give the request an error because none of its scripts can run. Nothing took effect."""
        self.error = error

    def commands_with_specs(self) -> Iterable[tuple[CommandSpec, Argv]]:
        return ((registry.lookup(argv), argv) for argv in self.argvs)

    @property
    def has_long_read(self) -> bool:
        """Whether this is a read-only request that may be too slow for the event loop."""
        return self.kind == "read" and not all(
            spec.is_brief_read or spec.name == "WATCH" for spec, _ in self.commands_with_specs()
        )

    def commands_with_databases(self) -> Iterable[tuple[int, Argv]]:
        return zip(repeat(self.database), self.argvs)

    def sent_commands(self) -> Sequence[Argv]:
        """Return the commands as the client sent them."""
        return self.argvs

    def failed_commands(self) -> Sequence[Argv]:
        """Return the commands that count as failed when ``self.error`` is set."""
        return self.argvs

    def replies(self) -> Sequence[Result]:
        """Return the replies so far, in the order of ``sent_commands``."""
        return self.results if self.error is None else [(self.error, 0)] * len(self.argvs)

    def key_accesses(self) -> Iterable[tuple[int, Sequence[Argv]]]:
        """Return, by database, the executed commands that count as key accesses for LRU and LFU.

        Scripts are left out, because the script worker reports their accesses.
        """
        if self.kind == "script":
            return ()
        # Slice only if necessary. ``argvs`` may be a compact ``FastPathCommands``, and slicing
        # turns that into a list, which is slower to process.
        done = (
            self.argvs if len(self.results) == len(self.argvs) else self.argvs[: len(self.results)]
        )
        if not self.client.touches_keys:
            done = _commands_exempt_from_no_touch(done)
        return ((self.database, done),)


class MixedPipeline(Request):
    """Pipelined commands of different kinds, such as SET and GET, that execute as one request.

    The reads go into the Raft log between the writes, so a read sees the writes before it and none
    after it. Otherwise each write would have to be applied before the next read could start, and
    alternating SET and GET would gain nothing from pipelining. If there are scripts, the script
    worker executes the reads and writes too. Commands that don't touch the store, such as PING, run
    when their reply is due.

    If the outcome of the writes is unknown, the reads fail with the same error, and are not
    retried. In ``GET k; SET k v``, a retried GET could see the SET that was meant to follow it.
    """

    __slots__ = ("_kinds", "_wraps_reads", "calls_count", "reads_count")

    def __init__(
        self,
        client: Client,
        argvs: Sequence[Argv],
        kinds: Sequence[RequestKind],
        database: int | None = None,
    ) -> None:
        super().__init__(client, argvs, "script" if "script" in kinds else "write", database)
        self._kinds = kinds
        self.reads_count = kinds.count("read")
        self.calls_count = kinds.count("call") + kinds.count("watch")
        self.size -= self.calls_count
        # A node of level 11 accepts a read in the log only inside an EXEC.
        self._wraps_reads = client.service.machine.store.cluster_level.level < BARE_READS_LEVEL

    def enveloped_commands(self) -> list[Write]:
        writes = super().enveloped_commands()
        if not self.calls_count:
            return writes
        return [*compress(writes, (kind not in _UNLOGGED_KINDS for kind in self._kinds))]

    def log_commands(self) -> list[Write]:
        writes = self.enveloped_commands()
        if self.client.wire_protocol == "lines":
            writes = [(envelope, _rewrite_get_as_gets(argv)) for envelope, argv in writes]
        if self._wraps_reads:
            kinds = (kind for kind in self._kinds if kind not in _UNLOGGED_KINDS)
            return [
                (NO_ENVELOPE, encode_exec([write])) if kind == "read" else write
                for kind, write in zip(kinds, writes, strict=True)
            ]
        return writes

    def set_results(self, results: Sequence[Result]) -> None:
        """Record the results. Refused reads, and commands such as PING, remain to be executed."""
        self.results = found = [*results]
        for at, kind in enumerate(self._kinds):
            if kind == "call":
                found.insert(at, NOT_DONE)
            elif kind == "watch":
                found.insert(at, (_reply_to_idle_watch(self.client, self.argvs[at]), 0))
            elif kind == "read":
                reply = found[at][0]
                if isinstance(reply, KVError):
                    found[at] = NOT_DONE if isinstance(reply, _ENTRY_REFUSALS) else found[at]
                elif self._wraps_reads:
                    assert isinstance(reply, list)
                    found[at] = reply[0], 0

    @property
    def steps(self) -> Sequence[int]:
        return [1] * (len(self.argvs) - self.calls_count)

    def set_script_replies(self, replies: Sequence[Reply] | None) -> None:
        assert replies is not None
        rest = iter(replies)
        done = (NOT_DONE if kind == "call" else _next_result(rest) for kind in self._kinds)
        self.results = [*done]

    def fail_step(self, step: int, error: KVError) -> None:
        self.set_script_replies(())
        at = [index for index, kind in enumerate(self._kinds) if kind != "call"][step]
        self.results = [*self.results[:at], (error, 0), *self.results[at + 1 :]]

    def fail_scripts(self, error: KVError) -> None:
        self.results = [(error, 0) if kind == "script" else NOT_DONE for kind in self._kinds]

    def failed_commands(self) -> Sequence[Argv]:
        return [*compress(self.argvs, self._failed_flags())]

    def replies(self) -> Sequence[Result]:
        if self.error is None:
            return self.results
        return [(self.error, 0) if has_failed else NOT_DONE for has_failed in self._failed_flags()]

    def _failed_flags(self) -> Iterator[bool]:
        """Yield, for each command of a failed request, whether ``self.error`` is its reply.

        The other commands can still be executed.
        """
        is_unknown = self.error is not None and not self.error.definite
        return (is_unknown if kind == "read" else kind != "call" for kind in self._kinds)

    def key_accesses(self) -> Iterable[tuple[int, Sequence[Argv]]]:
        done = zip(self.argvs, self._kinds, self.results)  # noqa: B905  # ``strict`` is slow
        own = [
            argv for argv, kind, each in done if kind in ("write", "read") and each is not NOT_DONE
        ]
        if not self.client.touches_keys:
            return ((self.database, _commands_exempt_from_no_touch(own)),)
        return ((self.database, own),)


class TransactionPipeline(Request):
    """Pipelined transactions and the commands between them, combined into one request.

    Their writes go into a single Raft proposal. If any of them has a script, all are sent to the
    script worker together instead.
    """

    __slots__ = ("_sent_argvs", "members")

    def __init__(
        self, client: Client, members: Sequence[Request], sent_argvs: Sequence[Argv]
    ) -> None:
        """``sent_argvs`` are the commands of all ``members``, as the client sent them."""
        kinds = {member.kind for member in members}
        argvs = [argv for member in members for argv in member.argvs]
        kind: RequestKind = (
            "script" if "script" in kinds else "read" if kinds == {"read"} else "write"
        )
        super().__init__(client, argvs, kind)
        self.members, self._sent_argvs = members, sent_argvs
        self.size = sum([member.size for member in members])

    def _find_tags(self) -> Sequence[BatchTag | None]:
        return ()  # Each request in ``self.members`` has its own tags.

    def enveloped_commands(self) -> list[Write]:
        return [each for member in self.members for each in member.enveloped_commands()]

    @property
    def steps(self) -> Sequence[int]:
        return [count for member in self.members for count in member.steps]

    def log_commands(self) -> list[Write]:
        return [each for member in self.members for each in member.log_commands()]

    def read_commands(self) -> Sequence[Argv]:
        return [argv for member in self.members for argv in member.read_commands()]

    def set_results(self, results: Sequence[Result]) -> None:
        end = 0
        for member in self.members:
            begin, end = end, end + member.size
            if (found := results[begin:end]) or not member.size:
                member.set_results(found)

    def set_script_replies(self, replies: Sequence[Reply] | None) -> None:
        assert replies is not None
        rest = iter(replies)
        for member in self.members:
            if found := [*islice(rest, sum(member.steps))]:
                member.set_script_replies(found)

    def fail_step(self, step: int, error: KVError) -> None:
        for member in self.members:
            if step < len(member.steps):
                member.fail_step(step, error)
                return
            step -= len(member.steps)

    def fail_scripts(self, error: KVError) -> None:
        # Of the combined requests, fail only those that contain scripts. The others have not run,
        # and still can.
        for member in self.members:
            if member.kind == "script":
                member.fail_scripts(error)

    def commands_with_specs(self) -> Iterable[tuple[CommandSpec, Argv]]:
        return chain.from_iterable(member.commands_with_specs() for member in self.members)

    def commands_with_databases(self) -> Iterable[tuple[int, Argv]]:
        return chain.from_iterable(member.commands_with_databases() for member in self.members)

    def sent_commands(self) -> Sequence[Argv]:
        return self._sent_argvs

    def failed_commands(self) -> Sequence[Argv]:
        return [argv for member in self.members for argv in member.failed_commands()]

    def replies(self) -> Sequence[Result]:
        found: list[Result] = []
        for member in self.members:
            member.error = self.error or member.error
            replies = member.replies()
            found += replies
            if missing_count := len(member.sent_commands()) - len(replies):
                found += repeat(NOT_DONE, missing_count)
        return found


class Transaction(Request):
    """The store commands queued by MULTI. They execute atomically, as one log command.

    A single write is already atomic, so it needs no EXEC wrapper in the log.
    """

    __slots__ = ("_exec_argv", "_is_single", "_specs", "_writes", "watch_failed", "watched")

    def __init__(
        self,
        client: Client,
        specs: Sequence[CommandSpec],
        writes: list[Write],
        watched: Watched | None,
        exec_argv: Argv,
        database: int | None = None,
    ) -> None:
        """Build the request from the queued commands, ``writes``, and their ``specs``.

        ``exec_argv`` is the EXEC command itself. For a failover client, it carries the id that
        identifies a retry of this transaction.
        """
        self._exec_argv = exec_argv
        is_kept = client.session_mode is not None and precedes_write(exec_argv)
        kind: RequestKind = "write" if is_kept else "read"
        for spec in specs:
            if "script" in spec.flags:
                kind = "script"
                break
            if "read" not in spec.flags:
                kind = "write"
        super().__init__(client, [argv for _, argv in writes], kind, database)
        self._specs, self._writes = specs, writes
        self.watched = watched
        self._is_single = kind == "write" and len(writes) == 1 and not (watched or self.tags)
        self.size = 1
        self.watch_failed = False  # A watched key may have changed, so nothing ran.

    def _find_tags(self) -> Sequence[BatchTag | None]:
        return tags_of([self._exec_argv], self.client.protocol)

    def enveloped_commands(self) -> list[Write]:
        writes = [*self._writes]
        # The script worker expects a transaction's retry id (its tag) on the first command.
        if self.tags and writes:
            writes[0] = with_batch_tag(writes[0], self.tags[0])
        return writes

    def log_commands(self) -> list[Write]:
        if self._is_single:
            return self._writes
        write = NO_ENVELOPE, encode_exec(self._writes, self.watched)
        return [with_batch_tag(write, self.tags[0]) if self.tags else write]

    def read_commands(self) -> Sequence[Argv]:
        return [argv for _, argv in self.log_commands()]

    def set_results(self, results: Sequence[Result]) -> None:
        ((reply, revision),) = results
        if self._is_single and not isinstance(reply, _REFUSALS):
            self.results = results
        else:
            self._set_exec_reply(reply, revision)

    def _set_exec_reply(self, reply: Reply, revision: int) -> None:
        if isinstance(reply, KVError):
            self.fail_step(0, reply)
        elif reply is None:
            self.watch_failed = True
        else:
            assert isinstance(reply, list)
            self.results = [(each, revision) for each in reply]

    @property
    def steps(self) -> Sequence[int]:
        return (len(self.argvs),)

    def set_script_replies(self, replies: Sequence[Reply] | None) -> None:
        self._set_exec_reply(None if replies is None else [*replies], 0)

    def fail_step(self, step: int, error: KVError) -> None:
        # Compare the code and not the class, because an error that comes from the primary arrives
        # with only its code and text.
        is_oom = error.resp_code == OutOfMemoryError.resp_code
        self.error = ExecAbortError.because_of(error) if is_oom else error

    def commands_with_specs(self) -> Iterable[tuple[CommandSpec, Argv]]:
        return zip(self._specs, self.argvs, strict=True)

    def commands_with_databases(self) -> Iterable[tuple[int, Argv]]:
        return ((envelope.database, argv) for envelope, argv in self._writes)

    def key_accesses(self) -> Iterable[tuple[int, Sequence[Argv]]]:
        for spec, (envelope, argv), _ in zip(self._specs, self._writes, self.results, strict=False):
            if "script" not in spec.flags:
                yield (
                    envelope.database,
                    [argv] if self.client.touches_keys else _commands_exempt_from_no_touch([argv]),
                )


class PipelinedTransaction(Transaction):
    """A transaction that arrived complete, from MULTI to EXEC."""

    __slots__ = ("_sent_argvs",)
    frame: Sequence[Argv] = (_MULTI, _EXEC)

    def __init__(
        self,
        client: Client,
        specs: Sequence[CommandSpec],
        sent_argvs: Sequence[Argv],
        database: int,
    ) -> None:
        """``sent_argvs`` are the commands from MULTI to EXEC, and ``specs`` describe those between."""
        writes = client.service.proposer.with_envelopes(sent_argvs[1:-1], database)
        super().__init__(client, specs, writes, None, sent_argvs[-1], database)
        self._sent_argvs = sent_argvs

    def sent_commands(self) -> Sequence[Argv]:
        # A client may wrap a command in SESSION, so that a retry is not executed twice. ``argvs``
        # has the unwrapped commands, so a retry must use these originals.
        return self._sent_argvs

    def failed_commands(self) -> Sequence[Argv]:
        return [_EXEC]

    def replies(self) -> Sequence[Result]:
        if not (self.results or self.error):
            return ()  # There are no replies yet, because the transaction has not run.
        return _transaction_replies(
            len(self.argvs), self.error or [each for each, _ in self.results]
        )

    def key_accesses(self) -> Iterable[tuple[int, Sequence[Argv]]]:
        # Without a script, the commands need not be taken one by one, because none is a SELECT.
        return super().key_accesses() if self.kind == "script" else Request.key_accesses(self)


class SimpleTransactions(Request):
    """Consecutive transactions that arrived complete, write, and have only simple commands.

    They are logged, counted and answered in bulk. A ``Request`` for each would cost more than
    executing them, so those are built only if a transaction fails, or MONITOR has to show them.
    """

    __slots__ = ("_bodies", "_replies", "_sent_argvs", "members")
    frame: Sequence[Argv] = (_MULTI, _EXEC)

    def __init__(
        self, client: Client, bodies: Sequence[Sequence[Argv]], sent_argvs: Sequence[Argv]
    ) -> None:
        """``bodies`` has the commands between each MULTI and its EXEC in ``sent_argvs``."""
        super().__init__(client, concatenated(bodies), "write")
        self._bodies, self._sent_argvs = bodies, sent_argvs
        self._replies: list[Result] = []
        self.members = ()
        self.size = len(bodies)

    def _split(self) -> TransactionPipeline:
        """Return the same transactions, with a request for each."""
        if not self.members:
            self.members = [
                PipelinedTransaction(
                    self.client,
                    [*map(registry.lookup, body)],
                    [_MULTI, *body, _EXEC],
                    self.database,
                )
                for body in self._bodies
            ]
        pipeline = TransactionPipeline(self.client, self.members, self._sent_argvs)
        pipeline.error = self.error
        return pipeline

    def log_commands(self) -> list[Write]:
        writes, end = self.enveloped_commands(), 0
        execs: list[Write] = []
        for body in self._bodies:
            begin, end = end, end + len(body)
            execs.append((NO_ENVELOPE, encode_exec(writes[begin:end])))
        return execs

    def set_results(self, results: Sequence[Result]) -> None:
        if self.client.service.feeds.monitors.clients:
            self._split().set_results(results)
            return
        replies: list[Reply] = []
        for exec_reply, _ in results:
            if type(exec_reply) is not list:
                self._split().set_results(results)
                return
            replies += exec_reply
            self._replies += _transaction_replies(len(exec_reply), exec_reply)
        self.results = [(reply, 0) for reply in replies]

    def sent_commands(self) -> Sequence[Argv]:
        return self._sent_argvs

    def failed_commands(self) -> Sequence[Argv]:
        return [_EXEC] * self.size

    def replies(self) -> Sequence[Result]:
        return self._split().replies() if self.members or self.error else self._replies


class QueuedTransaction(Transaction):
    """A transaction whose commands were already answered with QUEUED. Only EXEC awaits its reply.

    The client's queue of commands is kept until ``finish`` has built the reply to EXEC. So if the
    event loop can't run the transaction after all, the client's thread can still run it from that
    queue.
    """

    __slots__ = ("_finish",)

    def __init__(
        self,
        client: Client,
        queued: Sequence[QueuedCommand],
        watched: Watched | None,
        exec_argv: Argv,
        finish: Callable[[QueuedTransaction], Reply],
    ) -> None:
        specs, writes = [each.command for each in queued], [each.write for each in queued]
        super().__init__(client, specs, writes, watched, exec_argv)
        self._finish = finish
        # Skip the usual report to MONITOR, because ``finish`` reports the commands itself, in
        # order.
        self.was_monitored = True

    def sent_commands(self) -> Sequence[Argv]:
        return [self._exec_argv]

    def failed_commands(self) -> Sequence[Argv]:
        return [_EXEC]

    def replies(self) -> Sequence[Result]:
        has_changed = self.watch_failed and self.client.watched.is_touched
        if not (self.results or self.error or has_changed):
            # The transaction has not run, perhaps because of its watched keys. The client's thread
            # will check them, and try again unless one has changed.
            return ()
        return [(self._finish(self), 0)]


class PopAck(Request):
    """ONCE ACK or ONCE NACK, with which a failover client confirms or returns a popped element.

    The client library passes the element to the application only after it has the reply to its ACK.
    """

    __slots__ = ()

    def replies(self) -> Sequence[Result]:
        tag = self.tags[0] if self.tags else None
        is_alone = tag is not None and not (tag.position or tag.flags & PRECEDES_WRITE)
        pops = self.client.unacked_pops
        if tag and is_alone and pops.unack_if_disconnected(tag, int(self.argvs[0][3])):
            return [(ResumeError("the connection was closed before this reply"), 0)]
        return super().replies()


class Watch(Request):
    """A WATCH command, which executes as a read of its keys' versions."""

    __slots__ = ()

    def __init__(self, client: Client, argv: Argv) -> None:
        super().__init__(client, [argv], "read")

    def read_commands(self) -> Sequence[Argv]:
        envelope = IN_DATABASE[self.database]
        return [encode_exec((envelope, [b"VERSION", key]) for key in self.argvs[0][1:])]

    def set_results(self, results: Sequence[Result]) -> None:
        """Take the result of reading the keys' versions, and start watching the keys.

        Nothing is watched if the read has failed. After a successful read, the caller must still
        hold the store lock.
        """
        ((versions, _),) = self.results = results
        if isinstance(versions, list):
            machine, watched = self.client.service.machine, self.client.watched
            for key, version in zip(self.argvs[0][1:], versions, strict=True):
                assert isinstance(version, int)
                machine.watch_locked(watched, self.database, key, version)
            is_failover_client = self.client.session_mode is not None
            self.results = [(self._build_token(versions) if is_failover_client else OK, 0)]

    def _build_token(self, versions: Sequence[Reply]) -> SimpleString:
        """Return the reply with which a failover client can continue its WATCH at another node.

        It has the keys' versions, and a position in the creation log. If all keys exist, only a
        later swap matters. So the position of the last swap is enough, and it rarely changes.
        """
        store, text = self.client.service.store, "OK " + ",".join(map(str, versions))
        if (position := store.watch_position) is None:
            return SimpleString(text)
        if all(versions):
            position = store.creations.swap_position(self.database)
        return SimpleString(f"{text} {position}")

    def key_accesses(self) -> Iterable[tuple[int, Sequence[Argv]]]:
        return ()


def _reply_to_idle_watch(client: Client, argv: Argv) -> Reply:
    """Return the reply to a WATCH that has watched nothing, because its EXEC ran along with it.

    A failover client needs a token. No key has the version 1, so if that client ever has to continue
    the WATCH at another node, its transaction fails.
    """
    if client.session_mode is None:
        return OK
    return SimpleString(f"OK {','.join('1' * (len(argv) - 1))} 0")


def _transaction_replies(commands_count: int, exec_reply: Reply) -> list[Result]:
    """Return the replies to MULTI, to the queued commands and to EXEC."""
    return [(OK, 0), *[(QUEUED, 0)] * commands_count, (exec_reply, 0)]


def _commands_exempt_from_no_touch(argvs: Iterable[Argv]) -> Sequence[Argv]:
    """Return the commands that still count as key access after CLIENT NO-TOUCH."""
    return [argv for argv in argvs if registry.lookup(argv).name == "TOUCH"]


def _rewrite_get_as_gets(argv: Argv) -> Argv:
    """Rewrite GET as GETS, which returns the key's version along with its value.

    The plain-text protocol needs the version for its reply to GET.
    """
    return [b"GETS", *argv[1:]] if argv[0].upper() == b"GET" else argv


def _next_result(replies: Iterator[Reply]) -> Result:
    """Return the script worker's next reply as a result, or NOT_DONE if it has no more replies."""
    reply = next(replies, NOT_DONE)
    return NOT_DONE if reply is NOT_DONE else (reply, 0)
