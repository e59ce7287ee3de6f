"""A node's counters, latency histograms and last hour of samples.

Requests that arrive together are timed together, so the fast path pays almost nothing. Nothing here
is locked: the figures are informational, and an occasional lost count is harmless.
"""

import itertools
import logging
import math
import time
from bisect import bisect
from collections import Counter, deque
from collections.abc import Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from kvstore.node.feeds.output_buffers import Traffic
from kvstore.node.statistics.recent import RecentActivity
from kvstore.protocol.arguments import printable
from kvstore.protocol.replies import Argv
from kvstore.store.commands.registry import unwrap_session
from raft.node import RaftNode
from raft.transport.event_loop import EventLoop
from raft.util.clock import Clock
from raft.util.histogram import LatencyHistogram

INTERVAL_S: Final = 10.0
SAMPLES_MAX: Final = 360


class Sample(NamedTuple):
    """Throughput and latency over one interval."""

    unix_s: int  # The end of the interval.
    reads_per_s: float
    writes_per_s: float
    read_p99_ms: float | None  # It is None if the interval had no reads.
    write_p99_ms: float | None


class SampleHistory:
    """Takes a sample every INTERVAL_S."""

    def __init__(self, reads: LatencyHistogram, writes: LatencyHistogram, loop: EventLoop) -> None:
        self._loop, self._clock = loop, loop.clock
        self.samples: deque[Sample] = deque(maxlen=SAMPLES_MAX)  # The newest sample is last.
        self._timers = (reads, writes)
        self._before = tuple(list(timer.counts) for timer in self._timers)
        self._due_s = self._clock.now_s() + INTERVAL_S
        loop.call_at(self._due_s, self._take_sample)

    def _take_sample(self) -> None:
        late_s = self._clock.now_s() - self._due_s
        self._due_s += INTERVAL_S + late_s
        self._loop.call_at(self._due_s, self._take_sample)
        rates, longest = [], []
        now = tuple(list(timer.counts) for timer in self._timers)
        for counts, before in zip(now, self._before, strict=True):
            # A count may have dropped, because CONFIG RESETSTAT resets the histograms.
            new = [max(0, count - old) for count, old in zip(counts, before, strict=True)]
            rates.append(round(sum(new) / (INTERVAL_S + late_s), 1))
            longest.append(quantile_us(new, 990) / 1000 if any(new) else None)
        self._before = now
        self.samples.append(Sample(int(time.time()), *rates, *longest))


def merge_histories(histories: Sequence[Sequence[Sample]]) -> list[Sample]:
    """Merge the nodes' histories of throughput and latency into one for the cluster.

    Rates are summed, and the highest latency is taken. Nodes sample at different moments, so the
    longest history provides the timestamps. Each node contributes its nearest sample, if that is
    close enough.
    """
    merged = []
    for unix_s, *_ in max(histories, key=len):
        nearest = (_nearest(each, unix_s) for each in histories if each)
        group = [each for each in nearest if abs(each.unix_s - unix_s) <= INTERVAL_S + 1]
        _, reads, writes, *latencies = zip(*group, strict=True)
        highest = (max(filter(None, each), default=None) for each in latencies)
        merged.append(Sample(unix_s, round(sum(reads), 1), round(sum(writes), 1), *highest))
    return merged


def _nearest(samples: Sequence[Sample], unix_s: int) -> Sample:
    at = bisect(samples, unix_s, key=attrgetter("unix_s"))
    return min(samples[max(0, at - 1) : at + 1], key=lambda each: abs(each.unix_s - unix_s))


def quantile_us(counts: Sequence[int], thousandths: int) -> int:
    """Return a quantile of a latency histogram, which must not be empty.

    The buckets are powers of two, so the result may be up to twice the true value.
    """
    wanted = sum(counts) * thousandths
    sums = itertools.accumulate(counts)
    return next(1 << power for power, total in enumerate(sums) if total * 1000 >= wanted)


log = logging.getLogger(__name__)

# Scripts can invent any number of error codes. Once this many pairs of command and code are
# counted, new codes count as ERR.
ERROR_COUNTS_MAX: Final = 1000
# A write that takes at least this long is logged as slow. This is also the shortest time between
# two such log lines.
SLOW_WRITE_S: Final = 1.0
# Rates per second are averaged over this time. It is about the span of ``RateMeter``'s 16 samples
# when they are taken ten times a second.
RATE_WINDOW_S: Final = 1.7
SPIKES_MAX: Final = 160  # The number of latency spikes that are kept, as in Redis.


