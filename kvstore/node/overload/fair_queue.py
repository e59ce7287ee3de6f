"""``FairQueue``: limits the work in flight on a node, and shares it fairly among clients.

This is start-time fair queuing with a bounded depth (Goyal et al., SIGCOMM 1996; Jin et al.,
SIGMETRICS 2004). Work is measured in estimated processor time: see
``kvstore/node/execution/request_cost.py``. docs/adr/0058 has the reasons. Two terms are used here:

- A *quantum* is a time slice, normally 15 ms: the most processor time that one request may cost.
- A *turn* is the permission to run one request. Clients queue for it.

Rule 1: while other clients are active, a pipeline is cut into requests of one quantum each. A
client has only one request in flight, so the rest of its pipeline waits in its connection, in
order.

Rule 2: every request needs a turn, unless it is short. The requests in flight cost at most DEPTH
quanta in total. The next turn goes to the client that has used the least processor time.

Rule 3: no request is refused, and a stuck request must not hold up other clients. A request that
runs too long therefore stops counting toward DEPTH. While there is no primary, any request may get
stuck, so all run without waiting for a turn.

Rule 4: a wrong estimate has no lasting effect. A client is never charged more than the time that
its turn really took. The cost of a client's reads is estimated from its last measured reads. That
estimate is halved with each request, until a new measurement replaces it.

Any thread may call the methods. The callback that starts a queued request runs without the lock,
and must not block.
"""

import heapq
import itertools
import math
import threading
from collections.abc import Callable
from typing import Final

from raft.transport.event_loop import EventLoop

# The *quantum*, or time slice. A long pipeline runs in parts, each of which takes at most this much
# processor time. With a smaller value, other clients would wait less, but a pipeline would need
# more commits.
QUANTUM_S: Final = 0.015
# A long pipeline runs in time slices, and waits for a commit after each. If commits are slow, the
# time slice grows to this multiple of the commit latency. With 4, a pipeline works four times as
# long as it waits.
LATENCIES_PER_QUANTUM: Final = 4
# The time slice for a pipeline while no other client is active, in estimated processor time. It
# limits the wait of a client that arrives meanwhile. Only a pipeline of very slow commands uses
# that much time.
LONE_QUANTUM_S: Final = 1.0
# If no other client was served for this long, a client's pipeline is cut into larger slices
# (LONE_QUANTUM_S).
LONE_AFTER_S: Final = 2.0
# The limit on the total processor time of the requests in flight, in time slices (quanta). 2.3
# leaves room for one large request that is executing, a second that is being replicated, and some
# small ones.
DEPTH: Final = 2.3
# A request that runs on its client's own thread counts as at least this much processor time. Even a
# short one takes the GIL, and the event loop must wait to get the GIL back.
THREAD_S: Final = 0.004
# A request that is still in flight after this many time slices (quanta) is taken to be stuck, and
# other clients stop waiting for it. This is also the most that a client is charged for one request.
EXPIRY_QUANTA: Final = 20


class Flow:
    """One client's state in the fair queue. "Flow" is fair queuing's term for a client."""

    __slots__ = ("finish_s", "read_s", "turn")

    def __init__(self) -> None:
        # The finish tag of fair queuing: the virtual time at which the client's last request ends.
        # Each request adds its cost, so a client that has used more is queued further back.
        self.finish_s = 0.0
        # The average processor time of one read command, as measured in the client's last batch of
        # reads.
        self.read_s = 0.0
        self.turn: Turn | None = None  # the client's request that is queued or running


class Turn:
    """A client's permission to run one request, for which the client may have to wait."""

    __slots__ = ("cost_s", "flow", "granted_s", "size_s", "start")

    def __init__(
        self, flow: Flow, cost_s: float, size_s: float, start: Callable[[], object] | None
    ) -> None:
        self.flow = flow
        self.cost_s = cost_s
        # The processor time that this request counts as, toward the limit on work in flight.
        self.size_s = size_s
        # The callback that starts the request while it is queued. None once it has left the queue.
        self.start = start
        self.granted_s = math.inf


