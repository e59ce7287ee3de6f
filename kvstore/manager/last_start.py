"""Finds out with which flags a node was last started.

A node writes its flags to the file ``last-flags``. Versions before 0.12.0 don't, so after a
downgrade that file may describe an earlier start. These sources are tried in order:

1. ``last-flags``, if a note in the node's lock file says that it is up to date
   (``kvstore/daemon/last_flags.py``).
2. The command line and environment of the node's process, if it is still running.
3. ``last-flags``, if the manager last started the node with version 0.12.0. That version writes the
   file, but not the note. The node's log shows the version. If the log was rotated or is missing,
   0.12.0 is assumed.

Otherwise the last start is not known. Nothing here changes a file.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Sequence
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
from kvstore.settings.config import LOG_LEVELS, ConfigError
from kvstore.settings.parsing import flags_of_command, parse_settings
from raft.storage.wal_format import IDENTITY_NAME
from raft.util.json_input import parse_json

_SERVER_PROGRAMS: Final = ("kv_store_server", "kv-store-server")
_STARTING: Final = re.compile(rb"starting version=(?P<version>\S+) python=\S+( pid=(?P<pid>\d+))?")
# Version 0.12.0 writes ``last-flags``, but does not confirm in the lock file that ``last-flags`` is
# up to date. Later versions do both, and earlier versions do neither.
_WRITES_UNCONFIRMED: Final = b"0.12.0"


class LastStart(NamedTuple):
    """What is known of a node's last start."""

    flags: list[str] | None = None  # as ``last-flags`` stores them; None if none were found
    is_known: bool = True  # If False, ``flags`` may come from an earlier start.
    # True if the last start may have left no record of its flags. That happens when an old version
    # is started by hand.
    is_unrecorded: bool = False


def find_last_start(
    directory: Path, pid_file: Path, log: Path, shared: Sequence[str] = ()
) -> LastStart:
    """Find out with which flags a node was last started, from its directory, pid file and log.

    ``shared`` are the flags that the manager last gave to all nodes.
    """
    recorded = read_last_flags(directory)
    if recorded is None and not os.path.exists(directory / IDENTITY_NAME):
        # This node has never run. If its log file exists, an earlier node of the same name wrote
        # it.
        return LastStart()
    if is_confirmed(directory):
        return LastStart(recorded, is_known=recorded is not None, is_unrecorded=recorded is None)
    if running := inspect_running_node(directory, pid_file):
        is_same = select_own_flags(recorded or ()) == select_own_flags(running.flags or ())
        return LastStart(recorded) if recorded is not None and is_same else running
    version, logged_pid = _read_last_logged_start(log)
    pid = _read_lock_pid(directory)
    # Every start writes its pid to the lock file. Only a start by the manager writes to ``log``. So
    # if the last pid in the log differs from the lock file's, the node has probably been started by
    # hand since. Versions up to 0.12.0 log no pid.
    has_other_pid = logged_pid not in (None, pid)
    # A node that logs only warnings may run without touching its log. The manager then leaves just
    # one trace: it creates and removes the pid file, which changes the time of that file's
    # directory. This is weaker evidence, because all nodes share the directory.
    traces = [log] if _logs_its_start([*shared, *(recorded or ())]) else [log, pid_file.parent]
    is_by_hand = has_other_pid or _was_started_by_hand(directory, traces, recorded)
    if is_by_hand and not _has_managers_pid(directory, pid_file):
        return LastStart(recorded, is_known=False, is_unrecorded=True)
    is_known = version in (_WRITES_UNCONFIRMED, b"") and logged_pid is None
    return LastStart(recorded, is_known)


def inspect_running_node(directory: Path, pid_file: Path) -> LastStart | None:
    """Read the flags from the process that is running in this directory.

    Returns None if there is no such process, or if it can't be inspected.
    """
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
        # SHARED_VARIABLE names the flags that all nodes share. A manager older than 0.12.0 does not
        # set the variable, but gives all nodes the same flags. So without the variable, all flags
        # count as shared.
        shared = environ.get(SHARED_VARIABLE, " ".join(map(flag_name, argv))).split()
        return LastStart([SHARED, *select_own_flags(flags, shared)])
    return None


def _read_lock_pid(directory: Path) -> int | None:
    """The pid of the last node that has run in this directory."""
    with suppress(OSError, ValueError):
        return int((directory / "lock").read_bytes())
    return None


def _has_managers_pid(directory: Path, pid_file: Path) -> bool:
    """Return whether the manager started the node's most recent process.

    If so, the manager's pid file and the node's lock file hold the same pid.
    """
    with suppress(OSError, ValueError):
        fields, pid = parse_json(pid_file.read_bytes()), _read_lock_pid(directory)
        return isinstance(fields, dict) and pid is not None and fields.get("pid") == pid
    return False


def _logs_its_start(flags: Sequence[str]) -> bool:
    """Return whether a node with these flags writes a line to its log whenever it starts."""
    relevant = [each for each in flags if flag_name(each) in ("--log-level", "--config")]
    with suppress(ConfigError, OSError):
        return LOG_LEVELS[parse_settings(relevant, {}).log_level] <= logging.INFO
    return True


def _was_started_by_hand(
    directory: Path, traces: Sequence[Path], recorded: list[str] | None
) -> bool:
    """Whether the files show that a stopped node was last started without the manager.

    Every start rewrites the file ``lock``, but only a run under the manager changes one of the
    paths in ``traces``. So a lock file that is newer than all of them suggests a start by hand.
    """
    with suppress(OSError):
        paths = directory / IDENTITY_NAME, directory / "lock", *traces
        joined_ns, started_ns, *traces_ns = (path.stat().st_mtime_ns for path in paths)
        # A start by hand leaves the lock file newer than the traces. But copying the data
        # directory can do that too, because a copy gets new file times. The identity file tells the
        # two cases apart. It is in the same directory as the lock file, so both are copied together.
        # After a copy, no trace's time is therefore between theirs.
        if joined_ns < max(traces_ns) < started_ns:
            return True
    # The recorded flags include --port only if the node was started by hand.
    return any(flag_name(each) == "--port" for each in recorded or ())


def _read_last_logged_start(log: Path) -> tuple[bytes, int | None]:
    """Return the version and the pid of the last start in this log; b"" or None if not logged."""
    with (
        suppress(OSError, ValueError),
        log.open("rb") as file,
        mmap(file.fileno(), 0, access=ACCESS_READ) as text,
    ):
        text.seek(text.rfind(b"starting version="))  # Without a match, seek(-1) raises ValueError.
        if found := _STARTING.match(text.readline()):
            return found["version"], int(found["pid"]) if found["pid"] else None
    return b"", None
