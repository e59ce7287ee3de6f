"""Time, randomness and fault rates of the simulation.

Rule 1: every choice is drawn from the seed, so the same seed gives the same history, to the last
byte.
Rule 2: time is a number of ticks. Everything that will happen waits in one queue, ordered by time.
Each event that is taken from it is one step.

The cluster in this world is ``tests/simulated/consensus/cluster.py``.
"""

from __future__ import annotations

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
    # The usual delay. If it varies, messages overtake each other.
    quick_ticks: tuple[float, float] = (0.3, 0.3)
    slow: float = 0  # the chance that a message takes up to slow_ticks
    slow_ticks: float = 0
    sync_ticks: float = 0.3
    stall: float = 0  # the chance that a sync takes up to ten times as long
    sync_error: float = 0  # the chance that a sync fails, which ends the server
    late: float = 0  # the chance that a server's thread does its work only at the next occasion
    slow_read: float = 0  # the chance that entries read from disk wait before they are sent
    slow_step: float = 0  # the chance that a step of a save or a restore takes up to slow_ticks
    step_crash: float = 0  # that a server crashes between two steps of a save or a restore
    long_entry: float = 0  # that an entry waits, half applied, after each of its commands
    evidence: float = 0  # the chance that a server learns of another's crash
    fault_ticks: float = 1e9  # the mean time between faults
    cut_ticks: float = 0  # the longest that a link stays cut
    client_ticks: float = 2  # the mean time between an answer and a client's next request


CALM = FaultRates()


def draw_fault_rates(rng: random.Random) -> FaultRates:
    """Draw the fault rates of a seed, in which some faults are frequent and some never happen."""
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
    """The probabilities of choices that may be made in more than one way, each of which is right."""

    links_up: float  # a server hears of a new connection to a server that has started or is back
    backlogs: float  # a link is full, so that no entries are pipelined
    waits: float  # in a tick, a client begins to wait for commits on a server
    picks_leader: float  # a fault strikes a leader, not any server
    picks_anyone: float  # a change is asked of any server, not of the leader
    hands_over_at_once: float  # the leadership is handed over soon after a learner was added
    stays_learner: float  # a newcomer never gets a vote
    is_replaced: float  # a newcomer takes the place of a server that was removed
    closes: float  # a client closes its session
    counts_by_reading: float  # a client reads a counter, and does not increment it
    reads_anywhere: float  # a client lets any server answer its read
    writes_anywhere: float  # a client without a session lets any server do its write
    writes_long: float  # a write in a pipeline is several times as long as the others
    preserve_order: float  # a long write lets no others pass


def draw_tendencies(rng: random.Random) -> Tendencies:
    """Draw the tendencies of a seed."""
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
    """The queue of events, and the only source of randomness."""

    def __init__(self, seed: int, trace: Callable[[str], None] | None) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.steps = 0
        self.storm = draw_fault_rates(self.rng)
        self.fault_rates = self.storm  # or CALM
        self.habits = draw_tendencies(self.rng)
        self.is_over = False  # the last storm has ended: clients begin nothing new
        self.counts: Counter[str] = Counter()  # how often each kind of thing has happened
        self.numbers = count(1)  # for whoever needs a number that nobody else has
        self.tracing = trace is not None
        self._trace = trace
        self._queue: list[tuple[float, int, Callable[..., None], tuple[object, ...]]] = []
        self._order = count()

    def at(self, delay: float, action: Callable[..., None], *args: object) -> None:
        """Call ``action`` after ``delay`` ticks."""
        self.at_time(self.now + delay, action, *args)

    def at_time(self, time: float, action: Callable[..., None], *args: object) -> None:
        """Call ``action`` at this time."""
        heapq.heappush(self._queue, (time, next(self._order), action, args))

    def delay(self) -> float:
        """Draw how long a message is in flight."""
        slow = self.chance(self.fault_rates.slow)
        span = (1, self.fault_rates.slow_ticks) if slow else self.fault_rates.quick_ticks
        return self.rng.uniform(*span)

    def run_until(self, end: float) -> None:
        """Let time pass until ``end``."""
        while self._queue and self._queue[0][0] <= end:
            self._step()
        self.now = end

    def run_steps(self, steps: int) -> None:
        """Let the next ``steps`` events happen."""
        end = self.steps + steps
        while self._queue and self.steps < end:
            self._step()

    def _step(self) -> None:
        self.now, _, action, args = heapq.heappop(self._queue)
        self.steps += 1
        action(*args)

    def pause(self, mean: float) -> float:
        """Draw how long it takes until the next of several events that are ``mean`` ticks apart."""
        return self.rng.expovariate(1 / mean)

    def chance(self, rng: float) -> bool:
        """Draw whether something with this chance happens."""
        return rng > 0 and self.rng.random() < rng

    def add_trace(self, what: str) -> None:
        """Add a line to the trace."""
        if self._trace is not None:
            self._trace(f"{self.now:8.2f} {what}")
