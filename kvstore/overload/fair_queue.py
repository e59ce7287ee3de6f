"""``FairQueue``: limits the work in flight on a node, and shares it fairly among clients.

This is start-time fair queuing with a bounded depth (Goyal et al., SIGCOMM 1996; Jin et al.,
SIGMETRICS 2004). Work is measured in estimated processor time: see
``kvstore/execution/request_cost.py``. A *quantum* is the most work that one request may hold, and a
*turn* is a client's right to have one request in flight. docs/adr/0058 has the reasons.

Rule 1: while other clients are active, a pipeline is cut into requests of one quantum each. A
client has only one request in flight, so the rest of its pipeline waits in its connection, in
order.

Rule 2: every request needs a turn, unless it is short. The turns in flight add up to at most DEPTH
quanta. The next turn goes to the client that has had the least service.

Rule 3: no request is refused, and no client waits for another's stuck request. So a turn expires
after a while, and all turns are granted at once while the node has no primary.

Rule 4: a wrong estimate has no lasting effect. A client is never charged more than the time that
its turn really took. The measured cost of its reads is halved with each turn that does not measure
it again.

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

# A shorter quantum would shorten other clients' waits, but a pipeline would need more commits.
QUANTUM_S: Final = 0.015
# If the network or the disk is slow, the quantum grows to this multiple of their latency. A
# pipeline then spends at most a fifth of its time waiting for them.
LATENCIES_PER_QUANTUM: Final = 4
# The quantum of a client that is alone on the node. Only a pipeline of very slow commands reaches
# it. It limits how long the next client to arrive has to wait.
LONE_QUANTUM_S: Final = 1.0
LONE_AFTER_S: Final = 2.0  # a client is alone if no other was served for this long
# The number of quanta in flight. One is executed while another is replicated, and small requests
# fit into the remaining 0.3.
DEPTH: Final = 2.3
# A request that runs on a client's thread counts as at least this much work in flight. However
# little a running thread has to do, the event loop must wait for it to release the GIL.
THREAD_S: Final = 0.004
# A turn expires after this many quanta. It is also the most that a client is charged for one turn.
EXPIRY_QUANTA: Final = 20


class Flow:
    """One client's state in the fair queue."""

    __slots__ = ("finish_s", "read_s", "turn")

    def __init__(self) -> None:
        self.finish_s = 0.0  # the earliest start of the client's next turn, in virtual time
        self.read_s = 0.0  # the cost per read, as measured in the client's last request
        self.turn: Turn | None = None  # the turn that the client holds or waits for


class Turn:
    """The right to have one request in flight."""

    __slots__ = ("cost_s", "flow", "granted_s", "size_s", "start")

    def __init__(
        self, flow: Flow, cost_s: float, size_s: float, start: Callable[[], object] | None
    ) -> None:
        self.flow = flow
        self.cost_s = cost_s
        self.size_s = size_s  # how much this turn counts toward the limit on work in flight
        self.start = start  # called when the turn is granted, and None afterwards
        self.granted_s = math.inf


class FairQueue:
    """Grants turns to the clients of a node."""

    def __init__(self, loop: EventLoop, has_leader: Callable[[], bool]) -> None:
        self._clock, self._has_leader = loop.clock, has_leader
        self._expiry = loop.call_at(math.inf, self._expire_turns)  # a timer, set while clients wait
        self.quantum_s = QUANTUM_S
        # The client that was served last, when that was, and when any other client was last served.
        # These fields are not locked, because a race affects only the length of one request.
        self._last_flow: Flow | None = None
        self._last_s = self._other_s = -math.inf
        self._lock = threading.Lock()  # guards the fields below, and those of each flow and turn
        self._virtual_s = 0.0  # virtual time: roughly the service that each busy client has had
        self._waiting: list[tuple[float, int, Turn]] = []  # a heap by start tag, then by arrival
        self._arrivals = itertools.count()
        self._in_flight: dict[Turn, None] = {}  # the oldest first
        self._in_flight_s = 0.0  # the sum of their sizes
        self._is_closed = False

    @property
    def waiting_count(self) -> int:
        """How many clients wait for a turn."""
        return len(self._waiting)

    def set_latency(self, latency_s: float) -> None:
        """Adapt the quantum to the time that a commit waits for the network and the disk."""
        self.quantum_s = max(QUANTUM_S, LATENCIES_PER_QUANTUM * latency_s)

    def record_served(self, flow: Flow) -> None:
        """Record that a client's request was answered, so that others know that they are not alone."""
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
        """Grant the client a turn and return True, or return False and call ``start`` later.

        ``start`` is called when the turn is granted. Either way, the caller must call ``end_turn``.
        """
        size_s = min(max(cost_s, THREAD_S * is_on_thread), self.quantum_s)
        turn = flow.turn = Turn(flow, cost_s, size_s, start)
        # Let the measured cost of reads decay. Reads in a transaction or between writes are not
        # measured, so the value might never be updated.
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
        """End the client's turn, if it has one, and grant the next ones."""
        if (turn := flow.turn) is None:
            return
        flow.turn = None
        took_s = self._clock.now_s() - turn.granted_s
        with self._lock:
            self._release_locked(turn)
            if took_s >= 0:  # negative if the turn was never granted
                flow.finish_s -= max(0.0, self._charge_s(turn) - took_s)
        if self._waiting:
            self._grant_due()

    def _expire_turns(self) -> None:
        """Release overdue turns, if other clients are waiting. Runs on the event loop."""
        if not self._waiting:
            return
        expired_s = self._clock.now_s() - EXPIRY_QUANTA * self.quantum_s
        with self._lock:
            for turn in [*itertools.takewhile(lambda t: t.granted_s <= expired_s, self._in_flight)]:
                self._release_locked(turn)
        self._grant_due()
        self._expiry.reschedule(self._clock.now_s() + self.quantum_s)

    def close(self) -> None:
        """Grant every turn at once from now on, because the node is shutting down."""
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
        # Each turn advances the virtual time a little, as in WF2Q+. Otherwise new connections,
        # which start at the virtual time, could starve the others. Advancing by only half of the
        # turn's fair share keeps new connections near the front of the queue.
        self._virtual_s += charge_s / (2 * (1 + len(self._waiting) + len(self._in_flight)))
        turn.start, turn.granted_s = None, self._clock.now_s()
        self._in_flight[turn] = None
        self._in_flight_s += turn.size_s

    def _release_locked(self, turn: Turn) -> None:
        if turn in self._in_flight:  # an expired turn was released already
            del self._in_flight[turn]
            # Reset the sum to 0 when nothing is in flight, so that rounding errors can't add up.
            self._in_flight_s = self._in_flight_s - turn.size_s if self._in_flight else 0.0
