"""``.ci/run`` goes on after a failure and lists all failures, and a committed file has its seed.

The script and the Makefile are the real ones. Python is a stand-in that installs and tests nothing.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path
from typing import Final

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.conftest import ROTATING
from tests.support.program import ROOT
from tests.support.sampling import SEED_FILE, SEED_VARIABLE, run_seed, seeded_sample

# It fails if its arguments match $FAILING.
PYTHON: Final = """#!/bin/bash
case "$*" in
    -c*) echo 99; exit ;;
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
}


def run_ci(tree: Path, failing: str, command: str = "python3 -m pytest") -> tuple[int, str, str]:
    """The exit status, the output of the steps, and the list of failures."""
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
        [tree / ".ci/run"], env=environ, capture_output=True, text=True, check=False
    )
    output, _, failures = done.stdout.partition("CI has failed")
    return done.returncode, output, failures


@pytest.mark.slow
@pytest.mark.parametrize("failing", [(), *((name,) for name in STEPS), (*STEPS,)], ids=", ".join)
def test_all_steps_run_and_those_that_failed_are_listed(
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
def test_readme_command_that_runs_no_test_is_a_failure(tmp_path: Path, command: str) -> None:
    status, _, failures = run_ci(tmp_path, "^$", command)

    assert status == 1
    assert "the README's test command" in failures


def test_sample_follows_the_committed_seed_unless_a_variable_has_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv(SEED_VARIABLE, raising=False)
    assert run_seed() == int((ROOT / SEED_FILE).read_text())

    monkeypatch.setenv(SEED_VARIABLE, "7")
    assert [not each.marks for each in seeded_sample("abcde", every=5)] == [0, 0, 1, 0, 0]


def test_rotating_modules_and_tests_exist() -> None:
    for file, _, test in (name.partition("::") for name in ROTATING):
        assert f"def {test or 'test_'}" in (ROOT / file).read_text(), file


def test_property_test_tries_the_same_examples_in_each_run() -> None:
    def examples() -> list[int]:
        tried: list[int] = []
        given(st.integers())(lambda number: tried.append(number))()
        return tried

    assert examples() == examples()
