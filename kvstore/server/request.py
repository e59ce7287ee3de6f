"""``Request``: the commands of one client that execute together, on either request path.

``pipeline.py`` builds requests from received commands, ``operations.py`` executes them, and the
caller sends the replies.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, compress, groupby, islice, repeat
from types import MappingProxyType
from typing import Final, Literal, Protocol

from kvstore.commands import registry
from kvstore.errors import KVError, MovedAwayError
from kvstore.feeds.blocking.pop_acks import Delivery
from kvstore.protocol.command_spec import Command
from kvstore.protocol.replies import OK, Argv, Later, Reply, SimpleString
from kvstore.service.client import Client
from kvstore.state.entry_payload import PLAIN, Write
from kvstore.state.migration import StoppedError
from kvstore.state.store import Result
from kvstore.state.transactions import Queued, Watched, encode_exec

# Where a request goes: to the log, the store, the script worker, or the wait queues. A "call" is a
# local command, which does not touch the store.
Way = Literal["write", "read", "script", "wait", "call"]

_CHANGING: Final = ("write", "script")
_REFUSALS: Final = (MovedAwayError, StoppedError)  # reject any write during or after a migration
_MULTI: Final = [b"MULTI"]
_EXEC: Final = [b"EXEC"]
_QUEUED: Final = SimpleString("QUEUED")
# A placeholder result: the client thread has yet to run this command. It counts as a large reply,
# so that no other thread tries to send it.
NOT_DONE: Final[Result] = Later(lambda: None), 0


class Source(Protocol):
    """The connection that receives a batched request's results. Called on any thread; must not block."""

    def reply(self, run: Sequence[Argv], results: Sequence[Result]) -> None:
        """Send the replies. Commands without a result have yet to run: see ``NOT_DONE``."""

    def reply_plain(self, request: Request) -> None:
        """Like ``send_results``, for a request with ``is_fast_path`` set."""

    def take_back(self, run: Sequence[Argv]) -> None:
        """Hand commands that did not run to the client's thread."""


class Request:
    """One or more commands of a client that execute as a unit.

    ``argvs`` holds their arguments. Fast-path SETs and GETs stay in columnar form, so a whole
    pipeline costs no more here than one command.
    """

    __slots__ = (
        *("client", "database", "delivery", "error", "results", "run", "size", "source"),
        *("is_plain", "strings", "was_shown", "way"),
    )
    watched: Watched = MappingProxyType({})  # WATCHed keys and their expected versions
    reads_count = calls_count = 0  # reads and local commands between the writes
    frame: Sequence[Argv] = ()  # the MULTI and EXEC around the commands, if any
    members: Sequence[Request] = ()  # see ``RequestGroup``

    def __init__(
        self, client: Client, run: Sequence[Argv], way: Way, source: Source | None = None
    ) -> None:
        self.client = client
        self.run = run
        self.way = way
        self.source = source  # receives the results if no thread waits for them
        self.database = client.database
        self.size = len(run)  # the number of log commands, and of results
        self.results: Sequence[
            Result
        ] = ()  # for a prefix of the commands; the rest have yet to run
        self.error: KVError | None = None  # set if the whole request failed
        self.is_plain = False  # it is columnar, and every command succeeded
        # The values that fast-path GETs found. They have no ``results``.
        self.strings: Sequence[bytes | None] = ()
        self.was_shown = False  # already sent to MONITOR clients
        self.delivery: Delivery | None = None  # the element that a blocking pop received

    def commands(self) -> list[Write]:
        """Return each command with its envelope, as the log and the script worker expect."""
        return self.client.service.proposals.enveloped(self.run, self.database)

    @property
    def steps(self) -> Sequence[int]:
        """The number of commands in each atomic step of a script request: see ``ScriptRequest``."""
        return [1] * len(self.run)

    def for_log(self) -> list[Write]:
        """Return the commands to propose. A transaction becomes a single command."""
        assert self.way != "read", "a bare read in the log would crash all nodes"
        return self.commands()

    def for_store(self) -> Sequence[Argv]:
        """Return the commands of a read-only request, which bypass the log."""
        return self.run if self.client.language != "lines" else [*map(_with_version, self.run)]

    def take(self, results: Sequence[Result]) -> None:
        """Store the results from the log or the store."""
        self.results = results

    def take_replies(self, replies: Sequence[Reply] | None) -> None:
        """Store the script worker's replies to the first steps. None means that a watched key changed."""
        assert replies is not None
        self.results = [(reply, 0) for reply in replies]

    def fail_step(self, step: int, error: KVError) -> None:
        """Fail one step. Nothing took effect, and the other steps can run again without it."""
        self.results = [*repeat(NOT_DONE, step), (error, 0)]

    def fail_scripts(self, error: KVError) -> None:
        """Fail the scripts because none can run. Nothing took effect."""
        self.error = error

    def asked(self) -> Iterable[tuple[Command, Argv]]:
        return ((registry.lookup(argv), argv) for argv in self.run)

    def parts(self) -> Iterable[tuple[int, Argv]]:
        return zip(repeat(self.database), self.run)

    def sent(self) -> Sequence[Argv]:
        """Return the commands as the client sent them."""
        return self.run

    def refused(self) -> Sequence[Argv]:
        """Return the sent commands that ``error`` applies to."""
        return self.run

    def replies(self) -> Sequence[Result]:
        """Return the replies to a prefix of ``sent_commands``."""
        return self.results if self.error is None else [(self.error, 0)] * len(self.run)

    def used(self) -> Iterable[tuple[int, Sequence[Argv]]]:
        """Yield the executed commands that count as key access, by database. Scripts report their own."""
        if self.way != "script":
            is_whole = len(self.results) == len(
                self.run
            )  # avoid slicing, which would lose the columnar form
            done = self.run if is_whole else self.run[: len(self.results)]
            yield self.database, done if self.client.touches else _touching(done)


