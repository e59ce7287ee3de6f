"""``Request``: the commands of one client that execute together, on either request path.

``pipeline.py`` builds requests from received commands, ``engine.py`` executes them, and the
caller sends the replies.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, compress, groupby, islice, repeat
from types import MappingProxyType
from typing import Final, Literal, Protocol

from kvstore.client_state.batch_session import precedes_write, tags_of
from kvstore.client_state.client import Client
from kvstore.commands import registry
from kvstore.commands.dispatch import can_ack_before_apply
from kvstore.errors import KVError, MovedAwayError, OutOfMemoryError, StaleAdmissionError
from kvstore.protocol.batch_tag import PRECEDES_WRITE, BatchTag
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.replies import OK, Argv, LazyReply, Reply, SimpleString
from kvstore.state.batch_sessions import ResumeError
from kvstore.state.entry_payload import IN_DATABASE, NO_ENVELOPE, Write, with_batch_tag
from kvstore.state.store import Result
from kvstore.state.transactions import ExecAbortError, QueuedCommand, Watched, encode_exec
from raft.core.errors import RaftError

# Where a request goes: to the log, the store, the script worker, or the wait queues. A "call" is a
# local command, which does not touch the store.
RequestKind = Literal["write", "read", "script", "wait", "call"]

_WRITING_KINDS: Final = ("write", "script")
# The store's errors for any write, whatever its command.
_REFUSALS: Final = (MovedAwayError, StaleAdmissionError)
_MULTI: Final = [b"MULTI"]
_EXEC: Final = [b"EXEC"]
_QUEUED: Final = SimpleString("QUEUED")
# A placeholder result: the client thread has yet to run this command. It counts as a large reply,
# so that no other thread tries to send it.
NOT_DONE: Final[Result] = LazyReply(lambda: None), 0


class ReplyTarget(Protocol):
    """The connection that receives a batched request's results. Called on any thread; must not block."""

    def send_results(self, request: Request) -> None:
        """Send the replies. Commands without a result have yet to run: see ``NOT_DONE``."""

    def retry_on_client_thread(self, argvs: Sequence[Argv]) -> None:
        """Hand commands that did not run to the client's thread."""


