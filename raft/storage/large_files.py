"""Writes and frees large files in steps, so that the log's syncs get in between.

Syncing or deleting some hundred MB in one call holds up every other sync on that file system for
hundreds of milliseconds. Clients would notice, because their writes wait for the log's syncs.

Rule: a file is truncated only if it is already deleted and no other process has it open. Only Linux
can check the latter, and only Linux can write dirty pages back without a sync. On other systems
this module makes the ordinary calls.
"""

import fcntl
import io
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, Final

from raft.util.libc import IS_LINUX, write_back

WRITE_STEP_BYTES: Final = 256 << 10
# ``written_back_in_steps`` repeatedly flushes a growing file, from its start, in pieces of
# PASS_STEP_BYTES. It sleeps for PASS_PAUSE_S between passes. The pieces are large because most of
# the file is already flushed, and each piece costs a system call and a wait for the GIL.
PASS_STEP_BYTES: Final = 1 << 20
PASS_PAUSE_S: Final = 0.1
FREE_STEP_BYTES: Final = 8 << 20
FREE_PAUSE_S: Final = 0.01

# Commands of Linux' fcntl(2).
_F_SETSIG: Final = 10
_F_SETLEASE: Final = 1024


class _WriteBackFile(io.FileIO):
    """A file that never has much more than WRITE_STEP_BYTES of dirty pages."""

    _dirty_bytes = 0

    def write(self, data: Any, /) -> int:
        count = super().write(memoryview(data)[:WRITE_STEP_BYTES])
        self._dirty_bytes += count
        if self._dirty_bytes >= WRITE_STEP_BYTES:
            self._dirty_bytes = 0
            write_back(self.fileno(), self.tell())
        return count


def create_with_write_back(path: Path) -> BinaryIO:
    """Create an owner-only file whose content goes to the disk as it is written. Raises OSError."""
    raw = _WriteBackFile(path, "x", opener=lambda name, flags: os.open(name, flags, 0o600))
    return io.BufferedWriter(raw)


@contextmanager
def written_back_in_steps(path: Path) -> Iterator[None]:
    """Flush the file at ``path`` to disk in small steps while the ``with`` block fills it.

    The thread ``write-back`` does the flushing. Otherwise the kernel would flush everything at once
    at some point. The block may create the file. It must not rely on ``fcntl`` locks on the file,
    because the thread releases them whenever it closes the file. Raises OSError.
    """
    is_done = threading.Event()
    errors: list[OSError] = []

    def run() -> None:
        try:
            while not is_done.wait(PASS_PAUSE_S):
                with suppress(FileNotFoundError), path.open("rb") as file:
                    write_back(file.fileno(), PASS_STEP_BYTES)
        # Keep the error for the caller, because a later sync would not report it again.
        except OSError as error:
            errors.append(error)

    thread = threading.Thread(target=run, name="write-back", daemon=True)
    with suppress(RuntimeError):  # the process can't start more threads
        thread.start()
    try:
        yield
    finally:
        is_done.set()
        if thread.is_alive():
            thread.join()
    if errors:
        raise errors[0]


@contextmanager
def freed_in_steps(path: Path) -> Iterator[None]:
    """Wrap the deletion or replacement of ``path``, to free its disk space gradually.

    After the ``with`` block, the old file is truncated bit by bit. Sync the directory inside the
    block. Otherwise a power failure could bring the file back, partly truncated.
    """
    fd = None
    with suppress(OSError):
        if path.stat().st_size > FREE_STEP_BYTES:
            fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
    try:
        yield
    except BaseException:
        if fd is not None:
            os.close(fd)
        raise
    if fd is not None:
        close_in_steps(fd)


def close_in_steps(fd: int) -> None:
    """Close ``fd``, without the long pause that freeing a large deleted file would cause.

    If the file is large and already deleted, the thread ``file-free`` shrinks it in steps.
    """
    own_fd = None
    with suppress(OSError):
        status = os.fstat(fd)
        if IS_LINUX and not status.st_nlink and status.st_size > FREE_STEP_BYTES:
            # ``_free`` must not truncate a file that is still in use, so it asks the kernel whether
            # the file is open elsewhere. A child process that has inherited ``fd`` shares the same
            # open file, and would go unnoticed. So open the file anew instead of keeping ``fd``.
            own_fd = os.open(f"/proc/self/fd/{fd}", os.O_WRONLY)
    os.close(fd)
    if own_fd is not None:
        try:
            threading.Thread(target=_free, args=(own_fd,), name="file-free", daemon=True).start()
        except RuntimeError:  # the process can't start more threads
            os.close(own_fd)


def await_freed() -> None:
    """Wait for the background threads that gradually truncate large deleted files.

    Call this before exiting. Otherwise the kernel frees the rest of each file at once, which can
    stall the disk.
    """
    for thread in threading.enumerate():
        # A thread that has not started yet is listed too, but can't be joined.
        if thread.name == "file-free" and thread.is_alive():
            thread.join()


def _free(fd: int) -> None:
    with suppress(OSError), open(fd, "wb", buffering=0):
        # Take a write lease, which the kernel refuses if the file is open elsewhere. The kernel
        # reports a broken lease with a signal. Choose SIGURG, because the default, SIGIO, would
        # kill the process.
        fcntl.fcntl(fd, _F_SETSIG, signal.SIGURG)
        fcntl.fcntl(fd, _F_SETLEASE, fcntl.F_WRLCK)
        for size_bytes in reversed(range(0, os.fstat(fd).st_size, FREE_STEP_BYTES)):
            os.ftruncate(fd, size_bytes)
            time.sleep(FREE_PAUSE_S)
