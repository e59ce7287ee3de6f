"""Running an operator's program: its outcome is reported, and none of its processes survives."""

import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from kvstore.system import child_process
from kvstore.system.child_process import TAIL_BYTES, run_supervised
from tests.support.processes.cluster import eventually

pytestmark = pytest.mark.slow

# This shell code starts a child that ignores SIGTERM, and writes the child's pid to the file $0.
LEAVES_A_CHILD = """trap '' TERM; sleep 600 & trap - TERM; echo $! > "$0"; """


def await_exit(pid_file: Path) -> None:
    def has_ended() -> bool:
        try:
            return psutil.Process(int(pid_file.read_text())).status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    eventually(has_ended, "the child has ended")


def test_failed_subprocess_reports_its_exit_status_and_the_tail_of_its_output() -> None:
    code = "import sys; print('x' * 10**6, flush=True); sys.exit(sys.argv[1])"

    failure, output = run_supervised([sys.executable, "-c", code, "$HOME; *"], 600)

    assert failure == "exited with status 1"
    assert output == "x\n$HOME; *\n".rjust(TAIL_BYTES, "x")


def test_error_for_a_missing_subprocess_program_does_not_leak_its_path() -> None:
    failure, _ = run_supervised(["/no/such/secret"], 600)

    assert failure == "could not be started: No such file or directory"


def test_subprocess_does_not_inherit_the_nodes_blocked_signals() -> None:
    code = "import os, signal; os.kill(os.getpid(), signal.SIGTERM)"
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    try:
        failure, _ = run_supervised([sys.executable, "-c", code], 600)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)

    assert failure == "was killed by signal 15"


def test_subprocess_is_killed_at_its_time_limit() -> None:
    assert run_supervised(["sleep", "600"], 0.1).failure == "was killed at its time limit of 0.1 s"


def test_children_of_a_subprocess_are_killed_when_it_exits(tmp_path: Path) -> None:
    assert run_supervised(["sh", "-c", LEAVES_A_CHILD, str(tmp_path / "pid")], 600).failure == ""

    await_exit(tmp_path / "pid")


def test_subprocess_tree_is_killed_when_the_node_dies(tmp_path: Path) -> None:
    pid_file = tmp_path / "pid"
    program = ["sh", "-c", f"{LEAVES_A_CHILD} wait", str(pid_file)]
    argv = [sys.executable, "-I", child_process.__file__, "600"]
    environ = {**os.environ, child_process._COMMAND_VARIABLE: shlex.join(program)}
    with subprocess.Popen(argv, env=environ, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL):
        eventually(lambda: pid_file.exists() and pid_file.read_text(), "the child runs")

    await_exit(pid_file)
