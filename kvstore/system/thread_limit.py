"""The limit on threads and processes that a container, systemd or ``ulimit -u`` sets.

Each connection takes a thread. Clients may not take the last threads, which the node needs for
health checks, peers, saves and scripts. Other processes can share the limit, so near the limit the
current count is read for each new connection.

The threads that accept connections use this module, and so does the event loop when it accepts.
"""

import math
import os
import resource
import sys
import threading
from pathlib import Path
from typing import Final

from kvstore.settings import cgroups
from raft.util.clock import REAL_CLOCK, Clock

RESERVE_MAX: Final = 128
# This fraction of the thread limit is reserved for the node's own work, up to RESERVE_MAX threads.
RESERVE_SHARE: Final = 1 / 4
# Reading a cgroup's task count (threads and processes) for each new connection is slow. So the
# count is only estimated while it is at least this far below the cgroup's limit.
AMPLE_TASKS: Final = 1024
REFRESH_S: Final = 1.0  # how often the limits are read again, since they can change


def reserved_tasks(limit: int) -> int:
    """Return how many of the ``limit`` allowed threads are reserved for the node's own work."""
    return min(RESERVE_MAX, int(limit * RESERVE_SHARE))


class TaskLimit:
    """The task limits of this process: ``pids.max`` of its cgroups, and RLIMIT_NPROC."""

    def __init__(
        self,
        membership: Path = cgroups.MEMBERSHIP,
        mount_point: Path = cgroups.MOUNT_POINT,
        clock: Clock = REAL_CLOCK,
    ) -> None:
        self._clock = clock
        self._membership, self._mount_point = membership, mount_point
        # Each limit, with the cgroup file that holds its current count. None means that this
        # process's own threads are counted instead.
        self._limits: list[tuple[int, Path | None]] = []
        self._read_s = -math.inf
        # For each cgroup counter file in ``_limits``: how many of the cgroup's threads belong to
        # other processes.
        self._foreign_counts: dict[Path, int] = {}

    def lowest(self) -> int | None:
        """The lowest limit; None if there is none."""
        return min((limit for limit, _ in self._current_limits()), default=None)

    def allows_thread(self, reserve_share: float = 1.0, count: int = 1) -> bool:
        """Return whether ``count`` more threads may be started under the system's thread limits.

        Part of each limit is reserved for the node's own work. With a ``reserve_share`` of 1, the
        new threads must leave that whole reserve free; with 0.5, half of it.
        """
        for limit, counter in self._current_limits():
            used = self._used_tasks(counter, limit - count)
            if (
                used is not None
                and limit - used - count + 1 <= reserved_tasks(limit) * reserve_share
            ):
                return False
        return True

    def _used_tasks(self, counter: Path | None, limit: int) -> int | None:
        """Return the number of threads that count against ``limit``.

        ``counter`` is the cgroup file that holds this number. If it is None, only this process's
        threads count. Far below the limit, the number is estimated, to avoid reading the file.
        """
        own = threading.active_count()
        if counter is None:
            return own
        foreign = self._foreign_counts.get(counter)
        if foreign is not None and own + foreign + AMPLE_TASKS <= limit:
            return own + foreign
        if (used := cgroups.read_cgroup_number(counter)) is not None:
            self._foreign_counts[counter] = used - own
        return used

    def _current_limits(self) -> list[tuple[int, Path | None]]:
        if self._clock.now_s() >= self._read_s + REFRESH_S:
            self._limits, self._foreign_counts = self._read_limits(), {}
            self._read_s = self._clock.now_s()
        return self._limits

    def _read_limits(self) -> list[tuple[int, Path | None]]:
        limits: list[tuple[int, Path | None]] = [
            (limit, directory / "pids.current")
            for directory in cgroups.cgroup_directories("pids", self._membership, self._mount_point)
            if (limit := cgroups.read_cgroup_number(directory / "pids.max")) is not None
        ]
        # RLIMIT_NPROC counts all threads of the user, but Linux does not report that number, so
        # only our own are counted. Root is exempt from this limit.
        per_user, _ = resource.getrlimit(resource.RLIMIT_NPROC)
        if sys.platform == "linux" and per_user != resource.RLIM_INFINITY and os.getuid() != 0:
            limits.append((per_user, None))
        return limits
