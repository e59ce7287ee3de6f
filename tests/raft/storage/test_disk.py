"""Disk operations on file systems that lack some features."""

import errno
import logging
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from raft.storage import disk
from raft.util import libc


@pytest.mark.skipif(not libc.IS_LINUX, reason="only Linux has sync_file_range")
def test_kernel_error_while_flushing_a_file_is_raised(tmp_path: Path) -> None:
    """The kernel reports a write error only once, so a later fsync might succeed."""
    path = tmp_path / "file"
    path.write_bytes(b"x" * 10_000)
    with path.open("rb") as file:
        libc.write_back(file.fileno(), 4096)
    fd = os.open(path, os.O_PATH)  # fstat works on this descriptor, but flushing fails
    try:
        with pytest.raises(OSError, match="Bad file descriptor"):
            libc.write_back(fd, 4096)
    finally:
        os.close(fd)


def test_creating_a_private_file_does_not_follow_a_planted_symlink(
    tmp_path: Path,
) -> None:
    """In a shared directory such as /tmp, another user can plant a symlink."""
    (tmp_path / "theirs").write_text("before")
    path = tmp_path / "backup.partial"
    path.symlink_to("theirs")

    with disk.create_owner_only_file(path) as file:
        file.write(b"all data")

    assert path.lstat().st_mode & 0o177777 == 0o100600
    assert path.read_bytes() == b"all data"
    assert (tmp_path / "theirs").read_text() == "before"


@pytest.mark.skipif(not libc.IS_LINUX, reason="Linux has it")
@pytest.mark.parametrize(
    ("type_of", "is_used"),
    [(0xEF53, True), (0x65735546, False), (0x01021997, False), (0xFE534D42, False), (0, False)],
    ids=["ext4", "fuse", "9p", "smb", "unknown"],
)
def test_synchronous_write_flag_is_avoided_on_unreliable_file_systems(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, type_of: int, is_used: bool
) -> None:
    """FUSE, 9p and SMB accept RWF_DSYNC, but may leave the data in the server's memory."""
    types = {str(tmp_path): type_of}
    monkeypatch.setattr(disk, "file_system_type", types.__getitem__)

    found = disk.disk_ops_for(tmp_path / "not" / "yet")

    assert (found.pwrite_durably is not None) == is_used


@pytest.mark.skipif(not Path("/proc/self").exists(), reason="Linux has it")
def test_file_system_is_identified_by_its_magic_number() -> None:
    assert libc.file_system_type("/proc") == 0x9FA0
    assert libc.file_system_type("/no/such/folder") == 0


def test_unsupported_directory_fsync_logs_one_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Shared folders of virtual machines return EINVAL. Other errors must still be raised."""
    disk.log_once.cache_clear()

    def refuse(code: int) -> Callable[[int], None]:
        def fsync(_: int) -> None:
            raise OSError(code, os.strerror(code))

        return fsync

    for _ in range(2):
        disk.sync_directory(tmp_path, refuse(errno.EINVAL))

    (record,) = caplog.records
    assert record.levelno == logging.WARNING
    assert "can't sync directories" in record.getMessage()
    with pytest.raises(OSError, match="Input/output error"):
        disk.sync_directory(tmp_path, refuse(errno.EIO))


@pytest.mark.skipif(not libc.IS_LINUX, reason="Linux has it")
def test_synced_write_works_on_a_python_built_without_rwf_dsync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert getattr(os, "RWF_DSYNC", libc._RWF_DSYNC) == libc._RWF_DSYNC
    monkeypatch.delattr(os, "RWF_DSYNC", raising=False)
    monkeypatch.setattr(disk, "file_system_type", lambda _path: 0xEF53)  # ext4's magic number
    write, path = disk.disk_ops_for(tmp_path).pwrite_durably, tmp_path / "log"
    assert write is not None

    with path.open("wb") as file:
        assert write(file.fileno(), b"a\0b", 2) == 3
    with path.open("rb") as file, pytest.raises(OSError, match="Bad file descriptor"):
        write(file.fileno(), b"c", 0)

    assert path.read_bytes() == b"\0\0a\0b"
