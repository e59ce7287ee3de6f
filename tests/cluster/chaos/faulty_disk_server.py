"""Runs the server with a patched Raft log whose disk can be slow, full or hung.

KV_TEST_DISK names a directory. A file in it named ``PID.slow``, ``PID.crawling`` (far slower) or
``PID.full`` turns that fault on for the process PID. A file named ``PID`` makes the disk hang.
"""

import errno
import os
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

import kv_store_server
from raft.storage import wal
from tests.cluster.crash_points.failpoint_server import DISK, inject_disk_faults

# The "slow" disk is about as fast as an SD card.
SLOW_WRITE_S: Final = 0.02
SLOW_BYTES_PER_S: Final = 20_000_000
CRAWLING_WRITE_S: Final = 0.5

Write = Callable[[int, bytes, int], int]


def with_disk_faults(write: Write, directory: Path) -> Write:
    faults = "slow", "crawling", "full"
    slow, crawling, full = (directory / f"{os.getpid()}.{fault}" for fault in faults)

    def write_badly(fd: int, data: bytes, offset: int) -> int:
        if full.exists():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        if slow.exists():
            time.sleep(SLOW_WRITE_S + len(data) / SLOW_BYTES_PER_S)
        if crawling.exists():
            time.sleep(CRAWLING_WRITE_S)
        return write(fd, data, offset)

    return write_badly


def main() -> int:
    directory = Path(os.environ[DISK])
    inject_disk_faults(directory)
    disk = vars(wal)["disk_ops_for"](directory)
    disk = replace(disk, pwrite=with_disk_faults(disk.pwrite, directory))
    if disk.pwrite_durably is not None:
        disk = replace(disk, pwrite_durably=with_disk_faults(disk.pwrite_durably, directory))
    vars(wal)["disk_ops_for"] = lambda _directory: disk
    return kv_store_server.main()


if __name__ == "__main__":
    sys.exit(main())
