"""Executes the requests for the store: ``Attempt`` runs them, and ``finish`` cleans up.

An ``Attempt`` is one try at executing some requests. It hands them to the Raft log, a read barrier,
the script worker or the queues of blocked clients, and turns the outcome into results. It never
waits, but continues in callbacks.

``batch.py`` starts all attempts on the event loop, most of them for many clients at once. An attempt
for one request hands its slow steps to the thread that waits for it, if there is one: the encoding
of a large write, and the execution of a read.
"""

import operator
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, cast

from kvstore.errors import ForbiddenError, KVError, StaleAdmissionError
from kvstore.node.client_state.client import Client
from kvstore.node.execution.admission import admit
from kvstore.node.execution.reads import execute_reads
from kvstore.node.execution.request import PopAck, Request, Transaction, Watch
from kvstore.node.execution.subscriptions import SubscriptionChange
from kvstore.node.feeds.blocking.blocked_client import BlockedClient
from kvstore.node.feeds.tracking.tracking_table import ClientCache
from kvstore.node.persistence.state_machine import needs_new_admission, write_results
from kvstore.node.scripts.script_request import Outcome, ScriptRequest, StepFailedError
from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.fast_path import FastPathGets, FastPathSets
from kvstore.protocol.replies import OK, Argv, without_traceback
from kvstore.store.commands import registry
from kvstore.store.commands.dispatch import parse_command
from kvstore.store.state.entry_payload import Write
from kvstore.store.state.internal_entries import due_clock_entry
from kvstore.store.state.store import Result
from kvstore.version import NOLOOP_SCRIPTS_LEVEL
from raft.core.errors import RaftError
from raft.requests.pending import PendingRequest

_size_of: Final = operator.attrgetter("size")
_acl_revision_of: Final = operator.attrgetter("acl_revision")


