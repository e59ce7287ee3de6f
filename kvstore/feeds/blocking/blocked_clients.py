"""Serves clients in blocking commands such as BLPOP, BLMOVE and XREAD.

Only a client's own node knows that it is blocked. When a key gets an element, the node proposes an
ordinary pop on behalf of the longest-waiting client. If another node was faster, the client keeps
its queue position. So the log and the other nodes know nothing of blocking, and a failover unblocks
nobody.

Rule 1: a client blocks only after this node has checked its keys under the store lock and found
nothing. From then on the store reports every change to those keys
(``kvstore/data/engine/dirty_rows.py``), so no element is missed.
Rule 2: ready keys are checked between entries, not within them: after the whole command,
transaction or script that pushed. The pops are proposed before that write is answered, all at once
for clients that feed each other. So the next write comes after them.
Rule 3: before the first check, the node catches up with everything written before the request
arrived. So a client times out only if there was nothing for it. A primary has every write if it
still leads. It queues the client at once, and confirms its leadership only if no element comes
soon: a pop goes through the log, which confirms it too.
Rule 4: if this node proposes a push to a key that clients wait on, their pops follow it at once,
as *early pops*, and share its commit. The push must end its request, and nothing before it may
touch such a key. An early pop is a guess. If it finds nothing or fails, the
client keeps its position, and rule 2 serves it.

All of this runs on the event loop (``raft-loop``). Other threads only queue callbacks in
``_inbox``.
"""

from __future__ import annotations

import heapq
import itertools
import math
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property, partial
from typing import Final, Protocol
from weakref import ref

from kvstore.commands.blocking_conditions import (
    WaitTargets,
    ms_until_claimable,
    wait_targets,
    would_block,
)
from kvstore.commands.registry import keys_of, lookup, wait_ms
from kvstore.data.engine.keyspace import Keyspace
from kvstore.data.engine.local_key_state import LocalKeyState
from kvstore.errors import KVError, StaleAdmissionError, from_raft
from kvstore.feeds.blocking.pop_acks import Delivery, OnOutcome, PopAcks
from kvstore.feeds.blocking.wait_queues import PipelineSplitter, WaitQueues, clients_to_serve
from kvstore.feeds.tracking.tracker import Tracker
from kvstore.feeds.tracking.tracking_table import ClientCache
from kvstore.protocol.batch_tag import IS_BLOCKING, BatchTag
from kvstore.protocol.replies import NULL_ARRAY, Argv, LazyReply
from kvstore.state.entry_payload import IN_DATABASE, Write, with_batch_tag
from kvstore.state.local.apply_observers import AppliedChanges, ApplyObserver
from kvstore.state.state_machine import (
    STALE_ATTEMPTS_MAX,
    StoreMachine,
    needs_new_admission,
    write_results,
)
from kvstore.state.store import Result
from raft.core.errors import (
    AskAgainError,
    NotLeaderError,
    OutcomeUnknownError,
    OutdatedError,
    RaftError,
)
from raft.node import RaftNode
from raft.requests.pending import PendingRequest

STORE_WAIT_S: Final = 0.05  # the longest that the event loop waits for the store lock
CHECK_BATCH_MAX: Final = 500  # clients checked per hold of the store lock
ANSWERS_MAX: Final = 200  # clients answered in one step
RETRY_S: Final = 0.05  # the delay before retrying after a failure
CONFIRM_DELAY_S: Final = 0.05  # the longest that a primary puts off the read barrier of rule 3
POLL_TIMEOUT_S_MAX: Final = 3600.0  # as epoll can't wait for more than 24 days
_CROSS_DATABASE: Final = frozenset(("COPY", "MOVE"))  # they may write to another database
_HEAP_SLACK: Final = 1000
# Errors after which a retry may succeed immediately.
TRANSIENT_ERRORS: Final = (AskAgainError, OutcomeUnknownError, OutdatedError)

_SharedReads = dict[tuple[int, tuple[bytes, ...]], Result]  # by database and arguments


class PauseState(Protocol):
    """The part of ``ClientPause`` that this module needs."""

    @property
    def pauses_writes(self) -> bool: ...

    @property
    def pauses_all(self) -> bool: ...


