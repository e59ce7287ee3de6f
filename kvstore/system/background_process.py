"""Low-priority child processes for long work on a saved state.

Such work would compete with clients for the interpreter lock, and the memory that it frees would
stay with the node. A child runs a module of this package, and exits soon after its node.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

# Beside a busy process, this leaves a child a quarter of the core: the least share of background work.
_NICENESS: Final = 5
_PARENT_CHECK_S: Final = 1.0  # how often a child checks whether its node still runs
_PR_SET_DUMPABLE: Final = 4
_AUTOGROUP: Final = Path("/proc/self/autogroup")
_ROOT: Final = Path(__file__).resolve().parents[2]


def start_module(
    module: str,
    args: Sequence[str],
    *,
    stdin: int = subprocess.DEVNULL,
    stdout: int = subprocess.DEVNULL,
    stderr: int | None = None,
) -> subprocess.Popen[bytes]:
    """Start ``python -m module args``. Paths in ``args`` must be absolute. Raises OSError."""
    return subprocess.Popen(
        [sys.executable, "-m", module, *args],
        cwd=_ROOT,
        env={**os.environ, "PYTHONSAFEPATH": ""},  # else it would not look there
        stdin=stdin,
        stdout=stdout,
        stderr=stderr,
    )


@contextmanager
def in_background(node_pid: int, *, is_urgent: bool = False) -> Iterator[None]:
    """In the child: lower its priority, and raise SystemExit in the block if the node is gone."""

    def check_parent(*_: object) -> None:
        if os.getppid() != node_pid:
            sys.exit("the node has exited")

    check_parent()  # before it creates files in the directory of a node that may have restarted
    if not is_urgent:
        _lower_priority()
    signal.signal(signal.SIGALRM, check_parent)
    signal.setitimer(signal.ITIMER_REAL, _PARENT_CHECK_S, _PARENT_CHECK_S)
    try:
        yield
    finally:
        # During interpreter shutdown, the signal would kill the process.
        signal.setitimer(signal.ITIMER_REAL, 0)


def _lower_priority() -> None:
    """Lower this process' priority against all others, also those of other sessions.

    With autogroups (sched(7)), Linux gives each session an equal share, and a nice value counts only
    within one. Each node of ``kv-cluster`` has its own session, so this process needs one too.
    """
    _renice_from_helper()
    if os.access(_AUTOGROUP, os.W_OK):
        with suppress(OSError):  # it takes one write in 0.1 s from unprivileged processes
            os.setsid()  # first, or the node's autogroup would be lowered
            _AUTOGROUP.write_text(str(_NICENESS), encoding="ascii")


def _renice_from_helper() -> None:
    """Raise this process' nice value, if it may. It must have only one thread.

    A helper process makes the call, because the filter of Debian's unit for Redis kills the caller.
    """
    with suppress(OSError):
        pid, niceness = os.getpid(), os.getpriority(os.PRIO_PROCESS, 0) + _NICENESS
        if helper_pid := os.fork():
            os.waitpid(helper_pid, 0)
            return
        try:
            with suppress(AttributeError):  # only Linux has it
                ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0)  # no core dump
            os.setpriority(os.PRIO_PROCESS, pid, niceness)
        finally:
            os._exit(0)
