"""A pytest plugin that records where the time goes, and a report on what it has recorded.

    KV_TEST_TIMES=times.tsv .ci/run
    python -m tests.support.times times.tsv

Each test appends a line with its start time, its duration, the CPU time of pytest and of its child
processes, the worker, and the test's name. A fixture is charged to the test that sets it up or
tears it down. A node that outlives the process that started it is not counted.
"""

import contextlib
import os
import sys
import time
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path
from typing import Final

import psutil
import pytest

# Listing the child processes takes longer than most tests. So after a test shorter than this, their
# CPU time is charged to a later test.
LONG_TEST_S: Final = 0.2


class TimeRecorder:
    """Appends each test's times to a file, one line per test."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._children_s = 0.0

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(
        self, item: pytest.Item, nextitem: pytest.Item | None
    ) -> Generator[None, object, object]:
        began, own_before = time.time(), time.process_time()
        result = yield
        seconds, own = time.time() - began, time.process_time() - own_before
        children_before = self._children_s
        if seconds > LONG_TEST_S or nextitem is None or nextitem.path != item.path:
            self._children_s = _children_processor_s()
        children = max(0.0, self._children_s - children_before)
        worker = os.environ.get("PYTEST_XDIST_WORKER", "main")
        with self._path.open("a") as file:
            file.write(
                f"{began:.3f}\t{seconds:.3f}\t{own:.3f}\t{children:.3f}\t{worker}\t{item.nodeid}\n"
            )
        return result


def _children_processor_s() -> float:
    """Return the CPU time of all descendant processes, running or ended."""
    own = psutil.Process()
    times = own.cpu_times()
    total = times.children_user + times.children_system
    for child in own.children(recursive=True):
        with contextlib.suppress(psutil.Error):
            total += sum(child.cpu_times()[:4])
    return total


def report(path: Path) -> str:
    """Return a table of the time spent per test file and folder, the slowest first."""
    rows: defaultdict[str, list[float]] = defaultdict(lambda: [0.0] * 4)
    for line in path.read_text().splitlines():
        _, seconds, own, children, _, name = line.split("\t", 5)
        file = name.partition("::")[0]
        for group in {"all", "/".join(file.split("/")[:2]), file}:
            for column, value in enumerate((1, seconds, own, children)):
                rows[group][column] += float(value)
    lines = ["   tests seconds  pytest children"]
    for file, row in sorted(rows.items(), key=lambda each: -each[1][1]):
        lines.append("".join(f"{value:8.0f}" for value in row) + f"  {file}")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    sys.stdout.write(report(Path(sys.argv[1])))
