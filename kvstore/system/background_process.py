"""Low-priority child processes for long work on a saved state.

Inside the node, such work would compete with clients for the interpreter lock, and the memory that
it frees would stay with the node's process. A child runs a module of this package, and exits soon
after its node does.
"""

import ctypes
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

# The nice value of a child process. Even when competing with a busy process, the child still gets a
# quarter of a core, so background work advances under load.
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
        # With PYTHONSAFEPATH set, Python would not look for the module in the working directory.
        env={**os.environ, "PYTHONSAFEPATH": ""},
        stdin=stdin,
        stdout=stdout,
        stderr=stderr,
    )


@contextmanager
def in_background(node_pid: int, *, is_urgent: bool = False) -> Iterator[None]:
    """In a node's child process: run the ``with`` block at a low CPU priority.

    If the parent node exits, the block is interrupted by SystemExit. With ``is_urgent``, the
    priority stays normal.
    """

    def check_parent(*_: object) -> None:
        if os.getppid() != node_pid:
            sys.exit("the node has exited")

    # Check that the node is alive before doing any work. If it has exited, a new node may be using
    # the data directory, and this child must not create files there.
    check_parent()
    if not is_urgent:
        _lower_priority()
    signal.signal(signal.SIGALRM, check_parent)
    signal.setitimer(signal.ITIMER_REAL, _PARENT_CHECK_S, _PARENT_CHECK_S)
    try:
        yield
    finally:
        # Stop the timer, because its signal would kill the process during interpreter shutdown.
        signal.setitimer(signal.ITIMER_REAL, 0)


def _lower_priority() -> None:
    """Lower this process's priority relative to all others, including those of other sessions.

    With autogroups (sched(7)), Linux gives each session an equal share of the processor, and a nice
    value counts only within a session. Each node of ``kv-cluster`` has its own session. So this
    process starts a session too, and lowers the priority of that session.
    """
    _renice_from_helper()
    if os.access(_AUTOGROUP, os.W_OK):
        # This may fail, because Linux lets unprivileged processes change an autogroup's nice value
        # only once every 0.1 s.
        with suppress(OSError):
            # Linux has one autogroup for each Unix session, and this process starts in the node's.
            # Call setsid first, or the next line would lower the node's priority too.
            os.setsid()
            _AUTOGROUP.write_text(str(_NICENESS), encoding="ascii")


def _renice_from_helper() -> None:
    """Raise this process's nice value, if that is permitted. The process must have only one thread.

    A forked helper makes the system call, because the seccomp filter in Debian's systemd unit for
    Redis kills any process that makes it.
    """
    with suppress(OSError):
        pid, niceness = os.getpid(), os.getpriority(os.PRIO_PROCESS, 0) + _NICENESS
        if helper_pid := os.fork():
            os.waitpid(helper_pid, 0)
            return
        try:
            with suppress(AttributeError):  # only Linux has prctl
                # Leave no core dump if the seccomp filter kills this helper.
                ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0)
            os.setpriority(os.PRIO_PROCESS, pid, niceness)
        finally:
            os._exit(0)
