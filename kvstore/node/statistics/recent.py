"""The last minute of a node's activity, for TOP: commands, keys, and where writes spent their time.

Rule 1: recording is always on, so a slowdown can be explained after it is over.

Rule 2: recording is cheap. Most requests only decrement a countdown to the next sample. The figures
for clients, keys and write latency come from those samples. The figures for commands are copied
from existing counters at the start of each interval.

Rule 3: nothing is locked. An occasional lost count is harmless.
"""

import math
import random
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from kvstore.node.statistics.probes import Probes
from kvstore.store.data.table.moved_objects import Originals, move_bytes
from raft.apply.write_latency import WritePhases
from raft.node import RaftNode

INTERVAL_S: Final = 10.0
INTERVALS: Final = 6  # The number of complete intervals that are kept.
WINDOW_S: Final = INTERVALS * INTERVAL_S
# Write latency is normally measured on a sample of the writes. A write that takes at least this
# long is always measured, because a few slow writes can dominate the mean.
TRACE_ALL_S: Final = 0.02
# The two sampling rates; a higher number gives more samples (see ``Sampler``). Request samples are
# used to find the busiest clients and keys, so many are needed. Write samples only give a mean
# latency, so a few are enough.
REQUEST_DENSITY: Final = 100
WRITE_DENSITY: Final = 10
SAMPLED_KEYS_MAX: Final = 8  # The most keys that are recorded for one sampled request.
# These commands are never sampled. ``kv-cluster`` polls them, so on an idle cluster it would show
# up as the busiest client.
TOOL_COMMANDS: Final = frozenset(("STATUS", "CLUSTER", "TOP", "MEMORY|SCAN", "MEMORY|OVERVIEW"))


class Sampler:
    """Picks random samples from a series of events, ever more rarely as the series grows.

    At first every event is sampled. Later, the number of samples grows only logarithmically: about
    ``density * ln(events)``. A sample's *weight* is the number of events that it stands for.

    ``left`` counts down to the next sample. The caller decrements it for each event, and calls
    ``take_weights`` once it is below 1.
    """

    def __init__(self, rng: random.Random, density: int) -> None:
        """A higher ``density`` gives more samples.

        With a density of 100, about 1% of the events are sampled once 10,000 have been seen.
        """
        self._random = rng.random
        self._density = density
        self._seen = 0
        self._gap = 1
        self.left = 1  # The number of events until the next sample.

    def take_weights(self) -> list[int]:
        """Take the samples that are due, and return a weight for each.

        A weight of 50 means that the sample represents 50 events. Several samples can be due if the
        caller has counted many events at once.
        """
        weights = []
        while self.left < 1:
            weights.append(self._gap)
            self._seen += self._gap
            # Randomize the gap. With a fixed one, a client that alternates SET and GET might have
            # only its GETs sampled.
            self._gap = 1 + int(self._seen / self._density * (0.5 + self._random()))
            self.left += self._gap
        return weights


class RequestSample(NamedTuple):
    """One sampled request, which stands for ``weight`` requests."""

    weight: int
    address: str  # The client's address.
    client_name: bytes
    user: str
    database: int
    keys: Sequence[bytes]  # The request's first keys, shortened as in the slow log.


class LargeReply(NamedTuple):
    """A reply of more than REPLIES_BYTES_MAX bytes."""

    size_bytes: int
    at_s: float
    args: Sequence[bytes]  # The command's arguments, shortened as in the slow log.


class Interval:
    """The activity that was recorded during one interval of INTERVAL_S."""

    def __init__(
        self,
        began_s: float,
        calls: Mapping[str, int],
        busy_s: Mapping[str, float],
        errors: Counter[str],
    ) -> None:
        self.began_s = began_s
        # The node's total calls and execution time of each command, at the start of the interval.
        self.calls_before, self.busy_before_s = dict(calls), dict(busy_s)
        # The node's total errors of each kind, at the start of the interval.
        self.errors_before = errors
        self.samples: list[RequestSample] = []
        # The estimated number of writes in this interval, and the total time that they spent in
        # each phase: queue, disk, replication and apply.
        self.traced_count = 0
        self.phases_s = [0.0] * len(WritePhases._fields)
        self.largest_reply: LargeReply | None = None


