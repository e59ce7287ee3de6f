"""Batching across clients: writes share one proposal, and reads share one read barrier.

``ClientReader`` (``kvstore/node/connections/reader.py``) fills the batch and starts it. Both happen on
the event loop (thread ``raft-loop``), so nothing here may block.
"""

import itertools
import math
from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Final

from kvstore.node.connections.connection import RECEIVE_BYTES
from kvstore.node.execution import request_stats
from kvstore.node.execution.admission import Shortcut
from kvstore.node.execution.engine import BatchAttempt, track_reads
from kvstore.node.execution.request import Request
from kvstore.node.execution.request_cost import is_short
from kvstore.node.execution.retrying_runner import final_error
from kvstore.node.execution.timed_out_clients import refuse_if_abandoned
from kvstore.node.service.service import Service
from kvstore.protocol.fast_path import FastPathSets
from raft.core.entries import DATA_BYTES_MAX
from raft.core.errors import AskAgainError
from raft.core.limits import STEP_ITEM_BYTES_MAX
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
    """Requests that can share one proposal or one read barrier, and are waiting to be submitted."""

    __slots__ = ("in_flight_since_s", "requests")

    def __init__(self) -> None:
        self.requests: list[Request] = []
        # When this queue's latest batch was submitted; minus infinity once that batch is done.
        self.in_flight_since_s = -math.inf

    def take_all(self) -> list[Request]:
        taken, self.requests = self.requests, []
        return taken

    def end_flight(self, began_s: float) -> None:
        """Note that the batch that was submitted at ``began_s`` is done.

        This has no effect if a newer batch has been submitted since.
        """
        if self.in_flight_since_s == began_s:
            self.in_flight_since_s = -math.inf


class Batch:
    """Collects requests from many clients and submits them together.

    The event loop calls ``start`` once per iteration to submit them. New requests wait while
    earlier ones are in flight, because a larger batch costs less per request. They wait for at most
    LATE_S.
    """

    def __init__(self, service: Service) -> None:
        self._service = service
        self._is_async = service.settings.replication == "async"
        # Two queues of reads: one for clients that need the primary, and one for clients that any
        # node may serve.
        self._primary_only_reads, self._any_node_reads = _Queue(), _Queue()
        # The writes that are answered after they are applied, and those that are answered earlier,
        # which happens only with asynchronous replication.
        self._writes, self._early_ack_writes = _Queue(), _Queue()
        self._read_queues = self._primary_only_reads, self._any_node_reads
        self._write_queues = self._writes, self._early_ack_writes
        self._scripts: list[Request] = []
        self._fair_queue = service.fair_queue
        # ``FairQueue`` delays expensive requests, so that other clients get their share of the
        # processor. When it lets a request run, the request is put here. Any thread may append.
        self._granted: deque[Request] = deque()
        self.step = Step(service.node.loop, self.start)
        self._leader_changes = 0  # The node's count of leader changes at the last ``start``.
        # A cached decision on whether ordinary reads and writes may skip the usual checks, because
        # none could fail right now. Each call of ``Batch.start`` clears the cache.
        self.shortcut = Shortcut(service)

    # ---- Collecting requests ----

    def add_in_turn(self, request: Request) -> None:
        """Add a request to the batch. An expensive request first waits in the ``FairQueue``.

        That queue gives all clients a fair share of the processor. A blocking command such as BLPOP
        is never batched, so it starts at once.
        """
        if request.kind == "wait":
            BatchAttempt([request], partial(_answer, self._service.clock.now_s())).start()
        elif is_short(request) or self._fair_queue.try_take(
            request.client.flow, request.cost_s, partial(self._on_granted, request)
        ):
            self.add(request)

    def _on_granted(self, request: Request) -> None:
        """Called by ``FairQueue``, on any thread, when a delayed request may run.

        The event loop later picks the request up, in ``_add_granted``.
        """
        self._granted.append(request)
        self.step.schedule()

    def _add_granted(self) -> None:
        while self._granted:
            request = self._granted.popleft()
            is_same_leader = request.client.last_request.leader_changes == self._leader_changes
            if _may_go_on(request, is_same_leader=is_same_leader):
                self.add(request)

    def add(self, request: Request) -> None:
        """Add a read, write or script that does not have to wait in the fair queue."""
        if request.kind == "write":
            self._add_write(request)
        elif request.kind == "script":
            track_reads(request)
            self._scripts.append(request)
        elif self._service.blocked_clients.has_pops_in_flight:
            # A pop has been proposed for a blocked client, but is not applied yet. If it affects
            # this read's keys, the read must wait, or it would see an element that is already
            # taken.
            read = partial(self._resume_read, request)
            self._service.blocked_clients.call_after_pops(request.commands_with_databases(), read)
        else:
            self._add_read(request)

    def _add_write(self, request: Request) -> None:
        if request.client.cache is not None:
            track_reads(request)
        if self._is_async and request.can_ack_before_apply():
            request.ack_before_apply = True
            self._early_ack_writes.requests.append(request)
        else:
            self._writes.requests.append(request)

    def _resume_read(self, request: Request) -> None:
        self._add_read(request)
        self.step.schedule()

    def _add_read(self, request: Request) -> None:
        client = request.client
        if client.cache is not None:
            track_reads(request)
        if client.is_readonly or client.is_served_by_any_node:
            self._any_node_reads.requests.append(request)
        else:
            self._primary_only_reads.requests.append(request)

    # ---- Submitting requests ----

    def start(self) -> None:
        """Submit the queued reads, writes and scripts. ``_answer`` later sends the replies."""
        self.shortcut.expire()
        leader_changes = self._service.node.internal.leader_changes
        if self._leader_changes != leader_changes:
            for queue in self._write_queues:
                _requeue_writes(queue, queue.take_all())
        self._leader_changes = leader_changes
        if self._granted:
            self._add_granted()
        now_s, next_s = self._service.clock.now_s(), math.inf
        for queue in self._read_queues:
            if queue.requests:
                next_s = min(next_s, self._start_reads(queue, now_s))
        for queue in self._write_queues:
            if queue.requests:
                next_s = min(next_s, self._start_writes(queue, now_s))
        while self._scripts:
            count = _fitting_count(self._scripts)
            scripts, self._scripts = self._scripts[:count], self._scripts[count:]
            BatchAttempt(scripts, partial(_answer, now_s)).start()
        if next_s < self.step.timer.when_s:
            self.step.timer.reschedule(next_s)

    def _start_reads(self, queue: _Queue, now_s: float) -> float:
        """Submit the queued reads, unless the previous batch of reads is still in flight.

        A batch that is older than LATE_S no longer delays them. Returns the time at which to try
        again, or infinity if the queue is now empty.
        """
        due_s = queue.in_flight_since_s + LATE_S
        if now_s < due_s:
            return due_s
        queue.in_flight_since_s = now_s
        BatchAttempt(queue.take_all(), partial(self._on_reads_done, queue, now_s)).start()
        return math.inf

    def _start_writes(self, queue: _Queue, now_s: float) -> float:
        """Propose the queued writes, unless they must wait for the previous batch to finish.

        Writes that don't fit into one message to the primary stay queued. Returns the time at which
        to try again, or infinity if the queue is now empty.
        """
        if queue.in_flight_since_s > -math.inf:
            is_distant = self._service.node.network_delay_s >= DISTANT_LATE_S
            due_s = queue.in_flight_since_s + (DISTANT_LATE_S if is_distant else LATE_S)
            if now_s < due_s:
                return due_s
        queue.in_flight_since_s = now_s
        writes = queue.take_all()
        count = _fitting_count(writes)
        if rest := writes[count:]:
            queue.requests += rest
        BatchAttempt(writes[:count], partial(self._on_writes_done, queue, now_s)).start()
        if self._service.blocked_clients.count:
            self._service.blocked_clients.start_early_pops(
                [*request.commands_with_databases()]
                for request in writes[:count]
                if type(request.argvs) is not FastPathSets
                and len(request.argvs) <= EARLY_POP_COMMANDS_MAX
            )
        self._service.pop_acks.share_commit()
        return now_s if rest else math.inf

    def _on_reads_done(
        self, queue: _Queue, began_s: float, reads: Sequence[Request], last_index: int
    ) -> None:
        queue.end_flight(began_s)
        _answer(began_s, reads, last_index)
        if self._primary_only_reads.requests or self._any_node_reads.requests:
            self.step.schedule()

    def _on_writes_done(
        self, queue: _Queue, began_s: float, writes: Sequence[Request], last_index: int
    ) -> None:
        queue.end_flight(began_s)
        if isinstance(writes[0].failure, AskAgainError):
            # Queue these writes again, ahead of any that arrived while they were in flight.
            _requeue_writes(queue, [*writes, *queue.take_all()])
        else:
            _answer(began_s, writes, last_index)
        if self._writes.requests or self._early_ack_writes.requests:
            self.step.schedule()