class Request:
    """One or more commands of a client that execute as a unit.

    ``argvs`` holds their arguments. Fast-path SETs and GETs stay in columnar form, so a whole
    pipeline costs no more here than one command.
    """

    __slots__ = (
        *("client", "database", "failure", "error", "results", "argvs", "size", "reply_target"),
        *("is_fast_path", "strings", "was_monitored", "kind", "size_bytes", "tags", "acl_revision"),
        *("ack_before_apply", "has_expired_key", "is_local", "cost_s"),
    )
    watched: Watched = MappingProxyType({})  # WATCHed keys and their expected versions
    reads_count = calls_count = 0  # reads and local commands between the writes
    frame: Sequence[Argv] = ()  # the MULTI and EXEC around the commands, if any
    members: Sequence[Request] = ()  # see ``TransactionPipeline``

    def __init__(
        self,
        client: Client,
        argvs: Sequence[Argv],
        kind: RequestKind,
        reply_target: ReplyTarget | None = None,
    ) -> None:
        self.client = client
        self.argvs = argvs
        self.kind = kind
        self.reply_target = reply_target  # receives the results if no thread waits for them
        self.database = client.database
        self.acl_revision = client.acl_revision  # under which it was admitted
        # In a batch session, the tags that make its commands execute once: see ``_find_tags``.
        self.tags: Sequence[BatchTag | None] = ()
        if client.session_mode is not None and kind != "read":
            self.tags = self._find_tags()
        self.size = len(argvs)  # the number of log commands, and of results
        self.size_bytes = 0  # in a batch: an upper bound on what it adds to the log
        self.cost_s = 0.0  # see ``request_cost_s``; 0 until it is estimated
        # For a prefix of the commands; the rest have yet to run.
        self.results: Sequence[Result] = ()
        self.error: KVError | None = None  # set if the whole request failed
        self.is_fast_path = False  # it is columnar, and every command succeeded
        # The values that fast-path GETs found. They have no ``results``.
        self.strings: Sequence[bytes | None] = ()
        self.was_monitored = False  # already sent to MONITOR clients
        self.failure: RaftError | KVError | None = None  # why the last attempt gave no results
        self.ack_before_apply = False  # see ``can_ack_before_apply``
        self.is_local = False  # this node answers it even without a primary
        self.has_expired_key = False  # the last attempt at a read found one

    def _find_tags(self) -> Sequence[BatchTag | None]:
        """Return a tag for each of ``argvs``. Raises ProtocolError rather than leave a write without."""
        return tags_of(self.argvs, self.client.protocol)

    def can_ack_before_apply(self) -> bool:
        """Whether, with asynchronous replication, these writes may be answered before they are applied."""
        return (
            self.kind == "write"
            and type(self) is Request
            and not self.tags  # its session may refuse it
            # A plain-text reply has the revision, which is known only once the write is applied.
            and self.client.wire_protocol != "lines"
            # A tracking client gets the invalidation for its own write with the reply.
            and self.client.cache is None
            and all(map(can_ack_before_apply, self.argvs))
        )

    def enveloped_commands(self) -> list[Write]:
        """Return each command with its envelope, as the log and the script worker expect."""
        writes = self.client.service.proposer.with_envelopes(self.argvs, self.database)
        return [*map(with_batch_tag, writes, self.tags)] if self.tags else writes

    @property
    def steps(self) -> Sequence[int]:
        """The number of commands in each atomic step of a script request: see ``ScriptRequest``."""
        return [1] * len(self.argvs)

    def log_commands(self) -> list[Write]:
        """Return the commands to propose. A transaction becomes a single command."""
        assert self.kind != "read", "a bare read in the log would crash all nodes"
        return self.enveloped_commands()

    def read_commands(self) -> Sequence[Argv]:
        """Return the commands of a read-only request, which bypass the log."""
        return (
            self.argvs
            if self.client.wire_protocol != "lines"
            else [*map(_rewrite_get_as_gets, self.argvs)]
        )

    def set_results(self, results: Sequence[Result]) -> None:
        """Store the results from the log or the store."""
        self.results = results

    def set_script_replies(self, replies: Sequence[Reply] | None) -> None:
        """Store the script worker's replies to the first steps. None means that a watched key changed."""
        assert replies is not None
        self.results = [(reply, 0) for reply in replies]

    def fail_step(self, step: int, error: KVError) -> None:
        """Fail one step. Nothing took effect, and the other steps can run again without it."""
        self.results = [*repeat(NOT_DONE, step), (error, 0)]

    def fail_scripts(self, error: KVError) -> None:
        """Fail the scripts because none can run. Nothing took effect."""
        self.error = error

    def commands_with_specs(self) -> Iterable[tuple[CommandSpec, Argv]]:
        return ((registry.lookup(argv), argv) for argv in self.argvs)

    @property
    def has_long_read(self) -> bool:
        """Whether it only reads, and may be too slow for the event loop."""
        return self.kind == "read" and not all(
            spec.is_brief_read or spec.name == "WATCH" for spec, _ in self.commands_with_specs()
        )

    def commands_with_databases(self) -> Iterable[tuple[int, Argv]]:
        return zip(repeat(self.database), self.argvs)

    def sent_commands(self) -> Sequence[Argv]:
        """Return the commands as the client sent them."""
        return self.argvs

    def failed_commands(self) -> Sequence[Argv]:
        """Return the sent commands that ``error`` applies to."""
        return self.argvs

    def replies(self) -> Sequence[Result]:
        """Return the replies to a prefix of ``sent_commands``."""
        return self.results if self.error is None else [(self.error, 0)] * len(self.argvs)

    def key_accesses(self) -> Iterable[tuple[int, Sequence[Argv]]]:
        """The executed commands that count as key access, by database. Scripts report their own."""
        if self.kind == "script":
            return ()
        # Avoid slicing, which would lose the columnar form.
        done = self.argvs if len(self.results) == self.size else self.argvs[: len(self.results)]
        if not self.client.touches_keys:
            done = _commands_exempt_from_no_touch(done)
        return ((self.database, done),)


