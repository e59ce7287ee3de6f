"""A node that is short of disk space deletes archived log segments, and records that it did."""

import os
import shutil
from types import SimpleNamespace

import pytest

from kvstore.node.persistence.data_disk import DataDisk, NoRoomError
from kvstore.node.persistence.disk_budget import ARCHIVE_SPARE_BYTES, Purpose
from raft.storage.disk import bytes_free, bytes_total

FILE_BYTES = 1000


class SmallDisk(DataDisk):
    """A fake disk with five archived log segments. Deleting one adds to the free space."""

    def __init__(self, directory, monkeypatch):
        super().__init__(directory, lambda measured: measured)
        self.measure_log = lambda: (1, 1)
        self.names = [f"log-{n:08x}-{n:016x}-{n + 1:016x}.kept" for n in range(1, 6)]
        for name in self.names:
            (directory / name).write_bytes(bytes(FILE_BYTES))
        self.free_bytes = 1 << 40  # the free space before any segment is deleted
        monkeypatch.setattr(shutil, "disk_usage", self._report)

    def _report(self, _):
        return SimpleNamespace(total=1, free=self.free_bytes + FILE_BYTES * self.deleted_count)

    @property
    def deleted_count(self):
        left = [(self.directory / name).exists() for name in self.names]
        assert left == sorted(left), "they go in order"
        return left.count(False)


@pytest.fixture
def disk(tmp_path, monkeypatch):
    return SmallDisk(tmp_path, monkeypatch)


def test_node_remembers_after_a_restart_that_it_deleted_archived_logs(disk, tmp_path):
    disk.free_bytes = ARCHIVE_SPARE_BYTES + FILE_BYTES

    disk.reclaim()

    assert disk.deleted_count == 2
    restarted = DataDisk(tmp_path, lambda measured: measured)
    assert restarted.archive_cut[:2] == (3, 2 * FILE_BYTES)
    restarted.forget_cut(2)
    assert restarted.archive_cut is not None
    restarted.forget_cut(3)
    assert DataDisk(tmp_path, lambda measured: measured).archive_cut is None


def test_reported_size_of_the_log_archive_follows_the_files_on_disk(disk, tmp_path):
    disk.reclaim()
    assert disk.measure().archive_bytes == 5 * FILE_BYTES

    (tmp_path / disk.names[0]).unlink()
    (tmp_path / f"log-{6:08x}-{6:016x}-{7:016x}.kept").write_bytes(b"x")
    disk.reclaim()

    assert disk.measure().archive_bytes == 4 * FILE_BYTES + 1


def test_backup_that_can_never_fit_does_not_delete_archived_logs(disk):
    disk.free_bytes = disk.measure().needed_bytes

    with (
        pytest.raises(NoRoomError, match="free 1 B more"),
        disk.grant(5 * FILE_BYTES + 1, Purpose.BACKUP),
    ):
        pytest.fail("it has begun")

    assert disk.deleted_count == 0


def test_two_backups_cannot_reserve_the_same_disk_space(disk):
    disk.free_bytes = disk.measure().needed_bytes

    with (
        disk.grant(4 * FILE_BYTES, Purpose.BACKUP),
        pytest.raises(NoRoomError),
        disk.grant(2 * FILE_BYTES, Purpose.BACKUP),
    ):
        pytest.fail("it has begun")


def test_disk_space_of_a_backup_being_written_is_not_counted_twice(disk):
    disk.count_unsaved = lambda: ARCHIVE_SPARE_BYTES
    disk.free_bytes = disk.measure().wanted_bytes

    with disk.grant(4 * FILE_BYTES, Purpose.BACKUP):
        disk.free_bytes -= 4 * FILE_BYTES  # the backup has now been written
        disk.reclaim()
    assert disk.deleted_count == 4


def test_low_file_size_rlimit_does_not_cause_deletion_of_archived_logs(disk, monkeypatch):
    monkeypatch.setattr("kvstore.node.persistence.data_disk.file_size_rlimit", lambda: 10)

    disk.reclaim()

    assert (disk.measure().free_bytes, disk.deleted_count) == (10, 0)
    assert disk.last.archive_bytes == 0, "its space is of no use to that file"


def test_file_system_that_reports_no_size_counts_as_having_free_space(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((4096, 4096, *[0] * 8)))

    assert bytes_total(tmp_path) >= bytes_free(tmp_path) > 1 << 40
