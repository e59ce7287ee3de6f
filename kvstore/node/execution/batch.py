"""``Batch``: starts every attempt at a request for the store, and decides on every retry.

Requests come from the event loop (``add``), or from a client's thread, which then waits
(``submit``). Each passes three stations:

1. The ``FairQueue``, if it is expensive.
2. ``ArrivalOrder``, if it could overtake an earlier request of another connection.
3. The queue of its kind. Queued writes share one proposal, and queued reads one read barrier.

Nothing here may block. Only the event loop (thread ``raft-loop``) touches the queues. An attempt may
end on another thread, which then answers its requests, but leaves any retry to the loop.
"""

import itertools
import math
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

from kvstore.errors import KVError, StaleAdmissionError
from kvstore.node.client_state.client import Client
from kvstore.node.client_state.read_barrier import SharedBarrier
from kvstore.node.execution import request_stats
from kvstore.node.execution.admission import Shortcut
from kvstore.node.execution.engine import Attempt, log_rank_of, track_reads
from kvstore.node.execution.reads import ReadAgainError
from kvstore.node.execution.request import Request
from kvstore.node.execution.request_cost import is_short
from kvstore.node.execution.retries import RetryPolicy, RetryQueue
from kvstore.node.execution.timed_out_clients import refuse_if_abandoned
from kvstore.node.overload.arrival_order import (
    DONE,
    QUEUED,
    RECEIVED,
    STARTED,
    ArrivalOrder,
    Footprint,
    Lane,
    Ticket,
)
from kvstore.node.service.service import Service
from kvstore.protocol.fast_path import FastPathSets
from kvstore.protocol.replies import Argv
from raft.core.entries import DATA_BYTES_MAX
from raft.core.errors import (
    AskAgainError,
    BusyError,
    NoSpaceError,
    OutdatedError,
    RaftError,
    TooLargeError,
)
from raft.core.limits import STEP_BYTES_MAX, STEP_ITEM_BYTES_MAX
from raft.transport.event_loop import Step

# A batch of writes must fit into one message to the primary. This many requests fit even at their
# maximum size, so a smaller batch needs no size check.
_ALWAYS_FITTING_COUNT: Final = DATA_BYTES_MAX // STEP_ITEM_BYTES_MAX
# New requests wait for the previous batch to finish, but for at most LATE_S. Nothing else would
# limit that wait, because a request's timeout starts only when the request is submitted.
#
# Between distant nodes, waiting for the previous batch would cost a write up to one more round
# trip. So if a round trip takes DISTANT_LATE_S or more, writes wait for at most DISTANT_LATE_S.
LATE_S: Final = 0.1
DISTANT_LATE_S: Final = 0.003
# If a write pushes an element that a blocked client waits for, that client's pop is proposed right
# behind the write, so both are committed in one round. Only requests of up to this many commands
# are searched for such pushes.
EARLY_POP_COMMANDS_MAX: Final = 16


class _Queue:
    """Requests that can share one attempt, and are waiting for it."""

    __slots__ = ("in_flight_since_s", "requests", "ticket")

    def __init__(self) -> None:
        self.requests: list[Request] = []
        self.ticket: Ticket | None = None  # The ticket of ``requests``, unless they are reads.
        # When this queue's latest batch was submitted; minus infinity once that batch is done.
        self.in_flight_since_s = -math.inf


class _Flight:
    """The requests that have left a queue together, or one that runs alone."""

    __slots__ = ("began_s", "is_shared", "queue", "ticket", "unfinished")

    def __init__(
        self, queue: _Queue | None, ticket: Ticket | None, requests: list[Request], began_s: float
    ) -> None:
        self.queue, self.ticket, self.began_s = queue, ticket, began_s
        self.unfinished = set(requests)  # Several threads may remove requests at once.
        self.is_shared = len(requests) > 1


