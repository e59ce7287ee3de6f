"""The Raft library's tests pass in a folder that holds only those tests and the library."""

import os
import re
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.program import ROOT, run_program

pytestmark = [pytest.mark.slow, pytest.mark.proof]

PASSED_MIN = 600  # so that the test fails if most Raft tests are skipped or not found


def test_fast_raft_tests_pass_without_the_rest_of_the_repository(tmp_path: Path) -> None:
    for folder in ("raft", "tests/raft"):
        ignore = shutil.ignore_patterns("__pycache__")
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=ignore)
    environ = {k: v for k, v in os.environ.items() if not k.startswith(("PYTEST_", "PYTHONPATH"))}
    environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    options = ["-q", "-p", "pytest_timeout", "--timeout=300", "--strict-markers"]
    options += ["-m", "not (slow or proof or cluster)"]

    output = run_program(
        [sys.executable, "-m", "pytest", *options, "tests/raft"], tmp_path, environ
    )

    passed = re.search(r"^(\d+) passed", output, re.MULTILINE)
    assert passed, output
    assert int(passed[1]) >= PASSED_MIN
