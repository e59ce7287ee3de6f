"""How long a node keeps its archived log for point-in-time restores."""

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.node.backups.backup_state import KnownBackup
from kvstore.node.backups.log_retention import remove_archive, remove_expired_segments
from kvstore.node.persistence.data_disk import DataDisk
from tests.raft.support.clock import SteppedClock

NOW_S = 1_700_000_000
SIZE_BYTES = 1000


class RetainingNode:
    """A fake node with five archived log segments, one for each of the last five hours."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        for hour in range(1, 6):
            path = directory / f"log-{hour:08x}-{hour:016x}-{hour + 1:016x}.kept"
            path.write_bytes(bytes(SIZE_BYTES))
            os.utime(path, (NOW_S - 3600 * (5 - hour),) * 2)
        (directory / f"log-{6:08x}-{6:016x}.seg").touch()
        self.clock = Mock(
            now_ms=lambda: NOW_S * 1000 - 500, agreed_offset_ms=500, is_synchronized=True
        )
        settings = Mock(data_dir=directory, backup_every_s=3600.0, backup_keep=8, backup_log_s=None)
        self.service = Mock(
            clock=SteppedClock(), settings=settings, node=Mock(cluster_clock=self.clock)
        )

    def left(self) -> list[int]:
        """Return the numbers of the archived segments that remain."""
        assert len(list(self.directory.glob("*.seg"))) == 1
        return sorted(int(path.name[4:12], 16) for path in self.directory.glob("*.kept"))

    def remove_old(self, *backups: tuple[int, int]) -> list[int]:
        """Clean up, given backups as (index, age in hours). Return the remaining segments."""
        bases = [KnownBackup(index, "", 1000 * (NOW_S - 3600 * hours)) for index, hours in backups]
        remove_expired_segments(self.service.settings, self.clock, self.service.machine.disk, bases)
        return self.left()


@pytest.fixture
def retaining(tmp_path: Path) -> RetainingNode:
    return RetainingNode(tmp_path)


def test_archived_log_is_kept_back_to_the_oldest_backup_by_default(
    retaining: RetainingNode,
) -> None:
    assert retaining.remove_old((1, 4), (3, 2)) == [1, 2, 3, 4, 5]
    retaining.service.settings.backup_keep = 2
    assert retaining.remove_old((3, 2), (5, 0)) == [3, 4, 5]


def test_dead_nodes_old_backup_does_not_prevent_log_cleanup(
    retaining: RetainingNode,
) -> None:
    retaining.service.settings.backup_keep = 2
    assert retaining.remove_old((0, 30), (4, 1), (5, 0)) == [3, 4, 5]


def test_archived_log_segments_older_than_the_retention_time_are_deleted(
    retaining: RetainingNode,
) -> None:
    """Older segments stay if they follow the backup that the earliest restore starts from."""
    retaining.service.settings.backup_log_s = 5400.0
    assert retaining.remove_old((1, 4), (2, 3), (4, 1)) == [3, 4, 5]
    assert retaining.remove_old() == [4, 5]


def test_old_log_segments_are_deleted_even_if_one_is_dated_in_the_future(
    retaining: RetainingNode,
) -> None:
    first = min(retaining.directory.glob("*.kept"))
    os.utime(first, (NOW_S + 10**7,) * 2)
    retaining.service.settings.backup_keep = 1

    assert retaining.remove_old((3, 2), (5, 0)) == [4, 5]


def test_log_written_after_the_last_backup_never_expires(
    retaining: RetainingNode,
) -> None:
    retaining.service.settings.backup_keep = 1
    assert retaining.remove_old((2, 30)) == [3, 4, 5]


def test_node_with_an_unsynchronized_clock_deletes_no_archived_log(
    retaining: RetainingNode,
) -> None:
    retaining.service.settings.backup_log_s = 1.0
    retaining.clock.is_synchronized = False
    assert retaining.remove_old() == [1, 2, 3, 4, 5]


def test_removing_the_log_archive_deletes_all_its_segments(retaining: RetainingNode) -> None:
    remove_archive(DataDisk(retaining.directory, lambda measured: measured))
    assert retaining.left() == []
