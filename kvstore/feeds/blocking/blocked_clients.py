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
arrived. So a client times out only if there was nothing for it.

All of this runs on the event loop (``raft-loop``). Other threads only queue callbacks in
``_inbox``.
"""

from __future__ import annotations

import heapq
import itertools
import math
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from queue import SimpleQueue
from typing import Final, Protocol
from weakref import ref

from kvstore.commands.blocking import Places, claim_wait_ms, finds_nothing, places
from kvstore.commands.registry import keys_of, lookup, wait_ms
from kvstore.data.engine.keyspace import Keyspace
from kvstore.errors import KVError, from_raft
from kvstore.feeds.blocking.pop_acks import Deliveries, Delivery
from kvstore.feeds.blocking.wait_queues import Pipeline, Queues, turns
from kvstore.feeds.tracking.tracker import Tracking
from kvstore.feeds.tracking.tracking_table import Cache
from kvstore.protocol.replies import NULL_ARRAY, Argv
from kvstore.state.entry_payload import IN_DATABASE, Write
from kvstore.state.migration import StoppedError
from kvstore.state.state_machine import StoreMachine, results_of
from kvstore.state.store import Result
from raft.core.errors import (
    AskAgainError,
    NotLeaderError,
    OutcomeUnknownError,
    OutdatedError,
    RaftError,
)
from raft.node import RaftNode
from raft.requests.pending import Pending

STORE_WAIT_S: Final = 0.05  # the longest that the event loop waits for the store lock
TOGETHER_MAX: Final = 500  # clients checked per hold of the store lock
REST_S: Final = 0.05  # the delay before retrying after a failure
TURN_S_MAX: Final = 3600.0  # as epoll can't wait for more than 24 days
_HEAP_SLACK: Final = 1000
# Errors after which a retry may succeed immediately.
PASSING_ERRORS: Final = (AskAgainError, OutcomeUnknownError, OutdatedError)


class Pause(Protocol):
    """The part of ``ClientPause`` that this module needs."""

    @property
    def stops_writes(self) -> bool: ...

    @property
    def stops_all(self) -> bool: ...


class BlockedClient:
    """A blocking command in progress. Its fields belong to ``raft-loop``."""

    def __init__(
        self,
        argv: Argv,
        database: int,
        check: Callable[[], KVError | None],
        on_read: Callable[[], None],
        on_done: Callable[[Result | None, int], None],
        cache: Cache | None,
    ) -> None:
        """``check`` returns an error if the client may no longer run the command.

        ``on_read`` is called before a reader (XREAD) gets its data. ``on_done`` is called once,
        with the result (None if the client is gone) and the log index that produced it. ``cache``
        is the client's tracking state, if any.
        """
        self.argv = argv
        self.database = database
        self.check = check
        self.on_read = on_read
        self.on_done = on_done
        # Set only for NOLOOP, when it must not get invalidations for its own writes.
        self.cache = cache if cache is not None and cache.mode.no_loop else None
        duration_ms = wait_ms(argv)
        self.deadline_s = time.monotonic() + duration_ms / 1000 if duration_ms else None
        self.is_reading = "read" in lookup(argv).flags
        self.is_sure = False  # the node has everything written before the command arrived
        self.places: Places = {}  # its entries in the wait queues
        self.is_asking = False  # a pop or a read barrier
        self.delivery: Delivery | None = None  # of the element that it may get
        self.is_leaving = False  # it finishes with ``last_result`` once nothing is in flight
        self.last_result: Result | None = None
        self.has_ended = False


class Serving:
    """Pops proposed for blocked clients that are not applied yet."""

    def __init__(self, asked: Iterable[tuple[BlockedClient, Argv]]) -> None:
        self._keys = {
            (client.database, key)
            for client, request in asked
            for key in keys_of(lookup(request), request)
        }
        self.then: list[
            Callable[[], None]
        ] = []  # callbacks that start the reads waiting for these pops

    def concerns(self, reads: Iterable[tuple[int, Argv]]) -> bool:
        """Whether any of these (database, argv) reads could see the effect of the pops."""
        for database, argv in reads:
            try:
                command = lookup(argv)
                keys = keys_of(command, argv)
            except KVError:  # a transaction
                return True
            if "script" in command.flags:
                return True  # it may use keys that it does not declare
            if not keys or any((database, key) in self._keys for key in keys):
                return True  # a keyless command such as DBSIZE sees all keys
        return False


_NOBODY: Final = Queues[BlockedClient]()


class BlockedClients:
    """Manages this node's blocked clients."""

    def __init__(
        self,
        node: RaftNode,
        machine: StoreMachine,
        *,
        propose: Callable[[Sequence[Write], Callable[[Pending], None], int], None],
        keep: Callable[[Callable[[], None]], bool],
        deliveries: Deliveries,
        may_follow: Callable[[], bool],
        pause: Pause,
        tracking: Tracking,
    ) -> None:
        """``propose`` takes the writes, a completion callback, and the ACL index of their check.

        ``defer_if_closed`` is the ``WriteGate``'s. ``forward_to_leader`` reports whether this node
        serves clients as a secondary.
        """
        self._node = node
        self._machine = machine
        self._propose = propose
        self._keep = keep
        self._deliveries = deliveries
        self._may_follow = may_follow
        self._pause = pause
        self._tracking = tracking
        self._news: deque[Callable[[], None]] = deque()  # for the next iteration, from any thread
        self.count = 0  # unfinished blocking commands
        self._queues: defaultdict[int, Queues[BlockedClient]] = defaultdict(Queues)  # by database
        self._queues[0] = Queues()
        # The (database, key) pairs that have changed since the last check.
        self._woken: dict[tuple[int, bytes], None] = {}
        # When to recheck a stream, because a pending entry will then be idle long enough for a
        # CLAIM.
        self._claim_timers: dict[tuple[int, bytes], float] = {}
        self._next_claim_s = math.inf  # no timer is earlier
        # Clients whose keys have yet to be checked.
        self._to_look: list[BlockedClient] = []
        self._rests_until_s = 0.0
        # The counter breaks ties, as clients are not comparable. Most clients finish early, so the
        # references are weak: the heap must not keep their results alive.
        self._deadlines: list[tuple[float, int, ref[BlockedClient]]] = []
        self._numbers = itertools.count()
        # In log order. Read without the lock, so reads cost nothing while no pop is in flight.
        self._served: list[Serving] = []
        self._done: list[Serving] = []  # those of ``_in_flight`` whose outcome is known
        self._serving = threading.Lock()  # guards ``_in_flight`` and each item's deferred reads
        machine.on_awaited = partial(node.call_soon, self.turn)

    # ---- Any thread ----

    def begin(self, client: BlockedClient) -> None:
        """Start a blocking command. Continues in ``before_sleep`` on raft-loop."""
        self._tell(partial(self._begin, client))

    def end(self, client: BlockedClient, result: Result | None = None) -> None:
        """End a client's wait with ``result``. If a pop is in flight, it gets that element instead."""
        self._tell(partial(self._leave, client, result))

    def pipeline(self, database: int) -> Pipeline:
        """Return a splitter for one client's pipeline."""
        return Pipeline(self._queues.get(database, _NOBODY))

    @property
    def is_serving(self) -> bool:
        """Whether any pop for a blocked client is in flight. Usually none is."""
        return bool(self._served)

    def when_served(self, reads: Iterable[tuple[int, Argv]], begin: Callable[[], None]) -> None:
        """Call ``begin`` once the in-flight pops that these (database, argv) reads could see are applied.

        Without such pops it is called immediately, otherwise on ``raft-loop``.
        """
        if self._served:
            reads = [*reads]
            # Wait twice, as one client may leave an element for the next. More rounds could starve
            # the read.
            self._let_follow(reads, partial(self._let_follow, reads, begin))
        else:
            begin()

    def _let_follow(self, reads: Sequence[tuple[int, Argv]], begin: Callable[[], None]) -> None:
        with self._serving:
            for serving in reversed(self._served):
                if serving.concerns(reads):
                    serving.then.append(begin)
                    return
        begin()

    def wait_until_served(self, reads: Iterable[tuple[int, Argv]]) -> None:
        """Block until these reads may start: see ``call_after_pops``."""
        if self._served:
            served: SimpleQueue[None] = SimpleQueue()
            self.when_served(reads, partial(served.put, None))
            served.get()

    def _tell(self, news: Callable[[], None]) -> None:
        self._news.append(news)
        self._node.loop.turn_again()

    # ---- Thread raft-loop ----

    def turn(self) -> float | None:
        """Serve blocked clients, once per loop iteration. Returns the seconds until the next timer,
        if any.
        """
        if not (self.count or self._news):
            return None
        while self._news:
            self._news.popleft()()
        next_s = self._see_to_clients()
        self._see_to_reads()
        return next_s

    def _see_to_clients(self) -> float | None:
        now_s = time.monotonic()
        self._leave_late(now_s)
        if self._next_claim_s <= now_s:
            self._fire_claim_timers(now_s)
        has_work = self._woken or self._to_look or not self._is_heard
        if has_work and (now_s < self._rests_until_s or self._pause.stops_all or not self._look()):
            return REST_S
        if self._to_look or self._woken:
            return REST_S if self._pause.stops_writes else 0.0
        next_s = min(self._deadlines[0][0] if self._deadlines else math.inf, self._next_claim_s)
        return None if next_s == math.inf else min(max(0.0, next_s - now_s), TURN_S_MAX)

    def _fire_claim_timers(self, now_s: float) -> None:
        for stream in [each for each, due_s in self._claim_timers.items() if due_s <= now_s]:
            del self._claim_timers[stream]
            self._woken[stream] = None
        self._next_claim_s = min(self._claim_timers.values(), default=math.inf)

    def _set_claim_timer(self, keys: Keyspace, key: bytes) -> None:
        """Schedule a recheck for when time alone makes entries claimable by this key's blocked clients."""
        queues = self._queues[keys.number].by_key.get(key, ())
        waits_ms = [ms for queue in queues if (ms := claim_wait_ms(keys, key, queue) or 0) > 0]
        if waits_ms:
            due_s = self._claim_timers[keys.number, key] = time.monotonic() + min(waits_ms) / 1000
            self._next_claim_s = min(self._next_claim_s, due_s)
        else:
            self._claim_timers.pop((keys.number, key), None)

    def _begin(self, client: BlockedClient) -> None:
        self.count += 1
        if client.deadline_s is not None:
            heapq.heappush(self._deadlines, (client.deadline_s, next(self._numbers), ref(client)))
            if len(self._deadlines) > 2 * self.count + _HEAP_SLACK:
                self._deadlines = [each for each in self._deadlines if each[2]() is not None]
                heapq.heapify(self._deadlines)
        self._to_look.append(client)

    def _leave_late(self, now_s: float) -> None:
        while self._deadlines and self._deadlines[0][0] <= now_s:
            client = heapq.heappop(self._deadlines)[2]()
            if client is not None and not client.is_leaving:
                self._leave(client, (NULL_ARRAY, 0))

    def _leave(self, client: BlockedClient, result: Result | None) -> None:
        client.is_leaving, client.last_result = True, result
        is_known = client.places or result is None  # otherwise its keys must be checked first
        if is_known and not client.is_asking:
            self._end(client, result)

    def _end(self, client: BlockedClient, result: Result | None, index: int = 0) -> None:
        if client.has_ended:
            return
        client.has_ended = True
        self.count -= 1
        self._queues[client.database].leave(client, client.places)
        self._wake(client)  # an element meant for this client goes to the next
        client.on_done(result, index)

    def _wake(self, client: BlockedClient) -> None:
        """Recheck the keys that the client waits, or waited, on."""
        self._woken.update(((client.database, key), None) for key in client.places)

    # ---- Finding clients to serve ----

    @property
    def _is_heard(self) -> bool:
        """Whether the store reports key changes to us. One installed from a snapshot does not yet."""
        return self._machine.store.databases[0].changes.woken is self._woken

    def _look(self) -> bool:
        """Find and serve the clients that can proceed. Returns False if the store is busy."""
        machine = self._machine
        if not machine.lock.acquire(timeout=STORE_WAIT_S):
            return False
        try:
            databases = machine.store.databases
            if not self._is_heard:
                for number, queues in self._queues.items():
                    self._listen(databases[number])
                    self._woken.update(((number, key), None) for key in queues.by_key)
            clients = [each for each in self._to_look[:TOGETHER_MAX] if not each.has_ended]
            del self._to_look[:TOGETHER_MAX]
            woken = [*self._woken]
            self._woken.clear()
            with machine.store.looking(self._node.cluster_clock.now_ms()):
                found: list[tuple[BlockedClient, Argv | KVError | None]] = [
                    *turns(self._queues, databases, woken).items()
                ]
                found += [(each, self._wish(each, databases[each.database])) for each in clients]
                newly_blocked = ((each.database, key) for each in clients for key in each.places)
                for number, key in {*woken, *newly_blocked}:
                    self._set_claim_timer(databases[number], key)
            read = {
                client: self._read(client, request)
                for client, request in found
                if client.is_reading and client.is_sure and isinstance(request, list)
            }
        finally:
            machine.lock.release()
        self._serve(found, read)
        return True

    def _listen(self, keys: Keyspace) -> None:
        """Have the keyspace report changes to the keys that clients wait on."""
        keys.changes.awaited = self._queues[keys.number].by_key
        keys.changes.woken = self._woken

    def _wish(self, client: BlockedClient, keys: Keyspace) -> Argv | KVError | None:
        """Return the client's command if it would succeed. Otherwise queue the client, if caught up."""
        if not finds_nothing(keys, client.argv):
            return client.argv
        # A primary has every write if it still leads, which ``_start_barrier`` confirms.
        has_all = client.is_sure or (self._node.is_leader and self._node.has_caught_up)
        if has_all and not (client.is_leaving or client.places):
            client.places = places(keys, client.argv)
            self._listen(keys)
            self._queues[client.database].stand(client, client.places)
        return None

    def _read(self, client: BlockedClient, request: Argv) -> Result:
        """Run a reader's command. The caller holds the store lock, so the data can't vanish first."""
        client.on_read()
        results: list[Result] = []
        now_ms = self._node.cluster_clock.now_ms()
        database = client.database
        self._machine.store.read_run([request], now_ms, results, database=database, stale=True)
        return results[0]

    def _serve(
        self,
        found: Iterable[tuple[BlockedClient, Argv | KVError | None]],
        read: Mapping[BlockedClient, Result],
    ) -> None:
        basis = self._machine.users_index
        may_write = not self._pause.stops_writes
        asked: list[tuple[BlockedClient, Argv]] = []
        unsure: list[BlockedClient] = []
        for client, request in found:
            if client.has_ended or client.is_asking:
                continue
            if not (may_write or client.is_reading or request is None):
                self._end_asking(client)
                if client.places:
                    self._wait_on(client)
                else:  # it has an element, even if it times out before the pause ends
                    self._look_again(client)
                continue
            request = request if isinstance(request, KVError) else client.check() or request
            if isinstance(request, KVError):
                self._end(client, (request, 0))
            elif not client.is_sure and (request is None or client.is_reading):
                unsure.append(client)
            elif request is None:
                if client.is_leaving:
                    self._end(client, client.last_result)
            elif client.is_reading:
                self._end(client, read[client])
            else:
                client.is_asking = True
                asked.append((client, request))
        if unsure:
            self._confirm(unsure)
        # A NOLOOP client needs entries that hold only its own writes.
        for _, together in itertools.groupby(asked, lambda each: each[0].cache):
            self._ask([*together], basis)

    # ---- Requests in flight ----

    def _confirm(self, clients: Sequence[BlockedClient]) -> None:
        """Catch up with a read barrier, then recheck the clients. Continues in ``_on_barrier``."""
        for client in clients:
            client.is_asking = True
        # Even if secondaries refuse clients, READONLY readers may block there.
        may_follow = self._may_follow() or all(client.is_reading for client in clients)
        try:
            self._node.read_later(
                lambda end: self._tell(partial(self._confirmed, clients, end.error)),
                may_follow=may_follow,
            )
        except RaftError as error:
            self._tell(partial(self._confirmed, clients, error))

    def _confirmed(self, clients: Sequence[BlockedClient], error: RaftError | None) -> None:
        for client in clients:
            self._end_asking(client)
            client.is_sure = True
            if error is not None:
                self._end(client, (from_raft(error), 0))
            else:
                self._look_again(client)

    def _ask(self, asked: Sequence[tuple[BlockedClient, Argv]], basis: int) -> None:
        serving = Serving(asked)
        with self._serving:
            self._served.append(serving)
        writes = [self._write(*each) for each in asked]
        propose = partial(self._begin_asking, [each for each, _ in asked], writes, serving, basis)
        if not self._keep(propose):
            propose()

    def _write(self, client: BlockedClient, request: Argv) -> Write:
        if client.cache is not None:  # hold invalidations until its own changes are known
            self._tracking.begin_reply(client.cache)
        if lookup(request).group != "stream":  # a consumer group tracks its own pending entries
            client.delivery, request = self._deliveries.begin(client.database, request)
        return IN_DATABASE[client.database], request

    def _begin_asking(
        self,
        clients: Sequence[BlockedClient],
        writes: Sequence[Write],
        serving: Serving,
        basis: int,
    ) -> None:
        """Propose the pops. Any thread, as the gate may defer this. Continues in ``_on_pops_done``."""
        asked_s = time.monotonic()

        def tell(end: Pending) -> None:
            self._tell(partial(self._asked, clients, asked_s, end))
            self._tell(partial(self._done.append, serving))

        try:
            self._propose(writes, tell, basis)
        except RaftError as error:
            self._tell(partial(self._refused, clients, error))
            self._tell(partial(self._done.append, serving))

    def _see_to_reads(self) -> None:
        while self._done:
            serving = self._done.pop()
            with self._serving:
                self._served.remove(serving)
            for begin in serving.then:
                begin()

    def _asked(self, clients: Sequence[BlockedClient], asked_s: float, end: Pending) -> None:
        """Handle the outcome of proposed pops."""
        if end.error is not None:
            self._refused(clients, end.error)
        elif self._deliveries.is_late(asked_s):
            self._deliveries.catch_up(lambda: self._tell(partial(self._take, clients, end)))
        else:
            self._take(clients, end)

    def _take(self, clients: Sequence[BlockedClient], end: Pending) -> None:
        for client, result in zip(clients, results_of(end, len(clients)), strict=True):
            self._end_asking(client)
            is_error = isinstance(result[0], KVError)
            if is_error:
                is_final = type(result[0]) is not StoppedError  # stopped writes resume soon
            else:
                is_final = client.delivery is None or self._deliveries.has(client.delivery)
            if result[0] is not None and result[0] is not NULL_ARRAY and is_final:
                if is_error:
                    self._forget_delivery(client)
                elif client.delivery is not None:
                    client.delivery.reply = result[0]
                if client.cache is not None:
                    own = range(end.last - len(end.commands) + 1, end.last + 1)
                    self._tracking.own_entries(client.cache, own)
                self._end(client, result, end.last)
                continue
            self._forget_delivery(client)
            self._wait_on(client)  # another client was faster

    def _refused(self, clients: Sequence[BlockedClient], error: RaftError) -> None:
        """Retry or fail pops that failed or have an unknown outcome. Anything they took is requeued."""
        leads_elsewhere = isinstance(error, NotLeaderError) and not self._may_follow()
        if not isinstance(error, AskAgainError):
            self._rests_until_s = time.monotonic() + REST_S
        for client in clients:
            self._end_asking(client)
            is_unknown = isinstance(error, OutcomeUnknownError) and client.delivery is None
            self._forget_delivery(client)
            # Only a client that is already queued waits for a primary, until its timeout.
            may_wait = client.places and client.last_result is None
            is_final = not (may_wait or isinstance(error, PASSING_ERRORS))
            if leads_elsewhere or is_unknown or is_final:
                self._end(client, (from_raft(error), 0))
            elif client.is_leaving and client.last_result is None:
                self._end(client, None)
            else:
                self._look_again(client)

    def _end_asking(self, client: BlockedClient) -> None:
        client.is_asking = False
        self._queues[client.database].end_turn(client)

    def _forget_delivery(self, client: BlockedClient) -> None:
        if client.delivery is not None:
            self._deliveries.disown(client.delivery)
            client.delivery = None

    def _wait_on(self, client: BlockedClient) -> None:
        """Requeue or finish a client that got nothing this time."""
        if client.is_leaving:
            self._end(client, client.last_result)
        else:
            self._look_again(client)

    def _look_again(self, client: BlockedClient) -> None:
        if client.cache is not None:  # it gets others' invalidations meanwhile
            self._tracking.end_reply(client.cache)
        if client.places and not client.is_leaving:
            self._wake(client)  # it is queued, and others may be ahead of it
        else:
            self._to_look.append(client)
