"""The rows of the manual's tables about the processor time of each command."""

import statistics
from collections.abc import Mapping
from typing import Any, Final

Figures = Mapping[str, Any]  # what ``benchmarks/command_costs.py`` records
Table = tuple[list[str], list[list[str]]]  # heads and rows

WIDE: Final = "wide: "  # begins the title of a read with a wide reply


def command_costs(figures: Figures) -> Table:
    """All commands in pipelines, beside Redis, and beside another checkout if one was measured."""
    heads = ["processor time, µs", "Redis", "KV Store", "times Redis'"]
    rows = []
    for title, row in figures["rows"].items():
        times = f"{row['kv'] / row['redis']:.0f}"
        rows.append([title, f"{row['redis']:,.1f}", f"{row['kv']:,.0f}", times])
        if "before" in row:
            rows[-1].append(f"{row['before'] / row['kv']:.1f}")
    return heads + ["speed, relative to before"] * (len(rows[0]) > len(heads)), rows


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
    """Say how much more processor time than Redis all measured commands take."""
    ratios = [row["kv"] / row["redis"] for row in figures["rows"].values()]
    return (
        f"All measured commands take {min(ratios):.0f} to {max(ratios):.0f} times Redis' processor time, "
        f"and the median is {statistics.median(ratios):.0f} times."
    )