def _requeue_writes(queue: _Queue, writes: list[Request]) -> None:
    """After a leader change, put back into ``queue`` the writes that should still be executed."""
    for request in writes:
        request.failure = None
        if _may_go_on(request, is_same_leader=False):
            queue.requests.append(request)


def _may_go_on(request: Request, *, is_same_leader: bool) -> bool:
    """Whether the event loop should still execute a request that had to wait.

    If not, the caller has nothing more to do. This function has either answered the request with an
    error, or handed it to the client's thread.
    """
    if refuse_if_abandoned(request):
        _answer(request.client.service.clock.now_s(), [request], 0)
    elif is_same_leader or request.client.is_served_by_any_node:
        return True
    else:
        # There is a new primary, and this client may be served only by the primary. The client's
        # thread will send the redirect.
        _return_to_client_thread(request)
    return False


def _fitting_count(requests: Sequence[Request]) -> int:
    """Return the largest n for which ``requests[:n]`` fit in one message to the primary."""
    if len(requests) <= _ALWAYS_FITTING_COUNT:
        return len(requests)
    # A ``size_bytes`` of 0 means that the request was not measured. Such a request arrived in a
    # single recv, so RECEIVE_BYTES is an upper bound.
    sizes = itertools.accumulate([request.size_bytes or RECEIVE_BYTES for request in requests])
    return bisect_right([*sizes], DATA_BYTES_MAX)


def _return_to_client_thread(request: Request) -> None:
    assert request.reply_target is not None
    request.client.service.fair_queue.end_turn(request.client.flow)
    request.reply_target.retry_on_client_thread(request.sent_commands())


def _answer(began_s: float, requests: Sequence[Request], last_index: int) -> None:
    """Send the replies to requests that have finished, and count them in the statistics.

    A failed request that may be retried is handed to its client's thread instead.
    """
    service, is_read = requests[0].client.service, requests[0].kind == "read"
    answered, done = [], []
    for request in requests:
        if request.client.flow.turn is not None:
            service.fair_queue.end_turn(request.client.flow)
        if request.failure is not None:
            request.error = final_error(request, service.clock.now_s() - began_s)
            if request.error is None:
                _return_to_client_thread(request)
                continue
        answered.append(request)
        if request.error is None:
            done.append(request)
    if not is_read:
        request_stats.record_completion(service, done, began_s, last_index)
    for request in answered:
        assert request.reply_target is not None
        request.reply_target.send_results(request)
    if is_read:
        request_stats.record_completion(service, done, began_s)
