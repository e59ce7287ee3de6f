"""The parts of ``benchmarks/costs.py`` that need neither valgrind nor strace."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from benchmarks import costs
from benchmarks.harness import in_process_work
from benchmarks.harness.doc_tables import costs_table
from benchmarks.harness.instruction_counts import counts_in_dumps, run_work
from benchmarks.harness.systems import ROOT, checkout
from benchmarks.harness.workload import LoadError


@pytest.mark.slow
def test_in_process_work_runs_with_this_tree() -> None:
    """It uses the store's and the script worker's own interfaces, and checks every reply."""
    run_work(ROOT, in_process_work.OPERATIONS)


def test_count_is_that_of_the_work_less_the_baseline() -> None:
    count = in_process_work.COUNT
    totals = ("999999 9 9", "1000", f"{1000 + 7 * count} {count} 5")
    dumps = [
        f"events: Ir sysCount sysTime\nfn=(1) main\n0 3\n\ntotals: {each}\n" for each in totals
    ]

    assert counts_in_dumps(dumps * 2) == [{"instructions": 7, "system_calls": 1}] * 2


def test_counts_that_differ_by_more_than_a_hundredth_are_refused() -> None:
    def rows(instructions: int) -> costs.Rows:
        return {"HSET": {"before": {"instructions": 9}, "after": {"instructions": instructions}}}

    assert "at most 0.90 %" in costs.check_repeats(rows(1000), rows(991))
    with pytest.raises(LoadError, match=r"HSET differ by 1\.1%"):
        costs.check_repeats(rows(1000), rows(989))


def test_table_has_both_counts_and_their_ratio() -> None:
    sides = {"before": {"sleeps": 8, "commits": 0}, "after": {"sleeps": 4, "commits": 0}}

    row = costs_table({"rows": {"GET": sides}}).splitlines()[-1]

    assert " ".join(row.split()) == "| GET | 8.0 -> 4.0 (0.50) | 0.0 -> 0.0 |"


@pytest.mark.skipif(sys.platform != "linux", reason="the counts need Linux")
def test_costs_when_tools_are_missing_then_says_what_to_install(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "argv", ["costs", "--only", "HSET"])

    assert costs.main() == 1
    assert capsys.readouterr().err.endswith("apt-get install valgrind\n")


def test_checkout_when_there_is_no_such_revision_then_says_so(tmp_path: Path) -> None:
    with pytest.raises(LoadError, match="nor a revision"):
        checkout("no-such-revision", tmp_path / "export")
