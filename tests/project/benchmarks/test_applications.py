"""How ``benchmarks/applications.py`` turns the times of its rounds into a table."""

from benchmarks.harness.doc_tables import applications_table


def _cells(seconds: dict[str, list[float | None]]) -> list[str]:
    """Return the cells of the table row for a job with these times."""
    row = applications_table({"runs": [{"job": "add", "seconds": seconds}]}).splitlines()[-1]
    return [cell.strip() for cell in row.strip("|").split("|")]


def test_benchmark_table_shows_the_median_time_and_its_ratio_to_redis() -> None:
    """The second round is five times slower for both servers, which must not change the ratio."""
    seconds: dict[str, list[float | None]] = {"redis": [1, 5, 1.2], "primary": [2, 10, 2.4]}

    assert _cells(seconds) == ["add", "1.20 s", "2.40 s (2.00)"]


def test_benchmark_table_compares_old_and_new_versions_in_the_same_role() -> None:
    seconds: dict[str, list[float | None]] = {"secondary": [2, 2], "before: secondary": [8, 8]}

    assert _cells(seconds) == ["add", "2.00 s", "8.00 s (4.00)"]


def test_benchmark_table_marks_a_job_as_failed_if_any_run_failed() -> None:
    assert _cells({"redis": [1, 1], "primary": [None, 2]}) == ["add", "1.00 s", "fails"]
