"""Counts the instructions of ``in_process_work.py`` with callgrind, and its system calls with strace."""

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
    with tempfile.TemporaryDirectory() as directory:
        trace, dump = Path(directory, "trace"), Path(directory, "dump")
        # First strace: its run compiles the modules, which would take minutes under valgrind.
        run_work(tree, operations, ("strace", "-e", "raw=all", "-o", str(trace)))
        options = ("--quiet", "--dump-before=getppid", f"--callgrind-out-file={dump}")
        run_work(tree, operations, ("valgrind", "--tool=callgrind", *options))
        dumps = [
            Path(f"{dump}.{number + 1}").read_bytes() for number in range(MARKS * len(operations))
        ]
        return dict(zip(operations, parse_counts(dumps, trace.read_bytes()), strict=True))


def parse_counts(dumps: Sequence[bytes], trace: bytes) -> list[Counts]:
    """Return the counts for one of each operation, from callgrind's dumps and strace's output."""
    instructions = [int(re.findall(rb"\ntotals: (\d+)", dump)[0]) for dump in dumps]
    system_calls = [part.count(b"\n") for part in trace.split(b"getppid(")[:-1]]
    pairs = zip(_for_one(instructions), _for_one(system_calls), strict=True)
    return [{"instructions": first, "system_calls": second} for first, second in pairs]


def _for_one(counts: Sequence[int]) -> list[float]:
    """Convert the counts that end at each mark to those for one of each operation."""
    pairs = zip(counts[1::MARKS], counts[2::MARKS], strict=True)
    return [(work - baseline) / in_process_work.COUNT for baseline, work in pairs]
