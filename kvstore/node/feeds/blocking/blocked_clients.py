"""Serves clients in blocking commands such as BLPOP, BLMOVE and XREAD.

The package's docstring explains the design. Except for XREAD, serving a blocked client is a write,
so the node *proposes a pop*: it submits the client's command to Raft. As in Redis, a *ready key* is
a key with blocked clients that has changed since it was last checked.

Rule 1: a client blocks only after this node has checked its keys under the store lock and found
nothing. From then on the store reports every change to those keys
(``kvstore/store/data/engine/dirty_rows.py``), so no element is missed.

Rule 2: ready keys are checked only after the whole command, transaction or script that pushed. The
node then proposes a pop for each blocked client that can be served. It does so before it answers
the push, so the writer's next command comes after the pops. A blocked BLMOVE may itself push to a
key on which another client is blocked. The pops for both clients are then proposed together.

Rule 3: a client must not time out just because this node lags and has not seen an element. So a
secondary catches up with a read barrier before it queues a client. A primary lags only if it has
been deposed. It queues the client at once, and runs the barrier only if no element comes soon.

Rule 4: if this node proposes a push to a key that clients wait on, it proposes their pops right
behind it, so that both share a commit. These are *early pops*. The push must be the last command of
its request, and no earlier command of the request may touch a key that clients wait on. An early
pop is a guess. If it finds nothing or fails, the client keeps its position in the queue, and is
served later in the usual way.

Rule 5: a client whose host does not answer keepalive probes (``kvstore/system/keepalive.py``) is
*passed over*: it gets no element, but keeps its position. An element sent to it would be stuck
until its connection times out.

Rule 6: a client's EOF ends its command only if that has to wait. The client may have only
half-closed, as ``nc -N`` does. If it has closed fully, it refuses the reply, and the element goes
back.

All of this runs on the event loop (``raft-loop``). Other threads only queue callbacks in
``_inbox``. ``blocked_states.py`` has a client's states.
"""

import heapq
import itertools
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, Protocol
from weakref import ref

from kvstore.errors import KVError, NoPrimaryError, StaleAdmissionError, from_raft
from kvstore.node.feeds.blocking.blocked_client import BlockedClient
from kvstore.node.feeds.blocking.blocked_states import (
    AFTER_BARRIER,
    AT_REST,
    BEFORE_BARRIER,
    CANCELLED,
    CANCELLED_NEW,
    CAUGHT_UP,
    DONE,
    NEW,
    UNCONFIRMED,
    WAITING,
)
from kvstore.node.feeds.blocking.in_flight_pops import InFlightPops, PopBatch
from kvstore.node.feeds.blocking.pop_acks import OnOutcome, PopAcks
from kvstore.node.feeds.blocking.wait_queues import PipelineSplitter, WaitQueues, clients_to_serve
from kvstore.node.feeds.tracking.tracker import Tracker
from kvstore.node.persistence.state_machine import (
    LOADING_TEXT,
    STALE_ATTEMPTS_MAX,
    StoreMachine,
    needs_new_admission,
    write_results,
)
from kvstore.protocol.replies import NULL_ARRAY, Argv, LazyReply
from kvstore.store.commands.blocking_conditions import (
    has_wrong_destination,
    ms_until_claimable,
    must_record_poll,
    wait_targets,
    would_block,
)
from kvstore.store.commands.registry import keys_of, lookup
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.local_key_state import LocalKeyState
from kvstore.store.data.engine.value_types import WrongTypeError
from kvstore.store.data.stream.group_commands import NoGroupError
from kvstore.store.state.entry_payload import IN_DATABASE, Write, with_batch_tag
from kvstore.store.state.local.apply_observers import AppliedChanges, ApplyObserver
from kvstore.store.state.store import Result
from raft.core.errors import (
    AskAgainError,
    NotLeaderError,
    OutcomeUnknownError,
    OutdatedError,
    RaftError,
)
from raft.core.limits import STEP_S_MAX
from raft.node import RaftNode
from raft.requests.pending import PendingRequest
from raft.transport.event_loop import Step