class Mixed(Request):
    """A sequence of commands of different kinds.

    Without scripts, the reads go into the log with the writes, and see what they would see alone.
    Otherwise each write would have to be applied before the next command, and a pipeline of
    alternating SET and GET would be as slow as no pipeline. With scripts, all commands form one
    script request. Local commands run when their reply is due.

    If the outcome of the writes is unknown, the reads fail with the same error: a read that ran
    afterwards could see a write that follows it in the pipeline.
    """

    __slots__ = ("_groups", "_ways", "calls_count", "reads_count")

    def __init__(self, client: Client, run: Sequence[Argv], ways: Sequence[Way]) -> None:
        super().__init__(client, run, "script" if "script" in ways else "write")
        self._ways = ways
        self.reads_count, self.calls_count = ways.count("read"), ways.count("call")
        rest = iter(run)
        self._groups = [(way, [next(rest) for _ in group]) for way, group in groupby(ways)]
        self.size = sum({"read": 1, "call": 0}.get(way, len(group)) for way, group in self._groups)

    def for_log(self) -> list[Write]:
        together: list[Write] = []
        for way, group in self._groups:
            if way == "read" and self.client.language == "lines":
                group = [*map(_with_version, group)]
            parts = self.client.service.proposals.enveloped(group, self.database)
            if way == "write":
                together += parts
            elif way == "read":
                together.append((PLAIN, encode_exec(parts)))
        return together

    def take(self, results: Sequence[Result]) -> None:
        self.results = [*chain.from_iterable(self._taken(iter(results)))]

    def _taken(self, results: Iterator[Result]) -> Iterator[Sequence[Result]]:
        for way, group in self._groups:
            if way == "write":
                yield [*islice(results, len(group))]
                continue
            found = next(results)[0] if way == "read" else None
            if isinstance(found, list):
                yield [(reply, 0) for reply in found]
            elif isinstance(found, KVError) and not found.definite:
                yield [(found, 0)] * len(group)
            else:  # a local command, or a read without a result
                yield [NOT_DONE] * len(group)

    def commands(self) -> list[Write]:
        steps = compress(self.run, (way != "call" for way in self._ways))
        return self.client.service.proposals.enveloped(steps, self.database)

    @property
    def steps(self) -> Sequence[int]:
        return [1] * (len(self.run) - self.calls_count)

    def take_replies(self, replies: Sequence[Reply] | None) -> None:
        assert replies is not None
        rest = iter(replies)
        done = (NOT_DONE if way == "call" else _result_of(rest) for way in self._ways)
        self.results = [*done]

    def fail_step(self, step: int, error: KVError) -> None:
        self.take_replies(())
        at = [place for place, way in enumerate(self._ways) if way != "call"][step]
        self.results = [*self.results[:at], (error, 0), *self.results[at + 1 :]]

    def fail_scripts(self, error: KVError) -> None:
        self.results = [(error, 0) if way == "script" else NOT_DONE for way in self._ways]

    def refused(self) -> Sequence[Argv]:
        return [*compress(self.run, self._failed())]

    def replies(self) -> Sequence[Result]:
        if self.error is None:
            return self.results
        return [(self.error, 0) if has_failed else NOT_DONE for has_failed in self._failed()]

    def _failed(self) -> Iterator[bool]:
        """For each command, whether ``error`` is its reply. The others can still run."""
        is_unknown = self.error is not None and not self.error.definite
        return (way in _CHANGING or (is_unknown and way == "read") for way in self._ways)

    def used(self) -> Iterable[tuple[int, Sequence[Argv]]]:
        done = zip(self.run, self._ways, self.results, strict=False)
        own = [argv for argv, way, each in done if way != "script" and each is not NOT_DONE]
        yield self.database, own if self.client.touches else _touching(own)


