"""The rule of thumb and the worked example of docs/CAPACITY.md, from the commands' recorded costs."""

from __future__ import annotations

import statistics
from typing import Final, NamedTuple

from benchmarks.harness.command_tables import WIDE, Figures, Table

# Below this usec_per_call, a command's time is mostly that of any request.
LONG_US_MIN: Final = 10
# Percentages of a core. The text of the page has the same limits.
ROOMY_PERCENT_MAX: Final = 50
FULL_PERCENT: Final = 100


class Usage(NamedTuple):
    """How the example's application uses one command."""

    command: str  # as INFO commandstats names it
    description: str
    calls_per_s: int
    row: str  # the nearest one among the measured commands
    is_pipelined: bool = False
    usec_per_call: int = 0  # only for a command that the table lacks


EXAMPLE: Final = (
    Usage("get", "cached values", 1000, "GET"),
    Usage("set", "sessions, with `EX`", 200, "SET EX"),
    Usage("hgetall", "profiles of 20 fields", 200, f"{WIDE}HGETALL 20"),
    Usage("zadd", "scores, in pipelines", 500, "ZADD", is_pipelined=True),
    Usage("evalsha", "a rate limit", 100, "script: rate limit"),
    Usage("zrevrange", "a ranking", 20, "HGET", usec_per_call=30),
)


def long_command_factors(figures: Figures) -> list[float]:
    """For each long command, KV Store's processor time divided by Redis' usec_per_call."""
    rows = figures["rows"].values()
    return [row["kv"] / row["usec_per_call"] for row in rows if row["usec_per_call"] >= LONG_US_MIN]


def usual_factor(figures: Figures) -> int:
    return round(statistics.median(long_command_factors(figures)))


def rule_of_thumb(figures: Figures) -> str:
    """Say how to estimate a command that the table lacks."""
    factors = long_command_factors(figures)
    return (
        "Take the row of `HGET` for a read, of `ZADD` for a write, or of the rate limit for a script, "
        f"and add **{usual_factor(figures)} times the command's `usec_per_call`**. That factor is the "
        f"median of the {len(factors)} [measured commands](BENCHMARKS.md#each-command) that take Redis "
        f"{LONG_US_MIN} µs or more. Their factors range from {min(factors):.0f} to {max(factors):.0f}, so "
        "measure a command that makes up much of your sum."
    )


def _cost_us(figures: Figures, usage: Usage) -> tuple[int, str]:
    """The microseconds of one call, and how the reader finds them."""
    row_us = round(figures["rows"][usage.row]["kv" if usage.is_pipelined else "kv_unpipelined"])
    if not usage.usec_per_call:
        return row_us, f"{row_us:,}"
    factor = usual_factor(figures)
    cost_us = row_us + factor * usage.usec_per_call
    return cost_us, f"{row_us:,} + {factor} x {usage.usec_per_call} = {cost_us:,}"


def _percent(figures: Figures, usage: Usage) -> float:
    """The share of a core, rounded as it is shown, so that the column adds up."""
    return round(usage.calls_per_s * _cost_us(figures, usage)[0] / 10_000, 1)


def _total_percent(figures: Figures) -> float:
    return round(sum(_percent(figures, usage) for usage in EXAMPLE), 1)


def example_rows(figures: Figures) -> Table:
    rows = [
        [
            f"`{usage.command}`: {usage.description}",
            usage.row.removeprefix(WIDE),
            f"{usage.calls_per_s:,}",
            _cost_us(figures, usage)[1],
            f"{_percent(figures, usage):.1f} %",
        ]
        for usage in EXAMPLE
    ]
    calls_per_s = sum(usage.calls_per_s for usage in EXAMPLE)
    rows.append(["**sum**", "", f"{calls_per_s:,}", "", f"**{_total_percent(figures):.1f} %**"])
    return ["command", "row", "calls a second", "µs for each", "share of a core"], rows


def example_verdict(figures: Figures) -> str:
    """Say whether a cluster carries the example's load."""
    percent = _total_percent(figures)
    if percent <= ROOMY_PERCENT_MAX:
        verdict = "So the answer is yes."
    elif percent <= FULL_PERCENT:
        verdict = "So it may fit, but with too little headroom."
    else:
        verdict = "So the answer is no."
    calls_per_s = sum(usage.calls_per_s for usage in EXAMPLE) * ROOMY_PERCENT_MAX / percent
    return (
        f"{verdict} With this mix of commands, the primary reaches {ROOMY_PERCENT_MAX} % of a core at "
        f"about {round(calls_per_s, -2):,.0f} calls a second."
    )
