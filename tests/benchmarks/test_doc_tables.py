"""Tables of the manual that are computed from recorded results."""

from __future__ import annotations

import pytest

from benchmarks.harness.doc_tables import README_JOBS, job_rates_table, operation_waits_table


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


@pytest.mark.parametrize(("redis_s", "cell"), [(600.4, "90 (20)"), (60.0, "90")])
def test_steady_load_is_compared_only_with_one_of_the_same_length(redis_s: float, cell: str):
    row = {"operation": "steady", "keys": 1000, "errors": 0, "elections": 0}
    rows = [
        row | {"system": "kv", "took_s": 600.0, "longest_ms": 90},
        row | {"system": "redis", "took_s": redis_s, "longest_ms": 20},
    ]

    assert _cells(operation_waits_table({"rows": rows}), "steady") == [cell, "600 s"]
