"""Durable file operations, and disk space queries.

File systems differ more than their manuals say. If one lacks a call that only makes things faster
or safer, this module does without the call, and logs that. A full disk is distinguished from a
failing disk, because an operator can fix it while the node waits.
"""

import errno
import fcntl
import logging
import os
import resource
import shutil
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import BinaryIO, Final

from raft.storage.large_files import create_with_write_back
from raft.util.libc import IS_LINUX, file_system_type, load_durable_pwrite

log = logging.getLogger(__name__)

# The errors of a system call that the kernel, the file system or a seccomp filter does not allow.
NOT_SUPPORTED: Final = frozenset(
    {errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.ENOTTY, errno.EOPNOTSUPP, errno.EPERM}
)
_F_FULLFSYNC: Final = 51  # a command of macOS' fcntl(2)
# The name of the sync call, for log messages.
SYNC_NAME: Final = "fdatasync" if IS_LINUX else "F_FULLFSYNC"

# Errors of a disk that accepts no more writes. An operator can fix each while the node waits.
RECOVERABLE_DISK_ERRORS: Final = {
    errno.ENOSPC: "the disk is full",
    errno.EDQUOT: "the disk quota is used up",
    errno.EROFS: "the file system is read-only",
    errno.EFBIG: "the limit of a file's size is reached (ulimit -f)",
    errno.EMFILE: "the limit of open files is reached (ulimit -n)",
    errno.ENFILE: "the system has no more open files to give (sysctl fs.file-max)",
}


# The file systems (by statfs(2) type) whose source code shows that RWF_DSYNC syncs the write. Some
# others accept the flag and sync nothing: FUSE with direct I/O, 9p without a cache, SMB without an
# oplock. Overlayfs is left out, because statfs does not reveal the file system underneath.
_HONORS_DSYNC: Final = frozenset(
    {
        0xEF53,  # ext4
        0x58465342,  # XFS
        0x9123683E,  # Btrfs
        0xF2F52010,  # F2FS
        0x2FC12FC1,  # ZFS
        0x01021994,  # tmpfs, which is in memory and so needs no sync
    }
)


class RecoverableDiskError(OSError):
    """A write failed with one of RECOVERABLE_DISK_ERRORS, such as a full disk.

    No sync has failed, so the data written earlier is safe, and the write may be repeated.
    """