class Together(Request):
    """Pipelined transactions and the commands between them.

    Without scripts they share a proposal. With scripts they form one script request.
    """

    __slots__ = ("members",)

    def __init__(self, client: Client, members: Sequence[Request]) -> None:
        ways = {member.way for member in members}
        run = [argv for member in members for argv in member.run]
        way: Way = "script" if "script" in ways else "read" if ways == {"read"} else "write"
        super().__init__(client, run, way)
        self.members = members
        self.size = sum(member.size for member in members)

    def commands(self) -> list[Write]:
        return [each for member in self.members for each in member.commands()]

    @property
    def steps(self) -> Sequence[int]:
        return [count for member in self.members for count in member.steps]

    def for_log(self) -> list[Write]:
        return [each for member in self.members for each in member.for_log()]

    def for_store(self) -> Sequence[Argv]:
        return [argv for member in self.members for argv in member.for_store()]

    def take(self, results: Sequence[Result]) -> None:
        rest = iter(results)
        for member in self.members:
            if found := [*islice(rest, member.size)]:
                member.take(found)

    def take_replies(self, replies: Sequence[Reply] | None) -> None:
        assert replies is not None
        rest = iter(replies)
        for member in self.members:
            if found := [*islice(rest, sum(member.steps))]:
                member.take_replies(found)

    def fail_step(self, step: int, error: KVError) -> None:
        for member in self.members:
            if step < len(member.steps):
                member.fail_step(step, error)
                return
            step -= len(member.steps)

    def fail_scripts(self, error: KVError) -> None:
        for member in self.members:  # members without scripts have yet to run
            if member.way == "script":
                member.fail_scripts(error)

    def asked(self) -> Iterable[tuple[Command, Argv]]:
        return chain.from_iterable(member.asked() for member in self.members)

    def parts(self) -> Iterable[tuple[int, Argv]]:
        return chain.from_iterable(member.parts() for member in self.members)

    def sent(self) -> Sequence[Argv]:
        return [argv for member in self.members for argv in member.sent()]

    def refused(self) -> Sequence[Argv]:
        return [argv for member in self.members for argv in member.refused()]

    def replies(self) -> Sequence[Result]:
        found: list[Result] = []
        for member in self.members:
            member.error = self.error or member.error
            replies = member.replies()
            found += (*replies, *repeat(NOT_DONE, len(member.sent()) - len(replies)))
        return found


