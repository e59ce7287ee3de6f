"""Asks the kernel whether any process writes to a file."""

import fcntl
import signal
import sys
from pathlib import Path


def is_open_for_writing(path: Path) -> bool:
    """Whether a process, even in another container, has the file open for writing.

    Linux then refuses a read lease. The answer is False where no lease can be had at all, as for
    another user's file.
    """
    if sys.platform != "linux":
        return False
    try:
        with path.open("rb") as file:
            # A writer that arrives during the lease causes a signal, and SIGIO would kill us.
            fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False
