"""Finds out with which flags a node was last started.

Versions before 0.12.0 do not write ``last-flags``, so after a rollback that file may describe an
earlier start. The evidence, in order:

1. The node has confirmed the file: see ``kvstore/daemon/last_flags.py``.
2. The node still runs, and its process shows its flags and variables.
3. A manager has started the node, and the node's log shows that its version wrote the file. A log that
   was rotated or not copied shows no other version either, and 0.12.0 started such a node.

Without any of these, the last start is not known. Nothing here changes a file.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from mmap import ACCESS_READ, mmap
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from kvstore.daemon.last_flags import (
    PORT_FLAGS,
    SHARED,
    SHARED_VARIABLE,
    flag_name,
    is_confirmed,
    read_last_flags,
    select_own_flags,
)
from kvstore.settings.config import ConfigError
from kvstore.settings.parsing import flags_of_command
from raft.storage.wal_format import IDENTITY_NAME
from raft.util.json_input import parse_json

_SERVER_PROGRAMS: Final = ("kv_store_server", "kv-store-server")
_STARTING: Final = re.compile(rb"starting version=(?P<version>\S+) python=\S+( pid=(?P<pid>\d+))?")
_WRITES_UNCONFIRMED: Final = b"0.12.0"  # the version that writes the file, but does not confirm it


class LastStart(NamedTuple):
    """What is known of a node's last start."""

    flags: list[str] | None = None  # in the form of ``last-flags``; None if nothing names any
    is_known: bool = True  # False: ``flags`` may be those of an earlier start
    is_unrecorded: bool = False  # it may have been by hand, and ``last-flags`` may not describe it


def find_last_start(directory: Path, pid_file: Path, log: Path) -> LastStart:
    """Examine a node's directory, and the two files that a manager keeps for the node."""
    recorded = read_last_flags(directory)
    if recorded is None and not os.path.exists(directory / IDENTITY_NAME):
        return LastStart()  # the directory is new, whatever the log says of an earlier one
    if is_confirmed(directory):
        return LastStart(recorded, is_known=recorded is not None, is_unrecorded=recorded is None)
    if running := inspect_running_node(directory, pid_file):
        is_same = select_own_flags(recorded or ()) == select_own_flags(running.flags or ())
        return LastStart(recorded) if recorded is not None and is_same else running
    version, logged_pid = _read_last_logged_start(log)
    pid = _read_lock_pid(directory)
    # Only versions that confirm the file log their pid. So another one has run after that start.
    has_other_pid = logged_pid not in (None, pid)
    is_by_hand = has_other_pid or _was_started_by_hand(directory, log, recorded)
    if is_by_hand and not _has_managers_pid(directory, pid_file):
        return LastStart(recorded, is_known=False, is_unrecorded=True)
    is_known = version in (_WRITES_UNCONFIRMED, b"") and logged_pid is None
    return LastStart(recorded, is_known)


def inspect_running_node(directory: Path, pid_file: Path) -> LastStart | None:
    """The start of the node that runs in this directory; None if no such process can be read."""
    lock = directory / "lock"
    with suppress(OSError, ValueError, StopIteration, psutil.Error, ConfigError):
        process = psutil.Process(int(lock.read_bytes()))
        command, environ = process.cmdline(), process.environ()
        is_managed = _has_managers_pid(directory, pid_file)
        if is_managed and f"--node-id={directory.name}" not in command:
            return None
        if not (is_managed or str(lock.resolve()) in (each.path for each in process.open_files())):
            return None
        program = next(n for n, arg in enumerate(command) if Path(arg).stem in _SERVER_PROGRAMS)
        argv = command[program + 1 :]
        flags = flags_of_command(argv, environ, Path(process.cwd()))
        if not is_managed:
            ports = [each for each in flags if flag_name(each) in PORT_FLAGS]
            return LastStart([*select_own_flags(flags), *ports], is_unrecorded=True)
        # A manager before 0.12.0 sets no such variable, and gives a node no flags of its own.
        shared = environ.get(SHARED_VARIABLE, " ".join(map(flag_name, argv))).split()
        return LastStart([SHARED, *select_own_flags(flags, shared)])
    return None


def _read_lock_pid(directory: Path) -> int | None:
    """The pid of the last node that has run in this directory."""
    with suppress(OSError, ValueError):
        return int((directory / "lock").read_bytes())
    return None


def _has_managers_pid(directory: Path, pid_file: Path) -> bool:
    """Whether the last process in this directory is the one in the manager's pid file."""
    with suppress(OSError, ValueError):
        fields, pid = parse_json(pid_file.read_bytes()), _read_lock_pid(directory)
        return isinstance(fields, dict) and pid is not None and fields.get("pid") == pid
    return False


def _was_started_by_hand(directory: Path, log: Path, recorded: list[str] | None) -> bool:
    """Whether the files show that a stopped node was last started without a manager.

    Each start rewrites ``lock``, but only a node that a manager has started writes to the log.
    """
    with suppress(OSError):
        paths = directory / IDENTITY_NAME, log, directory / "lock"
        joined_ns, logged_ns, started_ns = (path.stat().st_mtime_ns for path in paths)
        # In a copy all times are new, and the log is older or newer than both other files.
        if joined_ns < logged_ns < started_ns:
            return True
    return any(flag_name(each) == "--port" for each in recorded or ())  # a manager's node omits it


def _read_last_logged_start(log: Path) -> tuple[bytes, int | None]:
    """The version and the pid of the last start in this log, as far as it names them."""
    with (
        suppress(OSError, ValueError),
        log.open("rb") as file,
        mmap(file.fileno(), 0, access=ACCESS_READ) as text,
    ):
        text.seek(text.rfind(b"starting version="))  # raises ValueError if there is none
        if found := _STARTING.match(text.readline()):
            return found["version"], int(found["pid"]) if found["pid"] else None
    return b"", None
