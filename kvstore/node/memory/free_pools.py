"""``FreePools``: returns the memory of the unused pools in Python's arenas to the system.

Python's allocator gets memory in *arenas* of 1 MiB, divides them into *pools* of 16 KiB, and
divides each pool into *blocks* for objects of one size. It unmaps an arena only when all its pools
are unused. After a spike in memory use, nearly every arena holds some small object that can't be
moved, such as a counter. So this module *takes* the unused pools: it allocates all their blocks
through Python's public allocator, and tells the kernel to discard their pages. The first of a
pool's four pages holds its header and must stay, so three quarters of the memory are returned.

Rule: a pool's pages are discarded only if this module has allocated every block in it. With another
allocator or page size it finds no such pool, and does nothing.
"""

import ctypes
import mmap
import resource
import threading
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import chain, repeat
from typing import Any, Final

from kvstore.node.memory.resident_memory import resident_bytes
from raft.util.libc import IS_LINUX

POOL_BYTES: Final = 16 * 1024
_HEADER_BYTES: Final = 48
_BLOCK_BYTES: Final = 512  # the largest object size that Python keeps in pools
_OFFSETS: Final = range(_HEADER_BYTES, POOL_BYTES - _BLOCK_BYTES + 1, _BLOCK_BYTES)
# The allocator's pools are released in batches of this many, which is one arena of 1 MiB. A batch
# takes a few milliseconds.
BATCH_POOLS: Final = 64
_BATCH_BLOCKS: Final = BATCH_POOLS * len(_OFFSETS)
# The memory that the OS gets back from BATCH_POOLS pools. Each pool keeps its first page, which
# holds the allocator's header.
BATCH_BYTES: Final = BATCH_POOLS * (POOL_BYTES - mmap.PAGESIZE)
# How many of pymalloc's 16 KiB pools ``renew`` frees at a time, in address order. They must span
# whole 1 MiB arenas, because Python unmaps an arena only when all its pools are free at once.
_RENEWED_POOLS: Final = 4 * BATCH_POOLS
_HUGE_PAGE_BYTES: Final = 2 << 20
IS_SUPPORTED: Final = IS_LINUX and mmap.PAGESIZE < POOL_BYTES and hasattr(ctypes, "pythonapi")


class FreePools:
    """Holds unused pools of Python's allocator, whose pages were returned to the OS. Thread-safe."""

    def __init__(self) -> None:
        # The addresses of the memory pools taken from Python's allocator: one array for each
        # successful ``take_batch``.
        self._batches: list[array[int]] = []
        self._lock = threading.Lock()

    def take_batch(self) -> bool:
        """Return some of the unused memory in Python's allocator to the OS, about BATCH_BYTES.

        This allocates some unused pools, so that Python can't put objects there, and lets the OS
        discard their pages. Returns False if no unused pool was found.
        """
        if not (IS_SUPPORTED and _has_calls()):
            return False
        allocate, free, advise = _functions()
        with self._lock:
            has_mapped_arena = _watch_for_new_arena()
            blocks, pools = array("Q"), set[int]()

            def allocate_batch() -> Iterable[int]:
                blocks.extend(map(allocate, repeat(_BLOCK_BYTES, _BATCH_BLOCKS)))
                return blocks[-_BATCH_BLOCKS:]

            # We may discard a pool's pages only if no Python object lives there, so we must
            # allocate all its blocks ourselves. Python hands out blocks from partly used pools
            # first. Keep allocating until it hands out whole pools.
            while not pools and not has_mapped_arena():
                pools = _find_whole_pools(allocate_batch())
            # Python keeps one empty arena in reserve, and uses it only when all others are full.
            # Taking pools from that arena would save nothing, because Python would map a new one.
            # So test whether Python has other unused pools left, by allocating two more batches. If
            # that maps new memory, free the pools found above.
            allocate_batch()
            allocate_batch()
            if has_mapped_arena():
                pools.clear()
            for each in blocks:
                if each - each % POOL_BYTES not in pools:
                    free(each)
            for pool in pools:
                advise(pool + mmap.PAGESIZE, POOL_BYTES - mmap.PAGESIZE, mmap.MADV_DONTNEED)
            if pools:
                self._batches.append(array("Q", pools))
            return bool(pools)

    def give_back_batch(self) -> bool:
        """Give Python's allocator back one batch of the pools that were returned to the OS.

        Returns False if there are no such pools.
        """
        with self._lock:
            if not self._batches:
                return False
            _give_back(self._batches.pop())
            return True

    def renew(self) -> Iterator[None]:
        """Let Python unmap the arenas in which only this object's pools are still allocated.

        ``take_batch`` keeps pools allocated, so that their discarded pages stay unused. But Python
        can't unmap an arena that has an allocated pool. So this method frees all those pools, and
        calls ``take_batch`` again for the ones that stay mapped. It yields after each batch, so
        that the caller can pause.
        """
        with self._lock:
            pools, self._batches = sorted(chain.from_iterable(self._batches)), []
        for start in range(0, len(pools), _RENEWED_POOLS):
            _give_back(pools[start : start + _RENEWED_POOLS])
            while self.take_batch():
                yield


def _give_back(pools: Iterable[int]) -> None:
    _, free, _ = _functions()
    for pool in pools:
        for offset in _OFFSETS:
            free(pool + offset)


def _watch_for_new_arena() -> Callable[[], bool]:
    """Return a function that tells whether new memory has been mapped since this call.

    New memory is detected by the page faults that it causes. These are counted per thread, so call
    the function on this thread.
    """

    def count_faults() -> int:
        return resource.getrusage(resource.RUSAGE_THREAD).ru_minflt

    faults_max = count_faults() + BATCH_BYTES // 2 // mmap.PAGESIZE
    # Counting page faults is not enough, because a huge page adds 2 MiB with a single fault. So
    # watch the resident size too.
    limit_bytes = resident_bytes() + _HUGE_PAGE_BYTES
    return lambda: count_faults() > faults_max or resident_bytes() >= limit_bytes


def _find_whole_pools(blocks: Iterable[int]) -> set[int]:
    """Return the addresses of the pymalloc pools whose blocks are all among ``blocks``."""
    counts = Counter(each - each % POOL_BYTES for each in blocks if each % POOL_BYTES in _OFFSETS)
    return {pool for pool, count in counts.items() if count == len(_OFFSETS)}


@cache
def _has_calls() -> bool:
    """Return whether we can call Python's C allocator, and count a thread's page faults.

    A statically linked Python does not export the allocator, and a sandbox may not count faults.
    """
    try:
        _functions()
        _watch_for_new_arena()
    except AttributeError, OSError, ValueError:
        return False
    return True


@cache
def _functions() -> tuple[Any, Any, Any]:
    """Return ``PyObject_Malloc``, ``PyObject_Free`` and ``madvise``, called with the GIL held."""
    address, size, library = ctypes.c_size_t, ctypes.c_size_t, ctypes.pythonapi
    return (
        ctypes.PYFUNCTYPE(address, size)(("PyObject_Malloc", library)),
        ctypes.PYFUNCTYPE(None, address)(("PyObject_Free", library)),
        ctypes.PYFUNCTYPE(ctypes.c_int, address, size, ctypes.c_int)(("madvise", library)),
    )
