"""Fits the number of clients to the system's limit of open files (``ulimit -n``).

Otherwise a crowd of clients could leave no file for the log.
"""

from __future__ import annotations

import resource
import sys
from contextlib import suppress
from typing import Final

# Open files that are kept for the log, the state, the peers (128 connections at most), --http-port
# (64) and the reserved connections (16).
FILES_RESERVED: Final = 256
# No connection may take the last file descriptors, however many the log uses or a lower limit
# allows. With a small limit they are a share of it.
EMERGENCY_FILES: Final = 64
EMERGENCY_FILES_SHARE: Final = 1 / 4
OPEN_MAX: Final = 10240  # some versions of macOS refuse any more, and begin with 256


def fit_clients_to_fd_limit(count: int) -> int:
    """``count``, or as many clients as the system allows. Raises this process's limit for them."""
    wanted = count + FILES_RESERVED
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for most in (wanted, min(wanted, OPEN_MAX)):
        soft = most if hard == resource.RLIM_INFINITY else min(most, hard)
        if open_files_limit() < soft:
            with suppress(ValueError, OSError):  # Linux has one more limit: fs.nr_open
                resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    return min(count, max(1, open_files_limit() - FILES_RESERVED))


def open_files_limit() -> int:
    """How many files this process may have open now."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def is_reserved_fd(fd: int) -> bool:
    """Whether ``fd`` is one of the last descriptors, which a connection may not keep.

    Its number tells how many are open, because the system gives the lowest that is free.
    """
    limit = open_files_limit()
    return fd >= limit - min(EMERGENCY_FILES, int(limit * EMERGENCY_FILES_SHARE))
