"""The disks of simulated machines. Each is a small real tmpfs, so that it can fill up for SQLite
too.

The disks are mounted in a private mount namespace, under the same path in each run. The run also
gets an empty network namespace, so it can't reach a real socket.

A sync and an SQLite statement take simulated time. A power cut can undo unsynced ``pwrite`` calls.
"""

import ctypes
import errno
import os
import posix
import shutil
import sqlite3
import stat
from pathlib import Path

from tests.simulated.whole_system.kernel.descriptors import fail
from tests.simulated.whole_system.kernel.scheduler import (
    BYTE_S,
    SYSTEM_CALL_S,
    Machine,
    kernel,
    offer_core,
    sleep,
    take_step,
    wall_time,
)

MOUNT_ROOT = Path("/dev/shm")
USER_ID = 1000
STATEMENT_S = 100e-6
RWF_DSYNC = 2
_EXT4 = 0xEF53
# Simulated time never gets this far, so a later modification time is from the real clock.
_REAL_TIME_S_MIN = 1_750_000_000
_NEW_NAMESPACES = 0x10000000 | 0x20000 | 0x40000000  # CLONE_NEWUSER, CLONE_NEWNS, CLONE_NEWNET
_MS_REMOUNT, _MS_REC, _MS_PRIVATE = 32, 1 << 14, 1 << 18
_libc = ctypes.CDLL(None, use_errno=True)
_disks: dict[int, Disk] = {}  # Keyed by device number.


class NamespaceError(Exception):
    """This system does not allow a process to create user and mount namespaces."""


def enter_namespaces() -> None:
    """Move this process into new user, mount and network namespaces. Raises NamespaceError."""
    uid, gid = posix.getuid(), posix.getgid()
    try:
        _check(_libc.unshare(_NEW_NAMESPACES))
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{USER_ID} {uid} 1")
        Path("/proc/self/gid_map").write_text(f"{USER_ID} {gid} 1")
        _check(_libc.mount(None, b"/", None, ctypes.c_ulong(_MS_REC | _MS_PRIVATE), None))
        _mount(MOUNT_ROOT, 1 << 30)
    except OSError as error:
        raise NamespaceError(
            f"the simulator needs a user namespace for its disks ({error.strerror}). Check that "
            "`unshare -Urmn true` works; on Ubuntu, set kernel.apparmor_restrict_unprivileged_userns=0"
        ) from error
    if (cgroups := Path("/sys/fs/cgroup")).exists():
        _mount(cgroups, 4096)  # Hide the cgroups, or the nodes would use the real machine's limits.
    os.chdir(MOUNT_ROOT)


def _check(result: int) -> None:
    if result < 0:
        fail(ctypes.get_errno())


def _mount(path: Path, size_bytes: int, flags: int = 0) -> None:
    options = f"size={size_bytes},mode=755".encode()
    _check(_libc.mount(b"tmpfs", bytes(path), b"tmpfs", ctypes.c_ulong(flags), options))


class Disk:
    def __init__(self, machine: Machine, size_bytes: int, sync_s: float = 1e-3) -> None:
        self.path = MOUNT_ROOT / machine.name
        self.size_bytes = size_bytes
        self.sync_s = sync_s  # The average duration of a sync.
        self.has_durable_writes = False  # Whether the file system honors RWF_DSYNC.
        self.is_stuck = False  # While this is true, no sync ends.
        self.held_until_s = 0.0  # A sync that begins before this time waits for it.
        self.failing_sync_count = 0  # This many of the next syncs fail with EIO.
        # For each inode: the offset and the previous bytes of each unsynced write.
        self.unsynced: dict[int, list[tuple[int, bytes]]] = {}
        self.path.mkdir()
        self._mount_empty()
        machine.disk = self

    def _mount_empty(self) -> None:
        _mount(self.path, self.size_bytes)
        self.device = posix.stat(self.path).st_dev
        _disks[self.device] = self

    @property
    def free_bytes(self) -> int:
        return shutil.disk_usage(self.path).free

    def resize(self, size_bytes: int) -> None:
        _mount(self.path, size_bytes, _MS_REMOUNT)
        self.size_bytes = size_bytes

    def lose_unsynced_writes(self) -> None:
        """Undo a random number of each file's latest unsynced ``pwrite`` calls."""
        for path in sorted(self.path.rglob("*")):
            writes = self.unsynced.get(posix.stat(path).st_ino, [])
            kept_count = kernel.random.choice((0, kernel.random.randint(0, len(writes))))
            for offset, before in reversed(writes[kept_count:]):
                with path.open("r+b") as file:
                    file.seek(offset)
                    file.write(before[: max(0, posix.stat(path).st_size - offset)])

    def replace(self) -> None:
        """Mount a new file system in place of this one, with copies of the files.

        A killed simulated process still has its SQLite connections open, and closing them would
        write. They keep the old files and their locks, which no later process sees.
        """
        old = posix.open(self.path, os.O_RDONLY)
        self._mount_empty()
        self.unsynced.clear()
        _copy_directory(Path(f"/proc/self/fd/{old}"), self.path, {})
        posix.close(old)

    def list_open_files(self) -> list[str]:
        """Return the path of each open descriptor on this disk."""
        links = (f"/proc/self/fd/{name}" for name in os.listdir("/proc/self/fd"))
        own = (each for each in links if os.path.exists(each))
        return [os.readlink(each) for each in own if posix.stat(each).st_dev == self.device]