class Batch:
    """Collects requests from many clients, and executes them together.

    The event loop calls ``start`` once per iteration. New requests wait while earlier ones are in
    flight, because a larger batch costs less per request. They wait for at most LATE_S.
    """

    def __init__(self, service: Service) -> None:
        self._service, self._clock = service, service.clock
        self._is_async = service.settings.replication == "async"
        # Two queues of reads: one for clients that need the primary, and one for clients that any
        # node may serve.
        self._primary_only_reads, self._any_node_reads = _Queue(), _Queue()
        # The writes that are answered after they are applied, and those that are answered earlier,
        # which happens only with asynchronous replication. Subscriptions are among the former.
        self._writes, self._early_ack_writes = _Queue(), _Queue()
        self._read_queues = self._primary_only_reads, self._any_node_reads
        self._write_queues = self._writes, self._early_ack_writes
        self._scripts = _Queue()
        self._fair_queue = service.fair_queue
        self._inbox: deque[Callable[[], None]] = deque()  # Any thread may append.
        self.step = Step(service.node.loop, self.start)
        self._order = ArrivalOrder(service.clock, self.step)
        self._retries = RetryQueue(service.node)
        self._leader_changes = 0  # The node's count of leader changes at the last ``start``.
        # A cached decision on whether ordinary reads and writes may skip the usual checks, because
        # none could fail right now. Each call of ``Batch.start`` clears the cache.
        self.shortcut = Shortcut(service)

    # ---- Any thread ----

    def submit(self, request: Request) -> None:
        """Execute a request for a client's thread, which has already waited for its turn."""
        self._call_on_loop(self._add_in_order, request)

    def call_in_order(self, argv: Argv, proceed: Callable[[], None]) -> None:
        """Call ``proceed`` once the earlier requests that a local command must see are done."""
        self._call_on_loop(self._wait_in_order, argv, proceed)

    def _wait_in_order(self, argv: Argv, proceed: Callable[[], None]) -> None:
        if (ticket := self._order.enter(None, "read", [argv])) is None:
            proceed()
        else:
            self._order.wait(ticket, proceed)

    def cancel_reservation(self, client: Client) -> None:
        """Give up any ticket that ``reserve`` has kept, because no request will take it soon."""
        if (ticket := client.ticket) is not None and ticket.stage is RECEIVED:
            self._order.advance(ticket, DONE)

    def _call_on_loop(self, call: Callable[..., None], *args: object) -> None:
        self._inbox.append(partial(call, *args))
        self.step.schedule()

    # ---- Collecting requests ----

    def reserve(self, client: Client, commands: Sequence[Argv]) -> None:
        """Keep the ticket of commands that have arrived, but can't become a request yet."""
        client.ticket = self._order.reserve(client.ticket, commands)

    def add_in_turn(self, request: Request) -> bool:
        """Like ``add``, but an expensive request first waits in the ``FairQueue``.

        Returns False if it has to. It then loses its ticket in the order of arrival.
        """
        if not (request.kind == "wait" or is_short(request)):
            changes = request.client.last_request.leader_changes
            granted = partial(self._call_on_loop, self._add_granted, request, changes)
            if not self._fair_queue.try_take(request.client.flow, request.cost_s, granted):
                self.cancel_reservation(request.client)
                return False
        self.add(request)
        return True

    def _add_granted(self, request: Request, leader_changes: int) -> None:
        if self._prepare_after_wait(request, is_same_leader=leader_changes == self._leader_changes):
            self.add(request)

    def add(self, request: Request) -> None:
        """Execute a request that the event loop has built."""
        if request.client.cache is not None and request.kind != "wait":
            track_reads(request)
        self._add_in_order(request)

    def _add_in_order(self, request: Request) -> None:
        order, client = self._order, request.client
        # The first test is a shortcut for the common case that nothing could be overtaken.
        is_shared_write = request.kind == "write" and not request.runs_alone
        if (order.write_blockers if is_shared_write else order.tickets) and not request.is_local:
            ticket = order.enter(client.ticket, _lane_of(request), request.argvs)
            if ticket is not None:
                client.ticket = request.ticket = ticket
                changes = client.last_request.leader_changes
                order.wait(ticket, partial(self._leave_order, request, ticket, changes))
                return
        self._enqueue(request)

    def _leave_order(self, request: Request, ticket: Ticket, leader_changes: int) -> None:
        is_same_leader = leader_changes == self._leader_changes
        if is_same_leader or self._prepare_after_wait(request, is_same_leader=False):
            self._enqueue(request)
        stage = QUEUED if ticket.lane in ("write", "script") else STARTED
        self._order.advance(ticket, DONE if ticket.lane == "wait" else stage)

    def _enqueue(self, request: Request) -> None:
        client, kind = request.client, request.kind
        if kind == "read":
            if self._service.blocked_clients.has_pops_in_flight and not request.is_local:
                # A pop has been proposed for a blocked client, but is not applied yet. If it
                # affects this read's keys, the read must wait, or it would see a taken element.
                read = partial(self._resume_read, request)
                self._service.blocked_clients.call_after_pops(
                    request.commands_with_databases(), read
                )
            else:
                self._enqueue_read(request)
            return
        client.shared_barrier = None
        request.ack_before_apply = self._is_async and request.can_ack_before_apply()
        if request.runs_alone or kind == "wait":
            self._start_alone(request)
            return
        if kind == "script":
            queue = self._scripts
        else:
            queue = self._early_ack_writes if request.ack_before_apply else self._writes
        if (ticket := queue.ticket) is None:
            ticket = queue.ticket = self._order.open_batch(_lane_of(request))
        ticket.unscanned.append(request.argvs)
        queue.requests.append(request)

    def _resume_read(self, request: Request) -> None:
        self._enqueue_read(request)
        self.step.schedule()

    def _enqueue_read(self, request: Request) -> None:
        client = request.client
        if request.has_successor or client.shared_barrier is not None:
            now_s, shared = self._clock.now_s(), client.shared_barrier
            if shared is None or not shared.is_usable(now_s):
                shared = client.shared_barrier = SharedBarrier()
            request.barrier = shared
            request.runs_alone |= shared.passed is not None
        if request.runs_alone:
            self._start_alone(request)
        elif client.is_readonly or client.is_served_by_any_node:
            self._any_node_reads.requests.append(request)
        else:
            self._primary_only_reads.requests.append(request)

    def _prepare_after_wait(self, request: Request, *, is_same_leader: bool) -> bool:
        """Prepare a request that had to wait for its attempt. Return False if it was refused."""
        if refuse_if_abandoned(request):
            self._answer(self._clock.now_s(), [request], 0)
            return False
        # If only the primary may serve this client, the attempt must check this node's role.
        request.runs_alone |= not (is_same_leader or request.client.is_served_by_any_node)
        return True

    # ---- Starting attempts ----

    def start(self) -> None:
        """Start the queued reads, writes and scripts. Each attempt ends in ``_on_attempt_done``."""
        self.shortcut.expire()
        leader_changes = self._service.node.internal.leader_changes
        if self._leader_changes != leader_changes:
            self._leader_changes = leader_changes
            for queue in self._write_queues:
                self._requeue_writes(queue, [])
        while self._inbox:
            self._inbox.popleft()()
        next_s = self._order.release() if self._order.waiting else math.inf
        now_s = self._clock.now_s()
        for queue in self._read_queues:
            if queue.requests:
                next_s = min(next_s, self._start_reads(queue, now_s))
        for queue in self._write_queues:
            if queue.requests:
                next_s = min(next_s, self._start_writes(queue, now_s))
        if self._scripts.requests:
            scripts, on_done = self._begin_flight(self._scripts, now_s)
            for group in _split_by_size(scripts):
                Attempt(group, on_done).start()
        if next_s < self.step.timer.when_s:
            self.step.timer.reschedule(next_s)

    def _begin_flight(
        self, queue: _Queue, now_s: float
    ) -> tuple[list[Request], Callable[[Sequence[Request], int], None]]:
        """Empty a queue. Return its requests, and the callback for their attempts."""
        requests, ticket = queue.requests, queue.ticket
        queue.requests, queue.ticket, queue.in_flight_since_s = [], None, now_s
        if ticket is not None:
            self._order.advance(ticket, STARTED)
            if self._order.write_blockers:
                for own in filter(None, (each.ticket for each in requests)):
                    self._order.advance(own, STARTED)
        return requests, partial(self._on_attempt_done, _Flight(queue, ticket, requests, now_s))

    def _start_alone(self, request: Request) -> None:
        ticket = None
        if request.kind not in ("read", "wait") and not request.is_local:
            ticket = self._order.open_batch(_lane_of(request))
            ticket.stage, ticket.unscanned = STARTED, [request.argvs]
        flight = _Flight(None, ticket, [request], self._clock.now_s())
        Attempt([request], partial(self._on_attempt_done, flight)).start()

    def _start_reads(self, queue: _Queue, now_s: float) -> float:
        """Start the queued reads, unless the previous batch of reads is still in flight.

        A batch that is older than LATE_S no longer delays them. Returns the time at which to try
        again, or infinity if the queue is now empty.
        """
        due_s = queue.in_flight_since_s + LATE_S
        if now_s < due_s:
            return due_s
        Attempt(*self._begin_flight(queue, now_s)).start()
        return math.inf

    def _start_writes(self, queue: _Queue, now_s: float) -> float:
        """Like ``_start_reads``, for a queue of writes."""
        if queue.in_flight_since_s > -math.inf:
            is_distant = self._service.node.network_delay_s >= DISTANT_LATE_S
            due_s = queue.in_flight_since_s + (DISTANT_LATE_S if is_distant else LATE_S)
            if now_s < due_s:
                return due_s
        writes, on_done = self._begin_flight(queue, now_s)
        for group in _split_into_proposals(writes) if len(writes) > 1 else (writes,):
            Attempt(group, on_done).start()
        if self._service.blocked_clients.count:
            self._service.blocked_clients.start_early_pops(
                [*request.commands_with_databases()]
                for request in writes
                if type(request.argvs) is not FastPathSets
                and request.kind == "write"
                and len(request.argvs) <= EARLY_POP_COMMANDS_MAX
            )
        self._service.pop_acks.share_commit()
        return math.inf

    # ---- After an attempt, on any thread ----

    def _on_attempt_done(
        self, flight: _Flight, requests: Sequence[Request], last_index: int
    ) -> None:
        """Answer the requests that have finished, and hand the failed ones to ``_retry``."""
        flight.unfinished.difference_update(requests)
        if not flight.unfinished:
            if flight.ticket is not None:
                self._order.advance(flight.ticket, DONE)
            if (queue := flight.queue) is not None:
                if queue.in_flight_since_s == flight.began_s:  # No newer batch has begun.
                    queue.in_flight_since_s = -math.inf
                if queue.requests:
                    self.step.schedule()
        finished = [each for each in requests if each.failure is None]
        if len(finished) < len(requests):
            failed = [each for each in requests if each.failure is not None]
            self._call_on_loop(self._retry, flight, failed)
        if finished:
            self._answer(flight.began_s, finished, last_index)

    def _answer(self, began_s: float, requests: Sequence[Request], last_index: int) -> None:
        """Send the replies to requests of one kind, and count them in the statistics.

        A thread that has submitted a request ends its turn and counts it by itself.
        """
        service, is_read, done = self._service, requests[0].kind == "read", []
        for request in requests:
            if request.ticket is not None:
                self._order.advance(request.ticket, DONE)
            if request.run_on_thread is None:
                if request.client.flow.turn is not None:
                    self._fair_queue.end_turn(request.client.flow)
                if (
                    request.error is None
                    and request.kind != "subscribe"
                    and not request.needs_new_admission
                ):
                    done.append(request)
        if not is_read:
            request_stats.record_completion(service, done, began_s, last_index)
        for request in requests:
            request.reply_target.send_results(request)
        if is_read:
            request_stats.record_completion(service, done, began_s)

    # ---- Retries ----

    def _retry(self, flight: _Flight, requests: list[Request]) -> None:
        """Give each request of a failed attempt another attempt, or its final error."""
        queue, is_redirected = flight.queue, isinstance(requests[0].failure, AskAgainError)
        if is_redirected and queue in self._write_queues:
            assert queue is not None
            self._requeue_writes(queue, requests)
            return
        for request in requests:
            failure, request.failure = request.failure, None
            request.client.shared_barrier = request.barrier = None
            if isinstance(failure, ReadAgainError):
                request.runs_alone |= request.has_expired_key
                self._enqueue(request)
            elif isinstance(failure, StaleAdmissionError | OutdatedError):
                # A user or a pause has changed. The commands go back to their client's thread
                # unexecuted, which checks them again and waits for the end of any pause.
                request.needs_new_admission = True
                self._answer(flight.began_s, [request], 0)
            elif isinstance(failure, KVError):
                self._fail(request, failure)
            else:
                assert failure is not None
                self._retry_after_raft_error(flight, request, failure)

    def _retry_after_raft_error(self, flight: _Flight, request: Request, error: RaftError) -> None:
        policy = request.retry_policy = request.retry_policy or RetryPolicy(request.client)
        # After the first failure, the primary that is known may be a new one.
        is_due = policy.held_until_s == math.inf and self._service.node.has_leader
        # The next attempt checks this node's role, if only the primary may serve the client.
        request.runs_alone |= not request.client.is_served_by_any_node
        refusal = policy.judge(error, flight.began_s)
        if refusal is None and (is_due or isinstance(error, AskAgainError)):
            self._enqueue(request)
        elif refusal is None:
            self._retries.hold(policy.held_until_s, partial(self._end_hold, request, policy, error))
        elif flight.is_shared and isinstance(error, BusyError | NoSpaceError | TooLargeError):
            # The other requests may have caused the refusal. For example, a full disk still takes a
            # deletion, but not a proposal that also adds data.
            request.runs_alone = True
            self._enqueue(request)
        else:
            self._fail(request, refusal)

    def _end_hold(self, request: Request, policy: RetryPolicy, error: RaftError) -> None:
        if not self._service.node.has_leader or self._service.node.internal.is_stopping:
            self._fail(request, policy.give_up(error))
        elif self._prepare_after_wait(request, is_same_leader=True):
            self._enqueue(request)
            self.step.schedule()

    def _requeue_writes(self, queue: _Queue, failed: list[Request]) -> None:
        """After a leader change, queue the writes anew, with ``failed`` ahead of the others."""
        writes, queue.requests = [*failed, *queue.requests], []
        for request in writes:
            request.failure = None
            if self._prepare_after_wait(request, is_same_leader=False):
                self._enqueue(request)
        if not queue.requests and queue.ticket is not None:
            self._order.advance(queue.ticket, DONE)
            queue.ticket = None

    def _fail(self, request: Request, error: KVError) -> None:
        if request.has_expired_key:
            # The first command has found an expired key, and the log could not confirm that. The
            # later commands can still run.
            request.set_results([(error, 0)])
        else:
            request.error = error
        self._answer(self._clock.now_s(), [request], 0)


