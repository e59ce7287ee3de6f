"""The file ``last-flags`` in a node's directory, from which the manager repeats the node's settings.

It is a command line: the flags of the last start, and the variables as flags, with absolute paths.

Rule 1: it holds no secret. A flag whose value may hold one is there without it, as ``--name=``.
Rule 2: the flags that the manager gives to all nodes are only in its own record. ``SHARED`` stands
for them.
Rule 3: a node confirms the file with an empty line after the pid in ``lock``. Versions up to 0.12.0
remove that line at each start, so it proves that none of them has run since. Unlike the time of a
file, it survives a copy of the directory.

The node writes it on thread ``main``, and ``kvstore/manager/last_start.py`` interprets it.
"""

from __future__ import annotations

import logging
import os
import shlex
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.settings.config import PEER_PORT_OFFSET, Settings
from kvstore.system.host_checks import RECORD_NAME
from raft.storage.disk import sync, write_atomically

log = logging.getLogger(__name__)

FILE_NAME: Final = "last-flags"
SHARED: Final = f"@{RECORD_NAME}"
DIRECTIVES: Final = "@redis.conf"  # stands for Redis' directives, which may be passwords
SHARED_VARIABLE: Final = "_KV_SHARED_FLAGS"  # in which the manager names the flags of rule 2
# The directory implies these, or they only lead a new node to its cluster.
_NOT_REPEATED: Final = (
    *("--node-id", "--data-dir"),
    *("--primary", "--bootstrap-expect", "--join", "--restore-from"),
)
PORT_FLAGS: Final = ("--port", "--peer-port")
_CONFIRMED: Final = b"\n\n"  # the end of ``lock`` by rule 3


def flag_name(flag: str) -> str:
    return flag.partition("=")[0]


def read_last_flags(directory: Path) -> list[str] | None:
    """The flags in this node directory; None if they are not known."""
    try:
        return shlex.split(os.fsdecode((directory / FILE_NAME).read_bytes()))
    except (OSError, ValueError):
        return None


def is_confirmed(directory: Path) -> bool:
    """Whether the last node that ran in this directory has confirmed the file, by rule 3."""
    try:
        return (directory / "lock").read_bytes().endswith(_CONFIRMED)
    except OSError:
        return False


def write_last_flags(settings: Settings) -> None:
    """Record this start, if a manager could find the directory. The caller has locked that."""
    directory = settings.data_dir
    flags, path = _flags_to_repeat(settings), directory / FILE_NAME
    try:
        if not settings.in_memory and directory.absolute().name == settings.node_id:
            if flags != read_last_flags(directory):
                write_atomically(path, os.fsencode(f"{shlex.join(flags)}\n"))
            _confirm(directory)
            return
    except OSError as error:  # a node starts on a full disk too
        log.warning("can't write %s, so kv-cluster does not know these settings: %s", path, error)
    with suppress(OSError):
        path.unlink()  # it describes an earlier start


def _confirm(directory: Path) -> None:
    if not is_confirmed(directory):
        with open(os.open(directory / "lock", os.O_WRONLY | os.O_CREAT, 0o600), "wb") as lock:
            lock.write(b"%d%b" % (os.getpid(), _CONFIRMED))
            lock.truncate()
            sync(lock.fileno())


def select_own_flags(flags: Iterable[str], shared_names: Iterable[str] = ()) -> list[str]:
    """Return the flags that a manager has to repeat for one node, apart from its ports."""
    left_out = {SHARED, *_NOT_REPEATED, *PORT_FLAGS, *shared_names}
    return [each for each in flags if flag_name(each) not in left_out]


def _flags_to_repeat(settings: Settings) -> list[str]:
    if settings.redis.is_given:
        return [DIRECTIVES]
    shared = os.environ.get(SHARED_VARIABLE, "").split()
    flags = select_own_flags(settings.flags, shared)
    # The ports count wherever they came from, because the manager's flags would override a file.
    if SHARED_VARIABLE not in os.environ:
        flags.append(f"--port={settings.port}")
    if settings.peer_port != settings.port + PEER_PORT_OFFSET:
        flags.append(f"--peer-port={settings.peer_port}")
    return [SHARED, *flags] if shared else flags
