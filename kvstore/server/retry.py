"""Runs requests on a thread that may block, retrying while there is no primary.

Rule 1: a write gets a definite error only if it was not proposed (promise G4).
Rule 2: while no primary is known, a request is held briefly instead of refused. So a failover is a
pause, not an error.

The operations are in ``operations.py``. Here the thread sleeps between their two halves, and
retries.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from queue import SimpleQueue
from typing import Final

from kvstore.access.users import User
from kvstore.commands import registry
from kvstore.errors import (
    ForbiddenError,
    KVError,
    NoPrimaryError,
    NotYetKnownError,
    TooLargeError,
    from_raft,
)
from kvstore.scripts.script_request import Outcome
from kvstore.server import accounting, admission, operations
from kvstore.server.operations import Unread
from kvstore.server.request import Request, Transaction
from kvstore.service.client import Client
from kvstore.state.internal_entries import clock_due
from kvstore.state.store import Result
from kvstore.version import USERS_LEVEL
from raft.core.errors import AskAgainError, NoLeaderError, NotLeaderError, OutdatedError, RaftError
from raft.requests.pending import Pending

HOLD_S: Final = 1.5
STOP_LOOK_S: Final = 0.02
# The most arguments of a blocking command. The event loop handles each of its keys and must not
# stall: with a million keys, a primary was presumed dead.
WAIT_WORDS_MAX: Final = 10_000


class ReplicatedState:
    """Runs one client's requests against the replicated store, waiting and retrying as needed."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._service = client.service
        self._node = client.service.node
        self._machine = client.service.machine
        self._held_until_s: float | None = None  # the deadline for a primary to appear
        # The error of a command in this pipeline that timed out. Later commands get it too.
        self._refusal: KVError | None = None
        # The user, ACL index and ACL revision from just before the current request was admitted.
        self._user: User | None = None
        self._basis = self._rights = 0

    def begin(self) -> None:
        """Reset the timeout for a new pipeline.

        A closing client's last commands count as one pipeline, however they arrive.
        """
        if self._refusal is None or not self._client.is_ending:
            self._held_until_s = self._refusal = None

    def begin_check(self) -> None:
        """Record the user and the ACL version just before admission."""
        machine = self._machine
        self._basis, self._rights = machine.users_index, machine.told_users
        self._user = self._client.user

    def carry_out(self, request: Request, *, blind: bool = False) -> None:
        """Execute a non-blocking request, and set its results or its error."""
        began_s = time.monotonic()
        if request.way == "read":
            error = self.look_up(request)
        elif request.way == "script":
            error = self._run_script(request)
        else:
            error = self._write(request, blind=blind)
        request.error = error or request.error
        if request.error is None:
            accounting.ended(self._service, [request], began_s, self._client.last_write_index)

    # ---- Retries ----

    def hold(self, attempt: Callable[[], object], *, needs_primary: bool = True) -> KVError | None:
        """Call ``attempt``, retrying for up to PRIMARY_WAIT_S on leadership errors. Returns its error.

        The timeout covers a whole pipeline, so a thousand requests wait only once. After one is
        refused, so are the rest, even if a primary has appeared: a client's commands execute in
        order.

        Commands that may not need a primary are still attempted: skipping a SELECT would send later
        writes to the wrong database.
        """
        while True:
            has_waited = (self._held_until_s or math.inf) < time.monotonic()
            if has_waited and needs_primary and not self._node.has_leader:
                self._refusal = NoPrimaryError()  # the attempt itself might wait as long again
            if needs_primary and self._refusal is not None:
                return self._refusal
            try:
                attempt()
            except (NoLeaderError, NotLeaderError) as error:
                if self._is_final(error):
                    refusal = from_raft(error)
                    self._refusal = refusal if self._client.is_ending else None
                    return refusal
                if isinstance(error, AskAgainError):
                    continue  # the attempt waited, and there is a primary now
                if self._held_until_s is None:
                    self._held_until_s = time.monotonic() + HOLD_S
                left_s = self._held_until_s - time.monotonic()
                if left_s <= 0 or self._node.wait_for_leader(left_s) is None:
                    self._refusal = from_raft(error)
                    return self._refusal
                time.sleep(min(0.01, max(0.0, left_s)))
            except RaftError as error:
                return from_raft(error)
            except KVError as error:
                return error
            else:
                return None

    def _is_final(self, error: RaftError) -> bool:
        """Whether retrying on this node is useless for this client."""
        client = self._client
        if client.is_served:
            # The client may have retried on another node by now.
            return client.link.has_left() or self._node.driver.stopping
        return isinstance(error, NotLeaderError) and not client.may_be_served

    def await_level(self, needed: int) -> KVError | None:
        """Return an error if the cluster level is below ``needed``, even after catching up."""
        if self._machine.store.agreement.level >= needed:
            return None
        # A node that has just started may not have applied the level yet.
        if error := self.hold(self._service.proposals.catch_up):
            return error
        level = self._machine.store.agreement.level
        return None if level >= needed else NotYetKnownError.at(level, needed)

    # ---- Writes ----

    def _write(self, request: Request, *, blind: bool) -> KVError | None:
        if isinstance(request, Transaction) and (error := self.await_level(USERS_LEVEL)):
            return error
        done: list[Pending] = []

        def propose() -> None:
            # Built again for each attempt: the timestamp may be known only once there is a primary.
            gate = self._service.scripts.gate
            if gate.is_closed:
                gate.wait()
            if not self._client.is_served:
                self._node.check_leading()
            if clock := self.clock_for(request):
                with suppress(RaftError):  # the write itself will meet the same error
                    self._node.propose_later(clock, lambda _: None)
            done.append(self._propose(request, blind=blind))

        while True:
            error = self.hold(propose)
            if error is not None:
                return error
            if operations.written([request], done[-1]):
                break
            # Writes are briefly stopped. Usually this node knows for how long.
            if not self._service.pause.holds_up(writes=True, wait_s=STOP_LOOK_S):
                time.sleep(STOP_LOOK_S)
        last = self._client.last_write_index = done[-1].last
        if done[-1].blind:
            self._client.async_write = last, done[-1].term
        if self._client.cache is not None:
            own = range(last - len(done[-1].commands) + 1, last + 1)
            self._service.feeds.tracking.own_entries(self._client.cache, own)
        return None

    def _propose(self, request: Request, *, blind: bool) -> Pending:
        while True:
            try:
                return self._service.proposals.propose(
                    request.for_log(), blind=blind, basis=self._basis
                )
            except OutdatedError:
                if self._client.user is not self._user:
                    text = "the rules of this user have just changed: nothing was done"
                    raise ForbiddenError(text) from None
                self._basis = self._machine.users_index

    def clock_for(self, request: Request) -> list[bytes]:
        """Return the clock-offset entry that must precede the request, if any.

        Only a write with an absolute (Unix time) expiry needs one.
        """
        if not any(map(registry.names_unix_time, request.run)):
            return []
        return clock_due(self._node, self._machine.store)

    # ---- Reads ----

    @property
    def reads_stale(self) -> bool:
        """Whether a secondary answers this client from local state, without a read barrier."""
        return self._client.is_readonly and self._service.settings.replica_reads == "stale"

    def look_up(self, request: Request) -> KVError | None:
        """Execute at least the first command of a read request. Returns the error, if any."""
        if any("sorted" in command.flags for command, _ in islice(request.asked(), 1)):
            self._machine.sort_keys(request.database)
        is_stale = self.reads_stale and not self._node.is_leader
        if is_stale and (why := self._node.stands_still):
            return NoPrimaryError(why)
        if not is_stale:
            self._service.blocked_clients.wait_until_served(request.parts())
        has_expired = False
        while True:
            barrier = None if is_stale else self._read_barrier(needs_stamp=has_expired)
            if isinstance(barrier, KVError):
                if not has_expired:
                    return barrier
                request.take([(barrier, 0)])
                return None
            # With time 0, only keys that the log has expired count as gone, which is permanent.
            known_ms = barrier.cluster_ms if barrier else 0
            now_ms = 0 if has_expired else known_ms or self._service.node.cluster_clock.now_ms()
            why_not = operations.read(
                self._service, [request], now_ms=now_ms, rights=self._rights, since=barrier
            )
            if why_not is None:
                return None
            has_expired |= why_not is Unread.EXPIRED
            if why_not is Unread.RIGHTS:
                self._rights = self._machine.store.users_revision
                if error := admission.refusal_since(self._client, request.asked()):
                    return error

    def _read_barrier(self, *, needs_stamp: bool) -> Pending | KVError:
        """Wait until the store may be read; see ``RaftNode.read_later``."""
        done: list[Pending] = []

        def wait() -> None:
            # A node that has just started may learn meanwhile that it can serve this client.
            may_follow = self._client.is_readonly or self._client.is_served
            done.append(self._node.read_barrier(may_follow=may_follow, needs_stamp=needs_stamp))

        return self.hold(wait) or done[0]

    # ---- Scripts ----

    def _run_script(self, request: Request) -> KVError | None:
        def run() -> None:
            done: SimpleQueue[tuple[Outcome, int]] = SimpleQueue()
            operations.run_scripts(self._service, [request], lambda _, *end: done.put(end))
            if error := operations.ran(request, *done.get()):
                raise error

        return self.hold(run)

    # ---- Blocking commands ----

    def wait(self, request: Request, on_read: Callable[[], None]) -> None:
        """Run a blocking command until it is served, times out, or the client disconnects."""
        client = self._client
        (argv,) = request.run
        if len(argv) > WAIT_WORDS_MAX:
            text = f"a blocking command can have {WAIT_WORDS_MAX} arguments at most"
            request.error = TooLargeError(text)
            return
        may_follow = client.is_readonly and "read" in registry.lookup(argv).flags
        if not may_follow and (error := self.hold(self._check_served)):
            request.error = error
            return
        began_s = time.monotonic()
        done: SimpleQueue[tuple[Result | None, int]] = SimpleQueue()
        blocked = operations.wait(request, on_read, lambda *end: done.put(end))
        client.link.when_gone(lambda: self._service.blocked_clients.end(blocked))
        result = done.get()
        client.link.forget_end()
        if operations.waited(request, *result):
            accounting.ended(self._service, [request], began_s, client.last_write_index)
        else:
            client.is_leaving = True

    def _check_served(self) -> None:
        """Raise a RaftError if this node can't serve the client."""
        if not self._client.is_served:
            self._node.check_leading()
