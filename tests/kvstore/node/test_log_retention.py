"""How long a node keeps its log for restores."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.health.codes import Code
from kvstore.node.log_retention import FREE_BYTES_MIN, LogRetention, remove_expired_segments
from kvstore.state.point_in_time import BaseBackup
from raft.storage.log_archive import archived_ranges
from tests.raft.support.clock import SteppedClock

NOW_S = 1_700_000_000
SIZE_BYTES = 1000


class RetainingNode:
    """A node with five kept segments, one for each of the last hours."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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
        self.free_bytes = 10**12
        monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(free=self.free_bytes))

    def left(self) -> list[int]:
        """The segments that are kept."""
        assert len(list(self.directory.glob("*.seg"))) == 1
        return sorted(int(path.name[4:12], 16) for path in self.directory.glob("*.kept"))

    def remove_old(self, *backups: tuple[int, int]) -> list[int]:
        """What is left, with backups of so many entries that are so many hours old."""
        bases = [BaseBackup(index, 1000 * (NOW_S - 3600 * hours)) for index, hours in backups]
        remove_expired_segments(self.service, bases)
        return self.left()


@pytest.fixture
def retaining(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RetainingNode:
    return RetainingNode(tmp_path, monkeypatch)


def test_kept_log_when_nothing_is_said_then_as_long_as_the_backups(
    retaining: RetainingNode,
) -> None:
    assert retaining.remove_old((1, 4), (3, 2)) == [1, 2, 3, 4, 5]
    retaining.service.settings.backup_keep = 2
    assert retaining.remove_old((3, 2), (5, 0)) == [3, 4, 5]


def test_kept_log_when_a_time_is_set_then_older_segments_go(retaining: RetainingNode) -> None:
    """But for those that follow the backup with which the oldest restore begins."""
    retaining.service.settings.backup_log_s = 5400.0
    assert retaining.remove_old((1, 4), (2, 3), (4, 1)) == [3, 4, 5]
    assert retaining.remove_old() == [4, 5]


def test_kept_log_when_the_clock_was_a_year_ahead_then_old_segments_go_all_the_same(
    retaining: RetainingNode,
) -> None:
    """The first one would keep all that follow."""
    first = min(retaining.directory.glob("*.kept"))
    os.utime(first, (NOW_S + 10**7,) * 2)
    retaining.service.settings.backup_keep = 1

    assert retaining.remove_old((3, 2), (5, 0)) == [4, 5]


def test_kept_log_when_no_backup_was_made_for_long_then_all_since_the_last_one_stays(
    retaining: RetainingNode,
) -> None:
    retaining.service.settings.backup_keep = 1
    assert retaining.remove_old((2, 30)) == [3, 4, 5]


def test_kept_log_when_the_node_has_just_started_then_its_own_clock_removes_nothing(
    retaining: RetainingNode,
) -> None:
    """That clock may be a year ahead."""
    retaining.service.settings.backup_log_s = 1.0
    retaining.clock.is_synchronized = False
    assert retaining.remove_old() == [1, 2, 3, 4, 5]


def test_kept_log_when_it_is_turned_off_then_nothing_stays(retaining: RetainingNode) -> None:
    retaining.service.settings.backup_log_s = 0.0
    LogRetention(retaining.service).cron()
    assert retaining.left() == []


def test_kept_log_when_the_disk_gets_full_then_leaves_as_much_as_it_takes(
    retaining: RetainingNode,
) -> None:
    """That raises an alarm only if a retention time is configured."""
    retaining.free_bytes = FREE_BYTES_MIN + 2 * SIZE_BYTES
    LogRetention(retaining.service).cron()
    assert retaining.left() == [3, 4, 5]
    retaining.service.health.set_alarm.assert_called_with(Code.LOG_ARCHIVE_SHORT, "")
    retaining.service.settings.backup_log_s = 86400.0
    retaining.free_bytes = FREE_BYTES_MIN
    LogRetention(retaining.service).cron()
    assert retaining.left() == [5]
    assert "--backup-log" in retaining.service.health.set_alarm.call_args.args[1]


def test_kept_log_when_a_segment_goes_during_the_check_then_there_is_no_alarm(
    retaining: RetainingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another thread removes what is too old."""
    stretches = archived_ranges(retaining.directory)
    monkeypatch.setattr("kvstore.node.log_retention.archived_ranges", lambda _: stretches)
    stretches[0].path.unlink()
    LogRetention(retaining.service).cron()
    assert not [call for call in retaining.service.health.set_alarm.mock_calls if call.args[1]]