class MixedPipeline(Request):
    """A sequence of commands of different kinds.

    Without scripts, the reads go into the log with the writes, and see what they would see alone.
    Otherwise each write would have to be applied before the next command, and a pipeline of
    alternating SET and GET would be as slow as no pipeline. With scripts, all commands form one
    script request. Local commands run when their reply is due.

    If the outcome of the writes is unknown, the reads fail with the same error: a read that ran
    afterwards could see a write that follows it in the pipeline.
    """

    __slots__ = ("_groups", "_kinds", "calls_count", "reads_count")

    def __init__(self, client: Client, argvs: Sequence[Argv], kinds: Sequence[RequestKind]) -> None:
        super().__init__(client, argvs, "script" if "script" in kinds else "write")
        self._kinds = kinds
        self.reads_count, self.calls_count = kinds.count("read"), kinds.count("call")
        rest = iter(argvs)
        self._groups = [(kind, [next(rest) for _ in group]) for kind, group in groupby(kinds)]
        self.size = sum(
            {"read": 1, "call": 0}.get(kind, len(group)) for kind, group in self._groups
        )

    def log_commands(self) -> list[Write]:
        writes: list[Write] = []
        rest = iter(super().enveloped_commands())
        for kind, group in self._groups:
            parts = [*islice(rest, len(group))]
            if kind == "read" and self.client.wire_protocol == "lines":
                parts = [(envelope, _rewrite_get_as_gets(argv)) for envelope, argv in parts]
            if kind == "write":
                writes += parts
            elif kind == "read":
                writes.append((NO_ENVELOPE, encode_exec(parts)))
        return writes

    def set_results(self, results: Sequence[Result]) -> None:
        self.results = [*chain.from_iterable(self._results_by_group(iter(results)))]

    def _results_by_group(self, results: Iterator[Result]) -> Iterator[Sequence[Result]]:
        for kind, group in self._groups:
            if kind == "write":
                yield [*islice(results, len(group))]
                continue
            found = next(results)[0] if kind == "read" else None
            if isinstance(found, list):
                yield [(reply, 0) for reply in found]
            elif isinstance(found, KVError) and not found.definite:
                yield [(found, 0)] * len(group)
            else:  # a local command, or a read without a result
                yield [NOT_DONE] * len(group)

    def enveloped_commands(self) -> list[Write]:
        return [*compress(super().enveloped_commands(), (kind != "call" for kind in self._kinds))]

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
        """For each command, whether ``error`` is its reply. The others can still run."""
        is_unknown = self.error is not None and not self.error.definite
        return (kind in _WRITING_KINDS or (is_unknown and kind == "read") for kind in self._kinds)

    def key_accesses(self) -> Iterable[tuple[int, Sequence[Argv]]]:
        done = zip(self.argvs, self._kinds, self.results, strict=False)
        own = [argv for argv, kind, each in done if kind != "script" and each is not NOT_DONE]
        yield (
            self.database,
            own if self.client.touches_keys else _commands_exempt_from_no_touch(own),
        )