def _copy_directory(source: Path, target: Path, copies: dict[int, Path]) -> None:
    """Copy a tree with its hard links, holes, modes and times."""
    for name in sorted(os.listdir(source)):
        old, new = source / name, target / name
        status = _with_simulated_time(posix.stat, old)
        if status.st_ino in copies:
            os.link(copies[status.st_ino], new)
            continue
        if stat.S_ISDIR(status.st_mode):
            new.mkdir()
            _copy_directory(old, new, copies)
        elif stat.S_ISSOCK(status.st_mode):
            os.mknod(new, status.st_mode)
        else:
            _copy_file(old, new, status.st_size)
            copies[status.st_ino] = new
        new.chmod(stat.S_IMODE(status.st_mode))
        os.utime(new, ns=(status.st_mtime_ns, status.st_mtime_ns))


def _copy_file(old: Path, new: Path, size_bytes: int) -> None:
    with old.open("rb", buffering=0) as source, new.open("wb", buffering=0) as target:
        target.truncate(size_bytes)
        end = 0
        while True:
            try:
                start = os.lseek(source.fileno(), end, os.SEEK_DATA)
            except OSError:  # The rest of the file is a hole.
                return
            end = os.lseek(source.fileno(), start, os.SEEK_HOLE)
            posix.pwrite(target.fileno(), os.pread(source.fileno(), end - start, start), start)


# ---- System calls ------------------------------------------------------------------------------


def _with_simulated_time(real_stat, file, **options) -> os.stat_result:
    """Stat a file. First replace a real modification time with the simulated time."""
    status = real_stat(file, **options)
    if status.st_mtime > _REAL_TIME_S_MIN and status.st_dev in _disks:
        now_ns = int(wall_time() * 1e9)
        os.utime(file, ns=(now_ns, now_ns), **options)
        return real_stat(file, **options)
    return status


def stat_path(path, **options) -> os.stat_result:
    return _with_simulated_time(posix.stat, path, **options)


def stat_fd(fd: int) -> os.stat_result:
    return _with_simulated_time(posix.fstat, fd)


def sync(fd: int) -> None:
    """Stands in for ``fsync`` and ``fdatasync``."""
    status = stat_fd(fd)
    if (disk := _disks.get(status.st_dev)) is None:
        return
    writes = disk.unsynced.setdefault(status.st_ino, [])
    covered_count = len(writes)
    take_step()
    sleep(max(0, disk.held_until_s - kernel.now_s) + disk.sync_s * (0.5 + kernel.random.random()))
    while disk.is_stuck:
        sleep(0.05)
    if disk.failing_sync_count:
        disk.failing_sync_count -= 1
        fail(errno.EIO)
    del writes[:covered_count]


def write_at(fd: int, data: bytes, offset: int) -> int:
    """Stands in for ``pwrite``."""
    offer_core(SYSTEM_CALL_S + len(data) * BYTE_S)
    status = posix.fstat(fd)
    if (disk := _disks.get(status.st_dev)) is not None:
        # Open the file again, because ``fd`` may be write-only.
        with open(f"/proc/self/fd/{fd}", "rb", buffering=0) as file:
            before = posix.pread(file.fileno(), len(data), offset).ljust(len(data), b"\0")
        disk.unsynced.setdefault(status.st_ino, []).append((offset, before))
    return posix.pwrite(fd, data, offset)


def write_durably_at(fd: int, buffers: list[bytes], offset: int, flags: int) -> int:
    """Stands in for ``pwritev``."""
    written_bytes = write_at(fd, b"".join(buffers), offset)
    if flags & RWF_DSYNC:
        sync(fd)
    return written_bytes


def read_file_system_type(path: str) -> int:
    """Stands in for ``statfs``. The product uses RWF_DSYNC only on a known file system."""
    disk = _disks.get(posix.stat(path).st_dev)
    return _EXT4 if disk and disk.has_durable_writes else 0


class SqliteConnection(sqlite3.Connection):
    """Makes each statement take simulated time, during which other threads can run."""

    def execute(self, sql: str, *args: object) -> sqlite3.Cursor:
        self._take_time(sql)
        return super().execute(sql, *args)

    def executemany(self, sql: str, *args: object) -> sqlite3.Cursor:
        self._take_time(sql)
        return super().executemany(sql, *args)

    @staticmethod
    def _take_time(sql: str) -> None:
        machine = kernel.task.process.machine
        take_step()
        sync_s = machine.disk.sync_s if machine.disk and sql == "COMMIT" else 0
        sleep(STATEMENT_S * machine.slowdown + sync_s)