class LatencyTracker(LatencyHistogram):
    """A histogram of request latencies, from the start of execution to the reply, with recent
    spikes.
    """

    def __init__(self) -> None:
        super().__init__()
        # Each spike is a pair of a Unix second and the highest latency in that second, in ms.
        self.spikes: deque[tuple[int, int]] = deque(maxlen=SPIKES_MAX)
        self.longest_spike_ms = 0  # This includes spikes that have left the history.
        self.spike_s = math.inf  # Requests that take at least this long are recorded in ``spikes``.

    def record(self, duration_s: float, count: int = 1) -> None:
        """Record ``count`` requests that were answered together after ``duration_s``."""
        super().record(duration_s, count)
        if duration_s >= self.spike_s:
            self._record_spike(int(duration_s * 1000))

    def _record_spike(self, duration_ms: int) -> None:
        now_s = int(time.time())
        if self.spikes and self.spikes[-1][0] == now_s:
            duration_ms = max(duration_ms, self.spikes.pop()[1])
        self.spikes.append((now_s, duration_ms))
        self.longest_spike_ms = max(self.longest_spike_ms, duration_ms)

    def reset_spikes(self) -> bool:
        """Forget the recorded latency spikes. Return whether there were any."""
        found = bool(self.spikes)
        self.spikes.clear()
        self.longest_spike_ms = 0
        return found


class RateMeter:
    """Measures how fast a counter has grown recently, per second."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._samples: deque[tuple[float, int]] = deque(maxlen=16)  # Pairs of time and count.

    def reset(self) -> None:
        """Forget all samples. Call this when the counter being measured is reset."""
        self._samples.clear()

    def sample(self, count: int) -> None:
        """Record the counter's value, at most every 0.1 s."""
        now_s = self._clock.now_s()
        if not self._samples or now_s > self._samples[-1][0] + 0.1:
            self._samples.append((now_s, count))

    @property
    def per_second(self) -> int:
        """The average rate over the kept samples."""
        samples = self._samples.copy()  # Another thread may reset the samples.
        if len(samples) < 2:
            return 0
        while len(samples) > 2 and samples[0][0] < samples[-1][0] - RATE_WINDOW_S:
            # An idle node samples less often, so its oldest samples may be outside the window.
            samples.popleft()
        (first_s, first), (last_s, last) = samples[0], samples[-1]
        return max(0, round((last - first) / (last_s - first_s)))