class FairQueue:
    """Decides which client's request runs next, so that each gets a fair share of the node."""

    def __init__(self, loop: EventLoop, has_leader: Callable[[], bool]) -> None:
        self._clock, self._has_leader = loop.clock, has_leader
        self._expiry = loop.call_at(math.inf, self._expire_turns)  # a timer, set while clients wait
        self.quantum_s = QUANTUM_S
        # ``quantum_for`` uses the following to tell whether only one client is active:
        # - ``_last_flow`` is the client that was served last, and ``_last_s`` is when.
        # - ``_other_s`` is when any other client was last served.
        #
        # They need no lock, because a race only changes the length of one time slice.
        self._last_flow: Flow | None = None
        self._last_s = self._other_s = -math.inf
        self._lock = threading.Lock()  # guards the fields below, and those of each Flow and Turn
        # The virtual time of fair queuing: roughly the processor time that each busy client has
        # had.
        self._virtual_s = 0.0
        # A heap of the waiting requests. The client that has used the least processor time comes
        # first, and ties go by arrival.
        self._waiting: list[tuple[float, int, Turn]] = []
        self._arrivals = itertools.count()
        self._in_flight: dict[Turn, None] = {}  # the running requests, oldest first
        self._in_flight_s = 0.0  # the running requests' total cost, which DEPTH limits
        self._is_closed = False

    @property
    def waiting_count(self) -> int:
        """The number of clients whose request waits in the queue."""
        return len(self._waiting)

    def set_latency(self, latency_s: float) -> None:
        """Cut pipelines into larger slices if commits are slow, as each slice needs a commit.

        ``latency_s`` is the time that a commit waits for the network and the disk.
        """
        self.quantum_s = max(QUANTUM_S, LATENCIES_PER_QUANTUM * latency_s)

    def record_served(self, flow: Flow) -> None:
        """Record that a client was answered, so that ``quantum_for`` knows who is active."""
        if flow is not self._last_flow:
            self._last_flow, self._other_s = flow, self._last_s
        self._last_s = self._clock.now_s()

    def quantum_for(self, flow: Flow) -> float:
        """Return the client's time slice: how much processor time its next request may use.

        The slice is longer if no other client is active.
        """
        other_s = self._other_s if flow is self._last_flow else self._last_s
        if self._in_flight or self._clock.now_s() < other_s + LONE_AFTER_S:
            return self.quantum_s
        return max(LONE_QUANTUM_S, self.quantum_s)

    def try_take(
        self, flow: Flow, cost_s: float, start: Callable[[], object], *, is_on_thread: bool = False
    ) -> bool:
        """Return True if the client's request may run now. Otherwise queue it, and return False.

        If the request is queued, ``start`` is called once it may run. Whatever this method returns,
        call ``end_turn`` when the request is over.
        """
        size_s = min(max(cost_s, THREAD_S * is_on_thread), self.quantum_s)
        turn = flow.turn = Turn(flow, cost_s, size_s, start)
        # Halve the client's estimated cost per read. Not all reads are measured, for example those
        # in a transaction. Without this decay, one high measurement could stay for ever.
        flow.read_s /= 2
        with self._lock:
            start_s = max(self._virtual_s, flow.finish_s)
            is_first = not self._waiting or start_s < self._waiting[0][0]
            if is_first and self._fits_locked(turn):
                self._grant_locked(start_s, turn)
                return True
            heapq.heappush(self._waiting, (start_s, next(self._arrivals), turn))
        if self._expiry.when_s == math.inf:
            self._expiry.reschedule(self._clock.now_s() + self.quantum_s)
        return False

    def end_turn(self, flow: Flow) -> None:
        """Record that the client's request is over, and start any queued requests that now fit."""
        if (turn := flow.turn) is None:
            return
        flow.turn = None
        took_s = self._clock.now_s() - turn.granted_s
        with self._lock:
            self._release_locked(turn)
            if took_s >= 0:  # negative if the request never left the queue
                flow.finish_s -= max(0.0, self._charge_s(turn) - took_s)
        if self._waiting:
            self._grant_due()

    def _expire_turns(self) -> None:
        """Stop counting long-running requests toward the limit on work in flight.

        They keep running, but queued requests can now start as well. Runs on the event loop.
        """
        if not self._waiting:
            return
        expired_s = self._clock.now_s() - EXPIRY_QUANTA * self.quantum_s
        with self._lock:
            for turn in [*itertools.takewhile(lambda t: t.granted_s <= expired_s, self._in_flight)]:
                self._release_locked(turn)
        self._grant_due()
        self._expiry.reschedule(self._clock.now_s() + self.quantum_s)

    def close(self) -> None:
        """Let every request run without waiting from now on, because the node is shutting down."""
        self._is_closed = True
        self._grant_due()

    def _charge_s(self, turn: Turn) -> float:
        return min(turn.cost_s, EXPIRY_QUANTA * self.quantum_s)

    def _grant_due(self) -> None:
        due = []
        with self._lock:
            while self._waiting and self._fits_locked(self._waiting[0][2]):
                start_s, _, turn = heapq.heappop(self._waiting)
                due.append(turn.start)
                self._grant_locked(start_s, turn)
        for start in filter(None, due):
            start()

    # ---- Caller holds _lock ----

    def _fits_locked(self, turn: Turn) -> bool:
        is_within_depth = self._in_flight_s + turn.size_s <= DEPTH * self.quantum_s
        return is_within_depth or not self._in_flight or self._is_closed or not self._has_leader()

    def _grant_locked(self, start_s: float, turn: Turn) -> None:
        charge_s = self._charge_s(turn)
        self._virtual_s = max(self._virtual_s, start_s)
        turn.flow.finish_s = self._virtual_s + charge_s
        # Advance the virtual time with each request, as the WF2Q+ algorithm does. New connections
        # enter the queue at that time, so if it stood still, a stream of them could starve older
        # clients.
        #
        # Dividing the cost by the number of active clients would keep the virtual time level with
        # the busy clients. Advance it only half as fast, so that new connections still enter near
        # the front of the queue.
        self._virtual_s += charge_s / (2 * (1 + len(self._waiting) + len(self._in_flight)))
        turn.start, turn.granted_s = None, self._clock.now_s()
        self._in_flight[turn] = None
        self._in_flight_s += turn.size_s

    def _release_locked(self, turn: Turn) -> None:
        if turn in self._in_flight:  # ``_expire_turns`` may have removed it already
            del self._in_flight[turn]
            # Set the sum to exactly 0 when nothing is in flight, so that rounding errors can't add
            # up.
            self._in_flight_s = self._in_flight_s - turn.size_s if self._in_flight else 0.0
