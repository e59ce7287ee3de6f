"""Runs one cell of the limits matrix, on KV Store or on Redis, and gives its verdict.

A row first runs without a limit. Its replies and data under a limit are compared with that run.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final, NamedTuple

from kvstore.commands.registry import COMMANDS
from kvstore.errors import KVError
from kvstore.protocol.replies import Reply
from tests.cluster.limits.columns import COLUMNS, NO_LIMIT, PAUSES, VOLATILE_LRU
from tests.cluster.limits.paths import Alone
from tests.cluster.limits.rows import Row, command_name
from tests.cluster.limits.servers import Data, Request, Server, normalized
from tests.support.processes.cluster import ANSWER_S, eventually

_REFUSAL: Final = re.compile(r"OOM|NOSPACE|maxmemory|almost full")
_SAVE_IS_RUNNING: Final = re.compile(r"in progress|child process")  # that of an earlier cell
# ``eventually`` alone would add 10 ms to each held request.
_POLL_S: Final = 0.001
_POLLS_COUNT: Final = 20


class Verdict(StrEnum):
    """What a limit does to a row."""

    ALLOWED = "allowed"  # the replies and the data are as without the limit
    REFUSED = "refused"  # an error names the limit, and nothing has changed
    HELD = "held"  # nothing changes until the limit has gone; then as ALLOWED
    PARTIAL = "partial"  # anything else


@dataclass(frozen=True)
class Outcome:
    """What a row has done in one column."""

    replies: list[object]
    data: Data
    has_waited: bool
    has_changed_hash: bool  # while the limit was reached


class Cell(NamedTuple):
    """A verdict, and its evidence for a failure message."""

    verdict: Verdict
    evidence: str


def is_refusal(reply: object) -> bool:
    """Whether a normalized reply is or contains the error of a limit."""
    if isinstance(reply, list):
        return any(map(is_refusal, reply))
    return isinstance(reply, str | dict) and bool(_REFUSAL.search(str(reply)))  # dict: over HTTP


def _comparable(row: Row, reply: Any) -> object:
    if row.has_stable_reply:
        return normalized(reply)
    is_error = isinstance(reply, KVError) and not _SAVE_IS_RUNNING.search(str(reply))
    return re.sub(r"\d+", "", str(normalized(reply))) if is_error else "(a reply)"


def _changed(before: Data, after: Data) -> set[bytes]:
    return {key for key in {*before, *after} if before.get(key) != after.get(key)}


class _Clients(NamedTuple):
    """The clients of a cell just before the limit is reached."""

    sender: Alone
    waiter: Future[list[Reply]] | None  # the reply of the client that has blocked
    threads: ThreadPoolExecutor


class Runner:
    """Runs rows on one request path of a server."""

    def __init__(self, server: Server, path: type[Alone] = Alone, node: int = 0) -> None:
        self._server, self._path, self._node = server, path, node
        self._unlimited: dict[str, tuple[Data, Outcome]] = {}

    def unlimited(self, row: Row) -> tuple[Data, Outcome]:
        """The data before the row's requests, and their outcome without a limit."""
        if row.name not in self._unlimited:
            with self._prepared(row) as clients:
                self._unlimited[row.name] = self._server.data(), self._send(row, NO_LIMIT, clients)
        return self._unlimited[row.name]

    def cell(self, row: Row, column: str) -> Cell | None:
        """The row's verdict. None if its own keys would give volatile-lru something to evict."""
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
                waiter.result()  # it is served while the limit lasts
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
    """Whether a client waits: decided once it has its replies, or the server counts it as waiting.

    ``others`` clients were waiting already.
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
