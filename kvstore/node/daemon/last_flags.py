"""The file ``last-flags``, from which the manager (``kv-cluster``) learns how to restart a node.

The file is in the node's directory, and holds a command line: the flags of the last start, with
environment variables turned into flags, and with absolute paths.

Rule 1: it holds no secret. A flag whose value may be secret is written as ``--name=``.

Rule 2: it omits the flags that the manager gives to all nodes, because ``cluster.json`` has them.
The constant ``SHARED`` is written in their place.

Rule 3: an empty line at the end of the file ``lock`` *confirms* that ``last-flags`` is current. A
node appends that line after it has updated ``last-flags``. Some nodes of level 11 don't update
``last-flags``, and rewrite ``lock`` without the line. So the line proves that no such node has run
since. Unlike a modification time, the line survives copying the directory.

The node writes the file on thread ``main``, and ``kvstore/manager/last_start.py`` interprets it.
"""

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
# Recorded in place of the flags if the node was configured with Redis directives, because those may
# contain passwords.
DIRECTIVES: Final = "@redis.conf"
# In this environment variable, the manager lists the names of the flags that all nodes share.
SHARED_VARIABLE: Final = "_KV_SHARED_FLAGS"
# These flags are not written to ``last-flags``. --node-id and --data-dir follow from the path of
# the node's directory. The other flags matter only until a new node has entered a cluster.
_NOT_REPEATED: Final = (
    *("--node-id", "--data-dir"),
    *("--primary", "--bootstrap-expect", "--join", "--restore-from", "--restore-unprotected"),
)
PORT_FLAGS: Final = ("--port", "--peer-port")
# If the file ``lock`` ends with these bytes (an empty line), the file ``last-flags`` is up to date.
_CONFIRMED: Final = b"\n\n"


def flag_name(flag: str) -> str:
    return flag.partition("=")[0]


def read_last_flags(directory: Path) -> list[str] | None:
    """Return the flags in this node directory's ``last-flags``, or None if it can't be read."""
    try:
        return shlex.split(os.fsdecode((directory / FILE_NAME).read_bytes()))
    except OSError, ValueError:
        return None


def is_confirmed(directory: Path) -> bool:
    """Return whether ``last-flags`` was written by the node's most recent start.

    It was not if a node that does not update that file has run since.
    """
    try:
        return (directory / "lock").read_bytes().endswith(_CONFIRMED)
    except OSError:
        return False


def write_last_flags(settings: Settings) -> None:
    """Write the flags of this start to ``last-flags``. The caller must have locked the directory.

    ``kv-cluster`` reads the file to restart the node. No file is written for an in-memory node, or
    if the data directory is not named after the node, because ``kv-cluster`` would not find it.
    """
    directory = settings.data_dir
    flags, path = _flags_to_repeat(settings), directory / FILE_NAME
    try:
        if not settings.in_memory and directory.absolute().name == settings.node_id:
            if flags != read_last_flags(directory):
                write_atomically(path, os.fsencode(f"{shlex.join(flags)}\n"))
            _confirm(directory)
            return
    except OSError as error:  # Only warn, because a node must start on a full disk too.
        log.warning("can't write %s, so kv-cluster does not know these settings: %s", path, error)
    with suppress(OSError):
        path.unlink()  # An existing file describes an earlier start, and would mislead.


def _confirm(directory: Path) -> None:
    if not is_confirmed(directory):
        with open(os.open(directory / "lock", os.O_WRONLY | os.O_CREAT, 0o600), "wb") as lock:
            lock.write(b"%d%b" % (os.getpid(), _CONFIRMED))
            lock.truncate()
            sync(lock.fileno())


def select_own_flags(flags: Iterable[str], shared_names: Iterable[str] = ()) -> list[str]:
    """Return the flags that ``kv-cluster`` must remember in order to restart this one node.

    That excludes the flags that all nodes get (``shared_names``), the ports, and the flags in
    ``_NOT_REPEATED``.
    """
    left_out = {SHARED, *_NOT_REPEATED, *PORT_FLAGS, *shared_names}
    return [each for each in flags if flag_name(each) not in left_out]


def _flags_to_repeat(settings: Settings) -> list[str]:
    if settings.redis.is_given:
        return [DIRECTIVES]
    shared = os.environ.get(SHARED_VARIABLE, "").split()
    flags = select_own_flags(settings.flags, shared)
    # Record the ports even if they come from a config file. Otherwise ``kv-cluster`` would restart
    # the node with its own port flags, which override the config file.
    if SHARED_VARIABLE not in os.environ:
        flags.append(f"--port={settings.port}")
    if settings.peer_port != settings.port + PEER_PORT_OFFSET:
        flags.append(f"--peer-port={settings.peer_port}")
    return [SHARED, *flags] if shared else flags
