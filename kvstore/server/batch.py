"""Batching across clients: writes share one proposal, and reads share one read barrier.

``ClientReader`` (``kvstore/server/reader.py``) fills the batch and starts it. Both run on the event
loop (thread ``raft-loop``) and must not block. Slow work goes to the clients' own threads
(``kvstore/server/connection.py``).
"""

from __future__ import annotations

import itertools
import math
import time
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, Final

from kvstore.commands.dispatch import simple_request_kind
from kvstore.commands.registry import SPECS_BY_NAME
from kvstore.errors import KVError, NoPrimaryError, from_raft
from kvstore.protocol.fast_path import FAST_PATH_TYPES, FastPathSets
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import Argv
from kvstore.scripts.script_request import Outcome
from kvstore.server import request_stats, store_operations
from kvstore.server.admission import admit
from kvstore.server.connection import (
    LOOP_REQUEST_BYTES_MAX,
    RECEIVE_BYTES,
    Connection,
    ConnectionState,
)
from kvstore.server.pipeline import REQUEST_COMMANDS_MAX, next_request
from kvstore.server.request import Request
from kvstore.server.retrying_runner import BLOCKING_ARGS_MAX, PRIMARY_WAIT_S
from kvstore.server.store_operations import ReadRetryReason
from kvstore.service.client import Client
from kvstore.service.service import Service
from kvstore.state.transactions import queued_command_size_bound
from raft.core.entries import DATA_BYTES_MAX
from raft.core.errors import AskAgainError, OutdatedError, RaftError
from raft.requests.pending import PendingRequest

