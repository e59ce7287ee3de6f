"""Finds the append-only file (AOF) of a Redis beside its ``dump.rdb``.

A Redis with ``appendonly yes`` loads the AOF at its start, and ignores the dump, which may be much
older. File times can suggest that the AOF has newer writes than the dump. They cannot prove the
opposite, because they are coarse, and copying a file changes them. So the loader warns about any
AOF.
"""

import os
from contextlib import suppress
from mmap import ACCESS_READ, mmap
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.store.data.rdb import rdb_file_reader

# Up to Redis 6, the AOF is one file. From Redis 7 on, it is a directory with a base file, which may
# be in RDB format, and incremental files.
_PATTERNS: Final = ("*.aof", "*.aof.gz", "*/*.aof", "*/*.base.rdb")
_DIRECTORY: Final = "appendonlydir"


class AppendOnlyFile(NamedTuple):
    """An AOF that may contain writes which are missing from the dump."""

    path: Path
    seems_newer: bool


def find_aof(dump: Path) -> AppendOnlyFile | None:
    """Return an AOF that lies beside the dump, or None. Raises OSError.

    If there are several, prefer one that seems newer than the dump.
    """
    found = []
    for path in sorted(path for pattern in _PATTERNS for path in dump.parent.glob(pattern)):
        # Skip a file that can't be read: it may be a broken symlink, or an AOF rewrite may just
        # have deleted it.
        with suppress(OSError):
            if (status := path.stat()).st_size:
                found.append(AppendOnlyFile(path, _seems_newer(path, status.st_mtime, dump)))
    directory = dump.parent / _DIRECTORY
    if directory.is_dir() and not os.access(directory, os.R_OK | os.X_OK):
        found.append(AppendOnlyFile(directory, seems_newer=False))
    return max(found, key=lambda log: log.seems_newer, default=None)


def _seems_newer(log: Path, written_s: float, dump: Path) -> bool:
    if dump.name.endswith(".base.rdb") and log.name.endswith(".incr.aof"):
        return True  # incremental files are always newer than their base file
    if log.suffix != ".aof":
        # This is an AOF's base RDB file, or a compressed AOF. Its modification time is not the time
        # of its last write command, so we can't tell whether it has newer writes than the dump.
        return False
    with dump.open("rb") as file, mmap(file.fileno(), 0, access=ACCESS_READ) as data:
        began_s = rdb_file_reader.creation_time_s(data)
    return written_s > dump.stat().st_mtime or 0 < began_s < int(written_s)
