"""Counts the instructions and system calls of ``in_process_work.py`` with valgrind's callgrind."""

from __future__ import annotations

import os
import re
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks.harness import in_process_work
from benchmarks.harness.systems import run_tool

MARKS: Final = 3  # of each operation

Counts = dict[str, float]  # for one operation, by what is counted


def run_work(tree: Path, operations: Sequence[str], tool: Sequence[str] = ()) -> None:
    """Run the operations with the code of ``tree``, under ``tool``. Raises LoadError."""
    environment = {name: text for name, text in os.environ.items() if not name.startswith("PYTHON")}
    environment |= {"PYTHONPATH": str(tree), "PYTHONHASHSEED": "0"}
    command = (*tool, sys.executable, "-P", in_process_work.__file__, *operations)
    run_tool(command, environment=environment)


def count_instructions(tree: Path, operations: Sequence[str]) -> dict[str, Counts]:
    """Return the counts of each operation, with the code of ``tree``. Raises LoadError."""
    run_work(tree, operations)  # compiles the modules, which takes minutes under valgrind
    with tempfile.TemporaryDirectory() as directory:
        options = ("--quiet", "--dump-before=getppid", "--collect-systime=yes")
        output = f"--callgrind-out-file={directory}/dump"
        run_work(tree, operations, ("valgrind", "--tool=callgrind", *options, output))
        dumps = [
            Path(directory, f"dump.{number + 1}").read_text(errors="replace")
            for number in range(MARKS * len(operations))
        ]
    return dict(zip(operations, counts_in_dumps(dumps), strict=True))


def counts_in_dumps(dumps: Sequence[str]) -> list[Counts]:
    """Return the counts for one of each operation, from callgrind's dump at each mark."""
    totals = [_totals(dump) for dump in dumps]
    return [
        {
            name: (work.get(event, 0) - baseline.get(event, 0)) / in_process_work.COUNT
            for name, event in (("instructions", "Ir"), ("system_calls", "sysCount"))
        }
        for baseline, work in zip(totals[1::MARKS], totals[2::MARKS], strict=True)
    ]


def _totals(dump: str) -> dict[str, int]:
    """Return a dump's total of each event. Callgrind leaves out zeros at the end of a line."""
    lines = dict(re.findall(r"^(events|totals): (.*)", dump, re.MULTILINE))
    return dict(zip(lines["events"].split(), map(int, lines["totals"].split()), strict=False))