class TransactionPipeline(Request):
    """Pipelined transactions and the commands between them.

    Without scripts they share a proposal. With scripts they form one script request.
    """

    __slots__ = ("members",)

    def __init__(self, client: Client, members: Sequence[Request]) -> None:
        kinds = {member.kind for member in members}
        argvs = [argv for member in members for argv in member.argvs]
        kind: RequestKind = (
            "script" if "script" in kinds else "read" if kinds == {"read"} else "write"
        )
        super().__init__(client, argvs, kind)
        self.members = members
        self.size = sum(member.size for member in members)

    def _find_tags(self) -> Sequence[BatchTag | None]:
        return ()  # the members have them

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
        rest = iter(results)
        for member in self.members:
            if found := [*islice(rest, member.size)]:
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
        for member in self.members:  # members without scripts have yet to run
            if member.kind == "script":
                member.fail_scripts(error)

    def commands_with_specs(self) -> Iterable[tuple[CommandSpec, Argv]]:
        return chain.from_iterable(member.commands_with_specs() for member in self.members)

    def commands_with_databases(self) -> Iterable[tuple[int, Argv]]:
        return chain.from_iterable(member.commands_with_databases() for member in self.members)

    def sent_commands(self) -> Sequence[Argv]:
        return [argv for member in self.members for argv in member.sent_commands()]

    def failed_commands(self) -> Sequence[Argv]:
        return [argv for member in self.members for argv in member.failed_commands()]

    def replies(self) -> Sequence[Result]:
        found: list[Result] = []
        for member in self.members:
            member.error = self.error or member.error
            replies = member.replies()
            found += (*replies, *repeat(NOT_DONE, len(member.sent_commands()) - len(replies)))
        return found


class Transaction(Request):
    """The store commands queued by MULTI. They execute atomically, as one log command.

    A single write is already atomic, so it needs no EXEC wrapper in the log.
    """

    __slots__ = ("_exec_argv", "_is_single", "queued", "watch_failed", "watched")

    def __init__(
        self, client: Client, queued: Sequence[QueuedCommand], watched: Watched, exec_argv: Argv
    ) -> None:
        """``exec_argv`` is the EXEC as the client sent it. In a batch session it has the tag."""
        self._exec_argv = exec_argv
        is_kept = client.session_mode is not None and precedes_write(exec_argv)
        kind: RequestKind = "write" if is_kept else "read"
        for each in queued:
            if "script" in each.command.flags:
                kind = "script"
                break
            if "read" not in each.command.flags:
                kind = "write"
        super().__init__(client, [each.argv for each in queued], kind)
        self.queued = queued
        self.watched = watched
        self._is_single = kind == "write" and len(queued) == 1 and not (watched or self.tags)
        self.size = 1
        self.watch_failed = False  # a watched key changed, so nothing ran

    def _find_tags(self) -> Sequence[BatchTag | None]:
        return tags_of([self._exec_argv], self.client.protocol)

    def enveloped_commands(self) -> list[Write]:
        writes = [each.write for each in self.queued]
        if self.tags and writes:  # in a script request, a step has the tag of its first command
            writes[0] = with_batch_tag(writes[0], self.tags[0])
        return writes

    def log_commands(self) -> list[Write]:
        writes = [each.write for each in self.queued]
        if self._is_single:
            return writes
        write = NO_ENVELOPE, encode_exec(writes, self.watched)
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
        is_oom = error.resp_code == OutOfMemoryError.resp_code  # also if the primary has sent it
        self.error = ExecAbortError.because_of(error) if is_oom else error

    def commands_with_specs(self) -> Iterable[tuple[CommandSpec, Argv]]:
        return ((each.command, each.argv) for each in self.queued)

    def commands_with_databases(self) -> Iterable[tuple[int, Argv]]:
        return ((each.envelope.database, each.argv) for each in self.queued)

    def key_accesses(self) -> Iterable[tuple[int, Sequence[Argv]]]:
        for each in self.queued[: len(self.results)]:
            if "script" not in each.command.flags:
                argvs = [each.argv]
                yield (
                    each.envelope.database,
                    argvs if self.client.touches_keys else _commands_exempt_from_no_touch(argvs),
                )


class PipelinedTransaction(Transaction):
    """A transaction that arrived complete, from MULTI to EXEC."""

    __slots__ = ("_sent_argvs",)
    frame: Sequence[Argv] = (_MULTI, _EXEC)

    def __init__(
        self, client: Client, queued: Sequence[QueuedCommand], sent_argvs: Sequence[Argv]
    ) -> None:
        """``sent_argvs`` are the commands from MULTI to EXEC, as the client sent them."""
        super().__init__(client, queued, {}, sent_argvs[-1])
        self._sent_argvs = sent_argvs

    def sent_commands(self) -> Sequence[Argv]:
        # Not ``argvs``, which lacks the SESSION wrappers that prevent duplicate execution.
        return self._sent_argvs

    def failed_commands(self) -> Sequence[Argv]:
        return [_EXEC]

    def replies(self) -> Sequence[Result]:
        if not (self.results or self.error):
            return ()  # the client thread has yet to run it
        reply = self.error or [each for each, _ in self.results]
        return [(OK, 0), *[(_QUEUED, 0)] * len(self.argvs), (reply, 0)]


