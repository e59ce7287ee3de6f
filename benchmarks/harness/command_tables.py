"""The rows of the manual's tables about the processor time of each command."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from typing import Any, Final

Figures = Mapping[str, Any]  # what ``benchmarks/command_costs.py`` records
Table = tuple[list[str], list[list[str]]]  # heads and rows

WIDE: Final = "wide: "  # begins the title of a read with a wide reply


def command_costs(figures: Figures) -> Table:
    """All commands in pipelines, beside Redis and an earlier version."""
    rows = [
        [
            title,
            f"{row['redis']:,.1f}",
            f"{row['kv']:,.0f}",
            f"{row['kv'] / row['redis']:.0f}",
            f"{row['before'] / row['kv']:.1f}",
        ]
        for title, row in figures["rows"].items()
    ]
    if wide := [row for title, row in figures["rows"].items() if title.startswith(WIDE)]:
        times = statistics.geometric_mean(row["kv"] / row["redis"] for row in wide)
        speed = statistics.geometric_mean(row["before"] / row["kv"] for row in wide)
        rows.append([f"{WIDE}geometric mean", "", "", f"{times:.0f}", f"{speed:.1f}"])
    speed_head = f"speed, relative to {figures['before']}"
    return ["processor time, µs", "Redis", "KV Store", "times Redis'", speed_head], rows


def command_capacity(figures: Figures) -> Table:
    """Typical commands, for a reader who has the INFO commandstats of a Redis."""
    heads = ["µs for each command", "Redis' `usec_per_call`", "Redis' processor time"]
    rows = [
        [
            title.removeprefix(WIDE),
            f"{row['usec_per_call']:,.1f}",
            *(f"{row[column]:,.0f}" for column in ("redis_unpipelined", "kv_unpipelined", "kv")),
        ]
        for title, row in figures["rows"].items()
        if "kv_unpipelined" in row
    ]
    return [*heads, "KV Store", "KV Store, in pipelines"], rows


def cost_ratios_summary(figures: Figures) -> str:
    """Say for the README how much more processor time than Redis the other commands take."""

    def times(*titles: str) -> str:
        ratios = sorted(figures["rows"][t]["kv"] / figures["rows"][t]["redis"] for t in titles)
        return " to ".join(dict.fromkeys(f"{ratio:.0f}" for ratio in (ratios[0], ratios[-1])))

    wide = (title for title in figures["rows"] if title.startswith(WIDE))
    scripts = (title for title in figures["rows"] if title.startswith("script: "))
    return (
        f"In [processor time](docs/BENCHMARKS.md#each-command), `SET` with `EX` costs {times('SET EX')} "
        "times as much as in Redis, a small write to a hash, list, sorted set or stream "
        f"{times('HSET 20', 'LPUSH', 'ZADD', 'XADD')} times, a read of many elements {times(*wide)} "
        f"times, and a script {times(*scripts)} times."
    )
