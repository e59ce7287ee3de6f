"""Measures the process's resident memory, and trims the heap when it exceeds ``--max-memory``.

When the sizes of values change, deleted values leave holes in the heap that new ones don't fit
into. The heap then grows although the data does not. Trimming returns the free pages in those holes
to the OS.
"""

import os
import resource
from collections.abc import Callable
from typing import Final

from kvstore.store.state.memory_budget import release_freed_memory_to_os
from raft.util.libc import IS_LINUX

_PAGE_BYTES: Final = resource.getpagesize()
# Returning free heap pages to the OS stops all threads that allocate, and is slow on a fragmented
# heap. So do it again only after the process has grown by 1/32 of --max-memory.
_GROWTH_SHARE: Final = 32


def resident_bytes() -> int:
    """Return the process's resident set size."""
    try:
        _, pages, *_ = read_proc_file("/proc/self/statm").split()
        return int(pages) * _PAGE_BYTES
    except (
        OSError,
        ValueError,
    ):  # out of file descriptors, or no usable /proc: use the peak instead
        size = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return size << 10 if IS_LINUX else size


def read_proc_file(path: str) -> bytes:
    """Read a short system file, four times as fast as ``open``. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(fd, 4096)
    finally:
        os.close(fd)


class HeapTrimmer:
    """Returns free heap pages to the OS whenever the process is over --max-memory and growing.

    It runs on the thread ``server-cron``.
    """

    def __init__(
        self,
        measure: Callable[[], int] = resident_bytes,
        trim: Callable[[], None] = release_freed_memory_to_os,
    ) -> None:
        self._measure = measure
        self._trim = trim
        self._lowest_bytes = 0  # the lowest resident size since the last trim

    def cron(self, memory_bytes_max: int) -> None:
        """Return free heap pages to the OS if the process is above --max-memory and has grown.

        Does nothing if ``memory_bytes_max`` is 0, which means no limit.
        """
        if not memory_bytes_max:
            return
        size_bytes = self._measure()
        self._lowest_bytes = min(self._lowest_bytes, size_bytes)
        due_bytes = self._lowest_bytes + memory_bytes_max // _GROWTH_SHARE
        if size_bytes > max(memory_bytes_max, due_bytes):
            self._trim()
            self._lowest_bytes = self._measure()