class QueuedTransaction(Transaction):
    """A transaction that was queued command by command, so that only EXEC is unanswered.

    The client's queue stays until ``finish`` has made EXEC's reply. So its thread can take over a
    transaction that the event loop has not run.
    """

    __slots__ = ("_finish",)

    def __init__(
        self,
        client: Client,
        queued: Sequence[QueuedCommand],
        exec_argv: Argv,
        finish: Callable[[QueuedTransaction], Reply],
    ) -> None:
        super().__init__(client, queued, client.watched.versions, exec_argv)
        self._finish = finish
        self.was_monitored = True  # ``finish`` sends the commands to MONITOR, in order

    def sent_commands(self) -> Sequence[Argv]:
        return [self._exec_argv]

    def failed_commands(self) -> Sequence[Argv]:
        return [_EXEC]

    def replies(self) -> Sequence[Result]:
        if not (self.results or self.error or self.watch_failed):
            return ()  # the client thread has yet to run it
        return [(self._finish(self), 0)]


class PopAck(Request):
    """ONCE ACK or NACK. The client's caller gets the element only with the reply to its ACK."""

    __slots__ = ()

    def replies(self) -> Sequence[Result]:
        tag = self.tags[0] if self.tags else None
        is_alone = tag is not None and not (tag.position or tag.flags & PRECEDES_WRITE)
        pops = self.client.unacked_pops
        if tag and is_alone and pops.unack_if_disconnected(tag, int(self.argvs[0][3])):
            return [(ResumeError("the connection was closed before this reply"), 0)]
        return super().replies()


class Watch(Request):
    """WATCH: a read of its keys' versions."""

    __slots__ = ()

    def __init__(self, client: Client, argv: Argv) -> None:
        super().__init__(client, [argv], "read")

    def read_commands(self) -> Sequence[Argv]:
        envelope = IN_DATABASE[self.database]
        return [encode_exec((envelope, [b"VERSION", key]) for key in self.argvs[0][1:])]

    def set_results(self, results: Sequence[Result]) -> None:
        """Register the keys. If the read has succeeded, the caller still holds the store lock."""
        ((versions, _),) = self.results = results
        if isinstance(versions, list):
            machine, watched = self.client.service.machine, self.client.watched
            for key, version in zip(self.argvs[0][1:], versions, strict=True):
                assert isinstance(version, int)
                machine.watch_locked(watched, self.database, key, version)
            reply = OK
            if self.client.session_mode is not None:  # to compare after a move to another node
                reply = SimpleString("OK " + ",".join(map(str, versions)))
            self.results = [(reply, 0)]

    def key_accesses(self) -> Iterable[tuple[int, Sequence[Argv]]]:
        return ()


def _commands_exempt_from_no_touch(argvs: Iterable[Argv]) -> Sequence[Argv]:
    """Return the commands that still count as key access after CLIENT NO-TOUCH."""
    return [argv for argv in argvs if registry.lookup(argv).name == "TOUCH"]


def _rewrite_get_as_gets(argv: Argv) -> Argv:
    """Rewrite GET as GETS, because the plain-text reply to GET includes the version."""
    return [b"GETS", *argv[1:]] if argv[0].upper() == b"GET" else argv


def _next_result(replies: Iterator[Reply]) -> Result:
    """Return the next reply as a result, or NOT_DONE if the script request ended early."""
    reply = next(replies, NOT_DONE)
    return NOT_DONE if reply is NOT_DONE else (reply, 0)
