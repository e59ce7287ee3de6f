"""``OomGuard``: tells the script worker to exit before the kernel would kill its node with it.

When memory runs out, the kernel normally kills the worker alone, and the script gets an error. But
Kubernetes sets ``memory.oom.group``, so there it kills the whole container. A client that retries
the script would then kill one primary after the other. See ADR 69.

The kernel updates ``memory.stat`` only after changes of 64 pages for each processor of the machine,
or after two seconds. With 64 processors, that is the whole reserve. So the guard adds what the worker
has grown since the figure last changed.

The guard polls, so a process that grows fast enough can still outrun it. It runs in the worker, on
the thread ``script-watchdog``.
"""

import mmap
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.settings import cgroups

# The worker exits when the cgroup has less room than this. It does so only if it has itself grown
# by as much, because otherwise its exit would not help.
RESERVE_BYTES: Final = 16 << 20
# The next check comes before a process that grows at this rate could use up the room.
_GROWTH_BYTES_PER_S: Final = 2 << 30
_WAIT_S_MIN: Final = 0.002
# An idle worker does not grow, but the node may come to need the memory that it has kept.
IDLE_WAIT_S: Final = 1.0
# The fields of ``memory.stat`` for the memory that the kernel can't reclaim.
_UNRECLAIMABLE: Final = b"anon shmem sock kernel_stack pagetables slab_unreclaimable".split()
_FILE_BYTES_MAX: Final = 16384


class OomGuard:
    """Watches one cgroup. It keeps its files open, because the worker may not open any later."""

    def __init__(self, cgroup: Path, statm: Path) -> None:
        """Raises OSError."""
        paths = cgroup / "memory.max", cgroup / "memory.stat", statm
        self._limit_fd, self._stat_fd, self._statm_fd = (os.open(p, os.O_RDONLY) for p in paths)
        self._first_resident_bytes = self._resident_bytes()
        # The latest figure of ``memory.stat``, and the worker's size when it was first seen.
        self._reported_bytes = self._read_unreclaimable_bytes()
        self._resident_at_report_bytes = self._first_resident_bytes

    def check(self) -> float | None:
        """Return the seconds until the next check, or None if the worker must exit now."""
        # Read the limit each time, because Kubernetes can resize a running container.
        if not (limit := _read(self._limit_fd).strip()).isdigit():
            return IDLE_WAIT_S
        reported_bytes, resident_bytes = self._read_unreclaimable_bytes(), self._resident_bytes()
        if reported_bytes != self._reported_bytes:
            self._reported_bytes, self._resident_at_report_bytes = reported_bytes, resident_bytes
        used_bytes = reported_bytes + resident_bytes - self._resident_at_report_bytes
        room_bytes = int(limit) - used_bytes - RESERVE_BYTES
        harmless_bytes = self._first_resident_bytes + RESERVE_BYTES - resident_bytes
        if (allowed_bytes := max(room_bytes, harmless_bytes)) < 0:
            return None
        return min(max(allowed_bytes / _GROWTH_BYTES_PER_S, _WAIT_S_MIN), IDLE_WAIT_S)

    def _read_unreclaimable_bytes(self) -> int:
        stat = dict(line.split() for line in _read(self._stat_fd).splitlines())
        return sum(int(stat.get(name, 0)) for name in _UNRECLAIMABLE)

    def _resident_bytes(self) -> int:
        return int(_read(self._statm_fd).split()[1]) * mmap.PAGESIZE


def _read(fd: int) -> bytes:
    return os.pread(fd, _FILE_BYTES_MAX, 0)


def open_oom_guard(
    membership: Path = cgroups.MEMBERSHIP,
    mount_point: Path = cgroups.MOUNT_POINT,
    statm: Path = Path("/proc/self/statm"),
) -> OomGuard | None:
    """Return a guard if this process is in a limited cgroup that is killed as a whole; else None."""
    for directory in cgroups.cgroup_directories("memory", membership, mount_point):
        is_killed_whole = cgroups.read_cgroup_number(directory / "memory.oom.group")
        if is_killed_whole and cgroups.read_cgroup_number(directory / "memory.max"):
            with suppress(OSError):
                return OomGuard(directory, statm)
    return None
