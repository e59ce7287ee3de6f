"""What many clients ask at once: their writes are proposed together, and their reads share one round.

The thread ``raft-loop`` does all of this, and must not wait. What takes long is left to the clients'
own threads (``kvstore/server/connection.py``).

Reads for all clients whose own threads sleep, on the thread ``raft-loop``.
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
    """Reads for connections, and leaves what they bring to a batch or to their own threads."""

    def __init__(self, service: Service) -> None:
        self._loop = service.node.loop
        self._receiver = Receiver(RECEIVE_BYTES)
        self._batch = Batch(service)
        self._blocked_clients, self._deliveries = service.blocked_clients, service.deliveries
        service.node.call_each_turn(self._turn)

    def register(self, connection: Connection) -> None:
        """Read for this connection until it is woken."""
        self._loop.register(connection.fd, partial(self._read, connection))

    # ---- Thread raft-loop ----

    def _turn(self) -> float | None:
        next_s = self._blocked_clients.turn()  # first: who has waited comes before who asks now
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


# The loop waits no longer than this for the store.
STORE_WAIT_S: Final = 0.05
# Each run has come in one go, and a message to the primary must be able to hold all of a batch.
RUNS_MAX: Final = DATA_BYTES_MAX // RECEIVE_BYTES
_BATCHED: Final = State.BATCHED
_SEVERAL: Final = -1  # in the place of a revision of the users, and none of them


class Batch:
    """Requests of several clients.

    The loop fills it. In each turn it starts what has gathered, unless the last ones are still under
    way: the more are done together, the less each of them costs.
    """

    def __init__(self, service: Service) -> None:
        self._service = service
        self._is_async = service.settings.replication == "async"
        # By whether they are blind, which decides when they are answered.
        self._writes: dict[bool, list[Request]] = {}
        self._bases: dict[bool, int] = {}  # ``users_index`` when the first of these were checked
        # By whether a secondary may answer them too.
        self._reads: dict[bool, list[Request]] = {}
        self._rights: dict[bool, int] = {}  # ``told_users`` when these were checked
        # Those of which some are under way.
        self._writes_under_way: set[bool] = set()
        self._reads_under_way: set[bool] = set()
        self._scripts: list[Request] = []
        # ``users_index`` and ``told_users`` before what comes in now is checked.
        self._known = 0, 0
        self._leader_changes = 0  # that the node had seen when these were looked at last
        # Whether plain ones need no further check. Asked once in a turn; None: not yet in this one.
        self._plain_reads: bool | None = None
        self._plain_writes: bool | None = None

    # ---- What comes in ----

    def join(self, connection: Connection, run: Sequence[list[bytes]]) -> bool:
        """Take ``run``, or the connection's ``items``. False: its own thread has to see to them."""
        machine = self._service.machine
        self._known = machine.users_index, machine.told_users  # before: another thread may apply
        client = connection.client
        # The own thread of one that is ending does them in order.
        may_join = client.queue is None and not (self._service.pause.is_on or client.is_ending)
        if client.cache is not None and client.cache.mode.no_loop:
            may_join = False  # what it writes has to be in entries of its own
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
        """Nearly all requests go this way: they are plain, and nothing is out of the ordinary."""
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
                return False  # those who wait come between these
        if self._plain_writes is None:
            self._plain_writes = self._service.takes_plain_writes()
        if self._plain_writes:
            self._add_write(connection, request)
        return self._plain_writes

    def _join_checked(self, connection: Connection, items: Sequence[Item]) -> bool:
        """Take all items if they are one request that keeps nobody waiting."""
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
        """Let it wait for those who are about to get something that it could see."""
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
            # This one has waited, and users have changed meanwhile.
            self._rights[may_follow] = _SEVERAL

    # ---- What goes out ----

    def start(self) -> None:
        """Propose the writes, and ask for the reads. Requests that are refused go back."""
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
            service.node.loop.wake()  # more may have gathered, and this may be another thread

    def _propose_again(self, writes: list[Request], basis: int, blind: bool) -> None:
        """These had to wait for a primary, and so had those that came after them."""
        waiting = writes + self._writes.pop(blind, [])
        self._gather(waiting, min(basis, self._bases.pop(blind, basis)), blind)
        self._service.node.loop.wake()

    def _gather(self, writes: list[Request], basis: int, blind: bool) -> None:
        """Keep these for the next proposal, but for those of clients that have given up."""
        gave_up = [request.client.has_given_up for request in writes]
        if waiting := [each for each, left in zip(writes, gave_up, strict=True) if not left]:
            self._writes[blind], self._bases[blind] = waiting, basis
        for request in itertools.compress(writes, gave_up):
            request.error = NoPrimaryError()
            _answer([request])


def _is_brief(connection: Connection, request: Request) -> bool:
    """Whether the loop can see to it. Otherwise a thread that may wait does."""
    client, state = connection.client, connection.executor.state
    if request.calls_count:
        return False
    match request.way:
        case "wait":  # whoever keeps what it reads may hear of changes meanwhile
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
    if len(done) < len(writes):  # there are no writes for a moment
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
    """The store may be read for these now, or whoever led does not lead any more."""
    if pending.error is not None:
        if time.monotonic() - began_s < HOLD_S:
            _give_back(reads)  # their own threads wait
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
    # This thread must not take long, and a large value may keep the store busy. ``reply`` leaves what
    # is missing to a thread that may wait. So it does with keys that have expired just now, and with
    # reads that have to begin anew.
    _answer(reads)
    accounting.ended(service, reads, began_s)


def _end_script(began_s: float, request: Request, outcome: Outcome, last_index: int) -> None:
    """The script has ended, or it was not run because this node does not lead."""
    if error := operations.ran(request, outcome, last_index):
        request.error = from_raft(error)
        if request.error.definite and not request.client.has_given_up:
            _give_back([request])
            return
    if request.error is None:
        accounting.ended(request.client.service, [request], began_s, last_index)
    _answer([request])