class OverLimitTimer:
    """Measures the time spent over a limit."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._since_s: float | None = None  # It is None while the limit is not exceeded.
        self._earlier_s = 0.0

    def reset(self) -> None:
        self._since_s, self._earlier_s = None, 0.0

    def sample(self, *, is_over_limit: bool) -> None:
        """Record whether the watched value, such as memory use, is over its limit right now.

        Call this periodically.
        """
        if not is_over_limit:
            self._earlier_s += self.current_s
            self._since_s = None
        elif self._since_s is None:
            self._since_s = self._clock.now_s()

    @property
    def current_s(self) -> float:
        """For how many seconds the watched value has been over its limit; 0 if it is not now."""
        since_s = self._since_s  # Read it once, because another thread may reset it.
        return 0.0 if since_s is None else self._clock.now_s() - since_s

    @property
    def total_s(self) -> float:
        """The total seconds that the watched value has spent over its limit, up to now."""
        return self._earlier_s + self.current_s


class Statistics:
    """A node's statistics for INFO, STATUS and /metrics."""

    def __init__(self, node: RaftNode) -> None:
        self._clock = clock = node.clock
        self._node = node
        self._started_s = self._clock.now_s()
        self.connections_count = 0
        self.refusals_count = 0  # Connections refused for lack of a slot or thread.
        self.refused_s = -math.inf  # When the last connection was refused.
        self.commands_count = 0  # The number of executed commands.
        self.commands_rate = RateMeter(clock)
        self.traffic = Traffic()  # The bytes from and to clients.
        self.received_rate, self.sent_rate = RateMeter(clock), RateMeter(clock)  # Bytes per second.
        self.command_counts = Counter[str]()  # Successful calls, by command name.
        self.error_counts = Counter[tuple[str, str]]()  # Errors, by command name and error code.
        # By command name, how many of the errors in ``error_counts`` were rejections before
        # execution.
        self.rejected_counts = Counter[str]()
        # If a ``redis.call`` fails and its script fails with the same error, that error is counted
        # twice in ``error_counts``. This holds the number of such duplicates by code, so that INFO
        # can subtract them.
        self.propagated_errors = Counter[str]()
        self.busy_s: dict[str, float] = {}  # The execution time, by command name.
        self.recent = RecentActivity(node, self.calls_by_command, self.busy_s, self._errors_by_kind)
        self.reads = LatencyTracker()
        self.writes = LatencyTracker()
        self.history = SampleHistory(self.reads, self.writes, node.loop)
        self.memory_peak_bytes = 0
        self.memory_excess = OverLimitTimer(clock)
        self.memory_full_s = -math.inf  # When memory was last over its limit.
        self.evicted_clients_count = 0  # The clients that were closed to free their memory.
        self._slow_logged_s = 0.0  # When a slow write was last logged.

    def reset(self) -> None:
        """Reset the statistics for CONFIG RESETSTAT. As in Redis, latency spikes and the memory
        peak stay.
        """
        self.commands_count = self.connections_count = self.refusals_count = 0
        self.evicted_clients_count = 0
        for counts in (self.command_counts, self.error_counts, self.rejected_counts, self.busy_s):
            counts.clear()
        self.propagated_errors.clear()
        for rate in (self.commands_rate, self.received_rate, self.sent_rate):
            rate.reset()
        for figure in (self.traffic, self.memory_excess, self.reads, self.writes):
            figure.reset()
        self.recent.reset()

    def set_spike_threshold(self, spike_s: float) -> None:
        """Count requests that take at least this long as spikes."""
        self.reads.spike_s = self.writes.spike_s = spike_s

    def sample(self, memory_bytes: int, *, has_excess: bool = False) -> None:
        """Sample the rates and memory usage. The cron calls it."""
        self.commands_rate.sample(self.commands_count)
        self.received_rate.sample(self.traffic.received.totals()[0])
        self.sent_rate.sample(self.traffic.sent.totals()[0])
        self.memory_excess.sample(is_over_limit=has_excess)
        if has_excess:
            self.memory_full_s = self._clock.now_s()
        self.recent.probes.read_sync()
        self.memory_peak_bytes = max(self.memory_peak_bytes, memory_bytes)

    def record_refusal(self) -> None:
        """Count a connection that was refused."""
        self.refusals_count += 1
        self.refused_s = self._clock.now_s()

    # ---- Request outcomes ----

    def record_success(self, name: str, count: int = 1) -> None:
        """Count ``count`` successful calls of a command."""
        self.commands_count += count
        self.command_counts[name] += count

    def record_error(
        self, name: str, code: str, count: int = 1, *, was_rejected: bool = False
    ) -> None:
        """Count ``count`` errors with this code for the command ``name``.

        ``was_rejected`` means that the command was refused before it began to execute.
        """
        counts = self.error_counts
        is_known = (name, code) in counts or len(counts) < ERROR_COUNTS_MAX
        counts[name, code if is_known else "ERR"] += count
        if was_rejected:
            self.rejected_counts[name] += count
        else:
            self.commands_count += count

    def calls_by_command(self) -> Counter[str]:
        """Count each command's calls. As in Redis, failed calls count, and rejected ones don't."""
        calls = self.command_counts.copy()
        for (name, _), count in list(self.error_counts.items()):
            calls[name] += count
        calls.subtract(self.rejected_counts.copy())
        return calls

    def errors_by_code(self) -> Counter[str]:
        found = Counter[str]()
        for (_, code), count in list(self.error_counts.items()):
            found[code] += count
        # Copy ``propagated_errors``, because a script's thread may add to it during the
        # subtraction.
        return found - self.propagated_errors.copy()

    def _errors_by_kind(self) -> Counter[str]:
        return self.errors_by_code() + Counter({"refused connection": self.refusals_count})

    def record_cpu_time(self, name: str, duration_s: float) -> None:
        """Add to the execution time of a command."""
        self.busy_s[name] = self.busy_s.get(name, 0.0) + duration_s

    @property
    def uptime_s(self) -> float:
        """The time since the node started."""
        return self._clock.now_s() - self._started_s

    def record_writes(
        self, count: int, commands: Sequence[Argv], began_s: float, last_index: int
    ) -> None:
        """Record the latency of ``count`` writes. If they were slow, log where the time went."""
        now_s = self._clock.now_s()
        self.writes.record(now_s - began_s, count)
        self.recent.trace_writes(count, last_index, began_s, now_s)
        if now_s - began_s < SLOW_WRITE_S or now_s - self._slow_logged_s < SLOW_WRITE_S:
            return
        self._slow_logged_s = now_s
        phases = self._node.internal.write_phases(last_index, began_s, now_s)
        # ``phases``, the breakdown of the latency, is None if the write was refused, for example
        # because there was no primary.
        where = "".join(f" {k}={v:.3f}" for k, v in phases._asdict().items()) if phases else ""
        name = printable(unwrap_session(commands[0])[0]).upper()
        log.warning("slow writes=%d first=%s took=%.3f%s", count, name, now_s - began_s, where)
