"""``FairQueue``: bounds the work in flight on a node, and shares it fairly among clients.

This is start-time fair queuing with a bounded depth (Goyal et al., SIGCOMM 1996; Jin et al.,
SIGMETRICS 2004). Work is measured in estimated processor time: ``kvstore/execution/request_cost.py``.
docs/adr/0058 has the reasons.

Rule 1: while other clients are active, a pipeline is cut into requests of one quantum. A client has
one request at a time, so the rest waits in its connection, in order.
Rule 2: a request needs a *turn*, unless it is short. The turns in flight add up to DEPTH quanta at
most. The client that has had the least service gets the next one.
Rule 3: nothing is refused, and nobody waits for a request that is stuck. A turn expires, and all
turns are granted at once while the node has no primary.
Rule 4: no estimate outlives its cause. A client is charged no more than its turn has lasted, and the
cost of its reads fades with each turn that does not measure it anew.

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

# A shorter quantum lets others wait less, and costs a pipeline more commits.
QUANTUM_S: Final = 0.015
# Where the network or the disk is slow, a quantum is at least so many times their latency. A
# pipeline then spends at most a fifth of its time waiting for them.
LATENCIES_PER_QUANTUM: Final = 4
# Only a pipeline of very slow commands reaches this. It bounds the wait of the next client to come.
LONE_QUANTUM_S: Final = 1.0
LONE_AFTER_S: Final = 2.0  # a client is alone if no other one was served for so long
# One quantum is executed while another is replicated. Small requests fit into the rest.
DEPTH: Final = 2.3
# A request that runs on a client's thread takes this much of the depth at least. The event loop
# waits for the GIL behind every running thread, however little that has to do.
THREAD_S: Final = 0.004
# A turn expires after so many quanta, and no request delays its client's next one by more.
EXPIRY_QUANTA: Final = 20


class Flow:
    """One client's place in the queue."""

    __slots__ = ("finish_s", "read_s", "turn")

    def __init__(self) -> None:
        self.finish_s = 0.0  # in virtual time: the earliest start of its next turn
        self.read_s = 0.0  # what each read of its last request has cost
        self.turn: Turn | None = None  # that it has, or waits for


class Turn:
    """The right to have one request in flight."""

    __slots__ = ("cost_s", "flow", "granted_s", "size_s", "start")

    def __init__(
        self, flow: Flow, cost_s: float, size_s: float, start: Callable[[], object] | None
    ) -> None:
        self.flow = flow
        self.cost_s = cost_s
        self.size_s = size_s  # its part of the depth
        self.start = start  # None once it is granted
        self.granted_s = math.inf


class FairQueue:
    """Grants turns to the clients of a node."""

    def __init__(self, loop: EventLoop, has_leader: Callable[[], bool]) -> None:
        self._clock, self._has_leader = loop.clock, has_leader
        self._expiry = loop.call_at(math.inf, self._expire_turns)  # pending while clients wait
        self.quantum_s = QUANTUM_S
        # The client that was served last and when, and when another one was. Not locked: a wrong
        # answer of ``quantum_for`` changes the length of one request.
        self._last_flow: Flow | None = None
        self._last_s = self._other_s = -math.inf
        self._lock = threading.Lock()  # guards the fields below, and those of each flow and turn
        self._virtual_s = 0.0  # about the service that each busy client has had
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
        """The cost at which the client's next request must end."""
        other_s = self._other_s if flow is self._last_flow else self._last_s
        if self._in_flight or self._clock.now_s() < other_s + LONE_AFTER_S:
            return self.quantum_s
        return max(LONE_QUANTUM_S, self.quantum_s)

    def try_take(
        self, flow: Flow, cost_s: float, start: Callable[[], object], *, is_on_thread: bool = False
    ) -> bool:
        """Give the client a turn, or return False and call ``start`` once it has one.

        Either way, ``end_turn`` must follow.
        """
        size_s = min(max(cost_s, THREAD_S * is_on_thread), self.quantum_s)
        turn = flow.turn = Turn(flow, cost_s, size_s, start)
        flow.read_s /= 2  # reads in a transaction or between writes are not measured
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
            if took_s >= 0:  # else it was never granted
                flow.finish_s -= max(0.0, self._charge_s(turn) - took_s)
        if self._waiting:
            self._grant_due()

    def _expire_turns(self) -> None:
        """Let turns expire while others wait. Thread ``raft-loop``."""
        if not self._waiting:
            return
        expired_s = self._clock.now_s() - EXPIRY_QUANTA * self.quantum_s
        with self._lock:
            for turn in [*itertools.takewhile(lambda t: t.granted_s <= expired_s, self._in_flight)]:
                self._release_locked(turn)
        self._grant_due()
        self._expiry.reschedule(self._clock.now_s() + self.quantum_s)

    def close(self) -> None:
        """Grant all turns from now on, because the node stops."""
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
        # Each turn advances the virtual time a little, as in WF2Q+. Otherwise new connections, which
        # start at that time, could starve the others. Half of its share keeps them near the front.
        self._virtual_s += charge_s / (2 * (1 + len(self._waiting) + len(self._in_flight)))
        turn.start, turn.granted_s = None, self._clock.now_s()
        self._in_flight[turn] = None
        self._in_flight_s += turn.size_s

    def _release_locked(self, turn: Turn) -> None:
        if turn in self._in_flight:  # else it has expired
            del self._in_flight[turn]
            # Start from 0 when possible, so that rounding errors can't add up.
            self._in_flight_s = self._in_flight_s - turn.size_s if self._in_flight else 0.0
