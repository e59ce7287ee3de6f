"""Plants bugs in the store, and checks that the tests catch them: ``make mutants``.

    python -m tests.project.mutants --only vote-not-saved --only truncated-always

Each mutant in ``tests/project/mutants/table.py`` is applied to its own copy of the source tree. The
mutant's test, its simulation seed, or both must fail there, and must pass on an unchanged copy.

Rule 1: only what CI runs can catch a mutant: the tests that ``tests/ci_list.py`` selects, and the
simulation with the seeds in ``CI_SEEDS``.
Rule 2: only a test that runs and fails catches a mutant. If the changed file can't be imported, or
uses a name that does not exist, the mutant itself is broken and proves nothing.
"""

import argparse
import ast
import compileall
import json
import os
import re
import select
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from importlib.util import cache_from_source
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Final, NamedTuple, Self

import psutil
import pytest

from tests.ci_list import CI_MARKERS
from tests.project.mutants.table import MUTANTS, Mutant
from tests.support.program import ROOT, copy_program

CI_SEEDS: Final = sorted({mutant.seed for mutant in MUTANTS if mutant.seed is not None})
HISTORIES_MAX: Final = 600
RUN_SECONDS_MAX: Final = 900
TEST_SECONDS_MAX: Final = 300

# These errors mean that the mutant itself is broken, so a test failure proves nothing.
_BROKEN: Final = re.compile(
    r"\b(AttributeError|ImportError|IndentationError|KeyError|ModuleNotFoundError|NameError"
    r"|SyntaxError|TypeError|UnboundLocalError)\b"
)


class Verdict(NamedTuple):
    """The verdict of the simulation, or of a test, on one mutant."""

    caught: bool
    by: str  # the failed test or the violated invariant, or why the mutant was not caught


# ---- The tree ----------------------------------------------------------------------------------


def apply(mutant: Mutant, tree: Path) -> None:
    """Apply the mutant to ``tree``. Raise ValueError or SyntaxError if it does not fit."""
    path, changed = tree / mutant.file, mutant.mutate_source(tree)
    ast.parse(changed, filename=mutant.file)
    path.unlink()  # the file may be a hard link that other trees share
    path.write_text(changed)
    Path(cache_from_source(path)).unlink(missing_ok=True)


def copy_tree(to: Path, tree: Path = ROOT) -> Path:
    """Copy the product and its tests to the directory ``to``, and compile them to bytecode.

    Compiling once saves time, because an import from source takes longer than many tests.
    """
    copy_program(to, tree)
    shutil.copy(tree / "pyproject.toml", to)
    shutil.copytree(tree / ".ci", to / ".ci")
    shutil.copytree(tree / "tests", to / "tests")
    # Skip ``data``, where a running benchmark keeps the files of its nodes.
    shutil.copytree(tree / "benchmarks", to / "benchmarks", ignore=shutil.ignore_patterns("data"))
    compileall.compile_dir(to, quiet=2)
    return to


# ---- Running tests and simulations ---------------------------------------------------------------


class RunResult(NamedTuple):
    """A program's exit status and output."""

    status: int
    output: str


class ForkRunner:
    """Runs Python modules in any source tree, through fork servers. It is thread-safe."""

    def __init__(self) -> None:
        self._servers: list[subprocess.Popen[str]] = []
        self._idle: SimpleQueue[subprocess.Popen[str]] = SimpleQueue()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        for server in self._servers:
            server.communicate()

    def run(self, tree: Path, *args: str) -> RunResult:
        """Run ``python -m ARGS`` in ``tree``. A program that hangs counts as failed."""
        try:
            server = self._idle.get_nowait()
        except Empty:
            server = self._start()
        assert server.stdin is not None
        assert server.stdout is not None
        with tempfile.NamedTemporaryFile("r") as output:
            server.stdin.write(json.dumps([str(tree), output.name, *args]) + "\n")
            server.stdin.flush()
            ends = bool(select.select([server.stdout], [], [], RUN_SECONDS_MAX)[0])
            if not ends:
                for child in psutil.Process(server.pid).children():
                    child.kill()
            status = int(server.stdout.readline())
            self._idle.put(server)
            return (
                RunResult(status, output.read())
                if ends
                else RunResult(1, f"no end in {RUN_SECONDS_MAX} s")
            )

    def _start(self) -> subprocess.Popen[str]:
        command = [sys.executable, str(Path(__file__).with_name("fork_server.py"))]
        pipe = subprocess.PIPE
        self._servers.append(subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True))
        return self._servers[-1]