# A whole batch must fit in one message to the primary. A request on the fast path came from one recv.
_ALWAYS_FITTING_COUNT: Final = DATA_BYTES_MAX // LOOP_REQUEST_BYTES_MAX
# A batch waits this long for the one in flight, so that a request's deadline counts from about its
# arrival. If the network alone takes longer than the second time, it waits only that.
LATE_S: Final = 0.1
DISTANT_LATE_S: Final = 0.003
_BATCHED: Final = ConnectionState.BATCHED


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
        self._leader_changes = 0  # the node's count at the last ``start``
        # Whether the fast path is open. Computed once per iteration; None until then.
        self._fast_reads_allowed: bool | None = None
        self._fast_writes_allowed: bool | None = None

    # ---- Collecting requests ----

    def try_add(self, connection: Connection, commands: Sequence[list[bytes]]) -> bool:
        """Add ``commands``, or else the first request of the connection's ``items``.

        If it returns False, ``commands`` have joined the ``items``.
        """
        client = connection.client
        client.refresh_user()
        # A closing client's last requests run in order on its own thread.
        may_join = not (self._service.pause.is_active or client.is_draining)
        if client.cache is not None and client.cache.mode.no_loop:
            may_join = False  # NOLOOP needs the client's writes in entries of their own
        if may_join and client.queue is None and self._try_add_fast_path(connection, commands):
            connection.state = _BATCHED
            return True
        connection.items += commands
        return may_join and self._try_add_admitted(connection)

    def _try_add_fast_path(self, connection: Connection, commands: Sequence[Argv]) -> bool:
        """Add simple commands of an unrestricted client without full admission. Most requests go here."""
        client = connection.client
        is_fast_path = type(commands) in FAST_PATH_TYPES
        kind: Any = commands.kind if is_fast_path else simple_request_kind(commands)  # type: ignore[attr-defined]
        if not (kind and client.is_unrestricted):
            return False
        if client.database and type(commands) is FastPathSets:
            commands = [*commands]
        request = Request(client, commands, kind, connection)
        if request.size > REQUEST_COMMANDS_MAX:
            return False
        if kind == "read":
            if self._fast_reads_allowed is None:
                self._fast_reads_allowed = self._service.store.migrated_error is None
            is_stale = client.is_readonly and connection.executor.runner.allows_stale_reads
            if is_stale or not self._fast_reads_allowed:
                return False
            self._add_read(connection, request)
            return True
        if not is_fast_path and request.size > 1:
            pipeline = self._service.blocked_clients.pipeline_splitter(client.database)
            if any(map(pipeline.must_split_before, commands)):
                return False  # blocked clients must be served between these commands
        if self._fast_writes_allowed is None:
            self._fast_writes_allowed = self._service.allows_fast_path_writes()
        if self._fast_writes_allowed:
            self._add_write(connection, request)
        return self._fast_writes_allowed

    def _try_add_admitted(self, connection: Connection) -> bool:
        """Admit the items' first request, and add it unless it could stall the event loop."""
        client, items = connection.client, connection.items
        if not 0 < len(items) <= REQUEST_COMMANDS_MAX or not (
            self._service.node.is_leader or client.is_served_by_any_node
        ):
            return False
        if not _may_begin_request(client, items):
            return False
        first = items[0]
        spec = admit(client, first)
        if isinstance(spec, KVError) or isinstance(first, KVError):
            return False
        if client.queue is None:
            request, end = next_request(client, items, 0, spec)
        elif client.queue.size_bytes <= LOOP_REQUEST_BYTES_MAX:
            request, end = connection.executor.exec_request(first), 1
        else:
            return False
        # The client's thread reads a long pipeline in larger pieces, and makes fewer requests of it.
        if request is None or (end < len(items) and connection.has_partial_request):
            return False
        if not _can_run_on_loop(connection, request):
            return False
        request.reply_target = connection
        connection.items, connection.state = items[end:], _BATCHED
        if request.kind == "wait":
            connection.start_blocking(request)
        elif request.kind == "read":
            self._add_read(connection, request)
        elif request.kind == "write":
            self._add_write(connection, request)
        else:
            connection.executor.track_reads(request)
            self._scripts.append(request)
        return True

    def _add_write(self, connection: Connection, request: Request) -> None:
        if request.client.cache is not None:
            connection.executor.track_reads(request)
        ack_before_apply = self._is_async and connection.executor.can_ack_before_apply(request)
        self._writes.setdefault(ack_before_apply, []).append(request)

    def _add_read(self, connection: Connection, request: Request) -> None:
        """Queue a read, after any blocked clients that are being served from its keys."""
        blocked_clients = self._service.blocked_clients
        if blocked_clients.has_pops_in_flight:
            read = partial(self._queue_read, connection, request)
            blocked_clients.call_after_pops(request.commands_with_databases(), read)
        else:
            self._queue_read(connection, request)

    def _queue_read(self, connection: Connection, request: Request) -> None:
        client = request.client
        if client.cache is not None:
            connection.executor.track_reads(request)
        forward_to_leader = client.is_readonly or client.is_served_by_any_node
        self._reads.setdefault(forward_to_leader, []).append(request)

    # ---- Submitting requests ----

    @property
    def has_writes_in_flight(self) -> bool:
        """Whether a proposal of this batch is not answered yet."""
        return bool(self._writes_in_flight)

    def start(self) -> float | None:
        """Submit the collected reads, writes and scripts. Returns the seconds until more are due.

        Continues in ``_finish_reads``, ``_finish_writes`` and ``_finish_script``. Requests that
        Raft refuses go back to their clients' threads.
        """
        self._fast_reads_allowed = self._fast_writes_allowed = None
        if self._leader_changes != self._service.node.driver.leader_changes:
            self._leader_changes = self._service.node.driver.leader_changes
            for ack_before_apply in [*self._writes]:
                self._requeue_writes(self._writes.pop(ack_before_apply), ack_before_apply)
        now_s = time.monotonic()
        for forward_to_leader in [*self._reads]:
            if now_s < self._reads_in_flight.get(forward_to_leader, -math.inf) + LATE_S:
                continue
            self._reads_in_flight[forward_to_leader] = now_s
            self._start_reads(self._reads.pop(forward_to_leader), forward_to_leader, now_s)
        gate, late_s = self._service.scripts.gate, LATE_S
        for ack_before_apply in [*self._writes]:
            if (began_s := self._writes_in_flight.get(ack_before_apply)) is not None:
                late_s = DISTANT_LATE_S if self._is_distant else LATE_S
                if now_s < began_s + late_s:
                    continue
            self._writes_in_flight[ack_before_apply] = now_s
            writes = self._writes.pop(ack_before_apply)
            count = _fitting_count(writes)
            if rest := writes[count:]:
                self._writes[ack_before_apply] = rest
            propose = partial(self._propose_writes, writes[:count], now_s, ack_before_apply)
            # Continues in ``_propose_writes``: now, or from ``WriteGate.open`` if it is deferred.
            if not (gate.is_closed and gate.defer_if_closed(propose)):
                propose()
            self._service.blocked_clients.start_early_pops(
                (request.database, request.argvs[0])
                for request in writes[:count]
                if type(request.argvs) is not FastPathSets and len(request.argvs) == 1
            )
        while self._scripts:
            count = _fitting_count(self._scripts)
            scripts, self._scripts = self._scripts[:count], self._scripts[count:]
            store_operations.submit_scripts(self._service, scripts, partial(_finish_script, now_s))
        return late_s if self._writes or self._reads else None

    @property
    def _is_distant(self) -> bool:
        return self._service.node.network_delay_s >= DISTANT_LATE_S

    def _start_reads(self, reads: list[Request], forward_to_leader: bool, began_s: float) -> None:
        """Start a read barrier. Continues in ``_finish_reads``."""

        def end(pending: PendingRequest) -> None:
            _end_flight(self._reads_in_flight, forward_to_leader, began_s)
            _finish_reads(self._service, reads, began_s, pending)

        try:
            self._service.node.read_later(end, forward_to_leader=forward_to_leader)
        except RaftError:
            _end_flight(self._reads_in_flight, forward_to_leader, began_s)
            _return_to_client_threads(reads)

    def _propose_writes(
        self, writes: list[Request], began_s: float, ack_before_apply: bool
    ) -> None:
        """Propose the writes. Continues in ``_finish_writes`` once they are answered."""
        service = self._service

        def end(pending: PendingRequest) -> None:
            _end_flight(self._writes_in_flight, ack_before_apply, began_s)
            if isinstance(pending.error, AskAgainError):
                self._retry_writes(writes, ack_before_apply)
            else:
                _finish_writes(service, writes, began_s, pending)

        try:
            store_operations.propose_writes(service, writes, end, ack_before_apply=ack_before_apply)
        except RaftError:
            _end_flight(self._writes_in_flight, ack_before_apply, began_s)
            _return_to_client_threads(writes)
            service.node.loop.wake()  # more writes may be queued, and this may be another thread

    def _retry_writes(self, writes: list[Request], ack_before_apply: bool) -> None:
        """Requeue writes that waited for a primary, ahead of those that arrived since."""
        waiting = writes + self._writes.pop(ack_before_apply, [])
        self._requeue_writes(waiting, ack_before_apply)
        self._service.node.loop.wake()

    def _requeue_writes(self, writes: list[Request], ack_before_apply: bool) -> None:
        """Queue writes for the next proposal, and fail those whose clients have given up."""
        # The proposal may be forwarded now. A client that only the primary serves must be redirected.
        _return_to_client_threads(
            [each for each in writes if not each.client.is_served_by_any_node]
        )
        writes = [each for each in writes if each.client.is_served_by_any_node]
        gave_up = [request.client.disconnected_while_waiting for request in writes]
        if waiting := [each for each, left in zip(writes, gave_up, strict=True) if not left]:
            self._writes[ack_before_apply] = waiting
        for request in itertools.compress(writes, gave_up):
            request.error = NoPrimaryError()
            _send_replies([request])


