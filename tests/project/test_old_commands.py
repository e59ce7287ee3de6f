"""The test commands in the manuals of earlier releases still work."""

from __future__ import annotations

import os
import re
import sys
from importlib.util import find_spec

import pytest

from tests.compatibility.releases.examples import git
from tests.raft.support.released import RELEASED
from tests.support.old_commands import PATHS, PROGRAMS, TESTS, translate_argument
from tests.support.program import ROOT, run_program


def test_old_paths_of_test_files_map_to_files_that_exist() -> None:
    assert not [new for new in (*PROGRAMS.values(), *PATHS.values()) if not (TESTS / new).exists()]


@pytest.mark.slow
@pytest.mark.parametrize("version", RELEASED)
def test_test_paths_named_in_older_manuals_still_work(version: str) -> None:
    manual = git("grep", "-h", "tests[./]", RELEASED[version].commit, "--", "*.md")
    modules = re.findall(r"-m (tests(?:\.\w+)+)", manual)
    commands = re.findall(r"pytest [^`|\n]*", manual)
    paths = [word for each in commands for word in each.split() if word.startswith("tests/")]

    assert modules
    assert paths
    for module in modules:
        spec = find_spec(module)
        assert spec, module
        assert spec.submodule_search_locations is None or find_spec(f"{module}.__main__"), module
    assert not [path for path in paths if not (ROOT / translate_argument(path, ROOT)).exists()]


@pytest.mark.slow
def test_chaos_runner_works_under_its_old_module_name() -> None:
    def run(module: str) -> str:
        return run_program([sys.executable, "-m", module, "--list"], ROOT, os.environ)

    assert run("tests.chaos") == run("tests.cluster.chaos")


@pytest.mark.proof
def test_pytest_runs_a_test_by_its_old_path() -> None:
    """The run uses pytest-xdist, because its workers parse the arguments again."""
    command = [sys.executable, "-m", "pytest", "-n1", "-v", "tests/offered/test_levels.py"]

    output = run_program(command, ROOT, os.environ)

    assert "PASSED tests/compatibility/releases/test_levels.py::" in output