CHECKS_MAX: Final = 500  # clients checked per hold of the store lock
ANSWERS_MAX: Final = 200  # clients answered in one iteration of the event loop
RETRY_S: Final = 0.05  # the delay before retrying after a failure
# A deposed primary could miss a push, and wrongly let a blocked client time out. A read barrier
# rules that out, but is wasted if an element arrives soon. So the primary starts the barrier only
# after the client has been blocked for this long.
CONFIRM_DELAY_S: Final = 0.05
_CROSS_DATABASE: Final = frozenset(("COPY", "MOVE"))  # commands that may write to another database
# A blocked client gets no elements while its host does not answer keepalive probes. This is how
# often to check whether the host answers again.
SILENT_RECHECK_S: Final = 0.25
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


_EMPTY_QUEUES: Final = WaitQueues[BlockedClient]({})


class _QueuesByDatabase(dict[int, WaitQueues[BlockedClient]]):
    """The queues of blocked clients for each database, created on demand.

    Each ``WaitQueues`` keeps its keys in ``LocalKeyState.awaited``. The store looks there to see
    which changed keys it must report.
    """

    def __init__(
        self, local: LocalKeyState, is_passed_over: Callable[[BlockedClient], bool]
    ) -> None:
        self._local = local
        self._is_passed_over = is_passed_over

    def __missing__(self, number: int) -> WaitQueues[BlockedClient]:
        queues = self[number] = WaitQueues(self._local.awaited[number], self._is_passed_over)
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
        """Three of the arguments are callbacks that need explaining.

        - ``propose(writes, on_done, acl_revision, user)`` proposes writes to Raft. They are refused
          if the ACL has changed since that revision.
        - ``defer_if_closed(call)`` postpones ``call`` while running scripts hold back all other
          writes (see ``WriteGate``). It returns whether it has postponed the call.
        - ``forward_to_leader()`` returns True if this node, as a secondary, forwards its clients'
          requests to the primary.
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
        # Callbacks that any thread has queued for the event loop.
        self._inbox: deque[Callable[[], None]] = deque()
        self.count = 0  # unfinished blocking commands
        self._queues = _QueuesByDatabase(machine.local, self._is_passed_over)
        # Blocked clients that get no elements for now, because their hosts do not answer keepalive
        # probes. They are checked again at ``_recheck_silent_at_s``.
        self._silent: set[BlockedClient] = set()
        self._recheck_silent_at_s = math.inf
        # The (database, key) pairs that have changed since the last check.
        self._ready_keys = machine.local.ready_keys
        # For XREADGROUP with CLAIM: when to recheck each stream, because one of its pending entries
        # will then have been idle long enough to be claimed.
        self._claim_timers: dict[tuple[int, bytes], float] = {}
        self._next_claim_s = math.inf  # a lower bound for the times in ``_claim_timers``
        self._unchecked: list[BlockedClient] = []
        self._retry_at_s = 0.0
        # One callback for each client whose result is known, but has yet to be sent. These clients
        # still count as unfinished in ``self.count``.
        self._answers: deque[Callable[[], None]] = deque()
        # The clients that this node has blocked without confirming that it is still the primary. A
        # deposed primary may have missed an element that was pushed for them. So at the time
        # ``_confirm_at_s``, a read barrier confirms the leadership.
        self._unconfirmed: dict[BlockedClient, None] = {}
        self._confirm_at_s = math.inf
        # A heap of (deadline, counter, client). The counter breaks ties, because clients are not
        # comparable. Most clients finish before their deadline, so the references are weak: the
        # heap must not keep their results alive.
        self._deadlines: list[tuple[float, int, ref[BlockedClient]]] = []
        self._numbers = itertools.count()
        self._in_flight = InFlightPops()
        self.step = Step(node.loop, self._serve_due)
        machine.add_observer(self)

    # ---- Any thread ----

    def on_applied(self, changes: AppliedChanges) -> None:
        """Serve the clients whose keys have changed, before the writers get their replies."""
        if changes.is_snapshot:
            self._inbox.append(self._mark_all_keys_ready)
        may_be_unpaused = self._unchecked and changes.system_keys
        if self._ready_keys or changes.is_snapshot or may_be_unpaused:
            self._node.call_soon(self._serve_due)

    def block(self, client: BlockedClient) -> None:
        """Start a blocking command. Continues in ``_serve_due`` on raft-loop."""
        self._call_on_loop(partial(self._register, client))

    def unblock(self, client: BlockedClient, result: Result | None = None) -> None:
        """End a client's wait with the reply ``result``, which is None after a disconnect.

        If a pop for the client is already in flight and succeeds, the client gets the element
        instead.
        """
        self._call_on_loop(partial(self._cancel, client, result))

    def pipeline_splitter(self, database: int) -> PipelineSplitter[BlockedClient]:
        """Return an object that finds where a pipeline must pause to serve blocked clients.

        For example, in ``LPUSH jobs a`` followed by ``LLEN jobs``, a client that is blocked on
        ``jobs`` must get the element between the two commands.
        """
        return PipelineSplitter(self._queues.get(database, _EMPTY_QUEUES))

    @property
    def has_pops_in_flight(self) -> bool:
        """Whether any pop for a blocked client is in flight. Usually none is."""
        return bool(self._in_flight.batches)

    def call_after_pops(self, reads: Iterable[tuple[int, Argv]], begin: Callable[[], None]) -> None:
        """Call ``begin``, which starts some reads, after any pending pops from their keys.

        A read must not see an element that is about to be popped for a blocked client. ``reads``
        has (database, argv) pairs. If no such pop is pending, ``begin`` is called at once.
        Otherwise it is called on the event loop, after the pops are applied.
        """
        if self._in_flight.batches:
            self._in_flight.call_after([*reads], begin)
        else:
            begin()

    def _call_on_loop(self, callback: Callable[[], None]) -> None:
        self._inbox.append(callback)
        self.step.schedule()

    # ---- Thread raft-loop ----

    def _serve_due(self) -> None:
        """Serve the clients with changed keys or expired timers, and set the next timer."""
        while self._inbox:
            self._inbox.popleft()()
        self.step.timer.reschedule(self._process_clients())
        self._answer_finished()
        self._in_flight.release_reads()

    def start_early_pops(self, requests: Iterable[Sequence[tuple[int, Argv]]]) -> None:
        """If these requests push to keys with blocked clients, propose those clients' pops now.

        Call this just after proposing the requests, so that a push and its pop share one commit.
        Each request is a list of (database, argv). Only a push that is the last command of its
        request is considered.
        """
        # Do nothing while earlier pushes are waiting in ``_ready_keys``, because their elements
        # must be handed out first.
        if not self.count or self._ready_keys:
            return
        found: dict[BlockedClient, Argv] = {}
        for *earlier, (database, argv) in filter(None, requests):
            queues = self._queues.get(database, _EMPTY_QUEUES)
            is_awaited = len(argv) > 1 and argv[1] in queues.by_key
            if is_awaited and not any(itertools.starmap(self._may_feed_clients, earlier)):
                found.update(queues.reserve_pushed(argv))
        if found:
            self._serve(found, {}, is_early=True)
            self._answer_finished()
            # ``_serve`` may have failed to propose a pop, because of an error or CLIENT PAUSE. If
            # so, schedule another try.
            if self._ready_keys or self._unchecked:
                self.step.schedule()

    def _may_feed_clients(self, database: int, argv: Argv) -> bool:
        """Whether a command may change a key that clients wait on."""
        try:
            spec = lookup(argv)
            keys = keys_of(spec, argv)
        except KVError:  # the command is invalid, and will fail when it is applied
            return True
        awaited = self._queues.get(database, _EMPTY_QUEUES).by_key
        return not keys or spec.name in _CROSS_DATABASE or any(key in awaited for key in keys)

    def _answer_finished(self) -> None:
        """Send up to ANSWERS_MAX pending replies, and leave the rest for the next iteration.

        One push or failure may unblock thousands of clients. Answering them all at once would stall
        the event loop.
        """
        for _ in range(min(len(self._answers), ANSWERS_MAX)):
            self.count -= 1
            if not self.count:
                self._machine.local.set_subscribed(self, False)
            self._answers.popleft()()
        if self._answers:
            self.step.schedule()

    def _process_clients(self) -> float:
        """Handle expired timers, and serve the clients whose keys have changed.

        Returns the time at which this method should be called again.
        """
        now_s = self._clock.now_s()
        self._expire_timeouts(now_s)
        if self._confirm_at_s <= now_s:
            self._start_delayed_barrier(now_s)
        if self._next_claim_s <= now_s:
            self._fire_claim_timers(now_s)
        if self._recheck_silent_at_s <= now_s:
            self._recheck_silent()
        if self._machine.is_loading:
            self._refuse_timed_out_while_loading()
        has_work = self._ready_keys or self._unchecked
        if has_work and (
            now_s < self._retry_at_s or self._pause.pauses_all or not self._check_ready_keys()
        ):
            return now_s + RETRY_S
        if self._unchecked or self._ready_keys:
            return now_s + RETRY_S if self._pause.pauses_writes else now_s
        next_s = self._deadlines[0][0] if self._deadlines else math.inf
        return min(next_s, self._next_claim_s, self._confirm_at_s, self._recheck_silent_at_s)

    def _is_passed_over(self, client: BlockedClient) -> bool:
        """Whether to skip a client that is next in line, because its host does not answer.

        If so, a timer is set to check the client again.
        """
        if client not in self._silent and not client.is_reading and client.is_silent():
            self._silent.add(client)
            due_s = self._clock.now_s() + SILENT_RECHECK_S
            self._recheck_silent_at_s = min(self._recheck_silent_at_s, due_s)
            self.step.timer.reschedule(min(self.step.timer.when_s, due_s))
        return client in self._silent

    def _recheck_silent(self) -> None:
        silent, self._silent, self._recheck_silent_at_s = self._silent, set(), math.inf
        for client in silent:
            self._mark_keys_ready(client)

    def _fire_claim_timers(self, now_s: float) -> None:
        for stream in [each for each, due_s in self._claim_timers.items() if due_s <= now_s]:
            del self._claim_timers[stream]
            self._ready_keys[stream] = None
        self._next_claim_s = min(self._claim_timers.values(), default=math.inf)

    def _set_claim_timer(self, keys: Keyspace, key: bytes) -> None:
        """Set a timer for when a blocked XREADGROUP with CLAIM can claim an entry of this stream.

        A pending entry becomes claimable once it has been idle long enough. No write happens at
        that moment, so nothing else would wake the client.
        """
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
        if not self.count:
            self._machine.local.set_subscribed(self, True)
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
            if client is not None and client.state not in CANCELLED:
                self._cancel(client, (NULL_ARRAY, 0))

    def _refuse_timed_out_while_loading(self) -> None:
        """Fail the clients that have timed out while this node is loading its data.

        Their keys can't be checked during the load, so a null reply might be wrong.
        """
        for client in self._unchecked:
            if client.state in CANCELLED and client.state in AT_REST:
                self._finish(client, (NoPrimaryError(LOADING_TEXT), 0))

    def _cancel(self, client: BlockedClient, result: Result | None) -> None:
        is_held = self._pause.pauses_writes or self._machine.is_loading
        if result is None and client.is_served_after_eof and not is_held:
            client.is_at_eof = True
            return
        client.transition("cancel")
        client.last_result = result
        # If the client is not in the wait queues yet, its keys may already hold an element, and a
        # timeout reply would be wrong. So don't answer the client here, but leave that to the check
        # of its keys. A disconnected client (``result`` is None) needs no such check.
        is_known = client.wait_entries or result is None
        if is_known and client.state in AT_REST:
            self._finish_cancelled(client)

    def _finish_cancelled(self, client: BlockedClient) -> None:
        """End a blocking command after its timeout, CLIENT UNBLOCK or a disconnect.

        If this node may be lagging, run a read barrier first: an element may have been pushed that
        the node has not seen yet. A disconnected client needs no barrier.
        """
        if client.state is CANCELLED_NEW and not client.is_gone:
            self._start_barrier([client])
        else:
            self._finish(client, client.last_result)

    def _finish(self, client: BlockedClient, result: Result | None, index: int = 0) -> None:
        client.transition("finish")
        client.result = result
        self._unconfirmed.pop(client, None)
        self._silent.discard(client)
        self._queues[client.database].remove(client, client.wait_entries)
        # Recheck the keys, so that an element reserved for this client goes to the next one.
        self._mark_keys_ready(client)
        self._answers.append(partial(client.on_done, result, index))

    def _mark_keys_ready(self, client: BlockedClient) -> None:
        """Mark the client's keys as changed, so that all clients blocked on them are rechecked."""
        self._ready_keys.update(((client.database, key), None) for key in client.wait_entries)

    def _mark_all_keys_ready(self) -> None:
        for number, queues in self._queues.items():
            self._ready_keys.update(((number, key), None) for key in queues.by_key)

    # ---- Finding clients to serve ----

    def _check_ready_keys(self) -> bool:
        """Serve the clients that can proceed. Returns False if it can't get the store lock."""
        machine = self._machine
        if not machine.try_lock(STEP_S_MAX):
            return False
        try:
            databases = machine.store.databases
            clients = [each for each in self._unchecked[:CHECKS_MAX] if each.state is not DONE]
            del self._unchecked[:CHECKS_MAX]
            ready_keys = [*self._ready_keys]
            self._ready_keys.clear()
            with machine.store.viewed_at(self._node.cluster_clock.now_ms()):
                found: dict[BlockedClient, Argv | KVError | None] = {
                    **clients_to_serve(self._queues, databases, ready_keys)
                }
                for client in found:
                    keys = databases[client.database]
                    client.has_wrong_destination = has_wrong_destination(keys, client.argv)
                for client in clients:
                    # After a timeout or CLIENT UNBLOCK, a client may get one last check of its keys
                    # while it is still in the wait queues. Skip that check if the queues have just
                    # given the client an element.
                    if client not in found:
                        found[client] = self._check_or_enqueue(client, databases[client.database])
                newly_blocked = (
                    (each.database, key) for each in clients for key in each.wait_entries
                )
                for number, key in {*ready_keys, *newly_blocked}:
                    self._set_claim_timer(databases[number], key)
            shared: _SharedReads = {}
            read = {
                client: self._execute_read(client, request, shared)
                for client, request in found.items()
                if client.is_reading and client.state in AFTER_BARRIER and isinstance(request, list)
            }
        finally:
            machine.lock.release()
        self._serve(found, read)
        return True

    def _check_or_enqueue(self, client: BlockedClient, keys: Keyspace) -> Argv | KVError | None:
        """Return the client's command if it would not block now, and otherwise None.

        A client that would block is added to its keys' wait queues, unless this node has to catch
        up with the log first.
        """
        if not self._would_block(client, keys):
            return client.argv
        # The client leaves the state NEW with this pop, so it records its poll at most once.
        if client.state is NEW and must_record_poll(keys, client.argv):
            return client.argv
        # A lagging node could block the client although an element exists. So a secondary must
        # first complete a read barrier (the state CAUGHT_UP). A primary has every write as long as
        # it still leads. So a primary blocks the client at once, and confirms its leadership later.
        if client.state is CAUGHT_UP or (
            client.state is NEW and self._node.is_leader and self._node.has_caught_up
        ):
            client.transition("enqueue")
            client.wait_entries = wait_targets(keys, client.argv)
            self._queues[client.database].enqueue(client, client.wait_entries)
            if client.is_at_eof:
                client.transition("cancel")
                client.last_result = None
        return None

    def _would_block(self, client: BlockedClient, keys: Keyspace) -> bool:
        """Return whether the client's keys have nothing for it.

        An XREAD may take a stream for expired only by the time of the log. If this node's clock is
        further, the client's read barrier logs the current time first.
        """
        context = keys.context
        context.has_met_unlogged_expiry = False
        is_blocked = would_block(keys, client.argv)
        if not (context.has_met_unlogged_expiry and client.is_reading):
            return is_blocked
        client.needs_timestamp = True
        now_ms, context.now_ms = context.now_ms, context.log_timestamp_ms
        is_blocked = would_block(keys, client.argv)
        context.now_ms = now_ms
        return is_blocked

    def _execute_read(self, client: BlockedClient, request: Argv, shared: _SharedReads) -> Result:
        """Execute a blocked XREAD, and return its result.

        The caller has held the store lock since it found the data, so the data is still there.
        Thousands of clients may follow one stream, so equal commands share their result through
        ``shared``.
        """
        client.on_read()
        if result := shared.get(key := (client.database, tuple(request))):
            return result
        results: list[Result] = []
        store = self._machine.store
        store.read_commands([request], store.last_stamp_ms, results, database=client.database)
        # A LazyReply is a long reply that is built only as it is sent, by the client's own thread.
        # So it can't be shared between clients.
        if not isinstance(results[0][0], LazyReply):
            shared[key] = results[0]
        return results[0]

    def _serve(
        self,
        found: Mapping[BlockedClient, Argv | KVError | None],
        read: Mapping[BlockedClient, Result],
        *,
        is_early: bool = False,
    ) -> None:
        """Take the next step for each client in ``found``.

        ``found`` maps each client to one of these:

        - A command that can run now. A pop is proposed. An XREAD is answered with its result in
          ``read``, because the caller has already executed it.
        - An error, which becomes the reply.
        - None, if the keys have nothing. The client keeps waiting, unless it was cancelled.

        If this node may be lagging, an XREAD or a client with None needs a read barrier first.
        """
        # Read the counter of ACL changes before checking permissions. Each pop is proposed with
        # this value, so the store refuses the pop if the ACL changes after our check.
        acl_revision = self._machine.store.acl_revision
        may_write = not self._pause.pauses_writes
        pops: list[tuple[BlockedClient, Argv]] = []
        not_caught_up: list[BlockedClient] = []
        for client, request in found.items():
            if client.state not in AT_REST:
                continue
            if not (may_write or client.is_reading or request is None):
                self._wait_for_end_of_pause(client)
                continue
            if request is None and client.state is UNCONFIRMED and not client.is_reading:
                self._delay_barrier(client)
                continue
            request = request if isinstance(request, KVError) else client.check() or request
            if isinstance(request, KVError):
                self._finish(client, (request, 0))
            elif client.state in BEFORE_BARRIER and (request is None or client.is_reading):
                not_caught_up.append(client)
            elif request is None:
                if client.state in CANCELLED:
                    self._finish(client, client.last_result)
            elif client.is_reading:
                self._finish(client, read[client])
            else:
                client.transition("start_pop")
                pops.append((client, request))
        if not_caught_up:
            self._start_barrier(not_caught_up)
        # Propose consecutive pops in one log entry where possible. An entry names only one ACL
        # user, so each user needs a separate entry. A client with CLIENT TRACKING NOLOOP needs one
        # too, because it recognizes its own writes by their entry.
        for _, together in itertools.groupby(pops, lambda each: (each[0].cache, each[0].user)):
            self._start_pops([*together], acl_revision, is_early=is_early)

    def _wait_for_end_of_pause(self, client: BlockedClient) -> None:
        self._queues[client.database].release_reservation(client)
        if client.is_at_eof:
            self._finish(client, None)
        elif client.wait_entries:
            self._keep_waiting(client)
        # This client never had to block: an element was there when its command arrived, and only
        # CLIENT PAUSE keeps it from popping. Such a client must not time out. So check its keys
        # again after the pause, even if its timeout has passed by then.
        else:
            self._schedule_recheck(client)

    # ---- Requests in flight ----

    def _delay_barrier(self, client: BlockedClient) -> None:
        """Schedule a read barrier to confirm this primary's leadership for a blocked client.

        The delay often makes the barrier unnecessary. If the client gets an element first, the
        commit of that pop proves the leadership.
        """
        self._unconfirmed[client] = None
        self._confirm_at_s = min(self._confirm_at_s, self._clock.now_s() + CONFIRM_DELAY_S)

    def _start_delayed_barrier(self, now_s: float) -> None:
        """Confirm with one read barrier that this node still leads, for all newly blocked clients.

        A client whose pop is already proposed needs no barrier, because a successful commit also
        proves the leadership.
        """
        if clients := [each for each in self._unconfirmed if each.state is UNCONFIRMED]:
            self._start_barrier(clients)
        self._confirm_at_s = now_s + CONFIRM_DELAY_S if self._unconfirmed else math.inf

    def _start_barrier(self, clients: Sequence[BlockedClient]) -> None:
        """Start a read barrier, so that this node applies all writes that preceded these commands.

        When the barrier completes, ``_on_barrier`` checks the clients' keys for elements again.
        """
        for client in clients:
            client.transition("start_barrier")
            self._unconfirmed.pop(client, None)
        # On a secondary, a read barrier works only by asking the primary for a read index. Allow
        # that if this node forwards its clients' requests in general, or if all these clients are
        # in XREAD. After READONLY, a client may block in XREAD even at a secondary that forwards
        # nothing else.
        forward_to_leader = self._forward_to_leader() or all(
            client.is_reading for client in clients
        )
        try:
            self._node.read_later(
                lambda end: self._call_on_loop(partial(self._on_barrier, clients, end.error)),
                forward_to_leader=forward_to_leader,
                needs_timestamp=any(client.needs_timestamp for client in clients),
            )
        except RaftError as error:
            self._call_on_loop(partial(self._on_barrier, clients, error))

    def _on_barrier(self, clients: Sequence[BlockedClient], error: RaftError | None) -> None:
        for client in clients:
            self._end_request(client, "end_barrier")
            if error is not None:
                self._finish(client, (from_raft(error), 0))
            else:
                self._schedule_recheck(client)

    def _start_pops(
        self, pops: Sequence[tuple[BlockedClient, Argv]], acl_revision: int, *, is_early: bool
    ) -> None:
        batch = PopBatch(pops, is_early=is_early)
        self._in_flight.add(batch)
        writes = [self._build_pop_command(*each) for each in pops]
        on_acks = None
        # Add any pending DELIVERED command, which records that earlier pops have reached their
        # clients. That saves a separate commit.
        if acks := self._pop_acks.take_acks():
            write, on_acks = acks
            writes.append(write)
        propose = partial(self._propose_pops, batch, writes, acl_revision, on_acks)
        if not self._defer_if_closed(propose):
            propose()

    def _build_pop_command(self, client: BlockedClient, request: Argv) -> Write:
        # With CLIENT TRACKING NOLOOP, the client must get no invalidation for its own pop. Hold
        # back all its invalidations until the pop is applied, when we can tell which one to drop.
        if client.cache is not None:
            self._tracking.begin_reply(client.cache)
        # Wrap the pop in DELIVER, so that the element can be put back if the reply is lost.
        # XREADGROUP does not need that, because the entry stays in the consumer group's pending
        # list.
        if lookup(request).group != "stream":
            client.delivery, request = self._pop_acks.new_delivery(
                client.database, request, client.batch_tag
            )
        write = IN_DATABASE[client.database], request
        return with_batch_tag(write, client.batch_tag) if client.batch_tag else write

    def _propose_pops(
        self,
        batch: PopBatch,
        writes: Sequence[Write],
        acl_revision: int,
        on_acks: OnOutcome | None,
    ) -> None:
        """Propose ``writes``, the pops for the clients in ``batch``.

        Continues in ``_on_pops_done``. This may run on any thread, because ``WriteGate`` can
        postpone the call.
        """
        proposed_s = self._clock.now_s()

        def on_done(end: PendingRequest) -> None:
            if on_acks is not None:
                is_refused = needs_new_admission(write_results(end, len(writes))[-1:])
                on_acks(end.error or (OutdatedError() if is_refused else None))
            self._call_on_loop(partial(self._on_pops_done, batch, proposed_s, end))
            self._call_on_loop(partial(self._in_flight.end, batch))

        try:
            self._propose(writes, on_done, acl_revision, batch.clients[0].user)
        except RaftError as error:
            if on_acks is not None:
                on_acks(error)
            self._call_on_loop(partial(self._on_pops_failed, batch.clients, error))
            self._call_on_loop(partial(self._in_flight.end, batch))

    def _on_pops_done(self, batch: PopBatch, proposed_s: float, end: PendingRequest) -> None:
        """Handle the end of a Raft proposal that pops elements for blocked clients."""
        if end.error is not None:
            self._on_pops_failed(batch.clients, end.error)
        elif self._pop_acks.may_be_requeued(proposed_s):
            self._pop_acks.catch_up(
                lambda is_sure: self._call_on_loop(
                    partial(self._deliver_results, batch, end, is_sure=is_sure)
                )
            )
        else:
            self._deliver_results(batch, end)

    def _deliver_results(
        self, batch: PopBatch, end: PendingRequest, *, is_sure: bool = True
    ) -> None:
        """Give each client the result of its pop, or keep it waiting if the pop found nothing.

        Pass ``is_sure=False`` if this node was cut off for so long that the primary may have put
        the popped elements back. The clients then don't get those elements, because other clients
        might get them too.
        """
        results = write_results(end, len(batch.clients))
        for client, result in zip(batch.clients, results, strict=True):
            self._end_request(client, "pop_applied")
            delivery, is_error = client.delivery, isinstance(result[0], KVError)
            if isinstance(result[0], StaleAdmissionError):
                client.stale_pops_count += 1
                is_final = client.stale_pops_count >= STALE_ATTEMPTS_MAX
            elif is_error:
                is_final = not (batch.is_early or _was_overtaken(client, result))
            else:
                is_final = delivery is None or (is_sure and self._pop_acks.is_pending(delivery))
            if result[0] is not None and result[0] is not NULL_ARRAY and is_final:
                if is_error:
                    self._disown_pop_delivery(client)
                elif delivery is not None:
                    self._pop_acks.on_popped(delivery, result[0])
                if client.cache is not None:
                    own = range(end.last_index - len(end.commands) + 1, end.last_index + 1)
                    self._tracking.skip_own_writes(client.cache, own)
                self._finish(client, result, end.last_index)
                continue
            self._disown_pop_delivery(client)
            # The client got no element, but the commit of its pop proves that this node still
            # leads. So this client needs no read barrier.
            if client in self._unconfirmed:
                del self._unconfirmed[client]
                self._schedule_recheck(client)
            # The store has refused the pop because of an ACL change or CLIENT PAUSE. The element
            # was not taken, so check the key again.
            elif isinstance(result[0], StaleAdmissionError):
                self._schedule_recheck(client)
            else:
                self._keep_waiting(client)  # another client was faster

    def _on_pops_failed(self, clients: Sequence[BlockedClient], error: RaftError) -> None:
        """Retry or fail the clients whose pops have failed or have an unknown outcome.

        A pop with an unknown outcome may have taken an element from a list or sorted set. That
        element is not lost: the cluster puts back any popped element that is never delivered.
        """
        leads_elsewhere = isinstance(error, NotLeaderError) and not self._forward_to_leader()
        if not isinstance(error, AskAgainError):
            self._retry_at_s = self._clock.now_s() + RETRY_S
        for client in clients:
            self._end_request(client, "pop_failed")
            is_unknown = isinstance(error, OutcomeUnknownError) and client.delivery is None
            self._disown_pop_delivery(client)
            # A client that is already in the wait queues keeps waiting through a failover, until
            # its timeout. Any other client gets ``error`` as its reply, unless the error is
            # temporary.
            may_wait = client.wait_entries and client.last_result is None
            is_final = not (may_wait or isinstance(error, TRANSIENT_ERRORS))
            if leads_elsewhere or is_unknown or is_final:
                self._finish(client, (from_raft(error), 0))
            else:
                self._schedule_recheck(client)

    def _end_request(self, client: BlockedClient, event: str) -> None:
        client.transition(event)
        self._queues[client.database].release_reservation(client)

    def _disown_pop_delivery(self, client: BlockedClient) -> None:
        if client.delivery is not None:
            self._pop_acks.disown(client.delivery)
            client.delivery = None

    def _keep_waiting(self, client: BlockedClient) -> None:
        """Keep a client that got no element waiting, or end its command if it was cancelled."""
        if client.state in CANCELLED:
            self._finish_cancelled(client)
        else:
            self._schedule_recheck(client)

    def _schedule_recheck(self, client: BlockedClient) -> None:
        # ``_build_pop_command`` holds back the invalidations of a CLIENT TRACKING NOLOOP client
        # during its pop. No pop is in flight now, so release them.
        if client.cache is not None:
            self._tracking.stop_holding_invalidations(client.cache)
        if client.is_gone:
            self._finish(client, None)
        elif client.state in (UNCONFIRMED, WAITING):
            # Other clients may be ahead of this one in the wait queues. So don't recheck this
            # client alone, but mark its keys as changed. The clients that wait on those keys are
            # then served in FIFO order.
            self._mark_keys_ready(client)
        else:
            self._unchecked.append(client)


def _was_overtaken(client: BlockedClient, result: Result) -> bool:
    """Whether a waiting client's pop failed because another write replaced its key just before.

    Redis never gives a waiting client that error. So the client's keys are checked again: it goes
    on waiting for a list, or is told that its stream or consumer group is gone.
    """
    is_replaced = isinstance(result[0], WrongTypeError | NoGroupError)
    return is_replaced and bool(client.wait_entries) and not client.has_wrong_destination
