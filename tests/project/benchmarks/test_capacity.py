"""The capacity estimator: its command line, its arithmetic, and the latency tables."""

from pathlib import Path

import pytest

from benchmarks.capacity import ROOMY_PERCENT_MAX, Usage, cost_us, main, report
from benchmarks.command_costs import LOADS
from benchmarks.harness.command_tables import Figures, cost_ratios_summary
from benchmarks.harness.doc_tables import largest_data_table
from benchmarks.harness.latency_tables import slow_disk_rates
from tests.support.program import ROOT

PAGE = (ROOT / "docs/MACHINES.md").read_text()


def costs(unpipelined_us: float) -> Figures:
    """Return fake measurements in which all commands cost the same, except three slow ones."""
    row = {"usec_per_call": 1, "redis": 5, "kv": 40, "kv_unpipelined": unpipelined_us}
    rows = {load.title: row for load in LOADS}
    for title, kv_us in (("INFO", 40), ("wide: LRANGE 100", 200), ("wide: XRANGE 100", 900)):
        rows[title] = {"usec_per_call": 20, "redis": 20, "kv": kv_us}
    return {"rows": rows, "machine": {"processor": "Z80"}}


@pytest.fixture
def readings(tmp_path: Path, monkeypatch) -> None:
    line = "cmdstat_{}:calls={},usec={},usec_per_call=9.99,rejected_calls=0,failed_calls=0\r\n"
    files = {
        "first": [("get", 600, 9000), ("del", 5, 5)],
        "second": [("client|list", 30, 900), ("get", 6600, 21000), ("del", 5, 5)],
    }
    for name, stats in files.items():
        lines = (line.format(*each) for each in stats)
        (tmp_path / name).write_text("".join(("# Commandstats\r\n", *lines)))
    (tmp_path / "refused").write_text("NOAUTH Authentication required.\n")
    monkeypatch.chdir(tmp_path)


def test_capacity_estimator_computes_call_rates_from_commandstats(readings, capsys) -> None:
    main(["first", "second"])

    rows = capsys.readouterr().out.splitlines()[2:-2]
    assert [row.split()[1:4:2] for row in rows] == [["get", "100.0"], ["client|list", "0.5"]]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("second first", "swapped"),
        ("first first", "the same counters"),
        ("first refused", "no output of INFO"),
        ("first missing", "No such file"),
        ("first second --seconds 0", "1 or more"),
    ],
)
def test_capacity_estimator_rejects_invalid_input(
    readings, capsys, arguments: str, error: str
) -> None:
    with pytest.raises(SystemExit):
        main(arguments.split())

    assert error in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "row", "added_us"),
    [
        ("ping", "GET", 0),
        ("exec", "SET", 0),
        ("set", "SET EX", 0),
        ("expire", "INCR", 0),
        ("zrevrange", "HGET", 300),
        ("hset", "ZADD", 300),
        ("evalsha", "script: rate limit", 300),
    ],
)
def test_capacity_estimate_charges_more_for_commands_that_are_slow_in_redis(
    name, row, added_us
) -> None:
    """The extra cost is the command's time in Redis times our median slowdown on slow commands."""
    figures = costs(100)
    figures["rows"][row] = {**figures["rows"][row], "kv_unpipelined": 7}

    assert row in {load.title for load in LOADS if load.is_typical}
    assert cost_us(figures, name, Usage(calls=2, usec=60)) == 7 + added_us


@pytest.mark.parametrize(
    ("percent", "verdict"), [(50, "It fits"), (51, "It leaves too little"), (101, "It does not")]
)
def test_capacity_estimator_uses_the_documented_cpu_limit(percent: int, verdict: str) -> None:
    used = {"get": Usage(calls=4000), "set": Usage(calls=6000)}

    assert f"Plan for {ROOMY_PERCENT_MAX} % of a core" in PAGE
    assert f"{percent} % of a core (Z80). {verdict}" in report(costs(10 * percent), used, 10)


def test_benchmark_table_omits_operations_that_were_not_measured() -> None:
    start = {"keys": 2_000_000, "rate": 300, "took_s": 40, "memory_mib": 512, "disk_mib": 1024}
    rows = [
        {"system": "kv", "operation": "start", **start},
        {"system": "kv", "operation": "full-sync", "took_s": 60, "longest_ms": 1234},
    ]
    figures = {"rows": rows, "note": "", "machine": {"version": "1.0", "cores": 2}}

    text = " ".join(largest_data_table(figures).split())

    assert "**2,000,000 keys**. A node then takes 0.5 GiB of memory" in text
    assert text.endswith("| a wiped node copies the data | 60 | 1,234 | | |")
    assert "backup" not in text


def test_benchmark_summary_states_the_slowdown_relative_to_redis() -> None:
    summary = cost_ratios_summary(costs(100))

    assert "take 2 to 45 times" in summary
    assert "the median is 8 times" in summary


def test_slow_disk_benchmark_compares_with_redis_on_the_same_disk() -> None:
    seconds = {"redis": [0.1], "kv": [1], "slow-redis": [0.5, 9, 0.4], "slow-kv": [2]}
    run = {"job": "BullMQ 6.9.0: a worker does 1,100 jobs, 50 at once", "seconds": seconds}

    _, (row,) = slow_disk_rates({"delay_ms": 3, "runs": [run]})

    assert row[1:] == ["2,200", "550", "0.25", "0.10"]
