"""Fits the number of clients to the system's limit of open files (``ulimit -n``).

Otherwise a crowd of clients could use up the file descriptors that the Raft log needs.
"""

import resource
import sys
from contextlib import suppress
from typing import Final

# The file descriptors that are set aside, and not counted for --max-clients. They are for the Raft
# log, the state file, up to 128 peer connections, 64 HTTP connections, and 16 connections that let
# an operator in when the node is full.
FILES_RESERVED: Final = 256
# In case the count in FILES_RESERVED is too low, no connection may use one of the last
# EMERGENCY_FILES descriptors below the limit. That keeps some free for the Raft log. If the limit
# is very low, only the fraction EMERGENCY_FILES_SHARE of it is kept free.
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
            # This can fail even below the hard limit, for example above Linux's fs.nr_open.
            with suppress(ValueError, OSError):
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