def _end_flight(in_flight: dict[bool, float], key: bool, began_s: float) -> None:
    """Let the next batch start, unless a later one than that of ``began_s`` is in flight."""
    if in_flight.get(key) == began_s:
        in_flight.pop(key, None)


def _may_begin_request(client: Client, items: Sequence[ParsedRequest]) -> bool:
    """Whether the first item may be, or begin, a request for the store. Spares others a second admission."""
    first = items[0]
    spec = None if isinstance(first, KVError) else SPECS_BY_NAME.get(first[0].upper())
    if spec is None or client.queue is not None:
        return spec is not None and spec.name == "EXEC"
    return "on_loop" not in spec.flags or (spec.name == "MULTI" and len(items) > 2)


def _fitting_count(requests: Sequence[Request]) -> int:
    """Return how many of the first requests fit in one message to the primary."""
    if len(requests) <= _ALWAYS_FITTING_COUNT:
        return len(requests)
    sizes = itertools.accumulate([request.size_bytes or RECEIVE_BYTES for request in requests])
    return bisect_right([*sizes], DATA_BYTES_MAX)


def _can_run_on_loop(connection: Connection, request: Request) -> bool:
    """Whether the request is quick enough for the event loop. Otherwise the client's thread runs it."""
    client, state = connection.client, connection.executor.runner
    if request.calls_count:
        return False
    if request.kind in ("write", "script"):
        request.size_bytes = sum(map(queued_command_size_bound, request.argvs))
        if request.watched:
            request.size_bytes += client.watched.size_bytes
        if request.size_bytes > LOOP_REQUEST_BYTES_MAX:
            return False
    match request.kind:
        case "wait":  # a tracking client may get invalidations while it is blocked
            is_short = len(request.argvs[0]) <= BLOCKING_ARGS_MAX
            return is_short and client.language == "resp" and client.cache is None
        case "script":
            return client.language == "resp"
        case "read":
            return not state.allows_stale_reads and all(
                spec.is_brief_read or spec.name == "WATCH"
                for spec, _ in request.commands_with_specs()
            )
    return not state.clock_entry_for(request)


