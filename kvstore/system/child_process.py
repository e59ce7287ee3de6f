"""Runs an operator's program with a time limit, under a small supervisor process.

The supervisor is this file, run as a script. It needs only the standard library.

Rule 1: the program has its own process group, which is killed when the program exits, when its time
is up, and when the node is gone. The supervisor notices that the node is gone when its stdin
closes. That works even after ``kill -9``, so a node that stops need not wait for the program.

Rule 2: the program does not inherit the node's blocked signals, open files or terminal.
"""

import os
import select
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

TAIL_BYTES: Final = 2000
GRACE_S: Final = 2.0  # the time from SIGTERM to SIGKILL, to abort an upload cleanly
# The supervisor gets the command in this variable, because ``ps`` would show its arguments.
_COMMAND_VARIABLE: Final = "_KV_SUPERVISED"
_POLL_S: Final = 0.05
_PIPE_BYTES_MAX: Final = 1 << 20  # Linux's largest pipe, so that one read empties it


class Outcome(NamedTuple):
    """How a program has ended."""

    # A text such as "exited with status 1", or "" on success. It never quotes arguments or output.
    failure: str
    output: str = ""  # the last TAIL_BYTES of stdout and stderr


def run_supervised(argv: Sequence[str], timeout_s: float) -> Outcome:
    """Run a program, without a shell, and wait until it has ended."""
    try:
        with subprocess.Popen(
            [sys.executable, "-I", __file__, str(timeout_s)],
            env={**os.environ, _COMMAND_VARIABLE: shlex.join(argv)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        ) as supervisor:
            assert supervisor.stdout is not None
            report = supervisor.stdout.read()
    except OSError as error:
        return Outcome(f"could not be started: {error.strerror}")
    failure, _, output = report.decode().partition("\n")
    return Outcome("lost its supervisor") if supervisor.returncode else Outcome(failure, output)


# ---- The supervisor process ----


def _supervise(argv: Sequence[str], timeout_s: float) -> Outcome:
    # This process keeps the pipe's write end open too. So the pipe never signals EOF, and
    # ``select`` reports it as readable only if it has data.
    output, its_end = os.pipe()
    try:
        child = subprocess.Popen(
            argv, stdin=subprocess.DEVNULL, stdout=its_end, stderr=its_end, start_new_session=True
        )
    except OSError as error:
        return Outcome(f"could not be started: {error.strerror}")
    tail, status, deadline_s = b"", None, time.monotonic() + timeout_s
    while status is None and time.monotonic() < deadline_s:
        status = child.poll()  # poll first, so that the read below gets the last output
        ready, _, _ = select.select([sys.stdin, output], [], [], _POLL_S)
        if output in ready:
            tail = (tail + os.read(output, _PIPE_BYTES_MAX))[-TAIL_BYTES:]
        if sys.stdin in ready:
            break
    _kill_group(child)
    return Outcome(_failure_text(status, timeout_s), tail.decode(errors="replace"))


def _kill_group(child: subprocess.Popen[bytes]) -> None:
    # Signaling a group that has no processes left fails with ESRCH, or with EPERM on macOS.
    with suppress(OSError, subprocess.TimeoutExpired):
        os.killpg(child.pid, signal.SIGTERM)
        child.wait(GRACE_S)
    with suppress(OSError):
        os.killpg(child.pid, signal.SIGKILL)


def _failure_text(status: int | None, timeout_s: float) -> str:
    if status is None:
        return f"was killed at its time limit of {timeout_s:g} s"
    if status < 0:
        return f"was killed by signal {-status}"
    return f"exited with status {status}" if status else ""


def main() -> None:
    """Run the program in _COMMAND_VARIABLE with the timeout ``argv[1]``, and print how it went.

    The first line says why the program failed, and is empty on success. The end of the program's
    own output follows.
    """
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    outcome = _supervise(shlex.split(os.environ.pop(_COMMAND_VARIABLE)), float(sys.argv[1]))
    with suppress(BrokenPipeError):  # the node is gone
        os.write(sys.stdout.fileno(), "\n".join(outcome).encode())


if __name__ == "__main__":
    main()
