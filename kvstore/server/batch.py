"""Batching across clients: writes share one proposal, and reads share one read barrier.

``ClientReader`` reads the sockets of all clients whose own threads are asleep, and ``Batch``
executes what they send. Both run on the event loop (thread ``raft-loop``) and must not block. Slow
work goes to the clients' own threads (``kvstore/server/connection.py``).
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, Final

from kvstore.commands.dispatch import plain_way
from kvstore.errors import KVError, NoPrimaryError, from_raft
from kvstore.protocol.fast_path import PLAIN, PlainSets
from kvstore.protocol.parser import Item
from kvstore.protocol.replies import Argv
from kvstore.scripts.script_request import Outcome
from kvstore.server import accounting, operations
from kvstore.server.admission import admit
from kvstore.server.connection import RECEIVE_BYTES, Connection, State
from kvstore.server.operations import Unread
from kvstore.server.pipeline import RUN_REQUESTS_MAX, next_request
from kvstore.server.request import Request
from kvstore.server.retry import HOLD_S, WAIT_WORDS_MAX
from kvstore.service.service import Service
from raft.core.entries import DATA_BYTES_MAX
from raft.core.errors import AskAgainError, OutdatedError, RaftError
from raft.requests.pending import Pending
from raft.transport.event_loop import soonest
from raft.transport.sockets import Receiver


class ClientReader:
    """Reads client sockets on the event loop, and passes requests to the batch or the client's thread."""

    def __init__(self, service: Service) -> None:
        self._loop = service.node.loop
        self._receiver = Receiver(RECEIVE_BYTES)
        self._batch = Batch(service)
        self._blocked_clients, self._deliveries = service.blocked_clients, service.deliveries
        service.node.call_each_turn(self._turn)

    def register(self, connection: Connection) -> None:
        """Read from this connection on the event loop until its thread is woken."""
        self._loop.register(connection.fd, partial(self._read, connection))

    # ---- Thread raft-loop ----

    def _turn(self) -> float | None:
        next_s = self._blocked_clients.turn()  # first: blocked clients precede new requests
        self._batch.start()
        return soonest(next_s, self._deliveries.turn())

    def _read(self, connection: Connection) -> None:
        failure = None
        try:
            if connection.read(self._receiver, self._batch.join):
                return
        except Exception as error:  # noqa: BLE001  # a bug, which ends this connection only
            failure = error
        self._loop.unregister(connection.fd)
        connection.wake(failure)


# The longest that the event loop waits for the store lock.
STORE_WAIT_S: Final = 0.05
# Each request came from one recv, and a whole batch must fit in one message to the primary.
RUNS_MAX: Final = DATA_BYTES_MAX // RECEIVE_BYTES
_BATCHED: Final = State.BATCHED
_SEVERAL: Final = -1  # matches no real ACL revision