class Attempt:
    """One try at executing a group of requests of the same kind, such as writes or reads.

    Writes share one Raft proposal, and reads share one read barrier.
    """

    __slots__ = ("_on_done", "_requests", "_service")

    def __init__(
        self, requests: list[Request], on_done: Callable[[Sequence[Request], int], None]
    ) -> None:
        """Prepare to execute the requests, without starting yet.

        ``on_done(some, index)`` is called for each request once it has its results or a ``failure``.
        ``index`` is that of the last log entry written for it.
        """
        self._requests, self._on_done = requests, on_done
        self._service = requests[0].client.service

    def start(self) -> None:
        first = self._requests[0]
        match first.kind:
            case "write":
                gate = self._service.scripts.gate
                if first.runs_alone:
                    self._run_slow_step(self._pass_gate)
                elif not (gate.is_closed and gate.defer_if_closed(self._on_gate_opened)):
                    # ``Batch`` has removed the requests of clients that must be redirected.
                    self._propose(must_check_role=False)
            case "read":
                self._request_barrier()
            case "script":
                self._run_slow_step(self._run_scripts)
            case "subscribe":
                self._run_slow_step(self._change_subscriptions)
            case _:
                self._block(*self._requests)

    def _run_slow_step(self, step: Callable[[], None]) -> None:
        first = self._requests[0]
        if first.runs_alone and first.run_on_thread is not None:
            first.run_on_thread(step)
        else:
            step()

    def _fail(self, error: RaftError | KVError) -> None:
        for request in self._requests:
            request.failure = without_traceback(error)
        self._on_done(self._requests, 0)

    # ---- Writes ----

    def _pass_gate(self) -> None:
        """Propose the writes, unless they must wait for a running Lua script."""
        if not self._service.scripts.gate.defer_if_closed(self._on_gate_opened):
            self._propose(must_check_role=True)

    def _on_gate_opened(self) -> None:
        self._run_slow_step(partial(self._propose, must_check_role=True))

    def _propose(self, *, must_check_role: bool) -> None:
        """Propose the writes. Continues in ``_on_applied``.

        A secondary normally forwards writes to the primary. But some clients must be redirected
        instead, such as those that use the plain-text protocol rather than RESP. If
        ``must_check_role`` is true and a request is from such a client, the writes fail unless this
        node is the primary.
        """
        requests, node = self._requests, self._service.node
        first = requests[0]
        sets, tagged_sets, writes = _sort_into_log_order(requests)
        # The store refuses an entry if the user that it names has changed since ``acl_revision``.
        # A shared entry names none, so a change to any user makes the store refuse it.
        acl_revision: int | None = min(map(_acl_revision_of, requests))
        only_in_term, user = 0, b""
        try:
            if must_check_role and not all(r.client.is_served_by_any_node for r in requests):
                # This node may lose its leadership right after ``check_leading``, so make the
                # proposal valid only in the current term.
                only_in_term = node.term
                node.check_leading()
            if first.runs_alone:
                user = first.client.user_name
                # A client must be able to confirm a popped element even during CLIENT PAUSE, when
                # the store refuses each entry that has an ``acl_revision``.
                acl_revision = None if type(first) is PopAck else acl_revision
                if clock := clock_entry_for(first):
                    # Proposing the write will raise the same error, and report it.
                    with suppress(RaftError):
                        node.propose_later(clock, lambda _: None)
            self._service.proposer.propose_later(
                writes,
                self._on_applied,
                sets=sets,
                tagged_sets=tagged_sets,
                ack_before_apply=first.ack_before_apply,
                acl_revision=acl_revision,
                user=user,
                only_in_term=only_in_term,
            )
        except RaftError as error:
            self._fail(error)

    def _on_applied(self, pending: PendingRequest) -> None:
        """Give the requests their results or failure, once their Raft proposal has ended."""
        if pending.error is not None:
            self._fail(pending.error)
            return
        self._distribute_results(pending)
        first = self._requests[0]
        if first.runs_alone and (cache := first.client.cache) is not None:
            own = range(pending.last_index - len(pending.commands) + 1, pending.last_index + 1)
            self._service.feeds.tracking.skip_own_writes(cache, own)
        self._on_done(self._requests, pending.last_index)

    def _distribute_results(self, pending: PendingRequest) -> None:
        """Split the results of one Raft proposal among the requests that it contained."""
        results = write_results(pending, sum(map(_size_of, self._requests)))
        are_sets = results[0][0] is OK and results.count(results[0]) == len(results)
        begin = 0
        for request in self._requests:
            found = results[begin : begin + request.size]
            begin += request.size
            if are_sets and type(request.argvs) is FastPathSets:
                request.results, request.is_fast_path = found, True
            elif needs_new_admission(found):
                request.failure = StaleAdmissionError()
                continue
            else:
                request.set_results(found)
            request.client.record_proposal(pending)

    def _change_subscriptions(self) -> None:
        for change in cast("list[SubscriptionChange]", self._requests):
            change.start(self._on_done)
        self._service.feeds.subscribers.proposals.propose_unsent()

    # ---- Reads ----

    def _request_barrier(self) -> None:
        first, node = self._requests[0], self._service.node
        client = first.client
        passed = first.barrier.passed if first.barrier else None
        if first.is_local or passed is not None:
            self._on_barrier(passed)
            return
        try:
            node.read_later(
                self._on_barrier,
                forward_to_leader=client.is_readonly or client.is_served_by_any_node,
                needs_timestamp=first.has_expired_key,
            )
        except RaftError as error:
            self._fail(error)

    def _on_barrier(self, barrier: PendingRequest | None) -> None:
        if barrier is not None and barrier.error is not None:
            self._fail(barrier.error)
        elif (run_on_thread := self._requests[0].run_on_thread) is not None:
            run_on_thread(partial(self._read, barrier, is_on_loop=False))
        else:
            self._read(barrier, is_on_loop=True)

    def _read(self, barrier: PendingRequest | None, *, is_on_loop: bool) -> None:
        if error := execute_reads(self._requests, barrier, is_on_loop=is_on_loop):
            self._fail(error)
        else:
            self._on_done(self._requests, 0)

    # ---- Scripts, which run here or on the primary ----

    def _run_scripts(self) -> None:
        self._service.run_scripts([*map(self._to_script_request, self._requests)])

    def _to_script_request(self, request: Request) -> ScriptRequest:
        client, on_done = request.client, partial(self._on_script_done, request)
        on_written = None
        # Redis hides a script's writes from its NOLOOP client, except in the mode BCAST. Here the
        # log index tells whose writes they are, so the script can't share its entry.
        cache, level = client.cache, self._service.store.cluster_level.level
        if (
            cache
            and cache.mode.no_loop
            and not cache.mode.broadcasts
            and level >= NOLOOP_SCRIPTS_LEVEL
        ):
            on_written = partial(self._skip_script_writes, cache)
        return ScriptRequest(
            request.enveloped_commands(),
            client.user,
            client.protocol,
            request.watched,
            on_done,
            client.socket.address,
            client.name,
            steps=request.steps,
            touches=client.touches_keys,
            runs_alone=on_written is not None,
            on_written=on_written,
            began_s=client.service.clock.now_s(),
        )

    def _skip_script_writes(self, cache: ClientCache, index: int) -> None:
        self._service.feeds.tracking.skip_own_writes(cache, range(index, index + 1))

    def _on_script_done(self, request: Request, outcome: Outcome, last_index: int) -> None:
        request.client.record_write(last_index)
        if isinstance(outcome, RaftError):
            request.failure = outcome
        elif isinstance(outcome, StepFailedError):
            request.fail_step(outcome.step, outcome.error)
        elif isinstance(outcome, KVError):
            request.fail_scripts(outcome)
        else:
            request.set_script_replies(outcome)
        self._on_done([request], last_index)

    # ---- Blocking commands ----

    def _block(self, request: Request) -> None:
        """Start a command that blocks if no element is available. Continues in ``_on_unblocked``."""
        client, (argv,) = request.client, request.argvs
        if not (client.is_served_by_any_node or request.is_local):
            try:
                self._service.node.check_leading()
            except RaftError as error:
                self._fail(error)
                return

        def refusal() -> KVError | None:
            client.refresh_user()
            found = admit(client, parse_command(argv))
            if isinstance(found, ForbiddenError):
                client.service.access.record_denial(client, found)
            return found if isinstance(found, KVError) else None

        callbacks = refusal, partial(track_reads, request), self._on_unblocked
        client.blocked = BlockedClient(
            argv,
            request.database,
            *callbacks,
            client.cache,
            *request.tags,
            user=client.user_name,
            began_s=client.service.clock.now_s(),
            is_silent=client.socket.is_silent,
            # A client with a session never half-closes.
            may_half_close=client.may_half_close and not request.tags,
        )
        client.socket.start_probing(client.service.settings.dead_peer_timeout_s)
        client.update_blocked_index()
        client.feed_monitors([argv])
        request.was_monitored = True
        self._service.blocked_clients.block(client.blocked)
        request.reply_target.watch_disconnect()

    def _on_unblocked(self, result: Result | None, last_index: int) -> None:
        (request,) = self._requests
        client, blocked = request.client, request.client.blocked
        assert blocked is not None
        client.finish_blocking()
        pops = client.unacked_pops
        if blocked.is_served_after_eof and not client.disconnected_while_waiting:
            pops.check_for_eof()
        elif pops.requeue_if_disconnected(blocked.delivery):
            result = None
        if result is None:
            client.close_after_reply()  # The client has left, so execute nothing more.
        else:
            # For the statistics, a blocking command that never had to wait is an ordinary read or
            # write.
            if not blocked.wait_entries:
                request.kind = "read" if blocked.is_reading else "write"
            client.record_write(last_index)
            client.delivery = blocked.delivery
            request.set_results([result])
        self._on_done(self._requests, last_index)


