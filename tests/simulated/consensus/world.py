"""Time, randomness and fault rates of the simulation. The same seed always gives the same run.

Time is counted in ticks. All future events wait in one queue, and running one event is one *step*.
"""

import heapq
import random
from collections import Counter
from collections.abc import Callable
from itertools import count
from typing import NamedTuple

TICK_MS = 100


class FaultRates(NamedTuple):
    """How often faults happen; by default never. Probabilities are from 0 to 1, times in ticks."""

    drop: float = 0
    duplicate: float = 0
    # The range of a message's usual delay. If the delay varies, messages overtake each other.
    quick_ticks: tuple[float, float] = (0.3, 0.3)
    slow: float = 0  # the chance that a message takes up to slow_ticks
    slow_ticks: float = 0
    sync_ticks: float = 0.3
    stall: float = 0  # the chance that a sync takes up to ten times as long
    sync_error: float = 0  # The chance that a sync fails, which crashes the server.
    late: float = 0  # The chance that a server postpones a piece of work, like a late thread.
    slow_read: float = 0  # the chance that entries read from disk wait before they are sent
    slow_step: float = 0  # the chance that a step of a save or a restore takes up to slow_ticks
    # The chance of a crash while a snapshot is saved or restored.
    step_crash: float = 0
    # The chance of a pause between two commands of one entry.
    long_entry: float = 0
    evidence: float = 0  # The chance that a server is told of a peer's crash.
    fault_ticks: float = 1e9  # the mean time between faults
    cut_ticks: float = 0  # the longest that a link stays cut
    client_ticks: float = 2  # the mean time between an answer and a client's next request


CALM = FaultRates()


def draw_fault_rates(rng: random.Random) -> FaultRates:
    """Pick a seed's fault rates, so that some faults are frequent and others never happen."""
    return FaultRates(
        drop=rng.choice((0, 0.02, 0.1, 0.3)),
        duplicate=rng.choice((0, 0.05, 0.3)),
        quick_ticks=rng.choice(((0.3, 0.3), (0.05, 0.8))),
        slow=rng.choice((0, 0.05, 0.3)),
        slow_ticks=rng.choice((3, 20, 80)),
        sync_ticks=rng.choice((0.1, 0.5, 3)),
        stall=rng.choice((0, 0.1)),
        sync_error=rng.choice((0, 0, 0.002)),
        late=rng.choice((0, 0.3)),
        slow_read=rng.choice((0, 0.3)),
        slow_step=rng.choice((0, 0.3, 0.8)),
        step_crash=rng.choice((0, 0.05, 0.2)),
        long_entry=rng.choice((0, 0.3, 0.8)),
        evidence=rng.choice((0, 0.5, 1)),
        fault_ticks=rng.choice((5, 10, 25, 60)),
        cut_ticks=rng.choice((10, 40, 120)),
        client_ticks=rng.choice((0.5, 2, 6)),
    )


class Tendencies(NamedTuple):
    """The probabilities of the random choices that are not fault rates. They vary by seed."""

    # A server is told when it has reconnected to a peer.
    links_up: float
    backlogs: float  # A link has a backlog, so that no entries are pipelined.
    waits: float  # In a given tick, a client begins to wait for commits on a server.
    picks_leader: float  # A fault hits a leader instead of a random server.
    # A transfer or a removal is requested from any server, not only from a leader.
    picks_anyone: float
    hands_over_at_once: float  # A leadership transfer follows soon after a learner is added.
    stays_learner: float  # A new server is never promoted to voter.
    is_replaced: float  # A new server replaces a removed one.
    closes: float  # A client closes its session.
    counts_by_reading: float  # A client reads a counter instead of incrementing it.
    reads_anywhere: float  # A client sends its read to any server.
    writes_anywhere: float  # A client without a session sends its write to any server.
    writes_long: float  # A pipelined write is several times as long as usual.
    preserve_order: float  # Later writes may not overtake a long write.


def draw_tendencies(rng: random.Random) -> Tendencies:
    return Tendencies(
        links_up=rng.choice((0, 0.5, 0.9)),
        backlogs=rng.choice((0, 0, 0.9)),
        waits=rng.choice((0, 0.01, 0.1)),
        picks_leader=rng.choice((0.3, 0.6, 0.9)),
        picks_anyone=rng.choice((0, 0.1, 0.3)),
        hands_over_at_once=rng.choice((0, 1, 1)),
        stays_learner=rng.choice((0, 0, 0.6)),
        is_replaced=rng.choice((0.3, 0.7, 1)),
        closes=rng.choice((0.01, 0.1, 0.3)),
        counts_by_reading=rng.choice((0.1, 0.3, 0.6)),
        reads_anywhere=rng.choice((0, 0.3, 0.8)),
        writes_anywhere=rng.choice((0, 0.5, 1)),
        writes_long=rng.choice((0.05, 0.2, 0.5)),
        preserve_order=rng.choice((0, 0.1, 0.5)),
    )


class World:
    """The simulation's event queue, and its only source of randomness."""

    def __init__(self, seed: int, trace: Callable[[str], None] | None) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.steps = 0
        self.storm = draw_fault_rates(self.rng)
        self.fault_rates = self.storm
        self.habits = draw_tendencies(self.rng)
        self.is_over = False  # True after the last fault phase. Clients then start no new requests.
        self.counts: Counter[str] = Counter()
        self.numbers = count(1)
        self.tracing = trace is not None
        self._trace = trace
        self._queue: list[tuple[float, int, Callable[..., None], tuple[object, ...]]] = []
        self._order = count()

    def at(self, delay: float, action: Callable[..., None], *args: object) -> None:
        self.at_time(self.now + delay, action, *args)

    def at_time(self, time: float, action: Callable[..., None], *args: object) -> None:
        heapq.heappush(self._queue, (time, next(self._order), action, args))

    def delay(self) -> float:
        """Return a random network delay for one message, in ticks."""
        slow = self.chance(self.fault_rates.slow)
        span = (1, self.fault_rates.slow_ticks) if slow else self.fault_rates.quick_ticks
        return self.rng.uniform(*span)

    def run_until(self, end: float) -> None:
        while self._queue and self._queue[0][0] <= end:
            self._step()
        self.now = end

    def run_steps(self, steps: int) -> None:
        end = self.steps + steps
        while self._queue and self.steps < end:
            self._step()

    def _step(self) -> None:
        self.now, _, action, args = heapq.heappop(self._queue)
        self.steps += 1
        action(*args)

    def pause(self, mean: float) -> float:
        """Return an exponentially distributed pause with this mean, in ticks."""
        return self.rng.expovariate(1 / mean)

    def chance(self, rng: float) -> bool:
        return rng > 0 and self.rng.random() < rng

    def add_trace(self, what: str) -> None:
        if self._trace is not None:
            self._trace(f"{self.now:8.2f} {what}")
