"""Finds the append-only file (AOF) of a Redis beside its ``dump.rdb``.

A Redis with ``appendonly yes`` reads that log at its start, and ignores the dump, which may be much older.
File times can suggest that the log has later writes. They can't show that it has none: they are coarse, and
a copy changes them. So any log is worth a warning.
"""

from __future__ import annotations

import os
from contextlib import suppress
from mmap import ACCESS_READ, mmap
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.in_place_of_redis.readers import rdb_file_reader

# One file up to Redis 6. From Redis 7 on a directory with a base, which may be in RDB format, and increments.
_PATTERNS: Final = ("*.aof", "*.aof.gz", "*/*.aof", "*/*.base.rdb")
_DIRECTORY: Final = "appendonlydir"


class AppendOnlyFile(NamedTuple):
    """A log that may have writes which a dump lacks."""

    path: Path
    seems_newer: bool


def find_aof(dump: Path) -> AppendOnlyFile | None:
    """The log beside a dump, one that seems newer first; None if there is none. Raises OSError."""
    found = []
    for path in sorted(path for pattern in _PATTERNS for path in dump.parent.glob(pattern)):
        with suppress(OSError):  # a broken link, or Redis has just rewritten its log
            if (status := path.stat()).st_size:
                found.append(AppendOnlyFile(path, _seems_newer(path, status.st_mtime, dump)))
    directory = dump.parent / _DIRECTORY
    if directory.is_dir() and not os.access(directory, os.R_OK | os.X_OK):
        found.append(AppendOnlyFile(directory, seems_newer=False))
    return max(found, key=lambda log: log.seems_newer, default=None)


def _seems_newer(log: Path, written_s: float, dump: Path) -> bool:
    if dump.name.endswith(".base.rdb") and log.name.endswith(".incr.aof"):
        return True  # the increments of a log follow its base
    if log.suffix != ".aof":
        return False  # a rewrite of the log, or its compression, adds no writes
    with dump.open("rb") as file, mmap(file.fileno(), 0, access=ACCESS_READ) as data:
        began_s = rdb_file_reader.creation_time_s(data)
    return written_s > dump.stat().st_mtime or 0 < began_s < int(written_s)
