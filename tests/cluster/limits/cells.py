"""Runs one cell of the limits matrix: one row's requests under one resource limit.

The server is KV Store or Redis. The row first runs without a limit. The verdict comes from
comparing its replies and data under the limit with that run.
"""

import re
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final, NamedTuple

from kvstore.errors import KVError
from kvstore.protocol.replies import Reply
from kvstore.store.commands.registry import COMMANDS
from tests.cluster.limits.columns import COLUMNS, NO_LIMIT, PAUSES, VOLATILE_LRU
from tests.cluster.limits.paths import Alone
from tests.cluster.limits.rows import Row, command_name
from tests.cluster.limits.servers import Data, Request, Server, normalized
from tests.support.processes.cluster import ANSWER_S, eventually

_REFUSAL: Final = re.compile(r"OOM|NOSPACE|maxmemory|almost full")
# An error that a background save from an earlier cell may cause.
_SAVE_IS_RUNNING: Final = re.compile(r"in progress|child process")
# Poll quickly: ``eventually`` alone would add 10 ms to each request that waits.
_POLL_S: Final = 0.001
_POLLS_COUNT: Final = 20


class Verdict(StrEnum):
    """How a server treats a row's requests while a resource limit is reached."""

    ALLOWED = "allowed"  # The replies and data are the same as without the limit.
    REFUSED = "refused"  # An error names the limit, and nothing has changed.
    HELD = "held"  # The requests wait until the limit is lifted, and then succeed.
    PARTIAL = "partial"  # Any other outcome.


@dataclass(frozen=True)
class Outcome:
    """The replies and the resulting data of one run of a row."""

    replies: list[object]
    data: Data
    has_waited: bool
    has_changed_hash: bool  # Whether the state hash changed while the limit was in force.


class Cell(NamedTuple):
    """A verdict, and its evidence for a failure message."""

    verdict: Verdict
    evidence: str


def is_refusal(reply: object) -> bool:
    """Return whether a normalized reply is, or contains, a memory or disk limit error."""
    if isinstance(reply, list):
        return any(map(is_refusal, reply))
    # HTTP replies are dicts.
    return isinstance(reply, str | dict) and bool(_REFUSAL.search(str(reply)))


def _comparable(row: Row, reply: Any) -> object:
    if row.has_stable_reply:
        return normalized(reply)
    is_error = isinstance(reply, KVError) and not _SAVE_IS_RUNNING.search(str(reply))
    return re.sub(r"\d+", "", str(normalized(reply))) if is_error else "(a reply)"


def _changed(before: Data, after: Data) -> set[bytes]:
    return {key for key in {*before, *after} if before.get(key) != after.get(key)}


class _Clients(NamedTuple):
    """The clients of a cell, connected and prepared before the limit is imposed."""

    sender: Alone
    waiter: Future[list[Reply]] | None  # The pending reply of a second, blocked client.
    threads: ThreadPoolExecutor


class Runner:
    """Runs rows against a server, always through the same request path."""

    def __init__(self, server: Server, path: type[Alone] = Alone, node: int = 0) -> None:
        self._server, self._path, self._node = server, path, node
        self._unlimited: dict[str, tuple[Data, Outcome]] = {}

    def unlimited(self, row: Row) -> tuple[Data, Outcome]:
        """Return the data before the row's requests, and their outcome without a limit."""
        if row.name not in self._unlimited:
            with self._prepared(row) as clients:
                self._unlimited[row.name] = self._server.data(), self._send(row, NO_LIMIT, clients)
        return self._unlimited[row.name]

    def cell(self, row: Row, column: str) -> Cell | None:
        """Return the row's verdict under a limit, or None if volatile-lru could evict its keys."""
        initial, whole = self.unlimited(row)
        evictable: set[bytes] = set()
        if column == VOLATILE_LRU:
            if any(value.is_volatile for value in initial.values()):
                return None
            evictable = {key for key, value in whole.data.items() if value.is_volatile}
        found = whole
        if column != NO_LIMIT:
            with self._prepared(row) as clients:
                found = self._send(row, column, clients)

        is_whole = found.replies == whole.replies and _changed(whole.data, found.data) <= evictable
        verdict = Verdict.PARTIAL
        if is_whole and not found.has_waited:
            verdict = Verdict.ALLOWED
        elif is_whole and not found.has_changed_hash:
            verdict = Verdict.HELD
        elif is_refusal(found.replies) and found.data == initial and not found.has_changed_hash:
            verdict = Verdict.REFUSED
        changed = sorted(_changed(initial, found.data))
        evidence = f"replies {found.replies!r:.250}, changed keys {changed}"
        return Cell(verdict, evidence + ", changed hash" * found.has_changed_hash)

    @contextmanager
    def _prepared(self, row: Row) -> Iterator[_Clients]:
        server = self._server
        eventually(lambda: not server.waiting_count(), "the clients of the last cell have gone")
        server.reset(*row.setup)
        with ThreadPoolExecutor(2) as threads, ExitStack() as stack:
            sender = stack.enter_context(self._path(server, self._node))
            if row.before:
                sender.exchange(row.before)
            waiter = None
            if row.waiter:
                blocked = stack.enter_context(Alone(server, self._node))
                waiter = threads.submit(_exchange, blocked, [row.waiter])
                assert waits(server, waiter), f"{row.name}: {waiter.result()}"
            yield _Clients(sender, waiter, threads)

    def _send(self, row: Row, column: str, clients: _Clients) -> Outcome:
        server, (sender, waiter, threads) = self._server, clients
        with COLUMNS[column](server):
            state_hash = server.state_hash()
            answer = threads.submit(_exchange, sender, row.requests)
            may_wait = column in PAUSES or bool(row.feed)
            has_waited = may_wait and waits(server, answer, others=bool(waiter))
            if not (has_waited or is_refusal(normalized(answer.result()))) and waiter:
                waiter.result()  # The blocked client must be served while the limit is in force.
            has_changed_hash = server.state_hash() != state_hash and not sender.changes_hash
        if row.feed and has_waited:
            server.call_all(row.feed)
        replies = [_comparable(row, reply) for reply in answer.result()]
        is_waiter_left = waiter is not None and is_refusal(replies)
        if waiter and not is_waiter_left:
            replies.append(normalized(waiter.result()))
        data = server.data()
        if waiter and is_waiter_left:
            server.call_all(*row.requests)
            waiter.result()
        return Outcome(replies, data, has_waited, has_changed_hash)


def waits(server: Server, replies: Future[Any], others: int = 0) -> bool:
    """Return True once the server counts a client as waiting, or False once it has its replies.

    ``others`` is the number of clients that were already waiting.
    """

    def is_decided() -> bool:
        return any(
            wait([replies], _POLL_S).done or server.waiting_count() > others
            for _ in range(_POLLS_COUNT)
        )

    eventually(is_decided, "a reply comes, or the client waits", ANSWER_S)
    return not replies.done()


def _exchange(client: Alone, requests: Sequence[Request]) -> list[Reply]:
    replies = client.exchange(requests)
    if "blocking" in COMMANDS[command_name(requests[-1])].flags:
        client.confirm_pop()
    return replies
