"""How much ``--max-memory`` leaves for the data.

As in Redis, ``--max-memory`` covers the whole process. The data is counted, and the maximum
overhead is added. The resident size would be no help: memory freed by deletes stays with the
process, so a node that evicted by it would delete everything.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore import cgroups
from raft.core.log import WINDOW_BYTES_MAX

# Python, the server's code, and some tens of connections: measured with 3.11 to 3.13.
PROCESS_BYTES: Final = 40 << 20
# The pages that sqlite keeps of the state file. With so many, a page that one save changes in several
# places is written once: for a million new keys in random order, the index by key takes 30 MB.
CACHE_BYTES_MAX: Final = 64 << 20
_CACHE_SHARE: Final = 16
# The recent changes hold values that the data has too, or has had just before.
RECENT_BYTES_MAX: Final = 32 << 20
_RECENT_SHARE: Final = 32
# If less than a quarter would be left for the data, the limit counts the data alone.
_DATA_SHARE_MIN: Final = 4


def cache_bytes(memory_bytes_max: int) -> int:
    """The size of sqlite's page cache for this ``--max-memory`` (0: no limit)."""
    return min(CACHE_BYTES_MAX, memory_bytes_max // _CACHE_SHARE or CACHE_BYTES_MAX)


def recent_bytes_max(memory_bytes_max: int) -> int:
    """The size limit of the recent changes that a node keeps for watchers."""
    return min(RECENT_BYTES_MAX, memory_bytes_max // _RECENT_SHARE or RECENT_BYTES_MAX)


def _overhead_bytes(memory_bytes_max: int) -> int:
    return PROCESS_BYTES + WINDOW_BYTES_MAX + cache_bytes(memory_bytes_max)


def data_bytes_max(memory_bytes_max: int) -> int:
    """What ``--max-memory`` leaves for the data; all of it if it is too small for a node."""
    left_bytes = memory_bytes_max - _overhead_bytes(memory_bytes_max)
    return left_bytes if left_bytes >= memory_bytes_max // _DATA_SHARE_MIN else memory_bytes_max


def peak_bytes(memory_bytes_max: int) -> int:
    """The most memory that the process may use.

    While another node sends its state, the data is there twice. So it may be while the state is
    saved, if clients change all of it meanwhile. The state file may be copied then, with a second
    cache.
    """
    beside = _overhead_bytes(memory_bytes_max) + cache_bytes(memory_bytes_max)
    return beside + 2 * data_bytes_max(memory_bytes_max)


def memory_warnings(memory_bytes_max: int, host_bytes: int) -> Iterator[str]:
    """Yield warnings if this ``--max-memory`` can't be honored on a host with ``host_bytes``."""
    if not memory_bytes_max:
        return
    if data_bytes_max(memory_bytes_max) == memory_bytes_max:
        yield (
            f"--max-memory {_mib(memory_bytes_max)} limits only the data: the process needs about "
            f"{_mib(_overhead_bytes(memory_bytes_max))} more"
        )
    if (needed := peak_bytes(memory_bytes_max)) > host_bytes:
        yield (
            f"with --max-memory {_mib(memory_bytes_max)}, a node can need up to {_mib(needed)} while "
            f"it saves or receives its state. The system allows only {_mib(host_bytes)}, and may then "
            "kill the node"
        )


def _mib(size_bytes: int) -> str:
    return f"{-(-size_bytes >> 20)} MiB"


def physical_memory_bytes() -> int:
    """The memory of the machine."""
    try:
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGESIZE")
    except ValueError:  # many a Python for macOS does not know the first name
        size, its_bytes = ctypes.c_uint64(), ctypes.c_size_t(8)
        ctypes.CDLL(None).sysctlbyname(
            b"hw.memsize", ctypes.byref(size), ctypes.byref(its_bytes), None, ctypes.c_size_t(0)
        )
        return size.value


def process_memory_limit_bytes(
    own_groups: Path = cgroups.MEMBERSHIP, groups: Path = cgroups.MOUNT_POINT
) -> int:
    """How much memory this process may take: the host's, or less in a container or a service."""
    limits = (
        cgroups.read_cgroup_number(directory / name)
        for directory in cgroups.cgroup_directories("memory", own_groups, groups)
        for name in ("memory.max", "memory.limit_in_bytes")  # cgroup v2, v1
    )
    return min([physical_memory_bytes(), *(limit for limit in limits if limit is not None)])


def release_freed_memory_to_os() -> None:
    """Give the system the memory that this process has freed. By itself, glibc keeps much of it."""
    with suppress(OSError, AttributeError):  # other C libraries have no such call
        ctypes.CDLL(None).malloc_trim(0)
