"""How to start the tests of pytest, Mocha and Redis' own framework, and how to read their results."""

import json
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, Protocol

from tests.compatibility.suites.downloads import BOTTLENECK, PYTHON, TCL, Download

# Whether each test has passed, by name and in the order of the run. Skipped tests are absent.
type Results = dict[str, bool]

# The file in a run's log directory that has all output of the tests.
OUTPUT: Final = "tests.log"


class Framework(Protocol):
    download: Download

    def command(self, files: Sequence[str], skipped: Sequence[str], logs: Path) -> list[str]:
        """Return the command that runs the tests in ``files``, except those named in ``skipped``."""

    def read_results(self, logs: Path) -> Results:
        """Return the results so far, even if the command was killed."""


def _merge(reports: Iterable[tuple[str, bool]]) -> Results:
    """A test that is reported more than once has passed only if it has passed each time."""
    results: Results = {}
    for name, has_passed in reports:
        results[name] = results.get(name, True) and has_passed
    return results


def _read_output(logs: Path) -> str:
    return (logs / OUTPUT).read_text(errors="replace")


class Pytest:
    download = PYTHON
    _REPORTS: Final = "reports.jsonl"

    def __init__(self, *flags: str) -> None:
        self._flags = flags

    def command(self, files: Sequence[str], skipped: Sequence[str], logs: Path) -> list[str]:
        return [
            *(str(PYTHON.directory / "env/bin/python"), "-m", "pytest", "-v", "--tb=short"),
            *("--capture=fd", f"--report-log={logs / self._REPORTS}", *self._flags),
            *(f"--deselect={name}" for name in skipped),
            *files,
        ]

    def read_results(self, logs: Path) -> Results:
        path = logs / self._REPORTS
        # The last line is empty, or was cut off.
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return _merge(
            (report["nodeid"], report["outcome"] == "passed")
            for report in map(json.loads, lines)
            # A test that its own project expects to fail says nothing, even if it passes.
            if "wasxfail" not in report
            if report.get("outcome") == "failed"
            or (report.get("when"), report.get("outcome")) == ("call", "passed")
        )


class Mocha:
    download = BOTTLENECK
    _SLOW_CLOCK: Final = Path(__file__).with_name("slow_clock.cjs")
    _RESULT: Final = re.compile(r"^(ok|not ok) \d+ (?!.* # SKIP)(.+)$", re.MULTILINE)

    def command(self, files: Sequence[str], skipped: Sequence[str], logs: Path) -> list[str]:
        modules = self.download.directory / "node_modules"
        skipping = ["--invert", f"--grep=^({'|'.join(map(re.escape, skipped))})$"]
        return [
            *("env", f"NODE_PATH={modules}", str(modules / ".bin/mocha")),
            *("--reporter=tap", "--exit", "--timeout=30s", f"--require={self._SLOW_CLOCK}"),
            *(skipping if skipped else []),
            *files,
        ]

    def read_results(self, logs: Path) -> Results:
        found = self._RESULT.findall(_read_output(logs))
        return _merge((name, status == "ok") for status, name in found)


class RedisTcl:
    download = TCL
    _RESULT: Final = re.compile(
        r"^\[ok\]: (.+) \(\d+ ms\)$|^\[err\]: (.+) in tests/\S+\.tcl$", re.MULTILINE
    )
    # These tests need DEBUG, Redis' own files, or replication between Redis servers.
    _TAGS: Final = "-needs:debug -needs:save -needs:repl"
    # These patterns match the tests that take minutes, mostly with tens of thousands of requests one
    # after the other, and the tests that depend on them.
    _TOO_LONG: Final = (
        *("/GEOSEARCH fuzzy test", "/Fuzzing dense/sparse encoding", "/APPEND fuzzing"),
        *("/encoding stress test", "/promote from sparse to dense", "/merge returns cardinality"),
        *("/[SZ]DIFF fuzzing", "/intsets implementation stress", "/MIGRATE cached connections"),
        *("/ZRANGEBYSCORE fuzzy test", "/skip list stress", "/SETNX against expired volatile key"),
        "/PFMERGE results with simd",
        *("/EVAL does not leak in the Lua stack", "/Verify Lua performs GC correctly"),
        *("/LATENCY of expire events", "/LATENCY GRAPH can output the expire", "/LATENCY RESET"),
    )
    _TEST_TIMEOUT_S: Final = 300

    def command(self, files: Sequence[str], skipped: Sequence[str], logs: Path) -> list[str]:
        return [
            *(str(TCL.directory / "env/bin/tclsh"), "tests/test_helper.tcl", "--host", "127.0.0.1"),
            *("--durable", "--ignore-encoding", "--ignore-digest", "--no-latency"),
            *("--tags", self._TAGS, "--timeout", str(self._TEST_TIMEOUT_S)),
            *(word for name in (*self._TOO_LONG, *skipped) for word in ("--skiptest", name)),
            *(word for unit in files for word in ("--single", f"unit/{unit}")),
        ]

    def read_results(self, logs: Path) -> Results:
        found = self._RESULT.findall(_read_output(logs))
        return _merge((passed or failed, bool(passed)) for passed, failed in found)
