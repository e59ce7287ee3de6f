"""The guide to capacity: its command line, its arithmetic, and the tables about latency."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from benchmarks.command_costs import LOADS
from benchmarks.harness.capacity_example import (
    EXAMPLE,
    FULL_PERCENT,
    ROOMY_PERCENT_MAX,
    example_rows,
    example_verdict,
    rule_of_thumb,
)
from benchmarks.harness.command_tables import Figures, cost_ratios_summary
from benchmarks.harness.latency_tables import slow_disk_rates
from tests.support.program import ROOT

PAGE = (ROOT / "docs/CAPACITY.md").read_text()


def costs(unpipelined_us: float) -> Figures:
    """All commands are alike, except for three long ones."""
    row = {"usec_per_call": 1, "redis": 5, "kv": 40, "kv_unpipelined": unpipelined_us}
    rows = {load.title: row for load in LOADS}
    for title, kv_us in (("INFO", 40), ("wide: LRANGE 100", 200), ("wide: XRANGE 100", 900)):
        rows[title] = {"usec_per_call": 20, "redis": 20, "kv": kv_us}
    return {"rows": rows}


def test_command_of_the_page_prints_the_rates_between_two_readings(tmp_path: Path) -> None:
    line = "cmdstat_{}:calls={},usec={},usec_per_call=9.99,rejected_calls=0,failed_calls=0\r\n"
    readings = {
        "first.txt": [("get", 600, 9000), ("del", 5, 5)],
        "second.txt": [("get", 6600, 21000), ("del", 5, 5), ("client|list", 30, 900)],
    }
    for name, stats in readings.items():
        lines = (line.format(*each) for each in stats)
        (tmp_path / name).write_text("".join(("# Commandstats\r\n", *lines)))
    (command,) = re.findall(r"(?ms)^(awk .*?)^```", PAGE)

    output = subprocess.check_output(["sh", "-c", command], cwd=tmp_path, text=True)

    assert [line.split() for line in output.splitlines()] == [
        ["cmdstat_get", "100.0", "calls/s", "2.0", "usec_per_call"],
        ["cmdstat_client|list", "0.5", "calls/s", "30.0", "usec_per_call"],
    ]


def test_example_uses_only_rows_that_the_pages_table_has() -> None:
    assert {usage.row for usage in EXAMPLE} <= {load.title for load in LOADS if load.is_typical}


def test_example_multiplies_calls_by_the_column_or_the_rule_that_applies() -> None:
    _, rows = example_rows(costs(100))

    assert "**10 times" in rule_of_thumb(costs(100))
    assert "from 2 to 45" in rule_of_thumb(costs(100))
    assert rows[0][2:] == ["1,000", "100", "10.0 %"]
    assert rows[3][2:] == ["500", "40", "2.0 %"]
    assert rows[5][2:] == ["20", "100 + 10 x 30 = 400", "0.8 %"]
    assert rows[6][2:] == ["2,020", "", "**17.8 %**"]


@pytest.mark.parametrize(
    ("cost_us", "verdict", "rate"),
    [(100, "is yes", "5,700"), (400, "too little headroom", "1,600"), (900, "is no", "700")],
)
def test_verdict_follows_the_pages_limits(cost_us: int, verdict: str, rate: str) -> None:
    assert f"| {ROOMY_PERCENT_MAX} to {FULL_PERCENT} % |" in PAGE
    assert verdict in example_verdict(costs(cost_us))
    assert f"about {rate} calls" in example_verdict(costs(cost_us))


def test_readme_gives_the_range_of_all_commands() -> None:
    summary = cost_ratios_summary(costs(100))

    assert "takes 2 to 45 times" in summary
    assert "the median is 8 times" in summary


def test_rates_on_the_slow_disk_are_compared_with_redis_on_the_same_disk() -> None:
    seconds = {"redis": [0.1], "kv": [1], "slow-redis": [0.5, 9, 0.4], "slow-kv": [2]}
    run = {"job": "BullMQ 6.9.0: a worker does 1,100 jobs, 50 at once", "seconds": seconds}

    _, (row,) = slow_disk_rates({"delay_ms": 3, "runs": [run]})

    assert row[1:] == ["2,200", "550", "0.25", "0.10"]
