"""Runs the simulator's command line for a test, as a user would."""

import subprocess
import sys
from importlib.util import find_spec

import pytest

from tests.support.program import ROOT

EXIT_CANT_RUN = 2


def run_simulator(arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the simulator with these arguments. Skip the test on a system where it can't run."""
    if sys.platform != "linux" or find_spec("greenlet") is None:
        pytest.skip("the simulator needs Linux and greenlet")
    argv = [sys.executable, "-m", "tests.simulated.whole_system", *arguments.split()]
    done = subprocess.run(
        argv, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    if done.returncode == EXIT_CANT_RUN and "needs a user namespace" in done.stdout:
        pytest.skip(done.stdout)
    return done
