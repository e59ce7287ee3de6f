"""``FairQueue``: limits the work in flight on a node, and shares it fairly among clients.

This is start-time fair queuing with a bounded depth (Goyal et al., SIGCOMM 1996; Jin et al.,
SIGMETRICS 2004). Work is measured in estimated processor time: see
``kvstore/execution/request_cost.py``. docs/adr/0058 has the reasons. Two terms are used here:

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
its turn really took. The cost of a client's reads is estimated from its last measured reads. An old
measurement fades, because each further request halves it.

Any thread may call the methods. ``start`` callbacks run without the lock, and must not block.
"""

from __future__ import annotations

import heapq
import itertools
import math
import threading
from collections.abc import Callable
from typing import Final

from raft.transport.event_loop import EventLoop

# The *quantum*, or time slice: a pipeline is cut into requests that each cost at most this much
# processor time. With a smaller value, other clients would wait less, but a pipeline would need
# more commits.
QUANTUM_S: Final = 0.015
# Each slice of a pipeline waits for one commit. If commits are slow, the slices are enlarged to
# take this many times the commit latency in processor time. With 4, a pipeline works four times as
# long as it waits.
LATENCIES_PER_QUANTUM: Final = 4
# The most processor time that one slice of a pipeline may cost while no other client is active. A
# client that arrives during the slice waits no longer than this. Only very slow commands fill such
# a slice.
LONE_QUANTUM_S: Final = 1.0
# If no other client was served for this long, a client's pipeline is cut into larger slices
# (LONE_QUANTUM_S).
LONE_AFTER_S: Final = 2.0
# The requests in flight may together cost this many times as much as the largest allowed request.
# 2.3 leaves room for one large request that is executing, a second that is being replicated, and
# some small ones.
DEPTH: Final = 2.3
# The least processor time that the fair queue assumes for a request that runs on a client's own
# thread. Even if the thread has little to do, it takes the GIL, and the event loop must wait to get
# the GIL back.
THREAD_S: Final = 0.004
# A request that is still in flight after this many time slices (quanta) is taken to be stuck. It
# then stops counting toward DEPTH, so that other clients can go ahead. No request adds more than
# this to its client's recorded processor time.
EXPIRY_QUANTA: Final = 20


class Flow:
    """One client's state in the fair queue. "Flow" is fair queuing's term for a client."""

    __slots__ = ("finish_s", "read_s", "turn")

    def __init__(self) -> None:
        # The finish tag of fair queuing: the virtual time at which the client's last request ends.
        # Each request adds its cost, so a client that has used more is queued further back.
        self.finish_s = 0.0
        self.read_s = 0.0  # the processor time per read command in the client's last request
        self.turn: Turn | None = None  # the client's request that is queued or running


class Turn:
    """A client's permission to run one request, for which the client may have to wait."""

    __slots__ = ("cost_s", "flow", "granted_s", "size_s", "start")

    def __init__(
        self, flow: Flow, cost_s: float, size_s: float, start: Callable[[], object] | None
    ) -> None:
        self.flow = flow
        self.cost_s = cost_s
        self.size_s = size_s  # the request's share of the node's limit on work in flight
        self.start = start  # starts the waiting request; None once it may run
        self.granted_s = math.inf


class FairQueue:
    """Decides which client's request runs next, so that each gets a fair share of the node."""

    def __init__(self, loop: EventLoop, has_leader: Callable[[], bool]) -> None:
        self._clock, self._has_leader = loop.clock, has_leader
        self._expiry = loop.call_at(math.inf, self._expire_turns)  # a timer, set while clients wait
        self.quantum_s = QUANTUM_S
        # These three fields tell ``quantum_for`` whether only one client is active. They hold the
        # client that was served last, the time of that, and the last time that any other client was
        # served. They need no lock, because a race only changes the size of one slice of a
        # pipeline.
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
        """Record that a client's request was answered.

        ``quantum_for`` allows a client larger requests if no other client was answered recently.
        """
        if flow is not self._last_flow:
            self._last_flow, self._other_s = flow, self._last_s
        self._last_s = self._clock.now_s()

    def quantum_for(self, flow: Flow) -> float:
        """Return the most processor time that the client's next request may cost."""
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
        # Let the client's last measured cost per read fade. Reads in a transaction or between
        # writes are not measured, so one high measurement might otherwise never be replaced.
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
        """Record that the client's request is over, and start queued requests in its place."""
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
        """Let queued requests overtake those that have been running for too long.

        The slow requests go on, but stop counting toward the limit on work in flight. Runs on the
        event loop.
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
        # A new connection enters the queue at the current virtual time, ahead of clients that have
        # used more. If that time stood still, a stream of new connections could starve the older
        # clients. So each request advances it, as in the WF2Q+ algorithm. A fair step would be the
        # request's cost divided by the number of active clients. Half of that still keeps new
        # connections near the front.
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