class BlockedClient:
    """A blocking command in progress. Its fields belong to ``raft-loop``."""

    def __init__(
        self,
        argv: Argv,
        database: int,
        check: Callable[[], KVError | None],
        on_read: Callable[[], None],
        on_done: Callable[[Result | None, int], None],
        cache: ClientCache | None,
        batch_tag: BatchTag | None = None,
        *,
        user: bytes = b"",
        began_s: float,
    ) -> None:
        """``check`` returns an error if the client may no longer run the command.

        ``on_read`` is called before a reader (XREAD) gets its data. ``on_done`` is called once,
        with the result (None if the client is gone) and the log index that produced it. ``cache``
        is the client's tracking state, if any.
        """
        self.argv = argv
        self.database = database
        self.batch_tag = batch_tag and batch_tag._replace(flags=batch_tag.flags | IS_BLOCKING)
        self.user = user
        self.check = check
        self.stale_pops_count = 0  # refused because its user had changed, or a pause had begun
        self.on_read = on_read
        self.on_done = on_done
        # Set only for NOLOOP, when it must not get invalidations for its own writes.
        self.cache = cache if cache is not None and cache.mode.no_loop else None
        duration_ms = wait_ms(argv)
        self.deadline_s = began_s + duration_ms / 1000 if duration_ms else None
        self.is_reading = "read" in lookup(argv).flags
        self.is_caught_up = False  # the node has everything written before the command arrived
        self.wait_entries: WaitTargets = {}  # its entries in the wait queues
        self.has_request_in_flight = False  # a pop or a read barrier
        self.is_pop_early = False  # of the pop in flight: see rule 4
        self.delivery: Delivery | None = None  # of the element that it may get
        self.is_cancelled = False  # it finishes with ``last_result`` once nothing is in flight
        self.last_result: Result | None = None
        self.has_ended = False


class InFlightPops:
    """Pops proposed for blocked clients that are not applied yet."""

    def __init__(self, pops: Iterable[tuple[BlockedClient, Argv]]) -> None:
        self._pops = [(client.database, request) for client, request in pops]
        # Callbacks that start the reads waiting for these pops.
        self.deferred_reads: list[Callable[[], None]] = []

    @cached_property
    def _keys(self) -> set[tuple[int, bytes]]:
        return {(number, key) for number, argv in self._pops for key in keys_of(lookup(argv), argv)}

    def conflicts_with(self, reads: Iterable[tuple[int, Argv]]) -> bool:
        """Whether any of these (database, argv) reads could see the effect of the pops."""
        for database, argv in reads:
            try:
                spec = lookup(argv)
                keys = keys_of(spec, argv)
            except KVError:  # a transaction
                return True
            if "script" in spec.flags:
                return True  # it may use keys that it does not declare
            if not keys or any((database, key) in self._keys for key in keys):
                return True  # a keyless command such as DBSIZE sees all keys
        return False


_EMPTY_QUEUES: Final = WaitQueues[BlockedClient]({})


class _QueuesByDatabase(dict[int, WaitQueues[BlockedClient]]):
    """The wait queues of each database, whose keys the store knows as awaited."""

    def __init__(self, local: LocalKeyState) -> None:
        self._local = local

    def __missing__(self, number: int) -> WaitQueues[BlockedClient]:
        queues = self[number] = WaitQueues(self._local.awaited[number])
        return queues


