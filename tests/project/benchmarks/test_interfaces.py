"""Tests of ``benchmarks/interfaces.py``."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.systems import ROOT, missing_program
from benchmarks.interfaces import DOCUMENTS, ROWS, Checkout, format_cells, measure


def test_documents_have_the_sizes_that_the_table_names() -> None:
    small, large = (len(json.dumps(document)) for document in DOCUMENTS.values())

    assert (round(small, -1), round(large, -4)) == (90, 500_000)


def test_ratio_of_two_checkouts_is_the_median_of_the_rounds_ratios() -> None:
    assert format_cells([0.001, 0.004, 0.009], [0.002, 0.008, 0.003]) == ["4.00", "3.00", "0.50"]


@pytest.mark.cluster
@pytest.mark.proof
def test_every_interface_and_tool_passes_its_result_check(tmp_path: Path) -> None:
    if missing := missing_program("redis-server"):
        pytest.skip(missing)
    rows = [row for row in ROWS if row.size == "small"]

    with ExitStack() as stack:
        cells = measure([Checkout(ROOT, tmp_path / "nodes", stack)], rows, 1, 10, tmp_path)

    assert [len(row) for row in cells] == [1] * len(rows)
