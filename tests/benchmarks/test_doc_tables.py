"""Tables of the manual that are computed from recorded results."""

from __future__ import annotations

from benchmarks.harness.doc_tables import (
    PAGE_TABLES,
    README_JOBS,
    SITE_CLIENTS,
    job_rates_table,
    kill_table,
    load_results,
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


def test_site_is_shown_with_its_load_and_its_worst_round() -> None:
    run = {"client": "kv-proxy", "fault": "kill", "tree": "", "errors": 1200, "lost": 2, "twice": 3}
    figures = {
        "load": {"processes": 3, "threads": 20, "rate": 90},
        "runs": [run | {"waits_s": {"0": 0.4, "1": 1.5}, "moves": [1, 3, 1]}],
    }

    summary = site_summary(figures)

    assert "so 60 connections, and sends 90 requests a second" in " ".join(summary.split())
    assert _cells(summary, "is killed") == ["KV Store, `kv-proxy`", "1.5 s", "1,200", "2", "3"]


def test_readme_shows_the_worse_result_of_both_failover_benchmarks() -> None:
    fine = {"fault": "kill", "waits_s": {"0": 3.7}, "errors": 5, "lost": 0, "twice": 0}
    worse = {"fault": "kill -9", "waits_s": {"0": 9.1}, "errors": 4, "lost": 0, "twice": 1}
    site = {"runs": [fine | {"client": client} for client in SITE_CLIENTS]}
    libraries = {"programs": [worse | {"system": "KV Store", "kind": "sentinel"}]}

    assert _cells(kill_table(site, libraries), "KV Store, by") == ["9.1 s", "5", "0", "1"]


def test_benchmarks_page_has_one_version_on_one_machine() -> None:
    names = {name for name, _ in PAGE_TABLES.values()} - {"library_defaults"}  # PROXY's table
    machines = (load_results(name)["machine"] for name in names)

    assert len({(each["version"], each["processor"], each["python"]) for each in machines}) == 1