class Batch:
    """Collects requests from many clients and submits them together.

    The event loop fills it, and starts it once per iteration unless the previous requests are still
    in flight. Larger batches cost less per request.
    """

    def __init__(self, service: Service) -> None:
        self._service = service
        self._is_async = service.settings.replication == "async"
        # Keyed by ``ack_before_apply``, which decides when they are answered.
        self._writes: dict[bool, list[Request]] = {}
        self._bases: dict[bool, int] = {}  # the ACL index when the first write was admitted
        # Keyed by whether a secondary may answer them.
        self._reads: dict[bool, list[Request]] = {}
        self._rights: dict[bool, int] = {}  # the ACL revision when the reads were admitted
        # The keys of ``_writes`` and ``_reads`` that have a batch in flight.
        self._writes_under_way: set[bool] = set()
        self._reads_under_way: set[bool] = set()
        self._scripts: list[Request] = []
        # The ACL index and revision, sampled before the incoming request is admitted.
        self._known = 0, 0
        self._leader_changes = 0  # the node's count at the last ``start``
        # Whether the fast path is open. Computed once per iteration; None until then.
        self._plain_reads: bool | None = None
        self._plain_writes: bool | None = None

    # ---- Collecting requests ----

    def join(self, connection: Connection, run: Sequence[list[bytes]]) -> bool:
        """Add ``commands`` or the connection's ``items``. Returns False if its own thread must run them."""
        machine = self._service.machine
        self._known = (
            machine.users_index,
            machine.told_users,
        )  # first: another thread may be applying
        client = connection.client
        # A closing client's last requests run in order on its own thread.
        may_join = client.queue is None and not (self._service.pause.is_on or client.is_ending)
        if client.cache is not None and client.cache.mode.no_loop:
            may_join = False  # NOLOOP needs the client's writes in entries of their own
        if may_join and self._join_plain(connection, run):
            connection.state = _BATCHED
            return True
        connection.items += run
        if connection.turn_away():
            return True
        items = connection.items
        if not (may_join and items and self._join_checked(connection, items)):
            return False
        connection.items = []
        connection.state = _BATCHED
        return True

    def _join_plain(self, connection: Connection, run: Sequence[Argv]) -> bool:
        """Add simple commands of an unrestricted client without full admission. Most requests go here."""
        client = connection.client
        is_plain = type(run) in PLAIN
        way: Any = run.way if is_plain else plain_way(run)  # type: ignore[attr-defined]
        if not (way and client.may_all):
            return False
        if client.database and type(run) is PlainSets:
            run = [*run]
        request = Request(client, run, way, connection)
        if request.size > RUN_REQUESTS_MAX:
            return False
        if way == "read":
            if self._plain_reads is None:
                self._plain_reads = self._service.store.moved_away is None
            is_stale = client.is_readonly and connection.executor.state.reads_stale
            if is_stale or not self._plain_reads:
                return False
            self._add_read(connection, request)
            return True
        if not is_plain and request.size > 1:
            pipeline = self._service.blocked_clients.pipeline(client.database)
            if any(map(pipeline.is_cut_before, run)):
                return False  # blocked clients must be served between these commands
        if self._plain_writes is None:
            self._plain_writes = self._service.takes_plain_writes()
        if self._plain_writes:
            self._add_write(connection, request)
        return self._plain_writes

    def _join_checked(self, connection: Connection, items: Sequence[Item]) -> bool:
        """Admit the items, and add them if they form one request that can't stall the event loop."""
        client = connection.client
        if len(items) > RUN_REQUESTS_MAX or not (self._service.node.is_leader or client.is_served):
            return False
        command = admit(client, items[0])
        if isinstance(command, KVError):
            return False
        request, end = next_request(client, items, 0, command)
        if request is None or end < len(items) or not _is_brief(connection, request):
            return False
        request.source = connection
        if request.way == "wait":
            connection.begin_wait(request)
        elif request.way == "read":
            self._add_read(connection, request)
        elif request.way == "write":
            self._add_write(connection, request)
        else:
            connection.executor.begin_reply(request)
            self._scripts.append(request)
        return True

    def _add_write(self, connection: Connection, request: Request) -> None:
        if request.client.cache is not None:
            connection.executor.begin_reply(request)
        blind = self._is_async and connection.executor.is_blind(request)
        if blind in self._writes:
            self._writes[blind].append(request)
        else:
            self._writes[blind], self._bases[blind] = [request], self._known[0]

    def _add_read(self, connection: Connection, request: Request) -> None:
        """Queue a read, after any blocked clients that are being served from its keys."""
        (_, rights), blocked_clients = self._known, self._service.blocked_clients
        if blocked_clients.is_serving:
            read = partial(self._read, connection, request, rights)
            blocked_clients.when_served(request.parts(), read)
        else:
            self._read(connection, request, rights)

    def _read(self, connection: Connection, request: Request, rights: int) -> None:
        client = request.client
        if client.cache is not None:
            connection.executor.begin_reply(request)
        may_follow = client.is_readonly or client.is_served
        if may_follow not in self._reads:
            self._reads[may_follow], self._rights[may_follow] = [request], rights
            return
        self._reads[may_follow].append(request)
        if self._rights[may_follow] != rights:
            # The ACL changed while this read was waiting.
            self._rights[may_follow] = _SEVERAL

    # ---- Submitting requests ----

    def start(self) -> None:
        """Submit the collected reads, writes and scripts.

        Continues in ``_finish_reads``, ``_finish_writes`` and ``_finish_script``. Requests that
        Raft refuses go back to their clients' threads.
        """
        self._plain_reads = self._plain_writes = None
        if self._leader_changes != self._service.node.driver.leader_changes:
            self._leader_changes = self._service.node.driver.leader_changes
            for blind in [*self._writes]:
                self._gather(self._writes.pop(blind), self._bases.pop(blind), blind)
        for may_follow in self._reads.keys() - self._reads_under_way:
            self._reads_under_way.add(may_follow)
            self._ask(self._reads.pop(may_follow), self._rights.pop(may_follow), may_follow)
        gate = self._service.scripts.gate
        for blind in self._writes.keys() - self._writes_under_way:
            self._writes_under_way.add(blind)
            writes, basis = self._writes.pop(blind), self._bases.pop(blind)
            if rest := writes[RUNS_MAX:]:
                self._writes[blind], self._bases[blind] = rest, basis
            propose = partial(self._propose, writes[:RUNS_MAX], basis, time.monotonic(), blind)
            if not (gate.is_closed and gate.keep(propose)):
                propose()
        while self._scripts:
            scripts, self._scripts = self._scripts[:RUNS_MAX], self._scripts[RUNS_MAX:]
            operations.run_scripts(self._service, scripts, partial(_end_script, time.monotonic()))

    def _ask(self, reads: list[Request], rights: int, may_follow: bool) -> None:
        """Start a read barrier. Continues in ``_finish_reads``."""
        began_s = time.monotonic()

        def end(pending: Pending) -> None:
            self._reads_under_way.discard(may_follow)
            _end_reads(self._service, reads, began_s, pending, rights)

        try:
            self._service.node.read_later(end, may_follow=may_follow)
        except RaftError:
            self._reads_under_way.discard(may_follow)
            _give_back(reads)

    def _propose(self, writes: list[Request], basis: int, began_s: float, blind: bool) -> None:
        """Propose the writes. Continues in ``_finish_writes`` once they are answered."""
        service = self._service

        def end(pending: Pending) -> None:
            self._writes_under_way.discard(blind)
            if isinstance(pending.error, AskAgainError):
                self._propose_again(writes, basis, blind)
            else:
                _end_writes(service, writes, began_s, pending)

        try:
            operations.propose(service, writes, end, blind=blind, basis=basis)
        except RaftError:
            self._writes_under_way.discard(blind)
            _give_back(writes)
            service.node.loop.wake()  # more writes may be queued, and this may be another thread

    def _propose_again(self, writes: list[Request], basis: int, blind: bool) -> None:
        """Requeue writes that waited for a primary, ahead of those that arrived since."""
        waiting = writes + self._writes.pop(blind, [])
        self._gather(waiting, min(basis, self._bases.pop(blind, basis)), blind)
        self._service.node.loop.wake()

    def _gather(self, writes: list[Request], basis: int, blind: bool) -> None:
        """Queue writes for the next proposal, and fail those whose clients have given up."""
        gave_up = [request.client.has_given_up for request in writes]
        if waiting := [each for each, left in zip(writes, gave_up, strict=True) if not left]:
            self._writes[blind], self._bases[blind] = waiting, basis
        for request in itertools.compress(writes, gave_up):
            request.error = NoPrimaryError()
            _answer([request])


