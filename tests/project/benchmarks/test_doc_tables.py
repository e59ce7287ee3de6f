"""Tables of the manual that are computed from recorded results."""

from benchmarks.harness.cache_tables import cache_summary
from benchmarks.harness.doc_tables import (
    PAGE_TABLES,
    README_JOBS,
    TYPICAL_COMMANDS,
    application_ratios_table,
    job_rates_table,
    library_cures_summary,
    load_results,
    recovery_summary,
    site_headline,
    site_summary,
    typical_costs_table,
)
from benchmarks.harness.library_tables import defaults_rows


def _cells(table: str, title: str) -> list[str]:
    (row,) = (line for line in table.splitlines() if line.startswith(f"| {title}"))
    return [cell.strip() for cell in row.strip("|").split("|")][1:]


def test_benchmark_table_computes_jobs_per_second_from_the_median_run() -> None:
    seconds = {"redis": [0.5, 9, 0.4], "primary": [2]}
    runs = [
        {"application": name, "job": f"{name} 6.9.0: {job}", "seconds": seconds}
        for name, job in README_JOBS
    ]

    assert _cells(job_rates_table({"runs": runs}), "BullMQ, 50") == ["2,200", "550"]


def test_website_benchmark_shows_the_worst_wait_for_each_tls_key_exchange() -> None:
    run = {"client": "kv-proxy", "fault": "kill", "tree": "", "errors": 1200, "lost": 2, "twice": 3}
    figures = {
        "machine": {"version": "1.2.3"},
        "load": {"processes": 3, "threads": 20, "rate": 90},
        "runs": [
            run | {"tls_group": "X25519", "waits_s": {"0": 0.4, "1": 1.5}},
            run | {"tls_group": "P-384", "waits_s": {"0": 3.0}, "errors": 7},
        ],
    }

    summary = site_summary(figures)

    assert "so 60 connections, and sends 90 requests a second" in " ".join(summary.split())
    assert "1.2.3" in summary and "X25519 / P-384" in summary
    assert _cells(summary, "is killed")[1:] == ["1.5 s / 3.0 s", "1,200 / 7", "2 / 2", "3 / 3"]


def test_readme_shows_the_sites_worst_kill_or_hang_beside_that_of_redis() -> None:
    runs = [
        {"client": client, "fault": fault, "waits_s": {"0": wait_s}, "errors": errors}
        for client, fault, wait_s, errors in (
            ("kv-proxy", "kill", 2, 0),
            ("kv-proxy", "freeze", 1, 0),
            ("redis", "kill", 7, 900),
            ("redis", "freeze", 20, 300),
            ("redis", "restart", 30, 1000),
        )
    ]

    text = site_headline({"load": {"processes": 3, "threads": 20}, "runs": runs})

    assert "2.0 s, with 0 errors, behind `kv-proxy`" in text and "20.0 s, with 900 errors" in text


def test_applications_are_compared_by_their_median_times() -> None:
    seconds = {"redis": [1, 2, 4], "primary": [9, 4, 8], "secondary": [6, 6, 6]}
    runs = [{"application": "Celery", "job": "a chord", "seconds": seconds}]

    assert _cells(application_ratios_table({"runs": runs}), "a chord") == ["4.0", "3.0"]


def test_table_of_applications_does_not_repeat_the_jobs_of_the_readme() -> None:
    table = application_ratios_table(load_results("applications"))

    assert not [job for _, job in README_JOBS if job in table]


def test_summary_of_a_full_cache_has_the_median_rate_ratio_and_time() -> None:
    run = {"system": "A", "name": "lru", "kind": "SET", "pipeline": 1, "node": "primary"}
    runs = [run | {"figures": {"full_rps": n, "ratio": n / 1e4}} for n in (1000, 9000, 2000)]
    runs.append(run | {"name": "expiry", "figures": {"took_s": 3}})

    assert cache_summary({"runs": runs})[1] == [
        ["lru: SET", "2,000/s (0.20, 0.10)"],
        ["expiry", "3.0 s"],
    ]


def test_table_of_typical_commands_also_has_the_best_and_the_worst() -> None:
    costs = {"best": 1, "GET": 5, "middle": 6, "worst": 9}
    table = typical_costs_table({"rows": {t: {"kv": us, "redis": 1} for t, us in costs.items()}})

    assert [title for title in costs if f"| {title} " in table] == ["best", "GET", "worst"]
    assert {*TYPICAL_COMMANDS} <= load_results("command_costs")["rows"].keys()


def test_manual_names_every_measured_library_in_the_table_of_cures_or_below_it() -> None:
    figures = load_results("library_defaults")
    table, _, below = library_cures_summary(figures).partition("\n\n")

    for title, *_, cure in defaults_rows(figures["runs"]):
        assert title.split()[0] in (table + below if cure == "none is needed" else table)


def _recovery_runs(load: str, way: str, *figures: dict[str, float]) -> list[dict[str, object]]:
    return [{"load": load, "event": "", "way": way, "tree": "", "figures": f} for f in figures]


def test_recovery_benchmark_shows_the_median_wait_and_every_lost_write() -> None:
    runs = _recovery_runs("site", "pool", {"wait_s": 9, "lost": 2}, {"wait_s": 1}, {"wait_s": 2})

    summary = recovery_summary({"runs": runs, "note": ""})

    assert _cells(summary, "site") == ["longest wait, s", "2.00"]
    assert "2 writes were lost" in summary


def test_recovery_benchmark_relates_the_processor_time_with_the_pool_to_that_without() -> None:
    runs = _recovery_runs("visits", "pool", {"processor_ms": 3})
    runs += _recovery_runs("visits", "proxy", {"processor_ms": 2})

    summary = recovery_summary({"runs": runs, "note": ""})

    assert _cells(summary, "visits")[1:] == ["3.00 (1.50 times)", "2.00"]


def test_tables_that_name_no_version_come_from_one_version_and_machine() -> None:
    names = {name for name, _ in PAGE_TABLES.values()}
    machines = (load_results(name)["machine"] for name in names)

    assert len({(each["version"], each["processor"], each["python"]) for each in machines}) == 1
