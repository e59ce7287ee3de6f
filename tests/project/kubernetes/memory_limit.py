"""Stands in for a container's memory cgroup, without making or changing one.

It counts the anonymous and shared memory of the container's processes. The kernel also counts its
own memory and dirty pages, and misses no peak. So what is killed here is killed in a pod too, but
not the other way round.
"""

from __future__ import annotations

import re
import time
from contextlib import suppress

POLL_S = 0.05
UNITS = {"": 1, "k": 10**3, "M": 10**6, "G": 10**9, "Ki": 1 << 10, "Mi": 1 << 20, "Gi": 1 << 30}


def limit_bytes(container):
    """The memory limit in a container's spec, or None."""
    if quantity := container.get("resources", {}).get("limits", {}).get("memory"):
        number, unit = re.fullmatch(r"(\d+)(\w*)", quantity).groups()
        return int(number) * UNITS[unit]
    return None


def mount_steps(limit):
    """Shell commands that put ordinary files where a process reads its limit, in cgroup v2 and v1."""
    groups = "root/sys/fs/cgroup"
    yield f"mount -t tmpfs sys root/sys; mkdir -p {groups}/memory"
    yield f"echo {limit} | tee {groups}/memory.max > {groups}/memory/memory.limit_in_bytes"
    yield "mount -o remount,bind,ro root/sys"


def await_excess(proc, limit, is_running):
    """Whether the processes in this mount of procfs pass the limit before they end."""
    while is_running():
        # The first sum is cheap, but counts twice what a forked child shares with its parent.
        if _sum(proc, "status", "Rss") > limit and _sum(proc, "smaps_rollup", "Pss_") > limit:
            return True
        time.sleep(POLL_S)
    return False


def _sum(proc, file, prefix):
    kib = 0
    with suppress(OSError):  # the container has ended
        for process in proc.glob("[0-9]*"):
            with suppress(OSError):  # the process has ended
                text = (process / file).read_text()
                kib += sum(map(int, re.findall(rf"{prefix}(?:Anon|Shmem):\s+(\d+)", text)))
    return kib << 10
