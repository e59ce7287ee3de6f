import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.program import run_program

PROGRAMS = Path(__file__).with_name("programs")


@pytest.fixture(scope="session")
def programs(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Path:
    """Return a copy of ``programs/``, with the extra packages that those programs need."""
    directory = shutil.copytree(PROGRAMS, tmp_path_factory.mktemp("queues"), dirs_exist_ok=True)
    pip = (sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--target=older")
    run_program((*pip, "--requirement=requirements.txt"), directory, os.environ)
    if shutil.which("npm"):
        (directory / "node_modules").symlink_to(request.getfixturevalue("node_modules"))
    return directory