def _return_to_client_threads(requests: Sequence[Request]) -> None:
    for request in requests:
        assert request.reply_target is not None
        request.reply_target.retry_on_client_thread(request.sent_commands())


def _send_replies(requests: Iterable[Request]) -> None:
    for request in requests:
        assert request.reply_target is not None
        if request.is_fast_path:
            request.reply_target.send_fast_path_results(request)
            continue
        if request.error is not None:
            request_stats.record_rejection(request.client, request.failed_commands(), request.error)
        request.reply_target.send_results(request.sent_commands(), request.replies())


def _finish_writes(
    service: Service, writes: Sequence[Request], began_s: float, pending: PendingRequest
) -> None:
    if isinstance(pending.error, OutdatedError):
        _return_to_client_threads(writes)
        return
    done = store_operations.assign_write_results(writes, pending)
    if len(done) < len(writes):  # the others are admitted again
        _return_to_client_threads([request for request in writes if request not in done])
    request_stats.record_completion(service, done, began_s, pending.last_index)
    for request in done:
        request.client.record_proposal(pending)
    _send_replies(done)


def _finish_reads(
    service: Service, reads: Sequence[Request], began_s: float, pending: PendingRequest
) -> None:
    """Execute and answer the reads after their barrier, or handle the barrier's failure."""
    if pending.error is not None:
        if time.monotonic() - began_s < PRIMARY_WAIT_S:
            _return_to_client_threads(reads)  # their own threads wait for a primary
            return
        for request in reads:
            request.error = from_raft(pending.error)
        _send_replies(reads)
        return
    now_ms = pending.cluster_ms or service.node.cluster_clock.now_ms()
    retry_reason = store_operations.execute_reads(
        service, reads, now_ms=now_ms, barrier=pending, is_on_loop=True
    )
    if retry_reason is ReadRetryReason.STALE_ADMISSION:
        _return_to_client_threads(reads)  # each is admitted again
        return
    # This thread must not block, and a large value may keep the store busy. ``send_results`` hands
    # reads without a result to the client's thread, including those that hit a just-expired key or
    # need a new barrier.
    _send_replies(reads)
    request_stats.record_completion(service, reads, began_s)


def _finish_script(began_s: float, request: Request, outcome: Outcome, last_index: int) -> None:
    """Answer a finished script, or hand it to the client's thread if this node could not run it."""
    if error := store_operations.assign_script_replies(request, outcome, last_index):
        request.error = from_raft(error)
        if request.error.definite and not request.client.disconnected_while_waiting:
            _return_to_client_threads([request])
            return
    if request.error is None:
        request_stats.record_completion(request.client.service, [request], began_s, last_index)
    _send_replies([request])