def _is_brief(connection: Connection, request: Request) -> bool:
    """Whether the request is quick enough for the event loop. Otherwise the client's thread runs it."""
    client, state = connection.client, connection.executor.state
    if request.calls_count:
        return False
    match request.way:
        case "wait":  # a tracking client may get invalidations while it is blocked
            is_short = len(request.run[0]) <= WAIT_WORDS_MAX
            return is_short and client.language == "resp" and client.cache is None
        case "script":
            return client.language == "resp"
        case "read":
            return not state.reads_stale and all(row.is_brief_read for row, _ in request.asked())
    return not state.clock_for(request)


def _give_back(requests: Sequence[Request]) -> None:
    for request in requests:
        assert request.source is not None
        request.source.take_back(request.sent())


def _answer(requests: Iterable[Request]) -> None:
    for request in requests:
        assert request.source is not None
        if request.is_plain:
            request.source.reply_plain(request)
            continue
        if request.error is not None:
            accounting.refused(request.client, request.refused(), request.error)
        request.source.reply(request.sent(), request.replies())


def _end_writes(
    service: Service, writes: Sequence[Request], began_s: float, pending: Pending
) -> None:
    if isinstance(pending.error, OutdatedError):
        _give_back(writes)
        return
    done = operations.written(writes, pending)
    if len(done) < len(writes):  # writes are briefly stopped
        _give_back([request for request in writes if request not in done])
    accounting.ended(service, done, began_s, pending.last)
    for request in done:
        request.client.last_write_index = pending.last
    if pending.blind:
        for request in done:
            request.client.async_write = pending.last, pending.term
    _answer(done)


def _end_reads(
    service: Service, reads: Sequence[Request], began_s: float, pending: Pending, rights: int
) -> None:
    """Execute and answer the reads after their barrier, or handle the barrier's failure."""
    if pending.error is not None:
        if time.monotonic() - began_s < HOLD_S:
            _give_back(reads)  # their own threads wait for a primary
            return
        for request in reads:
            request.error = from_raft(pending.error)
        _answer(reads)
        return
    now_ms = pending.cluster_ms or service.node.cluster_clock.now_ms()
    why_not = operations.read(
        service, reads, now_ms=now_ms, rights=rights, since=pending, wait_s=STORE_WAIT_S
    )
    if why_not is Unread.RIGHTS:
        _give_back(reads)  # each is admitted again
        return
    # This thread must not block, and a large value may keep the store busy. ``send_results`` hands
    # reads without a result to the client's thread, including those that hit a just-expired key or
    # need a new barrier.
    _answer(reads)
    accounting.ended(service, reads, began_s)


def _end_script(began_s: float, request: Request, outcome: Outcome, last_index: int) -> None:
    """Answer a finished script, or hand it to the client's thread if this node could not run it."""
    if error := operations.ran(request, outcome, last_index):
        request.error = from_raft(error)
        if request.error.definite and not request.client.has_given_up:
            _give_back([request])
            return
    if request.error is None:
        accounting.ended(request.client.service, [request], began_s, last_index)
    _answer([request])
