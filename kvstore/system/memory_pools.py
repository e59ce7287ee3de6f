"""How much memory the system gives this process, and with whom the process shares it.

A *pool* is an amount of memory that several processes may draw on: that of the machine, that of an
LXC container, or the limit of a cgroup. Its name is the same for all of them, also in different
containers.
"""

import ctypes
import os
import re
import socket
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.settings import cgroups

type Pools = Mapping[str, int]  # maps the name of each pool to its size in bytes

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_MEMINFO: Final = Path("/proc/meminfo")


def physical_memory_bytes() -> int:
    """The memory of the machine, or of the LXC container; 0 if the system does not tell."""
    return min(filter(None, (_read_host_bytes(), _read_meminfo_bytes())), default=0)


def _read_meminfo_bytes() -> int:
    """Return ``MemTotal``, or 0 if there is none.

    LXC sets its limit on a cgroup that the container can't see, and shows it only in this file.
    """
    with suppress(OSError):
        if found := re.search(rb"^MemTotal:\s*(\d+) kB", _MEMINFO.read_bytes(), re.MULTILINE):
            return int(found[1]) << 10
    return 0


def _read_host_bytes() -> int:
    """Return the memory that the kernel manages for all containers, or 0 if it does not tell."""
    with suppress(OSError, ValueError):  # many macOS builds of Python lack SC_PHYS_PAGES
        return max(0, os.sysconf("SC_PHYS_PAGES")) * os.sysconf("SC_PAGESIZE")
    size, its_bytes = ctypes.c_uint64(), ctypes.c_size_t(8)
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).sysctlbyname(
            b"hw.memsize", ctypes.byref(size), ctypes.byref(its_bytes), None, ctypes.c_size_t(0)
        )
    return size.value


def read_pools(own_groups: Path = cgroups.MEMBERSHIP, groups: Path = cgroups.MOUNT_POINT) -> Pools:
    """Return the pools of this process: its machine, its LXC container, and its limited cgroups."""
    machine = socket.gethostname()
    with suppress(OSError):
        machine = _BOOT_ID.read_text(encoding="ascii").strip()
    host_bytes, own_bytes = _read_host_bytes(), physical_memory_bytes()
    pools = {machine: host_bytes or own_bytes}
    if own_bytes < host_bytes:
        # The LXC containers of one host have the same boot id, but each has its own host name.
        pools[f"{machine} {socket.gethostname()}"] = own_bytes
    for directory in cgroups.cgroup_directories("memory", own_groups, groups):
        for name in ("memory.max", "memory.limit_in_bytes"):  # cgroup v2, v1
            if limit_bytes := cgroups.read_cgroup_number(directory / name):
                # Each container sees its own cgroup under the same path, but the inode differs.
                stat = directory.stat()
                pools[f"{machine} {stat.st_dev} {stat.st_ino}"] = limit_bytes
    return {name: size_bytes for name, size_bytes in pools.items() if size_bytes}


def compute_share_bytes(pools: Pools, neighbors: Iterable[Pools] = ()) -> int:
    """Return how much a process may take if it divides each pool evenly with its ``neighbors``.

    The result is 0 if no size is known.
    """
    others = [*neighbors]
    shares = (size // (1 + sum(name in each for each in others)) for name, size in pools.items())
    return min(shares, default=0)
