"""``.ci/run`` goes on after a failure and lists all failures, and CI runs what its list says.

The script and the Makefile are the real ones. Python is a stand-in that installs and tests nothing.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests import ci_list
from tests.project.mutants.table import MUTANTS
from tests.support.program import ROOT, run_program
from tests.support.sampling import SEED_FILE, SEED_VARIABLE, run_seed

# A stand-in for Python that fails if its arguments match $FAILING.
PYTHON: Final = """#!/bin/bash
case "$*" in
    -c*) exit ;;
    "-m venv"*) mkdir -p "${@: -1}/bin"; for name in python python3 pip; do cp "$0" "${@: -1}/bin/$name"; done ;;
esac
echo "ran $*"
if [[ "$*" =~ $FAILING ]]; then
    [[ "$2" != pytest ]] || printf 'FAILED test_with_%s_arguments\\n=== 1 failed, 2 passed in 3s ===\\n' $#
    exit 1
fi
[[ "$2" != pytest ]] || echo "=== 3 passed in 3s ==="
"""
STEPS: Final = {
    "pip install -r requirements-dev.txt": "requirements-dev",
    "make check-format": "ruff format",
    "make check-lint": "ruff check",
    "make check-types": "mypy",
    "the README's test command": "pytest$",
    "make proofs": "pytest -v",
    "make suites-smoke": "suites --ci",
}


def run_ci(
    tree: Path, failing: str, command: str = "python3 -m pytest", *args: str
) -> tuple[int, str, str]:
    """Run ``.ci/run``, and return its exit status, the steps' output and the list of failures."""
    if shutil.which("make") is None:
        pytest.skip("make is not installed")
    shutil.copytree(ROOT / ".ci", tree / ".ci")
    shutil.copy(ROOT / "Makefile", tree)
    (tree / "README.md").write_text(f"<!-- command: test -->\n```bash\n{command}\n```\n")
    for name, text in {"python": PYTHON, "micromamba": "#!/bin/sh\n"}.items():
        (tree / name).write_text(text)
        (tree / name).chmod(0o755)
    environ = {"PATH": f"{tree}:{os.defpath}", "PYTHON": f"{tree}/python", "FAILING": failing}
    done = subprocess.run(
        [tree / ".ci/run", *args], env=environ, capture_output=True, text=True, check=False
    )
    output, _, failures = done.stdout.partition("CI has failed")
    return done.returncode, output, failures


@pytest.mark.slow
@pytest.mark.parametrize("failing", [(), *((name,) for name in STEPS), (*STEPS,)], ids=", ".join)
def test_ci_runs_all_steps_and_lists_the_failed_ones(
    tmp_path: Path, failing: tuple[str, ...]
) -> None:
    status, output, failures = run_ci(tmp_path, "|".join(map(STEPS.__getitem__, failing)) or "^$")

    assert status == bool(failing)
    assert [name for name in STEPS if f"\n{name}: exit status" in failures] == [*failing]
    assert output.count("ran -m ruff") == output.count(" passed in 3s") == 2
    assert "ran -m mypy" in output
    of_pytest = sum("pytest" in STEPS[name] for name in failing)
    assert failures.count("FAILED test_with_") == failures.count("1 failed, 2 passed") == of_pytest


@pytest.mark.slow
@pytest.mark.parametrize("command", ["", "true"])
def test_ci_fails_if_the_command_in_the_readme_runs_no_tests(tmp_path: Path, command: str) -> None:
    status, _, failures = run_ci(tmp_path, "^$", command)

    assert status == 1
    assert "the README's test command" in failures


@pytest.mark.slow
def test_ci_also_runs_the_exhaustive_tests_for_a_release(tmp_path: Path) -> None:
    status, output, failures = run_ci(tmp_path, "and exhaustive", "python3 -m pytest", "exhaustive")

    assert status == 1
    assert output.count("ran -m pytest") == 3
    assert "ran -m tests.compatibility.suites\n" in output
    assert "make exhaustive" in failures


def test_environment_variable_overrides_the_default_random_seed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv(SEED_VARIABLE, raising=False)
    assert run_seed() == int((ROOT / SEED_FILE).read_text())

    monkeypatch.setenv(SEED_VARIABLE, "7")
    assert run_seed() == 7


def test_property_test_tries_the_same_examples_in_each_run() -> None:
    def examples() -> list[int]:
        tried: list[int] = []
        given(st.integers())(lambda number: tried.append(number))()
        return tried

    assert examples() == examples()


# ---- The list ----------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def names_in_ci() -> set[str]:
    """Return the ids of all cases that CI runs, and of their tests, modules and folders."""
    command = [sys.executable, "-m", "pytest", "-n0", "--co", "-q", "-m", ci_list.CI_MARKERS]
    lines = run_program(command, ROOT, os.environ).splitlines()
    return {name for line in lines if ".py::" in line for name in ci_list.names_of(line)}


@pytest.mark.proof
def test_every_entry_of_the_ci_test_list_selects_a_test(names_in_ci: set[str]) -> None:
    assert not ci_list.entries(ci_list.IN_CI) - names_in_ci


@pytest.mark.proof
def test_ci_runs_every_test_that_mutation_testing_relies_on(names_in_ci: set[str]) -> None:
    assert not {mutant.test for mutant in MUTANTS if mutant.test} - names_in_ci


def test_ci_test_list_covers_every_documented_guarantee() -> None:
    guarded = {subject.partition(":")[0] for subject, tests in ci_list.IN_CI.items() if tests}

    assert guarded >= {f"G{number}" for number in range(1, 20)}


def test_ci_exclusion_list_names_only_existing_modules_and_tests() -> None:
    """Excluding a folder would also exclude the modules that are added to it later."""
    for entry in ci_list.entries(ci_list.BEFORE_A_RELEASE):
        file, _, test = entry.partition("[")[0].partition("::")
        assert (f"def {test}(" if test else "def test_") in (ROOT / file).read_text(), entry


@pytest.mark.parametrize(
    ("test", "is_left_out"),
    [
        ("tests/project/guides/test_guides.py::test_any[docs/a.md::b]", True),
        ("tests/project/guides/test_new.py::test_any", False),
        ("tests/new/test_new.py::TestAny::test_any", False),
    ],
)
def test_ci_does_not_skip_a_test_unless_it_is_explicitly_excluded(
    test: str, is_left_out: bool
) -> None:
    assert ci_list.is_left_to_the_release(test) is is_left_out