def run_simulation(programs: ForkRunner, tree: Path, seed: int) -> Verdict:
    """Simulate the seed that is known to catch the mutant. If it does not, try other seeds."""
    for first, count in ((seed, 1), (0, HISTORIES_MAX)):
        done = programs.run(
            tree, "tests.simulated.consensus", f"--seed={first}", f"--count={count}"
        )
        violation = re.search(r"^seed=(\d+) .*?: (.*)", done.output, re.MULTILINE)
        if violation is not None:
            by = f"seed={violation[1]}: {violation[2]}"
            if int(violation[1]) not in CI_SEEDS:
                return Verdict(False, f"its row has to name {by}")
            return Verdict(False, f"broken: {by}") if _BROKEN.search(by) else Verdict(True, by)
        if done.status == 1:
            return Verdict(False, f"broken: {done.output.strip().splitlines()[-1]}")
    return Verdict(False, f"passed: {HISTORIES_MAX} histories")


def run_tests(programs: ForkRunner, tree: Path, *tests: str) -> Verdict:
    """Run tests until one fails."""
    options = ["-n0", "-x", "-q", "-m", CI_MARKERS, "-p", "no:cacheprovider", "-rf"]
    options += ["-o", f"timeout={TEST_SECONDS_MAX}"]
    done = programs.run(tree, "pytest", *options, *tests)
    failed = re.search(r"^FAILED (.+?)(?: - .*)?$", done.output, re.MULTILINE)
    if done.status == pytest.ExitCode.OK:
        return Verdict(False, f"passed: {' '.join(tests)}")
    if done.status != pytest.ExitCode.TESTS_FAILED or failed is None:
        return Verdict(False, f"broken: {done.output[-600:]}")
    # Search the traceback, because pytest's summary line omits the error if a test's name is long.
    for error in re.findall(r"^E  .*", done.output, re.MULTILINE):
        if _BROKEN.search(error):
            return Verdict(False, f"broken: {error.removeprefix('E').strip()}")
    return Verdict(True, failed[1])


# ---- All mutants -------------------------------------------------------------------------------


def judge(mutant: Mutant, unmutated: Path, programs: ForkRunner) -> list[Verdict]:
    """Apply a mutant to a copy of the tree, and run the mutant's simulation and test there."""
    tree = unmutated.with_name(mutant.name)
    shutil.copytree(unmutated, tree, copy_function=os.link)
    apply(mutant, tree)
    verdicts = [run_simulation(programs, tree, mutant.seed)] if mutant.seed is not None else []
    verdicts += [run_tests(programs, tree, mutant.test)] if mutant.test else []
    shutil.rmtree(tree)
    return verdicts


def failure_without_a_mutant(mutants: Sequence[Mutant], tree: Path, programs: ForkRunner) -> str:
    """Run the mutants' tests and seeds on an unchanged tree. Return the first failure, or ""."""
    tests = sorted({mutant.test for mutant in mutants} - {""})
    if tests and not (verdict := run_tests(programs, tree, *tests)).by.startswith("passed"):
        return verdict.by
    for seed in sorted({mutant.seed for mutant in mutants if mutant.seed is not None}):
        done = programs.run(tree, "tests.simulated.consensus", f"--seed={seed}", "--count=1")
        if done.status:
            return done.output
    return ""


def main(argv: Sequence[str]) -> int:
    """Judge all mutants, or those that are named; the exit status is 1 if one survives."""
    parser = argparse.ArgumentParser(prog="python -m tests.project.mutants")
    parser.add_argument("--only", action="append", help="a mutant by its name; may be repeated")
    parser.add_argument("--jobs", type=int, default=2, help="mutants at a time")
    options = parser.parse_args(argv)
    unknown = set(options.only or ()) - {mutant.name for mutant in MUTANTS}
    if unknown:
        parser.error(f"no such mutant: {', '.join(sorted(unknown))}")
    chosen = [mutant for mutant in MUTANTS if not options.only or mutant.name in options.only]
    with tempfile.TemporaryDirectory(prefix="kv-mutants-") as directory, ForkRunner() as programs:
        return _judge_all(chosen, Path(directory), programs, options.jobs)


def _judge_all(chosen: Sequence[Mutant], directory: Path, programs: ForkRunner, jobs: int) -> int:
    # Copy the working tree once, so that edits during the run do not affect the results.
    unmutated = copy_tree(directory / "unmutated")
    if failure := failure_without_a_mutant(chosen, unmutated, programs):
        print(f"this fails without a mutant: {failure}")
        return 1
    survivors = []
    with ThreadPoolExecutor(jobs) as pool:
        judged = {pool.submit(judge, mutant, unmutated, programs): mutant for mutant in chosen}
        for number, future in enumerate(as_completed(judged), 1):
            mutant, verdicts = judged[future], future.result()
            print(f"{number}/{len(chosen)} {mutant.name}: {mutant.what}")
            for caught, by in verdicts:
                print(f"  {'caught by' if caught else 'SURVIVED,'} {by}", flush=True)
            if not all(verdict.caught for verdict in verdicts):
                survivors.append(mutant.name)
    print(f"{len(chosen) - len(survivors)} of {len(chosen)} caught", *survivors)
    return int(bool(survivors))
