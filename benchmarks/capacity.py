"""Estimates what share of the primary's core the load of a Redis would take in KV Store.

It reads two outputs of INFO commandstats, and multiplies the calls between them by the costs that
benchmarks/command_costs.py has recorded: for three nodes and 50 connections, without TLS.

The estimate is too high for pipelines, and for scripts, whose commands Redis counts a second time.
It is too low for values of many kilobytes. With several shards, add up their estimates.
"""

import argparse
import re
import statistics
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.harness.command_tables import Figures
from benchmarks.harness.doc_tables import load_results, markdown_table
from kvstore.store.commands.registry import COMMANDS

# Below this usec_per_call, a command's time is mostly that of any request.
LONG_US_MIN: Final = 10
# Percentages of a core. "Leave headroom" in docs/MACHINES.md gives the reason.
ROOMY_PERCENT_MAX: Final = 50
FULL_PERCENT: Final = 100
# Measured rows, with the commands that cost about the same. Redis does not say whether a SET has
# options, so it counts as the more expensive kind.
_RELATIVES: Final = {
    "GET": ("get", "multi", "ping"),
    "SET": ("exec",),
    "SET EX": ("set", "setex", "psetex", "setnx"),
    "INCR": ("incr", "incrby", "decr", "decrby", "expire", "pexpire"),
}
# For any other command: by its flag, the row to which the time of its own work is added.
_BASE_ROWS: Final = {"script": "script: rate limit", "write": "ZADD"}
_READ_ROW: Final = "HGET"


class Usage(NamedTuple):
    """Redis' counters for one command."""

    calls: int = 0
    usec: int = 0


def read_commandstats(path: Path) -> dict[str, Usage]:
    """The counters by command. Raises OSError or ValueError."""
    text = path.read_text(encoding="utf-8")
    if "# Commandstats" not in text:
        raise ValueError(f"{path} is no output of INFO commandstats")
    found = re.findall(r"cmdstat_(\S+?):calls=(\d+),usec=(\d+)", text)
    return {name: Usage(int(calls), int(usec)) for name, calls, usec in found}


def usage_between(first: Mapping[str, Usage], second: Mapping[str, Usage]) -> dict[str, Usage]:
    """The commands that were called between two readings. Raises ValueError."""
    used = {}
    for name in {**first, **second}:
        before, after = first.get(name, Usage()), second.get(name, Usage())
        if after.calls < before.calls:
            raise ValueError("the counters fell: the files are swapped, or Redis has restarted")
        if after.calls > before.calls:
            used[name] = Usage(after.calls - before.calls, after.usec - before.usec)
    if not used:
        raise ValueError("both files have the same counters")
    return used


def cost_us(figures: Figures, name: str, usage: Usage) -> float:
    """KV Store's processor time for one call of a command."""
    rows: Mapping[str, Mapping[str, float]] = figures["rows"]
    for title, names in _RELATIVES.items():
        if name in names:
            return rows[title]["kv_unpipelined"]
    flags = next((each.flags for each in COMMANDS.values() if each.name == name.upper()), ())
    base = next((title for flag, title in _BASE_ROWS.items() if flag in flags), _READ_ROW)
    long_rows = (row for row in rows.values() if row["usec_per_call"] >= LONG_US_MIN)
    factor = statistics.median(row["kv"] / row["usec_per_call"] for row in long_rows)
    return rows[base]["kv_unpipelined"] + factor * usage.usec / usage.calls


def verdict(percent: float) -> str:
    if percent <= ROOMY_PERCENT_MAX:
        return "It fits."
    return "It leaves too little headroom." if percent <= FULL_PERCENT else "It does not fit."


def report(figures: Figures, used: Mapping[str, Usage], interval_s: int) -> str:
    """A table of the commands, the most expensive first, and the verdict on their sum."""
    costs = {name: cost_us(figures, name, usage) for name, usage in used.items()}
    rates = {name: usage.calls / interval_s for name, usage in used.items()}
    percents = {name: 100 * rates[name] * costs[name] / 1e6 for name in used}
    rows = [
        [name, f"{rates[name]:,.1f}", f"{costs[name]:,.0f}", f"{percents[name]:.1f} %"]
        for name in sorted(used, key=lambda name: -percents[name])
    ]
    table = markdown_table(["command", "calls a second", "µs for each", "share of a core"], rows)
    total, processor = sum(percents.values()), figures["machine"]["processor"]
    return f"{table}\n\nThis load takes about {total:.0f} % of a core ({processor}). {verdict(total)}\n"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("first", type=Path, help="file with the earlier output")
    parser.add_argument("second", type=Path, help="file with the later output")
    parser.add_argument("--seconds", type=int, default=60, help="time between them (default: 60)")
    options = parser.parse_args(arguments)
    if options.seconds < 1:
        parser.error("--seconds must be 1 or more")
    try:
        used = usage_between(read_commandstats(options.first), read_commandstats(options.second))
    except (OSError, ValueError) as error:
        parser.error(str(error))
    sys.stdout.write(report(load_results("command_costs"), used, options.seconds))


if __name__ == "__main__":
    main()
