"""What is carried out together for one client: the unit of work on every road.

Whoever receives words lets ``pipeline.py`` make requests of them, has those done (``operations.py``), and sends the
replies.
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

# Where a request goes: to the log, to the store, to the process that runs scripts, or first to those who wait.
# A call is not for the store.
Way = Literal["write", "read", "script", "wait", "call"]

_CHANGING: Final = ("write", "script")
_REFUSALS: Final = (MovedAwayError, StoppedError)  # of any write, while the keys move elsewhere
_MULTI: Final = [b"MULTI"]
_EXEC: Final = [b"EXEC"]
_QUEUED: Final = SimpleString("QUEUED")
# In the place of a result: this request is yet to be done, by a thread that may wait. As a reply it is long,
# so that nobody else tries to send it.
NOT_DONE: Final[Result] = Later(lambda: None), 0


class Source(Protocol):
    """Whoever has sent requests for which no thread waits. Any thread calls these, so they must not wait."""

    def reply(self, run: Sequence[Argv], results: Sequence[Result]) -> None:
        """Send the replies. What has no result is yet to be done: see ``NOT_DONE``."""

    def reply_plain(self, request: Request) -> None:
        """The same for a request that ``is_plain``."""

    def take_back(self, run: Sequence[Argv]) -> None:
        """Nothing of these was done: have them done by a thread that may wait."""


class Request:
    """One or more requests of a client that are carried out as one.

    ``run`` has their words. Plain SETs and GETs stay in columns (``PlainRun``), so that a pipeline costs
    no more than one request here.
    """

    __slots__ = (
        *("client", "database", "delivery", "error", "results", "run", "size", "source"),
        *("is_plain", "strings", "was_shown", "way"),
    )
    watched: Watched = MappingProxyType({})  # keys that must not have changed since these versions
    reads_count = calls_count = 0  # that stand between writes
    frame: Sequence[Argv] = ()  # what the client has sent around these
    members: Sequence[Request] = ()  # see ``Together``

    def __init__(
        self, client: Client, run: Sequence[Argv], way: Way, source: Source | None = None
    ) -> None:
        self.client = client
        self.run = run
        self.way = way
        self.source = source  # gets the results, if no thread waits for them
        self.database = client.database
        self.size = len(run)  # how many commands of the log it is, and results it gets
        self.results: Sequence[Result] = ()  # of the first ones; the others are yet to be done
        self.error: KVError | None = None  # why nothing was done
        self.is_plain = False  # whether it is in columns, and all have ended without an error
        # What such GETs have found. They have no ``results``.
        self.strings: Sequence[bytes | None] = ()
        self.was_shown = False  # to clients that monitor
        self.delivery: Delivery | None = None  # of an element for which it has waited

    def commands(self) -> list[Write]:
        """Each with its database, as the log and the scripts' process take it."""
        return self.client.service.proposals.enveloped(self.run, self.database)

    @property
    def steps(self) -> Sequence[int]:
        """How many of these are done whole each time, if scripts are among them: see ``Job``."""
        return [1] * len(self.run)

    def for_log(self) -> list[Write]:
        """The same, where what is done as a whole is one command."""
        assert self.way != "read", "a read that stands in the log by itself would end all nodes"
        return self.commands()

    def for_store(self) -> Sequence[Argv]:
        """The same, if they only read: those need no log."""
        return self.run if self.client.language != "lines" else [*map(_with_version, self.run)]

    def take(self, results: Sequence[Result]) -> None:
        """These have come from the log or the store."""
        self.results = results

    def take_replies(self, replies: Sequence[Reply] | None) -> None:
        """These have come from the scripts, for the first steps. None: a watched key has changed."""
        assert replies is not None
        self.results = [(reply, 0) for reply in replies]

    def fail_step(self, step: int, error: KVError) -> None:
        """Nothing was done, because of this one. Without it the others can be."""
        self.results = [*repeat(NOT_DONE, step), (error, 0)]

    def fail_scripts(self, error: KVError) -> None:
        """Nothing was done, because no scripts can run."""
        self.error = error

    def asked(self) -> Iterable[tuple[Command, Argv]]:
        """Each of these with its row."""
        return ((registry.lookup(argv), argv) for argv in self.run)

    def parts(self) -> Iterable[tuple[int, Argv]]:
        """Each of these with the number of its database."""
        return zip(repeat(self.database), self.run)

    def sent(self) -> Sequence[Argv]:
        """The requests as the client has sent them."""
        return self.run

    def refused(self) -> Sequence[Argv]:
        """Those of them that an error is about."""
        return self.run

    def replies(self) -> Sequence[Result]:
        """The answers to the first of those."""
        return self.results if self.error is None else [(self.error, 0)] * len(self.run)

    def used(self) -> Iterable[tuple[int, Sequence[Argv]]]:
        """What was done that uses keys, by database. Scripts tell theirs themselves."""
        if self.way != "script":
            is_whole = len(self.results) == len(self.run)  # so that columns stay columns
            done = self.run if is_whole else self.run[: len(self.results)]
            yield self.database, done if self.client.touches else _touching(done)


class Mixed(Request):
    """Requests that go different ways, one after the other, as ``ways`` says for each.

    Without scripts they stand in the log, where the reads see what they would see alone. If each write had to be
    applied before the next request is looked at, a pipeline that has SET and GET in turn would take as long as its
    requests one by one. With scripts all of them are one job. Calls are done when their turn to be answered comes.

    If the outcome of the writes is unknown, the reads fail with the same error. A read that ran afterwards could
    see a write that follows it in the pipeline.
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
            else:  # it is not for the log, or has no result there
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
    """Transactions, and what a client has sent between them.

    Without scripts they share a proposal. With scripts all of them are one job.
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
        for member in self.members:  # the others are yet to be done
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
    """What a client has queued for the store. It is done as a whole, as one command.

    A single write is one already, so it needs no EXEC around it in the log.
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
        self.has_changed = False  # a watched key, so that nothing was done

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
    """One that has come in one piece, from MULTI to EXEC."""

    __slots__ = ("_words",)
    frame: Sequence[Argv] = (_MULTI, _EXEC)

    def __init__(self, client: Client, queued: Sequence[Queued], words: Sequence[Argv]) -> None:
        """``words`` are the requests as the client has sent them."""
        super().__init__(client, queued, {})
        self._words = words

    def sent(self) -> Sequence[Argv]:
        # Not ``run``, where their sessions are missing: without these they could be done twice.
        return [_MULTI, *self._words, _EXEC]

    def refused(self) -> Sequence[Argv]:
        return [_EXEC]

    def replies(self) -> Sequence[Result]:
        if not (self.results or self.error):
            return ()  # it is yet to be done, by a thread that may wait
        reply = self.error or [each for each, _ in self.results]
        return [(OK, 0), *[(_QUEUED, 0)] * len(self.run), (reply, 0)]


def _touching(run: Iterable[Argv]) -> Sequence[Argv]:
    """What counts as a use of keys after CLIENT NO-TOUCH."""
    return [argv for argv in run if registry.lookup(argv).name == "TOUCH"]


def _with_version(argv: Argv) -> Argv:
    """A read of a client that speaks lines, where the reply to GET tells the version too."""
    return [b"GETS", *argv[1:]] if argv[0].upper() == b"GET" else argv


def _result_of(replies: Iterator[Reply]) -> Result:
    """The next one, if there is any: a job may end early."""
    reply = next(replies, NOT_DONE)
    return NOT_DONE if reply is NOT_DONE else (reply, 0)
