"""Tests of how a node detects and logs that its disk is full, slow or stuck."""

import errno
import logging
import sys
from unittest.mock import Mock

import pytest

from raft.core.entries import Entry, EntryKind
from raft.core.messages import DiskSpace
from raft.storage.disk import RecoverableDiskError
from raft.storage.disk_health import (
    DISK_FLOOR_BYTES,
    DISK_RESERVE_BYTES,
    DISK_WARNING_BYTES,
    RECOVERY_FACTOR,
    SLOW_FOR_S,
    SLOW_WRITE_S,
    SLOW_WRITES_MIN,
    SMALL_WRITE_BYTES,
    DiskHealth,
)
from tests.raft.support.clock import SteppedClock


@pytest.mark.parametrize(
    ("total_mib", "free_mib", "disk_space"),
    [
        (64, 60, DiskSpace.PLENTY),  # the size of /dev/shm in a container
        (64, 15, DiskSpace.LOW),
        (64, 3, DiskSpace.LOW),
        (64, 1, DiskSpace.NONE),
        (100_000, 65, DiskSpace.PLENTY),
        (100_000, 63, DiskSpace.LOW),
        (100_000, 9, DiskSpace.LOW),
        (100_000, 7, DiskSpace.NONE),
    ],
)
def test_node_reserves_less_free_space_on_a_small_disk(
    total_mib: int, free_mib: int, disk_space: DiskSpace
) -> None:
    """With a reserve as large as the disk, the node would refuse every write."""
    disk = Mock(bytes_total=lambda: total_mib << 20, bytes_free=lambda: free_mib << 20)
    watch = DiskHealth(disk, Mock(bytes_free=lambda: sys.maxsize), SteppedClock())

    watch.check_disk_space()

    assert watch.disk_space is disk_space


def test_node_logs_when_its_disk_fills_up_and_when_it_recovers(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The threshold has hysteresis, because a flapping state would move the leadership around."""
    caplog.set_level(logging.WARNING)
    disk = Mock(bytes_total=lambda: 1 << 40)
    watch = DiskHealth(disk, Mock(bytes_free=lambda: sys.maxsize), SteppedClock())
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


def writes(health: DiskHealth, count: int, took_s: float, size_bytes: int = 1) -> None:
    for _ in range(count):
        health.on_write_succeeded(took_s, [Entry(1, 1, EntryKind.COMMAND, bytes(size_bytes))])


@pytest.fixture
def clock() -> SteppedClock:
    return SteppedClock()


@pytest.fixture
def health(clock: SteppedClock) -> DiskHealth:
    disk = Mock(bytes_total=lambda: 1 << 40, bytes_free=lambda: 1 << 40)
    health = DiskHealth(disk, Mock(bytes_free=lambda: sys.maxsize), clock)
    health.check_disk_space()
    return health


def test_disk_is_reported_as_slow_after_several_slow_writes_in_a_row(
    health: DiskHealth,
) -> None:
    for _ in range(2):
        writes(health, 1, 0.001)
        writes(health, SLOW_WRITES_MIN - 1, SLOW_WRITE_S)
    assert not health.is_bad

    writes(health, 1, SLOW_WRITE_S)
    health.on_write_succeeded(0.0, [])  # an empty write does not count as a fast one

    assert (health.is_slow, health.is_bad, health.is_stuck) == (True, True, False)
    assert health.alarm.startswith("the disk is slow")
    writes(health, 1, 0.001)
    assert (health.is_bad, health.alarm, health.sync_s) == (False, "", 0.001)


def test_slow_large_writes_do_not_mark_the_disk_as_slow(health: DiskHealth) -> None:
    writes(health, SLOW_WRITES_MIN, 10 * SLOW_WRITE_S, SMALL_WRITE_BYTES + 1)

    assert not health.is_slow


def test_slow_disk_alarm_clears_after_a_long_idle_time(
    health: DiskHealth, clock: SteppedClock
) -> None:
    """Without a timeout, the alarm would stay until the next write."""
    writes(health, SLOW_WRITES_MIN, SLOW_WRITE_S)

    clock.advance(SLOW_FOR_S)

    assert not health.is_slow


def test_disk_is_reported_as_stuck_while_a_write_hangs_or_fails(health: DiskHealth) -> None:
    health.tick(11, 10, is_writing=True)
    assert (health.is_stuck, health.is_bad, health.hang_cause) == (True, True, "the disk hangs")
    health.tick(1, 10, is_writing=False)
    assert not health.is_stuck

    health.on_write_refused(RecoverableDiskError(errno.ENOSPC, "no space"))
    assert health.is_stuck
    assert "full" in health.hang_cause
    writes(health, 1, 0.001)
    assert not health.is_stuck