class RecentActivity:
    """The activity of the last minute, as a series of intervals. Any thread may record and read."""

    def __init__(
        self,
        node: RaftNode,
        calls: Callable[[], Counter[str]],
        busy_s: Mapping[str, float],
        errors: Callable[[], Counter[str]],
    ) -> None:
        """``calls`` returns, and ``busy_s`` holds, the node's running totals for each command.

        ``errors`` returns its running totals for each kind of error.
        """
        self._clock = node.clock
        self._node = node
        self._calls, self._busy_s, self._errors = calls, busy_s, errors
        self.probes = Probes(node)
        self.rng = random.Random(0)  # picks which requests and writes are sampled
        self._interval_end = node.loop.call_at(math.inf, self._rotate)
        self.reset()

    def reset(self) -> None:
        """Forget all activity."""
        self._intervals = deque([self._begin_interval()], INTERVALS + 1)

    def _begin_interval(self) -> Interval:
        self.request_sampler = Sampler(self.rng, REQUEST_DENSITY)
        self.write_sampler = Sampler(self.rng, WRITE_DENSITY)
        self.current = Interval(self._clock.now_s(), self._calls(), self._busy_s, self._errors())
        self._interval_end.reschedule(self.current.began_s + INTERVAL_S)
        return self.current

    def _rotate(self) -> None:
        self._intervals.append(self._begin_interval())

    def defragment(self) -> Iterator[Originals]:
        """Copy the sampled key names to new memory, as part of a defragmentation.

        The names were allocated among the store's data, and would keep those memory pages from
        being freed. Other threads may append samples meanwhile.
        """
        self._node.internal.forget_write_phases()
        for interval in self.intervals:
            originals = interval.samples[:]
            interval.samples[: len(originals)] = [
                each._replace(keys=(*map(move_bytes, each.keys),)) for each in originals
            ]
            yield tuple(originals)

    # ---- Recording ----

    def trace_writes(self, count: int, last_index: int, began_s: float, ended_s: float) -> None:
        """Record how long ``count`` writes spent on queueing, disk, replication and applying.

        The writes finished together. Slow writes are always recorded, and faster ones only as a
        sample.
        """
        if ended_s - began_s < TRACE_ALL_S:
            sampler = self.write_sampler
            sampler.left -= count
            if sampler.left > 0:
                return
            count = sum(sampler.take_weights())
        phases = self._node.internal.write_phases(last_index, began_s, ended_s)
        if phases is None:
            return
        # On a secondary, the measured queueing time includes the round trip to the primary. Move
        # that part to the replication time (``phases.majority``), where it belongs.
        network_s = min(phases.queue, self.probes.primary_round_trip_s)
        phases = phases._replace(
            queue=phases.queue - network_s, majority=phases.majority + network_s
        )
        interval = self.current
        interval.traced_count += count
        for at, took_s in enumerate(phases):
            interval.phases_s[at] += count * took_s

    def record_large_reply(self, size_bytes: int, args: Sequence[bytes]) -> None:
        """Keep the reply if it is the interval's largest."""
        interval = self.current
        if interval.largest_reply is None or size_bytes >= interval.largest_reply.size_bytes:
            interval.largest_reply = LargeReply(size_bytes, self._clock.now_s(), args)

    # ---- Reading ----

    @property
    def intervals(self) -> Sequence[Interval]:
        """The intervals of the window, the oldest first."""
        return list(self._intervals)

    def command_totals(self, since: Interval) -> tuple[Counter[str], dict[str, float]]:
        """Return the calls and the execution time of each command since the interval ``since``
        began.
        """
        calls = self._calls() - Counter(since.calls_before)
        busy_s = {
            name: total_s - before_s
            for name, total_s in dict(self._busy_s).items()
            if total_s > (before_s := since.busy_before_s.get(name, 0.0))
        }
        return calls, busy_s

    def error_totals(self, since: Interval) -> Counter[str]:
        """Count the errors of each kind, from the start of the given interval until now."""
        return self._errors() - since.errors_before
