"""How much free space a disk has, and what is logged about it."""

from __future__ import annotations

import logging
import sys
from unittest.mock import Mock

import pytest

from raft.core.messages import DiskSpace
from raft.storage.disk_health import (
    DISK_FLOOR_BYTES,
    DISK_RESERVE_BYTES,
    DISK_WARNING_BYTES,
    RECOVERY_FACTOR,
    DiskHealth,
)


@pytest.mark.parametrize(
    ("total_mib", "free_mib", "room"),
    [
        (64, 60, DiskSpace.PLENTY),  # /dev/shm of a container
        (64, 15, DiskSpace.LOW),
        (64, 7, DiskSpace.NONE),
        (100_000, 65, DiskSpace.PLENTY),
        (100_000, 63, DiskSpace.LOW),
        (100_000, 31, DiskSpace.NONE),
    ],
)
def test_disk_when_it_is_small_then_its_reserve_is_a_share_of_it(
    total_mib: int, free_mib: int, room: DiskSpace
) -> None:
    """A reserve as large as the disk would refuse every write."""
    disk = Mock(bytes_total=lambda: total_mib << 20, bytes_free=lambda: free_mib << 20)
    watch = DiskHealth(disk, Mock(bytes_free=lambda: sys.maxsize))

    watch.check_disk_space()

    assert watch.disk_space is room


def test_free_space_when_it_shrinks_and_grows_then_each_step_is_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """At the limit it does not go to and fro: the leadership would go with it."""
    caplog.set_level(logging.WARNING)
    disk = Mock(bytes_total=lambda: 1 << 40)
    watch = DiskHealth(disk, Mock(bytes_free=lambda: sys.maxsize))
    enough = int(DISK_RESERVE_BYTES * RECOVERY_FACTOR)
    seen = []

    for free_bytes in (
        *(DISK_WARNING_BYTES, DISK_WARNING_BYTES - 1, DISK_RESERVE_BYTES, DISK_RESERVE_BYTES - 1),
        *(DISK_FLOOR_BYTES - 1, DISK_RESERVE_BYTES, enough - 1, enough, DISK_WARNING_BYTES),
    ):
        disk.bytes_free.return_value = free_bytes
        watch.check_disk_space()
        seen.append(watch.disk_space)

    plenty, short, none = DiskSpace.PLENTY, DiskSpace.LOW, DiskSpace.NONE
    assert seen == [plenty, plenty, plenty, short, none, short, short, plenty, plenty]
    assert caplog.messages == [
        "the disk has 255 MiB left",
        "the disk is almost full",
        "the disk is almost full",
        "the disk is almost full",
        "the disk has 80 MiB left",
        "the disk has free space again",
    ]
