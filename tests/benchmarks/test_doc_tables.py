"""Tables of the manual that are computed from recorded results."""

from __future__ import annotations

import pytest

from benchmarks.harness.doc_tables import (
    README_JOBS,
    job_rates_table,
    operation_waits_table,
    site_moves_summary,
    site_summary,
)


def _cells(table: str, title: str) -> list[str]:
    (row,) = (line for line in table.splitlines() if line.startswith(f"| {title}"))
    return [cell.strip() for cell in row.strip("|").split("|")][1:]


def test_jobs_a_second_are_the_count_in_the_jobs_name_by_its_median_time() -> None:
    seconds = {"redis": [0.5, 9, 0.4], "primary": [2], "secondary": [4]}
    runs = [
        {"application": name, "job": f"{name} 6.9.0: {job}", "seconds": seconds}
        for name, job in README_JOBS
    ]

    assert _cells(job_rates_table({"runs": runs}), "BullMQ, 50") == ["2,200", "550", "275"]


def test_site_is_shown_with_its_load_its_worst_round_and_the_moves_of_its_proxies() -> None:
    run = {"client": "kv-proxy", "fault": "kill", "tree": "", "errors": 1200, "lost": 2, "twice": 3}
    figures = {
        "machine": {"cores": 2},
        "load": {"processes": 3, "threads": 20, "rate": 90},
        "runs": [run | {"waits_s": {"0": 0.4, "1": 1.5}, "moves": [1, 3, 1]}],
    }

    summary = site_summary(figures)

    assert "so 60 connections, and 90 requests a second" in " ".join(summary.split())
    assert _cells(summary, "is killed") == ["KV Store, `kv-proxy`", "1.5 s", "1,200", "2", "3"]
    assert "1 to 3 when the primary is killed" in site_moves_summary(figures)


@pytest.mark.parametrize(("redis_s", "cell"), [(600.4, "90 (20)"), (60.0, "90")])
def test_steady_load_is_compared_only_with_one_of_the_same_length(redis_s: float, cell: str):
    row = {"operation": "steady", "keys": 1000, "errors": 0, "elections": 0}
    rows = [
        row | {"system": "kv", "took_s": 600.0, "longest_ms": 90},
        row | {"system": "redis", "took_s": redis_s, "longest_ms": 20},
    ]

    assert _cells(operation_waits_table({"rows": rows}), "steady") == [cell, "600 s"]