def log_rank_of(request: Request) -> int:
    """Return the number of the request's group in ``_sort_into_log_order``, counted from 0."""
    return 2 if type(request.argvs) is not FastPathSets else 1 if request.tags else 0


def _sort_into_log_order(
    requests: list[Request],
) -> tuple[list[FastPathSets], list[tuple[BatchTag, FastPathSets]], list[Write]]:
    """Split the writes into three groups, and sort ``requests`` in place into the same order.

    1. Pipelines of plain SETs.
    2. Pipelines of plain SETs that carry a ``BatchTag``, the id by which a retry is recognized.
    3. All other writes.

    The groups enter the log in this order, so their results come back in this order too.
    """
    sets: list[FastPathSets] = []
    tagged_sets: list[tuple[BatchTag, FastPathSets]] = []
    writes: list[Write] = []
    set_requests, tagged_requests, other_requests = [], [], []
    for request in requests:
        if type(request.argvs) is not FastPathSets:
            writes += request.log_commands()
            other_requests.append(request)
        elif request.tags and (tag := request.tags[0]):
            tagged_sets.append((tag, request.argvs))
            tagged_requests.append(request)
        else:
            sets.append(request.argvs)
            set_requests.append(request)
    requests[:] = set_requests + tagged_requests + other_requests
    return sets, tagged_sets, writes