def _lane_of(request: Request) -> Lane:
    if request.kind in ("read", "wait", "script"):
        return request.kind
    return "alone" if request.runs_alone else "write"


def _split_into_proposals(writes: list[Request]) -> Iterator[list[Request]]:
    """Split a batch where one proposal could not keep the order of its requests.

    Subscriptions need entries of their own. And within a proposal, plain SETs come first.
    """
    for _, same_kind in itertools.groupby(writes, lambda each: each.kind):
        group = [*same_kind]
        ranks = [*map(log_rank_of, group)]
        if ranks == sorted(ranks):
            yield from _split_by_size(group)
            continue
        begin, movable = 0, Footprint()  # ``movable`` has the commands that SETs would pass.
        for at, (request, rank) in enumerate(zip(group, ranks, strict=True)):
            is_set = type(request.argvs) is FastPathSets
            if is_set and Footprint(request.argvs).affects(movable):
                yield from _split_by_size(group[begin:at])
                begin, movable = at, Footprint()
            if rank:
                movable.add(request.argvs)
        yield from _split_by_size(group[begin:])


def _split_by_size(requests: list[Request]) -> Iterator[list[Request]]:
    """Yield the requests in groups that each fit into one message to the primary."""
    while len(requests) > _ALWAYS_FITTING_COUNT:
        # A ``size_bytes`` of 0 means that the request was not measured. Such a request arrived in a
        # single recv, so STEP_BYTES_MAX is an upper bound.
        sizes = itertools.accumulate([each.size_bytes or STEP_BYTES_MAX for each in requests])
        count = bisect_right([*sizes], DATA_BYTES_MAX)
        yield requests[:count]
        requests = requests[count:]
    if requests:
        yield requests
