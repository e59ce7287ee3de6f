"""Tests of the error counts, skipped libraries and tables of ``benchmarks/library_defaults.py``."""

from pathlib import Path

import pytest

from benchmarks import library_defaults
from benchmarks.harness import libraries, library_tables
from benchmarks.harness.call_outcomes import Call, FaultRound, count_outcomes
from benchmarks.harness.library_tables import LIBRARY_DEFAULTS, defaults_rows, faults_rows

NO_HARM = {"errors": 0, "lost": 0, "twice": 0, "overwritten": 0}


@pytest.mark.parametrize(
    ("call", "stored", "harm"),
    [
        ("k ", b"1", {}),
        ("k ", b"2", {"twice": 1}),
        ("k ", None, {"lost": 1}),
        ("k timeout", None, {"errors": 1}),
        ("k timeout", b"2", {"errors": 1, "twice": 1}),
        ("k=unpaid ", b"paid", {}),
        ("k=unpaid ", b"unpaid", {}),
        ("k=paid ", b"paid", {}),
        ("k=paid ", b"unpaid", {"overwritten": 1}),
        ("k=paid ", None, {"lost": 1}),
        ("k=paid timeout", b"unpaid", {"errors": 1}),
    ],
)
def test_benchmark_detects_lost_and_duplicated_writes(call, stored, harm):
    rounds = [FaultRound("kill", 10.0, None), FaultRound("primary", 20.0, None)]

    found = count_outcomes([Call.parse(f"5 21 {call}\n")], rounds, {"k": stored} if stored else {})

    assert found == [NO_HARM | {"calls": 0}, NO_HARM | harm | {"calls": 1}]


def test_library_benchmark_skips_a_library_whose_runtime_is_missing(
    monkeypatch, tmp_path: Path, capsys
):
    monkeypatch.setenv("PATH", str(tmp_path))
    names = ["ioredis", "redis-rb", "phpredis", "go-redis"]
    installers = {name: library_defaults.SHOPS[name].install for name in names}

    assert not [*libraries.install_available(installers, tmp_path, "shop")]
    lines = capsys.readouterr().err.splitlines()
    assert [line.partition(" is skipped: ")[0] for line in lines] == names


def run(library: str, settings: str, fault: str, **harm: int) -> dict[str, object]:
    names = {"library": library, "version": "5.3.0", "settings": settings, "fault": fault}
    return names | NO_HARM | harm


def test_benchmark_table_adds_up_the_errors_of_runs_with_the_same_setup() -> None:
    runs = [
        run("redis-rb", "default", "primary", errors=1, twice=1),
        run("redis-rb", "default", "behind", errors=2),
        run("redis-rb", "default", "kill", errors=50),
        run("redis-rb", "patient", "primary"),
        run("ioredis", "default", "primary", overwritten=1),
        run("subscriber", "patient", "primary", lost=4),
    ]

    (row,) = (row for row in defaults_rows(runs) if row[0] == "redis-rb 5.3")
    assert row[2:4] == ["3 errors, 1 duplicate", "not measured"]
    assert faults_rows(runs)[1][1:] == [
        "1 error, 1 duplicate, 1 overwritten",
        "1 overwritten",
        "4 lost",
    ]


def test_library_benchmark_table_omits_unmeasured_libraries() -> None:
    rows = defaults_rows([run("ioredis", "default", "primary")])

    assert [row[0] for row in rows] == ["ioredis 5.3"]


def test_benchmark_table_recommends_only_client_settings_that_were_measured() -> None:
    programs = "".join(path.read_text() for path in libraries.CLIENTS.glob("shop.*"))

    assert [*library_tables.FAULTS] == [*library_defaults.FAULTS]
    for name in library_defaults.SHOPS.keys() - {"subscriber"}:
        assert LIBRARY_DEFAULTS[name].cure in programs, name
