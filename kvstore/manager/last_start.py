"""Finds out with which flags a node was last started.

A node writes its flags to the file ``last-flags``. Some nodes of level 11 don't, so after a rollback
that file may describe an earlier start. These sources are tried in order:

1. ``last-flags``, if a note in the node's lock file says that it is up to date
   (``kvstore/node/daemon/last_flags.py``).
2. The command line and environment of the node's process, if it is still running.

Otherwise the last start is not known. Nothing here changes a file.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from kvstore.node.daemon.last_flags import (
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


class LastStart(NamedTuple):
    """What is known of a node's last start."""

    flags: list[str] | None = None  # as ``last-flags`` stores them; None if none were found
    is_known: bool = True  # If False, ``flags`` may come from an earlier start.
    # True if the flags come from a process that was started by hand, and has not recorded them.
    is_unrecorded: bool = False


def find_last_start(directory: Path, pid_file: Path) -> LastStart:
    """Find out with which flags a node was last started, from its directory and its pid file."""
    recorded = read_last_flags(directory)
    if recorded is None and not os.path.exists(directory / IDENTITY_NAME):
        return LastStart()  # This node has never run.
    if is_confirmed(directory):
        return LastStart(recorded, is_known=recorded is not None)
    if running := inspect_running_node(directory, pid_file):
        is_same = select_own_flags(recorded or ()) == select_own_flags(running.flags or ())
        return LastStart(recorded) if recorded is not None and is_same else running
    return LastStart(recorded, is_known=False)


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
        # SHARED_VARIABLE names the flags that all nodes share. A manager of level 11 may not set
        # the variable, but then gives all nodes the same flags. So without the variable, all flags
        # count as shared.
        shared = environ.get(SHARED_VARIABLE, " ".join(map(flag_name, argv))).split()
        return LastStart([SHARED, *select_own_flags(flags, shared)])
    return None


def _has_managers_pid(directory: Path, pid_file: Path) -> bool:
    """Return whether the manager started the node's most recent process.

    If so, the manager's pid file and the node's lock file hold the same pid.
    """
    with suppress(OSError, ValueError):
        fields, pid = parse_json(pid_file.read_bytes()), int((directory / "lock").read_bytes())
        return isinstance(fields, dict) and fields.get("pid") == pid
    return False
