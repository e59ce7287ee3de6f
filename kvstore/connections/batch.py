"""Batching across clients: writes share one proposal, and reads share one read barrier.

``ClientReader`` (``kvstore/connections/reader.py``) fills the batch and starts it. Both run on the event
loop (thread ``raft-loop``) and must not block. Slow work goes to the clients' own threads
(``kvstore/connections/connection.py``).
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Final

from kvstore.connections.connection import RECEIVE_BYTES
from kvstore.execution import request_stats
from kvstore.execution.admission import Shortcut
from kvstore.execution.engine import BatchAttempt, track_reads
from kvstore.execution.request import Request
from kvstore.execution.request_cost import is_short
from kvstore.execution.retrying_runner import final_error
from kvstore.execution.timed_out_clients import refuse_if_abandoned
from kvstore.protocol.fast_path import FastPathSets
from kvstore.service.service import Service
from raft.core.entries import DATA_BYTES_MAX
from raft.core.errors import AskAgainError
from raft.core.limits import STEP_ITEM_BYTES_MAX
from raft.transport.event_loop import Step

# A whole batch must fit in one message to the primary. A request without a size came from one recv.
_ALWAYS_FITTING_COUNT: Final = DATA_BYTES_MAX // STEP_ITEM_BYTES_MAX
# A batch waits this long for the one in flight, so that a request's deadline counts from about its
# arrival. If the network alone takes longer than the second time, it waits only that.
LATE_S: Final = 0.1
DISTANT_LATE_S: Final = 0.003
# A longer request is not examined for a push that blocked clients wait for.
EARLY_POP_COMMANDS_MAX: Final = 16


class Batch:
    """Collects requests from many clients and submits them together.

    The event loop fills it, and starts it once per iteration unless the previous requests are still
    in flight. Larger batches cost less per request. If those are late, the next ones follow them.
    """

    def __init__(self, service: Service) -> None:
        self._service = service
        self._is_async = service.settings.replication == "async"
        # Keyed by ``ack_before_apply``, which decides when they are answered.
        self._writes: dict[bool, list[Request]] = {}
        # Keyed by whether a secondary may answer them.
        self._reads: dict[bool, list[Request]] = {}
        # For the keys of ``_writes`` and ``_reads`` with a batch in flight: when the last one began.
        self._writes_in_flight: dict[bool, float] = {}
        self._reads_in_flight: dict[bool, float] = {}
        self._scripts: list[Request] = []
        self._fair_queue = service.fair_queue
        # The requests that have waited for their turn, and now have it. Any thread may append.
        self._granted: deque[Request] = deque()
        self.step = Step(service.node.loop, self.start)
        self._leader_changes = 0  # the node's count at the last ``start``
        self.shortcut = Shortcut(service)  # Its cached answers last until the batch starts.

    # ---- Collecting requests ----

    def add_in_turn(self, request: Request) -> None:
        """Add a request now if it is short, and otherwise when the fair queue gives it a turn.

        The turn ends just before the request is answered. A blocking command shares nothing with
        other requests, so it starts at once.
        """
        if request.kind == "wait":
            BatchAttempt([request], partial(_answer, self._service.clock.now_s())).start()
        elif is_short(request) or self._fair_queue.try_take(
            request.client.flow, request.cost_s, partial(self._on_granted, request)
        ):
            self.add(request)

    def _on_granted(self, request: Request) -> None:
        """Continues in ``_add_granted``. Any thread."""
        self._granted.append(request)
        self.step.schedule()

    def _add_granted(self) -> None:
        while self._granted:
            request = self._granted.popleft()
            is_same_leader = request.client.last_request.leader_changes == self._leader_changes
            if _may_go_on(request, is_same_leader=is_same_leader):
                self.add(request)

    def add(self, request: Request) -> None:
        """Add a read, write or script that needs no turn, or has got its turn."""
        if request.kind == "read":
            self._add_read(request)
        elif request.kind == "write":
            self._add_write(request)
        else:
            track_reads(request)
            self._scripts.append(request)

    def _add_write(self, request: Request) -> None:
        if request.client.cache is not None:
            track_reads(request)
        request.ack_before_apply = self._is_async and request.can_ack_before_apply()
        self._writes.setdefault(request.ack_before_apply, []).append(request)

    def _add_read(self, request: Request) -> None:
        """Queue a read, after any blocked clients that are being served from its keys."""
        blocked_clients = self._service.blocked_clients
        if blocked_clients.has_pops_in_flight:
            read = partial(self._resume_read, request)
            blocked_clients.call_after_pops(request.commands_with_databases(), read)
        else:
            self._queue_read(request)

    def _resume_read(self, request: Request) -> None:
        self._queue_read(request)
        self.step.schedule()

    def _queue_read(self, request: Request) -> None:
        client = request.client
        if client.cache is not None:
            track_reads(request)
        forward_to_leader = client.is_readonly or client.is_served_by_any_node
        self._reads.setdefault(forward_to_leader, []).append(request)

    # ---- Submitting requests ----

    def start(self) -> None:
        """Submit the collected reads, writes and scripts.

        Continues in ``_answer``.
        """
        self.shortcut.expire()
        leader_changes = self._service.node.internal.leader_changes
        if self._leader_changes != leader_changes:
            for ack_before_apply in [*self._writes]:
                self._requeue_writes(self._writes.pop(ack_before_apply))
        self._leader_changes = leader_changes
        if self._granted:
            self._add_granted()
        now_s, next_s = self._service.clock.now_s(), math.inf
        for forward_to_leader in [*self._reads]:
            next_s = min(next_s, self._start_reads(forward_to_leader, now_s))
        for ack_before_apply in [*self._writes]:
            next_s = min(next_s, self._start_writes(ack_before_apply, now_s))
        while self._scripts:
            count = _fitting_count(self._scripts)
            scripts, self._scripts = self._scripts[:count], self._scripts[count:]
            BatchAttempt(scripts, partial(_answer, now_s)).start()
        if next_s < self.step.timer.when_s:
            self.step.timer.reschedule(next_s)

    def _start_reads(self, forward_to_leader: bool, now_s: float) -> float:
        """Submit these reads, unless they must wait. Returns until when they do, or infinity."""
        due_s = self._reads_in_flight.get(forward_to_leader, -math.inf) + LATE_S
        if now_s < due_s:
            return due_s
        self._reads_in_flight[forward_to_leader] = now_s
        on_done = partial(self._on_reads_done, forward_to_leader, now_s)
        BatchAttempt(self._reads.pop(forward_to_leader), on_done).start()
        return math.inf

    def _start_writes(self, ack_before_apply: bool, now_s: float) -> float:
        """Propose these writes, unless they must wait. Returns until when some do, or infinity."""
        if (began_s := self._writes_in_flight.get(ack_before_apply)) is not None:
            is_distant = self._service.node.network_delay_s >= DISTANT_LATE_S
            due_s = began_s + (DISTANT_LATE_S if is_distant else LATE_S)
            if now_s < due_s:
                return due_s
        self._writes_in_flight[ack_before_apply] = now_s
        writes = self._writes.pop(ack_before_apply)
        count = _fitting_count(writes)
        if rest := writes[count:]:
            self._writes[ack_before_apply] = rest
        BatchAttempt(writes[:count], partial(self._on_writes_done, ack_before_apply, now_s)).start()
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
        self, forward_to_leader: bool, began_s: float, reads: Sequence[Request], last_index: int
    ) -> None:
        _end_flight(self._reads_in_flight, forward_to_leader, began_s)
        _answer(began_s, reads, last_index)
        if self._reads:
            self.step.schedule()

    def _on_writes_done(
        self, ack_before_apply: bool, began_s: float, writes: Sequence[Request], last_index: int
    ) -> None:
        _end_flight(self._writes_in_flight, ack_before_apply, began_s)
        if isinstance(writes[0].failure, AskAgainError):  # ahead of those that arrived since
            self._requeue_writes([*writes, *self._writes.pop(ack_before_apply, [])])
        else:
            _answer(began_s, writes, last_index)
        if self._writes:
            self.step.schedule()

    def _requeue_writes(self, writes: list[Request]) -> None:
        """Queue writes for a new primary, and fail those whose clients have given up."""
        for request in writes:
            request.failure = None
            if _may_go_on(request, is_same_leader=False):
                self._writes.setdefault(request.ack_before_apply, []).append(request)


def _may_go_on(request: Request, *, is_same_leader: bool) -> bool:
    """Whether a request that has waited stays in the batch. If not, it has been dealt with."""
    if refuse_if_abandoned(request):
        _answer(request.client.service.clock.now_s(), [request], 0)
    elif is_same_leader or request.client.is_served_by_any_node:
        return True
    else:
        _return_to_client_thread(request)  # it must be redirected, not forwarded
    return False


def _end_flight(in_flight: dict[bool, float], key: bool, began_s: float) -> None:
    """Let the next batch start, unless a later one than that of ``began_s`` is in flight."""
    if in_flight.get(key) == began_s:
        in_flight.pop(key, None)


def _fitting_count(requests: Sequence[Request]) -> int:
    """Return how many of the first requests fit in one message to the primary."""
    if len(requests) <= _ALWAYS_FITTING_COUNT:
        return len(requests)
    sizes = itertools.accumulate([request.size_bytes or RECEIVE_BYTES for request in requests])
    return bisect_right([*sizes], DATA_BYTES_MAX)


def _return_to_client_thread(request: Request) -> None:
    assert request.reply_target is not None
    request.client.service.fair_queue.end_turn(request.client.flow)
    request.reply_target.retry_on_client_thread(request.sent_commands())


def _answer(began_s: float, requests: Sequence[Request], last_index: int) -> None:
    """Answer the requests of an attempt, or hand those that may be retried to their threads."""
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
