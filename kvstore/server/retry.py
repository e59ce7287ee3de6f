"""How a thread that may wait has a client's requests carried out: with patience.

Rule 1: a definite error is given only for a write that was not proposed (promise G4).
Rule 2: while no primary is known, a request is held for a moment instead of refused. So a failover
is a pause, not an error.

What is done is in ``operations.py``. Here the thread sleeps between its halves, and tries again.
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
# Of a request that may wait. ``raft-loop`` sees to all of its keys, and must not take long: with a million
# keys, a primary was taken for dead.
WAIT_WORDS_MAX: Final = 10_000


class ReplicatedState:
    """The way of one client's requests to the state that all nodes share."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._service = client.service
        self._node = client.service.node
        self._machine = client.service.machine
        self._held_until_s: float | None = None  # while there is no primary
        # Why one of the present requests, which was held for so long, was refused.
        self._refusal: KVError | None = None
        # For whom the present requests are checked, and what the machine knew before that.
        self._user: User | None = None
        self._basis = self._rights = 0

    def begin(self) -> None:
        """Other requests have come. Each pipeline is held once.

        The last requests that this node hears from a client are one pipeline, however they arrive.
        """
        if self._refusal is None or not self._client.is_ending:
            self._held_until_s = self._refusal = None

    def begin_check(self) -> None:
        """It is about to be checked whether the client may do what it asks."""
        machine = self._machine
        self._basis, self._rights = machine.users_index, machine.told_users
        self._user = self._client.user

    def carry_out(self, request: Request, *, blind: bool = False) -> None:
        """Have a request done that does not wait for an element. It gets its results, or an error."""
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

    # ---- Patience ----

    def hold(self, attempt: Callable[[], object], *, needs_primary: bool = True) -> KVError | None:
        """Run ``attempt``; again while another node leads, or none, for up to HOLD_S. Returns its error.

        The time counts for all requests that came together: a pipeline of a thousand runs is held
        only once. When one was refused, so are those behind it, even if there is a primary by then:
        what a client has sent in order is done in order.

        What does not always need a primary is attempted all the same: a SELECT that is left out would
        send the writes after it to another database.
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
                    continue  # it has waited, and there is a primary now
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
        """Whether another attempt here would be of no use to this client."""
        client = self._client
        if client.is_served:
            # It may have asked another node by now.
            return client.link.has_left() or self._node.driver.stopping
        return isinstance(error, NotLeaderError) and not client.may_be_served

    def await_level(self, needed: int) -> KVError | None:
        """Why the members have not agreed on this level yet; None if they have."""
        if self._machine.store.agreement.level >= needed:
            return None
        # This node has just started, and may only not have applied that yet.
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
            # Made anew for each attempt: the time may be known only once there is a primary.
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
            # There are no writes for a moment. Mostly this node knows for how long.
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
        """The entry that has to go before a request to tell where the members' clocks have moved to.

        Only a write that says at what Unix time a key expires needs that.
        """
        if not any(map(registry.names_unix_time, request.run)):
            return []
        return clock_due(self._node, self._machine.store)

    # ---- Reads ----

    @property
    def reads_stale(self) -> bool:
        """Whether a secondary shows this client what it has, without asking the primary."""
        return self._client.is_readonly and self._service.settings.replica_reads == "stale"

    def look_up(self, request: Request) -> KVError | None:
        """Read the store for the first of these requests, at least one. Returns why that was not possible."""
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
            # By the log's own time, whatever has expired is gone for good.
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
            # A node that has just started may learn meanwhile that it answers this client.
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

    # ---- Requests that wait for an element ----

    def wait(self, request: Request, on_read: Callable[[], None]) -> None:
        """Have it done as soon as there is something for it. The client may leave before."""
        client = self._client
        (argv,) = request.run
        if len(argv) > WAIT_WORDS_MAX:
            text = f"a request that may wait can have {WAIT_WORDS_MAX} words at most"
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
        """Raises a RaftError if this node can't do what the client wants."""
        if not self._client.is_served:
            self._node.check_leading()