def requeue_unsent(client: Client) -> None:
    """If a blocking pop's reply could not be sent in full, put its element back into the key."""
    if client.delivery is not None:
        client.service.pop_acks.requeue(client.delivery)
        client.delivery = None


def finish(client: Client, *, is_idle: bool = True) -> None:
    """Clean up after a client's replies have been sent, or have failed to be sent.

    A client reserves part of ``--max-memory`` for its requests, and normally releases it here. If
    more of its pipeline follows, pass ``is_idle=False`` to keep that reservation.
    """
    if client.cache is not None:
        client.service.feeds.tracking.stop_holding_invalidations(client.cache)
    if client.delivery is not None:
        client.unacked_pops.on_sent(client.delivery)
        client.delivery = None
    if is_idle and (budget := client.service.request_budget).was_limited:
        budget.on_idle(client, keeps=client.queue is not None)


def clock_entry_for(request: Request) -> list[bytes]:
    """Return a log entry to propose before this request, or an empty list if none is needed.

    Commands such as EXPIREAT give a Unix time, but keys expire by the cluster's own clock. The
    entry records the offset between the two clocks.
    """
    if not any(map(registry.has_absolute_expiry, request.argvs)):
        return []
    return due_clock_entry(request.client.service.node, request.client.service.store)


def track_reads(request: Request) -> None:
    """For client-side caching, register the keys that this request is about to read."""
    cache = request.client.cache
    if cache is None:
        return
    is_read = request.kind != "write" and type(request) is not Watch
    reads: Sequence[Argv] = request.argvs if is_read else ()
    # A transaction, or a request from a failover client (``tags``), can mix reads and writes. Track
    # all of its reads, even under OPTIN or OPTOUT: an extra invalidation is harmless.
    if isinstance(request, Transaction) or request.tags:
        reads = [argv for argv in request.argvs if "write" not in registry.lookup(argv).flags]
    elif cache.mode.opts_in:
        reads = reads[:1] if cache.has_caching_override else ()
    elif cache.mode.opts_out and cache.has_caching_override:
        reads = reads[1:]
    cache.has_caching_override = False
    keys: Iterable[bytes] = ()
    if isinstance(reads, FastPathGets):
        keys = reads.keys
    elif not cache.mode.broadcasts:
        keys = (key for argv in reads for key in registry.keys_of(registry.lookup(argv), argv))
    request.client.service.feeds.tracking.begin_reply(cache, keys)
