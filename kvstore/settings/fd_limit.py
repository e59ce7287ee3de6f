"""Fits the number of clients to the system's limit of open files (``ulimit -n``).

Otherwise a crowd of clients could use up the file descriptors that the Raft log needs.
"""

from __future__ import annotations

import resource
import sys
from contextlib import suppress
from typing import Final

# Open files that are kept for the log, the state, the peers (128 connections at most), --http-port
# (64) and the reserved connections (16).
FILES_RESERVED: Final = 256
# Connections may never use the last EMERGENCY_FILES descriptors, even if the log has used more than
# expected or the limit was lowered. Under a small limit, EMERGENCY_FILES_SHARE of it is kept
# instead.
EMERGENCY_FILES: Final = 64
EMERGENCY_FILES_SHARE: Final = 1 / 4
# Some versions of macOS refuse a higher limit than this. Their default is 256.
OPEN_MAX: Final = 10240


def fit_clients_to_fd_limit(count: int) -> int:
    """Raise the limit of open files to fit ``count`` clients, and return how many of them fit."""
    wanted = count + FILES_RESERVED
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for most in (wanted, min(wanted, OPEN_MAX)):
        soft = most if hard == resource.RLIM_INFINITY else min(most, hard)
        if open_files_limit() < soft:
            with suppress(ValueError, OSError):  # Linux also caps this at fs.nr_open
                resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    return min(count, max(1, open_files_limit() - FILES_RESERVED))


def open_files_limit() -> int:
    """How many files this process may have open now."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def is_reserved_fd(fd: int) -> bool:
    """Return whether ``fd`` is one of the last descriptors, which no connection may use.

    The system always assigns the lowest free descriptor, so a high number means that few are left.
    """
    limit = open_files_limit()
    return fd >= limit - min(EMERGENCY_FILES, int(limit * EMERGENCY_FILES_SHARE))
