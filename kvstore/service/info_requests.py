"""What has become of requests, in the sections Commandstats, Errorstats and Latencystats of INFO.

Requests of the same kind are timed together, so a command has the mean time of its kind. There are percentiles of
all reads and of all writes alone: those of a command can't be told.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

from kvstore.commands.registry import COMMANDS
from kvstore.service.history import quantile_us
from kvstore.service.service import Service
from raft.util.histogram import Durations

# As Redis' latency-tracking-info-percentiles, in thousandths.
_PERCENTILES: Final = {"p50": 500, "p99": 990, "p99.9": 999}


def command_stats(service: Service) -> Mapping[str, object]:
    """A row for each command that was sent, and one for all reads and all writes."""
    statistics = service.statistics
    errors: Counter[str] = Counter()
    for (name, _), count in list(statistics.error_counts.items()):
        errors[name] += count
    timers: dict[str, Durations] = {
        "read": statistics.reads,
        "write": statistics.writes,
        "script": statistics.scripts,
    }
    rows: dict[str, object] = {}
    done = statistics.command_counts.copy()
    for name in sorted(done.keys() | errors.keys()):
        command = COMMANDS.get(name.partition("|")[0])
        if command is None:
            continue
        rejected = statistics.rejected_counts[name]
        failed = errors[name] - rejected
        calls = done[name] + failed
        usec = 1e6 * statistics.busy_s.get(name, 0.0)
        for flag, timer in timers.items():
            if flag in command.flags:
                usec = 1e6 * calls * timer.total_s / max(sum(timer.counts), 1)
        rows[f"cmdstat_{name.lower()}"] = (
            f"{_timed(calls, usec)},rejected_calls={rejected},failed_calls={failed}"
        )
    for name in ("read", "write"):
        timer = timers[name]
        rows[f"cmdstat_{name}"] = _timed(sum(timer.counts), 1e6 * timer.total_s)
    return rows


def _timed(calls: int, usec: float) -> str:
    return f"calls={calls},usec={int(usec)},usec_per_call={usec / max(calls, 1):.2f}"


def latency_stats(service: Service) -> Mapping[str, object]:
    """How long the fastest half, the fastest 99 % and so on have taken at most, in microseconds."""
    timers = {"read": service.statistics.reads, "write": service.statistics.writes}
    return {
        f"latency_percentiles_usec_{kind}": ",".join(
            f"{name}={quantile_us(timer.counts, share):.3f}" for name, share in _PERCENTILES.items()
        )
        for kind, timer in timers.items()
        if any(timer.counts)
    }


def error_stats(service: Service) -> Mapping[str, object]:
    """How many errors began with each word."""
    errors = sorted(service.statistics.errors().items())
    return {f"errorstat_{word}": f"count={count}" for word, count in errors}
