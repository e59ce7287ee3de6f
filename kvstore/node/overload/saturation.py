"""``SaturationMonitor``: detects that requests have been queuing, and which clients cause it.

A node counts as busy in a cron tick if clients wait in the fair queue (``fair_queue.py``), or if
the event loop has hardly slept. The causes are found by sampling the requests in flight, weighted
by their cost. No samples are taken while the node is not busy. This runs on the thread
``server-cron``.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from kvstore.node.overload.fair_queue import FairQueue
from raft.transport.event_loop import EventLoop

WINDOW_S: Final = 10.0
BUSY_LOOP_SHARE: Final = 0.9
# A node counts as saturated once it was busy for 60 % of the last WINDOW_S seconds, and until that
# falls below 40 %. The gap keeps the state from flapping.
BEGINS_AT_SHARE: Final = 0.6
ENDS_AT_SHARE: Final = 0.4
SAMPLE_INTERVAL_S: Final = 1.0  # sampling is costly: it visits every active client
NAMED_MAX: Final = 3
NAMED_SHARE_MIN: Final = 0.1


class Work(NamedTuple):
    """A request that is waiting in the fair queue, or is running."""

    client: str  # the client's host, and its name if it has one
    command: str
    cost_s: float


class _Tick(NamedTuple):
    at_s: float
    busy_s: float  # the length of this cron tick, during which the node was busy
    sample: Counter[tuple[str, str]]  # microseconds of work, by client and command


class SaturationMonitor:
    """Tracks how busy a node was in the last WINDOW_S seconds."""

    def __init__(
        self, loop: EventLoop, queue: FairQueue, current_work: Callable[[], Iterable[Work]]
    ) -> None:
        self._loop, self._queue, self._current_work = loop, queue, current_work
        self._ticks: deque[_Tick] = deque()
        self._last_s = self._sampled_s = loop.clock.now_s()
        self._loop_busy_s = loop.busy_s  # at the last tick
        self._is_saturated = False

    def cron(self) -> str:
        """Record a cron tick. Returns a description of the overload, or "" if there is none."""
        now_s, loop_busy_s = self._loop.clock.now_s(), self._loop.busy_s
        length_s = now_s - self._last_s
        is_loop_busy = loop_busy_s - self._loop_busy_s >= BUSY_LOOP_SHARE * length_s
        self._last_s, self._loop_busy_s = now_s, loop_busy_s
        if is_loop_busy or self._queue.waiting_count:
            # One tick counts as at most a tenth of WINDOW_S of busy time. A longer gap between two
            # ticks comes from a frozen process or one slow command, and is no sign of a lasting
            # overload.
            self._ticks.append(_Tick(now_s, min(length_s, WINDOW_S / 10), self._sample(now_s)))
        while self._ticks and self._ticks[0].at_s <= now_s - WINDOW_S:
            self._ticks.popleft()
        share = sum(tick.busy_s for tick in self._ticks) / WINDOW_S
        self._is_saturated = share >= (ENDS_AT_SHARE if self._is_saturated else BEGINS_AT_SHARE)
        return self._describe() if self._is_saturated else ""

    def _sample(self, now_s: float) -> Counter[tuple[str, str]]:
        sample = Counter[tuple[str, str]]()
        if now_s >= self._sampled_s + SAMPLE_INTERVAL_S:
            self._sampled_s = now_s
            for client, command, cost_s in self._current_work():
                sample[client, command or "new connections"] += round(cost_s * 1e6)
        return sample

    def _describe(self) -> str:
        work = Counter[tuple[str, str]]()
        for tick in self._ticks:
            work.update(tick.sample)
        total = work.total()
        if not total:
            return "it has no processor time to spare, though its own clients ask for little"
        ranked = [(*cause, us / total) for cause, us in work.most_common(NAMED_MAX)]
        if ranked[0][2] < NAMED_SHARE_MIN:  # no single client stands out, so group by command
            commands = Counter[str]()
            for (_, command), us in work.items():
                commands[command] += us
            ranked = [("many clients", c, us / total) for c, us in commands.most_common(NAMED_MAX)]
        named = (each for at, each in enumerate(ranked) if not at or each[2] >= NAMED_SHARE_MIN)
        causes = ", ".join(f"{command} from {who} ({share:.0%})" for who, command, share in named)
        return f"requests queue for processor time; most of the work is {causes}"