class Transaction(Request):
    """The store commands queued by MULTI. They execute atomically, as one log command.

    A single write is already atomic, so it needs no EXEC wrapper in the log.
    """

    __slots__ = ("_is_single", "has_changed", "queued", "watched")

    def __init__(self, client: Client, queued: Sequence[Queued], watched: Watched) -> None:
        way: Way = "read"
        for each in queued:
            if "script" in each.command.flags:
                way = "script"
                break
            if "read" not in each.command.flags:
                way = "write"
        super().__init__(client, [each.argv for each in queued], way)
        self.queued = queued
        self.watched = watched
        self._is_single = way == "write" and len(queued) == 1 and not watched
        self.size = 1
        self.has_changed = False  # a watched key changed, so nothing ran

    def commands(self) -> list[Write]:
        return [each.write for each in self.queued]

    def for_log(self) -> list[Write]:
        if self._is_single:
            return self.commands()
        return [(PLAIN, encode_exec(self.commands(), self.watched))]

    def for_store(self) -> Sequence[Argv]:
        return [argv for _, argv in self.for_log()]

    def take(self, results: Sequence[Result]) -> None:
        ((reply, revision),) = results
        if self._is_single and not isinstance(reply, _REFUSALS):
            self.results = results
        else:
            self._take_exec(reply, revision)

    def _take_exec(self, reply: Reply, revision: int) -> None:
        if isinstance(reply, KVError):
            self.error = reply
        elif reply is None:
            self.has_changed = True
        else:
            assert isinstance(reply, list)
            self.results = [(each, revision) for each in reply]

    @property
    def steps(self) -> Sequence[int]:
        return (len(self.run),)

    def take_replies(self, replies: Sequence[Reply] | None) -> None:
        self._take_exec(None if replies is None else [*replies], 0)

    def fail_step(self, step: int, error: KVError) -> None:
        self.error = error

    def asked(self) -> Iterable[tuple[Command, Argv]]:
        return ((each.command, each.argv) for each in self.queued)

    def parts(self) -> Iterable[tuple[int, Argv]]:
        return ((each.envelope.database, each.argv) for each in self.queued)

    def used(self) -> Iterable[tuple[int, Sequence[Argv]]]:
        for each in self.queued[: len(self.results)]:
            if "script" not in each.command.flags:
                run = [each.argv]
                yield each.envelope.database, run if self.client.touches else _touching(run)


class WholeTransaction(Transaction):
    """A transaction that arrived complete, from MULTI to EXEC."""

    __slots__ = ("_words",)
    frame: Sequence[Argv] = (_MULTI, _EXEC)

    def __init__(self, client: Client, queued: Sequence[Queued], words: Sequence[Argv]) -> None:
        """``sent_argvs`` are the queued commands as the client sent them."""
        super().__init__(client, queued, {})
        self._words = words

    def sent(self) -> Sequence[Argv]:
        # Not ``argvs``, which lacks the SESSION wrappers that prevent duplicate execution.
        return [_MULTI, *self._words, _EXEC]

    def refused(self) -> Sequence[Argv]:
        return [_EXEC]

    def replies(self) -> Sequence[Result]:
        if not (self.results or self.error):
            return ()  # the client thread has yet to run it
        reply = self.error or [each for each, _ in self.results]
        return [(OK, 0), *[(_QUEUED, 0)] * len(self.run), (reply, 0)]


def _touching(run: Iterable[Argv]) -> Sequence[Argv]:
    """Return the commands that still count as key access after CLIENT NO-TOUCH."""
    return [argv for argv in run if registry.lookup(argv).name == "TOUCH"]


def _with_version(argv: Argv) -> Argv:
    """Rewrite GET as GETS, because the plain-text reply to GET includes the version."""
    return [b"GETS", *argv[1:]] if argv[0].upper() == b"GET" else argv


def _result_of(replies: Iterator[Reply]) -> Result:
    """Return the next reply as a result, or NOT_DONE if the script request ended early."""
    reply = next(replies, NOT_DONE)
    return NOT_DONE if reply is NOT_DONE else (reply, 0)