class BlockedClients(ApplyObserver):
    """Manages this node's blocked clients."""

    def __init__(
        self,
        node: RaftNode,
        machine: StoreMachine,
        *,
        propose: Callable[[Sequence[Write], Callable[[PendingRequest], None], int, bytes], None],
        defer_if_closed: Callable[[Callable[[], None]], bool],
        pop_acks: PopAcks,
        forward_to_leader: Callable[[], bool],
        pause: PauseState,
        tracking: Tracker,
    ) -> None:
        """``propose`` takes the writes, a completion callback, their ACL revision and their user.

        ``defer_if_closed`` is the ``WriteGate``'s. ``forward_to_leader`` reports whether this node
        serves clients as a secondary.
        """
        self._clock = node.clock
        self._node = node
        self._machine = machine
        self._propose = propose
        self._defer_if_closed = defer_if_closed
        self._pop_acks = pop_acks
        self._forward_to_leader = forward_to_leader
        self._pause = pause
        self._tracking = tracking
        self._inbox: deque[Callable[[], None]] = deque()  # for the next iteration, from any thread
        self.count = 0  # unfinished blocking commands
        self._queues = _QueuesByDatabase(machine.local)
        # The (database, key) pairs that have changed since the last check.
        self._ready_keys = machine.local.ready_keys
        # When to recheck a stream, because a pending entry will then be idle long enough for a
        # CLAIM.
        self._claim_timers: dict[tuple[int, bytes], float] = {}
        self._next_claim_s = math.inf  # no timer is earlier
        # Clients whose keys have yet to be checked.
        self._unchecked: list[BlockedClient] = []
        self._retry_at_s = 0.0
        # The ``on_done`` calls of clients that have left the queues. They are still in ``count``.
        self._answers: deque[Callable[[], None]] = deque()
        # Queued clients whose read barrier is put off, and when it is due: see rule 3.
        self._unconfirmed: dict[BlockedClient, None] = {}
        self._confirm_at_s = math.inf
        # The counter breaks ties, as clients are not comparable. Most clients finish early, so the
        # references are weak: the heap must not keep their results alive.
        self._deadlines: list[tuple[float, int, ref[BlockedClient]]] = []
        self._numbers = itertools.count()
        # In log order. Read without the lock, so reads cost nothing while no pop is in flight.
        self._in_flight: list[InFlightPops] = []
        self._done: list[InFlightPops] = []  # those of ``_in_flight`` whose outcome is known
        # Guards ``_in_flight`` and each item's deferred reads.
        self._in_flight_lock = threading.Lock()
        machine.add_observer(self)

    # ---- Any thread ----

    def on_applied(self, changes: AppliedChanges) -> None:
        """Serve the clients whose keys have changed, before the writes are answered: see rule 2."""
        if changes.is_snapshot:
            self._inbox.append(self._mark_all_keys_ready)
        if self._ready_keys or changes.is_snapshot:
            self._node.call_soon(self.before_sleep)

    def block(self, client: BlockedClient) -> None:
        """Start a blocking command. Continues in ``before_sleep`` on raft-loop."""
        self._call_on_loop(partial(self._register, client))

    def unblock(self, client: BlockedClient, result: Result | None = None) -> None:
        """End a client's wait with ``result``. If a pop is in flight, it gets that element instead."""
        self._call_on_loop(partial(self._cancel, client, result))

    def pipeline_splitter(self, database: int) -> PipelineSplitter:
        """Return a splitter for one client's pipeline."""
        return PipelineSplitter(self._queues.get(database, _EMPTY_QUEUES))

    @property
    def has_pops_in_flight(self) -> bool:
        """Whether any pop for a blocked client is in flight. Usually none is."""
        return bool(self._in_flight)

    def call_after_pops(self, reads: Iterable[tuple[int, Argv]], begin: Callable[[], None]) -> None:
        """Call ``begin`` once the in-flight pops that these (database, argv) reads could see are applied.

        Without such pops it is called immediately, otherwise on ``raft-loop``.
        """
        if self._in_flight:
            reads = [*reads]
            # Wait twice, as one client may leave an element for the next. More rounds could starve
            # the read.
            self._defer_behind_pops(reads, partial(self._defer_behind_pops, reads, begin))
        else:
            begin()

    def _defer_behind_pops(
        self, reads: Sequence[tuple[int, Argv]], begin: Callable[[], None]
    ) -> None:
        with self._in_flight_lock:
            for in_flight in reversed(self._in_flight):
                if in_flight.conflicts_with(reads):
                    in_flight.deferred_reads.append(begin)
                    return
        begin()

    def _call_on_loop(self, callback: Callable[[], None]) -> None:
        self._inbox.append(callback)
        self._node.loop.schedule_iteration()

    # ---- Thread raft-loop ----

    def before_sleep(self) -> float | None:
        """Serve blocked clients, once per loop iteration. Returns the seconds until the next timer,
        if any.
        """
        if not (self.count or self._inbox):
            return None
        while self._inbox:
            self._inbox.popleft()()
        next_s = self._process_clients()
        self._answer_finished()
        self._release_deferred_reads()
        return next_s

    def start_early_pops(self, requests: Iterable[Sequence[tuple[int, Argv]]]) -> None:
        """Propose pops for the elements that these requests push last: see rule 4.

        Each is a list of (database, argv). Call it just after proposing them.
        """
        if not self.count or self._ready_keys:  # elements that are there already come first
            return
        found: list[tuple[BlockedClient, Argv]] = []
        for *earlier, (database, argv) in filter(None, requests):
            queues = self._queues.get(database, _EMPTY_QUEUES)
            is_awaited = len(argv) > 1 and argv[1] in queues.by_key
            if is_awaited and not any(itertools.starmap(self._may_feed_clients, earlier)):
                found += queues.reserve_pushed(argv)
        for client, _ in found:
            client.is_pop_early = True
        if found:
            self._serve(found, {})
            self._answer_finished()

    def _may_feed_clients(self, database: int, argv: Argv) -> bool:
        """Whether a command may change a key that clients wait on."""
        try:
            spec = lookup(argv)
            keys = keys_of(spec, argv)
        except KVError:  # it will fail when it is applied
            return True
        awaited = self._queues.get(database, _EMPTY_QUEUES).by_key
        return not keys or spec.name in _CROSS_DATABASE or any(key in awaited for key in keys)

    def _answer_finished(self) -> None:
        """Answer some of the finished clients: one push, or one failure, may finish thousands."""
        for _ in range(min(len(self._answers), ANSWERS_MAX)):
            self.count -= 1
            self._answers.popleft()()
        if self._answers:
            self._node.loop.schedule_iteration()

    def _process_clients(self) -> float | None:
        now_s = self._clock.now_s()
        self._expire_timeouts(now_s)
        if self._confirm_at_s <= now_s:
            self._start_delayed_barrier(now_s)
        if self._next_claim_s <= now_s:
            self._fire_claim_timers(now_s)
        has_work = self._ready_keys or self._unchecked
        if has_work and (
            now_s < self._retry_at_s or self._pause.pauses_all or not self._check_ready_keys()
        ):
            return RETRY_S
        if self._unchecked or self._ready_keys:
            return RETRY_S if self._pause.pauses_writes else 0.0
        next_s = self._deadlines[0][0] if self._deadlines else math.inf
        next_s = min(next_s, self._next_claim_s, self._confirm_at_s)
        return None if next_s == math.inf else min(max(0.0, next_s - now_s), POLL_TIMEOUT_S_MAX)

    def _fire_claim_timers(self, now_s: float) -> None:
        for stream in [each for each, due_s in self._claim_timers.items() if due_s <= now_s]:
            del self._claim_timers[stream]
            self._ready_keys[stream] = None
        self._next_claim_s = min(self._claim_timers.values(), default=math.inf)

    def _set_claim_timer(self, keys: Keyspace, key: bytes) -> None:
        """Schedule a recheck for when time alone makes entries claimable by this key's blocked clients."""
        queues = self._queues[keys.number].by_key.get(key, ())
        waits_ms = [ms for queue in queues if (ms := ms_until_claimable(keys, key, queue) or 0) > 0]
        if waits_ms:
            due_s = self._claim_timers[keys.number, key] = (
                self._clock.now_s() + min(waits_ms) / 1000
            )
            self._next_claim_s = min(self._next_claim_s, due_s)
        else:
            self._claim_timers.pop((keys.number, key), None)

    def _register(self, client: BlockedClient) -> None:
        self.count += 1
        if client.deadline_s is not None:
            heapq.heappush(self._deadlines, (client.deadline_s, next(self._numbers), ref(client)))
            if len(self._deadlines) > 2 * self.count + _HEAP_SLACK:
                self._deadlines = [each for each in self._deadlines if each[2]() is not None]
                heapq.heapify(self._deadlines)
        self._unchecked.append(client)

    def _expire_timeouts(self, now_s: float) -> None:
        while self._deadlines and self._deadlines[0][0] <= now_s:
            client = heapq.heappop(self._deadlines)[2]()
            if client is not None and not client.is_cancelled:
                self._cancel(client, (NULL_ARRAY, 0))

    def _cancel(self, client: BlockedClient, result: Result | None) -> None:
        client.is_cancelled, client.last_result = True, result
        is_known = client.wait_entries or result is None  # otherwise its keys must be checked first
        if is_known and not client.has_request_in_flight:
            self._finish_cancelled(client)

    def _finish_cancelled(self, client: BlockedClient) -> None:
        """Finish a client without an element. If it is to be told so, it must be confirmed first."""
        if client.last_result is not None and client in self._unconfirmed:
            self._start_barrier([client])
        else:
            self._finish(client, client.last_result)

    def _finish(self, client: BlockedClient, result: Result | None, index: int = 0) -> None:
        if client.has_ended:
            return
        client.has_ended = True
        self._unconfirmed.pop(client, None)
        self._queues[client.database].remove(client, client.wait_entries)
        self._mark_keys_ready(client)  # an element meant for this client goes to the next
        self._answers.append(partial(client.on_done, result, index))

    def _mark_keys_ready(self, client: BlockedClient) -> None:
        """Recheck the keys that the client waits, or waited, on."""
        self._ready_keys.update(((client.database, key), None) for key in client.wait_entries)

    def _mark_all_keys_ready(self) -> None:
        for number, queues in self._queues.items():
            self._ready_keys.update(((number, key), None) for key in queues.by_key)

    # ---- Finding clients to serve ----

    def _check_ready_keys(self) -> bool:
        """Find and serve the clients that can proceed. Returns False if the store is busy."""
        machine = self._machine
        if not machine.try_lock(STORE_WAIT_S):
            return False
        try:
            databases = machine.store.databases
            clients = [each for each in self._unchecked[:CHECK_BATCH_MAX] if not each.has_ended]
            del self._unchecked[:CHECK_BATCH_MAX]
            ready_keys = [*self._ready_keys]
            self._ready_keys.clear()
            with machine.store.viewed_at(self._node.cluster_clock.now_ms()):
                found: list[tuple[BlockedClient, Argv | KVError | None]] = [
                    *clients_to_serve(self._queues, databases, ready_keys).items()
                ]
                found += [
                    (each, self._check_or_enqueue(each, databases[each.database]))
                    for each in clients
                ]
                newly_blocked = (
                    (each.database, key) for each in clients for key in each.wait_entries
                )
                for number, key in {*ready_keys, *newly_blocked}:
                    self._set_claim_timer(databases[number], key)
            shared: _SharedReads = {}
            read = {
                client: self._execute_read(client, request, shared)
                for client, request in found
                if client.is_reading and client.is_caught_up and isinstance(request, list)
            }
        finally:
            machine.lock.release()
        self._serve(found, read)
        return True

    def _check_or_enqueue(self, client: BlockedClient, keys: Keyspace) -> Argv | KVError | None:
        """Return the client's command if it would succeed. Otherwise queue the client, if caught up."""
        if not would_block(keys, client.argv):
            return client.argv
        # A primary has every write if it still leads, which ``_start_barrier`` confirms.
        has_all = client.is_caught_up or (self._node.is_leader and self._node.has_caught_up)
        if has_all and not (client.is_cancelled or client.wait_entries):
            client.wait_entries = wait_targets(keys, client.argv)
            self._queues[client.database].enqueue(client, client.wait_entries)
        return None

    def _execute_read(self, client: BlockedClient, request: Argv, shared: _SharedReads) -> Result:
        """Run a reader's command. The caller holds the store lock, so the data can't vanish first.

        Thousands of clients may follow one stream, so equal commands share their result.
        """
        client.on_read()
        if result := shared.get(key := (client.database, tuple(request))):
            return result
        results: list[Result] = []
        now_ms = self._node.cluster_clock.now_ms()
        database = client.database
        self._machine.store.read_commands([request], now_ms, results, database=database, stale=True)
        if not isinstance(results[0][0], LazyReply):  # its client's thread builds it
            shared[key] = results[0]
        return results[0]

    def _serve(
        self,
        found: Iterable[tuple[BlockedClient, Argv | KVError | None]],
        read: Mapping[BlockedClient, Result],
    ) -> None:
        acl_revision = self._machine.store.acl_revision  # before the clients are checked
        may_write = not self._pause.pauses_writes
        pops: list[tuple[BlockedClient, Argv]] = []
        not_caught_up: list[BlockedClient] = []
        for client, request in found:
            if client.has_ended or client.has_request_in_flight:
                continue
            if not (may_write or client.is_reading or request is None):
                self._wait_for_end_of_pause(client)
                continue
            if request is None and self._delay_barrier(client):
                continue
            request = request if isinstance(request, KVError) else client.check() or request
            if isinstance(request, KVError):
                self._finish(client, (request, 0))
            elif not client.is_caught_up and (request is None or client.is_reading):
                not_caught_up.append(client)
            elif request is None:
                if client.is_cancelled:
                    self._finish(client, client.last_result)
            elif client.is_reading:
                self._finish(client, read[client])
            else:
                client.has_request_in_flight = True
                pops.append((client, request))
        if not_caught_up:
            self._start_barrier(not_caught_up)
        # A NOLOOP client needs entries that hold only its own writes. An entry names one user.
        for _, together in itertools.groupby(pops, lambda each: (each[0].cache, each[0].user)):
            self._start_pops([*together], acl_revision)

    def _wait_for_end_of_pause(self, client: BlockedClient) -> None:
        self._clear_in_flight(client)
        if client.wait_entries:
            self._keep_waiting(client)
        else:  # it has an element, even if it times out before the pause ends
            self._schedule_recheck(client)

    # ---- Requests in flight ----

    def _delay_barrier(self, client: BlockedClient) -> bool:
        """Put off the read barrier of a client that a primary has queued for a pop. False: any other."""
        if (
            not client.wait_entries
            or client.is_caught_up
            or client.is_reading
            or client.is_cancelled
        ):
            return False
        self._unconfirmed[client] = None
        self._confirm_at_s = min(self._confirm_at_s, self._clock.now_s() + CONFIRM_DELAY_S)
        return True

    def _start_delayed_barrier(self, now_s: float) -> None:
        """Start one read barrier for the unconfirmed clients that have no pop in flight."""
        if clients := [each for each in self._unconfirmed if not each.has_request_in_flight]:
            self._start_barrier(clients)
        self._confirm_at_s = now_s + CONFIRM_DELAY_S if self._unconfirmed else math.inf

    def _start_barrier(self, clients: Sequence[BlockedClient]) -> None:
        """Catch up with a read barrier, then recheck the clients. Continues in ``_on_barrier``."""
        for client in clients:
            client.has_request_in_flight = True
            self._unconfirmed.pop(client, None)
        # Even if secondaries refuse clients, READONLY readers may block there.
        forward_to_leader = self._forward_to_leader() or all(
            client.is_reading for client in clients
        )
        try:
            self._node.read_later(
                lambda end: self._call_on_loop(partial(self._on_barrier, clients, end.error)),
                forward_to_leader=forward_to_leader,
            )
        except RaftError as error:
            self._call_on_loop(partial(self._on_barrier, clients, error))

    def _on_barrier(self, clients: Sequence[BlockedClient], error: RaftError | None) -> None:
        for client in clients:
            self._clear_in_flight(client)
            client.is_caught_up = True
            if error is not None:
                self._finish(client, (from_raft(error), 0))
            else:
                self._schedule_recheck(client)

    def _start_pops(self, pops: Sequence[tuple[BlockedClient, Argv]], acl_revision: int) -> None:
        in_flight = InFlightPops(pops)
        with self._in_flight_lock:
            self._in_flight.append(in_flight)
        writes = [self._build_pop_command(*each) for each in pops]
        clients, on_acks = [each for each, _ in pops], None
        if acks := self._pop_acks.take_acks():  # they need no entry of their own
            write, on_acks = acks
            writes.append(write)
        propose = partial(self._propose_pops, clients, writes, in_flight, acl_revision, on_acks)
        if not self._defer_if_closed(propose):
            propose()

    def _build_pop_command(self, client: BlockedClient, request: Argv) -> Write:
        if client.cache is not None:  # hold invalidations until its own changes are known
            self._tracking.begin_reply(client.cache)
        if lookup(request).group != "stream":  # a consumer group tracks its own pending entries
            client.delivery, request = self._pop_acks.new_delivery(
                client.database, request, client.batch_tag
            )
        write = IN_DATABASE[client.database], request
        return with_batch_tag(write, client.batch_tag) if client.batch_tag else write

    def _propose_pops(
        self,
        clients: Sequence[BlockedClient],
        writes: Sequence[Write],
        in_flight: InFlightPops,
        acl_revision: int,
        on_acks: OnOutcome | None,
    ) -> None:
        """Propose the pops. Any thread, as the gate may defer this. Continues in ``_on_pops_done``."""
        proposed_s = self._clock.now_s()

        def on_done(end: PendingRequest) -> None:
            if on_acks is not None:
                is_refused = needs_new_admission(write_results(end, len(writes))[-1:])
                on_acks(end.error or (OutdatedError() if is_refused else None))
            self._call_on_loop(partial(self._on_pops_done, clients, proposed_s, end))
            self._call_on_loop(partial(self._done.append, in_flight))

        try:
            self._propose(writes, on_done, acl_revision, clients[0].user)
        except RaftError as error:
            if on_acks is not None:
                on_acks(error)
            self._call_on_loop(partial(self._on_pops_failed, clients, error))
            self._call_on_loop(partial(self._done.append, in_flight))

    def _release_deferred_reads(self) -> None:
        while self._done:
            in_flight = self._done.pop()
            with self._in_flight_lock:
                self._in_flight.remove(in_flight)
            for begin in in_flight.deferred_reads:
                begin()

    def _on_pops_done(
        self, clients: Sequence[BlockedClient], proposed_s: float, end: PendingRequest
    ) -> None:
        """Handle the outcome of proposed pops."""
        if end.error is not None:
            self._on_pops_failed(clients, end.error)
        elif self._pop_acks.may_be_requeued(proposed_s):
            self._pop_acks.catch_up(
                lambda: self._call_on_loop(partial(self._deliver_results, clients, end))
            )
        else:
            self._deliver_results(clients, end)

    def _deliver_results(self, clients: Sequence[BlockedClient], end: PendingRequest) -> None:
        for client, result in zip(clients, write_results(end, len(clients)), strict=True):
            was_early = client.is_pop_early
            self._clear_in_flight(client)
            is_error = isinstance(result[0], KVError)
            if isinstance(result[0], StaleAdmissionError):
                client.stale_pops_count += 1
                is_final = client.stale_pops_count >= STALE_ATTEMPTS_MAX
            elif is_error:
                is_final = not was_early
            else:
                is_final = client.delivery is None or self._pop_acks.is_pending(client.delivery)
            if result[0] is not None and result[0] is not NULL_ARRAY and is_final:
                if is_error:
                    self._disown_pop_delivery(client)
                elif client.delivery is not None:
                    client.delivery.reply = result[0]
                if client.cache is not None:
                    own = range(end.last_index - len(end.commands) + 1, end.last_index + 1)
                    self._tracking.skip_own_writes(client.cache, own)
                self._finish(client, result, end.last_index)
                continue
            self._disown_pop_delivery(client)
            self._keep_waiting(client)  # another client was faster

    def _on_pops_failed(self, clients: Sequence[BlockedClient], error: RaftError) -> None:
        """Retry or fail pops that failed or have an unknown outcome. Anything they took is requeued."""
        leads_elsewhere = isinstance(error, NotLeaderError) and not self._forward_to_leader()
        if not isinstance(error, AskAgainError):
            self._retry_at_s = self._clock.now_s() + RETRY_S
        for client in clients:
            self._clear_in_flight(client)
            is_unknown = isinstance(error, OutcomeUnknownError) and client.delivery is None
            self._disown_pop_delivery(client)
            # Only a client that is already queued waits for a primary, until its timeout.
            may_wait = client.wait_entries and client.last_result is None
            is_final = not (may_wait or isinstance(error, TRANSIENT_ERRORS))
            if leads_elsewhere or is_unknown or is_final:
                self._finish(client, (from_raft(error), 0))
            elif client.is_cancelled and client.last_result is None:
                self._finish(client, None)
            else:
                self._schedule_recheck(client)

    def _clear_in_flight(self, client: BlockedClient) -> None:
        client.has_request_in_flight = client.is_pop_early = False
        self._queues[client.database].release_reservation(client)

    def _disown_pop_delivery(self, client: BlockedClient) -> None:
        if client.delivery is not None:
            self._pop_acks.disown(client.delivery)
            client.delivery = None

    def _keep_waiting(self, client: BlockedClient) -> None:
        """Requeue or finish a client that got nothing this time."""
        if client.is_cancelled:
            self._finish_cancelled(client)
        else:
            self._schedule_recheck(client)

    def _schedule_recheck(self, client: BlockedClient) -> None:
        if client.cache is not None:  # it gets others' invalidations meanwhile
            self._tracking.stop_holding_invalidations(client.cache)
        if client.wait_entries and not client.is_cancelled:
            self._mark_keys_ready(client)  # it is queued, and others may be ahead of it
        else:
            self._unchecked.append(client)
