"""Tables of the manual that are computed from recorded results."""

import re

from benchmarks.harness.cache_tables import cache_medians
from benchmarks.harness.doc_tables import (
    MAIN_JOBS,
    RESULTS,
    TYPICAL_COMMANDS,
    application_ratios_table,
    headline_summary,
    job_rates_table,
    library_cures_summary,
    load_results,
    recovery_table,
    site_table,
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
        for name, job in MAIN_JOBS
    ]

    assert _cells(job_rates_table({"runs": runs}), "BullMQ, 50") == ["2,200", "550"]


def test_website_benchmark_shows_the_worst_wait_for_each_tls_key_exchange() -> None:
    run = {"client": "kv-proxy", "fault": "kill", "tree": "", "errors": 1200, "lost": 2, "twice": 3}
    run["moves"] = [1]
    figures = {
        "runs": [
            run | {"tls_group": "X25519", "waits_s": {"0": 0.4, "1": 1.5}},
            run | {"tls_group": "P-384", "waits_s": {"0": 3.0}, "errors": 7},
        ],
    }

    summary = site_table(figures)

    assert "X25519 / P-384" in summary
    assert _cells(summary, "is killed")[1:] == [
        "1.5 s / 3.0 s",
        "1,200 / 7",
        "2 / 2",
        "3 / 3",
        "1 / 1",
    ]


def test_readme_shows_the_worst_kill_or_hang_beside_that_of_redis() -> None:
    programs = [
        {"system": system, "kind": kind, "fault": fault, "waits_s": {"0": wait_s}}
        | {"errors": errors, "lost": lost, "twice": 0}
        for system, kind, fault, wait_s, errors, lost in (
            ("KV Store", "kv-proxy", "kill -9", 2, 0, 0),
            ("KV Store", "kv-proxy", "SIGSTOP", 1, 0, 0),
            ("Redis with Sentinel", "sentinel", "kill -9", 7, 900, 1),
            ("Redis with Sentinel", "sentinel", "SIGSTOP", 20, 300, 2),
            ("Redis with Sentinel", "sentinel", "FAILOVER", 30, 1000, 50),
        )
    ]
    compare, large_data = load_results("compare"), load_results("large_data")

    text = headline_summary(compare, {"programs": programs}, large_data)

    assert "`kv-proxy` waited 2.0 s at most, with 0 errors and 0 lost writes" in text
    assert "Sentinel waited 20.0 s at most, with 900 errors and 3 lost writes" in text


def test_applications_are_compared_by_their_median_times() -> None:
    seconds = {"redis": [1, 2, 4], "primary": [9, 4, 8], "secondary": [6, 6, 6]}
    runs = [{"application": "Celery", "job": "a chord", "seconds": seconds}]

    assert _cells(application_ratios_table({"runs": runs}), "a chord") == ["4.0", "3.0"]


def test_table_of_applications_does_not_repeat_the_main_jobs() -> None:
    table = application_ratios_table(load_results("applications"))

    assert not [job for _, job in MAIN_JOBS if job in table]


def test_table_of_a_full_cache_has_the_median_rate_ratio_and_time() -> None:
    run = {"system": "A", "name": "lru", "kind": "SET", "pipeline": 1, "node": "primary"}
    runs = [run | {"figures": {"full_rps": n, "ratio": n / 1e4}} for n in (1000, 9000, 2000)]
    runs.append(run | {"name": "expiry", "figures": {"took_s": 3}})

    assert cache_medians({"runs": runs})[1] == [
        ["lru: SET", "a second, full", "2,000"],
        ["lru: SET", "full, of the rate with room", "0.20"],
        ["expiry", "seconds", "3.0"],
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

    summary = recovery_table({"runs": runs, "note": ""})

    assert re.search(r"longest wait, s +\| 2.00 ", summary)
    assert re.search(r"lost, in all +\| 2 ", summary)


def test_recovery_benchmark_relates_the_processor_time_with_the_pool_to_that_without() -> None:
    runs = _recovery_runs("visits", "pool", {"processor_ms": 3})
    runs += _recovery_runs("visits", "proxy", {"processor_ms": 2})

    summary = recovery_table({"runs": runs, "note": ""})

    assert _cells(summary, "visits")[1:] == ["3.00 (1.50 times)", "2.00"]


def test_all_figures_come_from_one_version_and_machine() -> None:
    """The run with ten million keys takes hours, so the manual names its version."""
    names = {path.stem for path in RESULTS.glob("*.json")} - {"large_data"}
    machines = (load_results(name)["machine"] for name in names)

    assert len({(each["version"], each["processor"], each["python"]) for each in machines}) == 1