class DiskErrorTranslator:
    """Context manager that turns RECOVERABLE_DISK_ERRORS into RecoverableDiskError."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, OSError) and error.errno in RECOVERABLE_DISK_ERRORS:
            raise RecoverableDiskError(error.errno, error.strerror) from error


translate_disk_errors: Final = DiskErrorTranslator()  # stateless, so one instance is enough


# ---- Changing a disk ---------------------------------------------------------------------------


def sync(fd: int) -> None:
    """Make a file durable, or the names in a directory. Raises OSError."""
    # On macOS, fsync leaves the data in the drive's cache. Only F_FULLFSYNC flushes that cache.
    if not IS_LINUX:
        try:
            fcntl.fcntl(fd, _F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in NOT_SUPPORTED:
                raise
    os.fsync(fd)


@dataclass(frozen=True, slots=True)
class DiskOps:
    """The system calls that change the disk, injectable so that tests can observe or fail them."""

    pwrite: Callable[[int, bytes, int], int] = os.pwrite
    fdatasync: Callable[[int], None] = os.fdatasync if IS_LINUX else sync
    fsync: Callable[[int], None] = sync  # for directories and truncated files
    ftruncate: Callable[[int, int], None] = os.ftruncate
    rename: Callable[[Path, Path], None] = os.rename
    unlink: Callable[[Path], None] = os.unlink
    # Does pwrite and fdatasync in one system call. None if the system has no such call.
    pwrite_durably: Callable[[int, bytes, int], int] | None = None


def disk_ops_for(directory: Path) -> DiskOps:
    """The best ``DiskOps`` for the file system of ``directory``, which need not exist yet."""
    if not IS_LINUX or file_system_type(str(_nearest_existing_dir(directory))) not in _HONORS_DSYNC:
        return DiskOps()
    if not hasattr(os, "RWF_DSYNC"):  # missing from the Python builds of conda-forge and uv
        return DiskOps(pwrite_durably=load_durable_pwrite())

    # Write and sync in one system call instead of two. After each call the thread has to retake the
    # GIL, which under load takes longer than the disk write.
    def pwrite_durably(fd: int, data: bytes, offset: int) -> int:
        return os.pwritev(fd, [data], offset, os.RWF_DSYNC)

    return DiskOps(pwrite_durably=pwrite_durably)


def write_all(pwrite: Callable[[int, bytes, int], int], fd: int, data: bytes, offset: int) -> None:
    """Write all of ``data``, in one call if possible. Raises RecoverableDiskError or OSError."""
    with translate_disk_errors:
        written = pwrite(fd, data, offset)
        # A short write may mean that the disk is full. The next call then raises the error.
        while written < len(data):
            written += pwrite(fd, data[written:], offset + written)


def create_owner_only_file(path: Path) -> BinaryIO:
    """Create a file that only its owner may read, replacing whatever is there.

    If others can write to the directory, they may have put a symbolic link at ``path``. Such a link
    is removed, not followed. Raises OSError.
    """
    path.unlink(missing_ok=True)
    return create_with_write_back(path)


def write_new_file(path: Path, chunks: Iterable[bytes]) -> None:
    """Create an owner-only file with this content, and sync the content. Raises OSError."""
    with create_owner_only_file(path) as file:
        file.writelines(chunks)
        file.flush()
        sync(file.fileno())


def write_atomically(path: Path, content: bytes) -> None:
    """Replace a small file durably: a crash leaves the old content or the new. Raises OSError."""
    draft = path.with_name(f"{path.name}.tmp")
    write_new_file(draft, [content])
    draft.replace(path)
    sync_directory(path.parent)


def sync_directory(directory: Path, fsync: Callable[[int], None] = sync) -> None:
    """Make the directory's names durable after one was created, renamed or removed.

    Syncing a file saves its content but not its name, so the file could be missing after a power
    failure. Shared folders of virtual machines and some network disks can't sync a directory. That
    only logs a warning.
    """
    DirectorySyncHandle(directory).sync(fsync)


class DirectorySyncHandle:
    """Keeps a directory open, so that it can be synced even at the limit of open files.

    The descriptor is closed when the handle is garbage collected.
    """

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)

    def __del__(self) -> None:
        if hasattr(self, "_fd"):
            os.close(self._fd)

    def sync(self, fsync: Callable[[int], None] = sync) -> None:
        """Make the directory's file names durable. See ``sync_directory``."""
        try:
            fsync(self._fd)
        except OSError as error:
            if error.errno not in NOT_SUPPORTED:
                raise
            log_once(
                logging.WARNING,
                f"the file system can't sync directories ({error.strerror}): a power failure may lose "
                "whole files, and with them this node's data; better keep it on a disk of this machine",
            )


@cache
def log_once(level: int, text: str) -> None:
    """Log ``text`` unless this process has logged it before."""
    log.log(level, "%s", text)


# ---- Inspecting a disk -------------------------------------------------------------------------


# The size assumed for a file system that reports none, such as ramfs. Its real limit shows only
# when a write fails.
_SIZELESS_BYTES: Final = 1 << 50


def file_size_rlimit() -> int:
    """How large this process may make a file (``ulimit -f``)."""
    limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit


def bytes_total(directory: Path) -> int:
    """Return the most bytes that this process could ever store in the directory.

    That is the size of the file system, or the limit on a file's size if that is lower. The
    directory need not exist yet.
    """
    try:
        status = os.statvfs(directory)
    except OSError:
        status = os.statvfs(_nearest_existing_dir(directory))
    # ``ulimit -f`` limits only single files. Treat it as a limit on the total anyway, because a
    # node may keep most of its data in one file.
    return min(status.f_blocks * status.f_frsize or _SIZELESS_BYTES, file_size_rlimit())


def bytes_free(directory: Path) -> int:
    """How many bytes the directory's file system has left for this process."""
    usage = shutil.disk_usage(directory)
    return usage.free if usage.total else _SIZELESS_BYTES


def is_same_disk(first: Path, second: Path) -> bool:
    """Whether two directories, which need not exist yet, are on one file system."""
    return _nearest_existing_dir(first).stat().st_dev == _nearest_existing_dir(second).stat().st_dev


def _nearest_existing_dir(directory: Path) -> Path:
    """The directory, or the nearest one above it that exists."""
    if directory.exists():  # the usual case, and much cheaper than listing the parents
        return directory
    return next(path for path in directory.absolute().parents if path.exists())


def is_gone(path: Path, opened: os.stat_result) -> bool:
    """Whether the file at ``path``, whose ``fstat`` is ``opened``, has been deleted or replaced."""
    try:
        return not os.path.samestat(path.stat(), opened)
    except OSError as error:
        # ESTALE means that another host has removed the file from a shared network disk.
        return error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ESTALE)
