"""The file ``last-flags`` in a node's directory, from which the manager repeats the node's settings.

It is a command line: the flags of the last start, and the variables as flags, with absolute paths.

Rule 1: it holds no secret. A flag whose value may hold one is there without it, as ``--name=``.
Rule 2: the flags that the manager gives to all nodes are only in its own record. ``SHARED`` stands
for them.

The node writes it on thread ``main``, and ``kvstore/manager/own_flags.py`` interprets it.
"""

from __future__ import annotations

import logging
import os
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.settings.config import PEER_PORT_OFFSET, Settings
from kvstore.system.host_checks import RECORD_NAME
from raft.storage.disk import write_atomically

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


def flag_name(flag: str) -> str:
    return flag.partition("=")[0]


def read_last_flags(directory: Path) -> list[str] | None:
    """The flags in this node directory; None if they are not known."""
    try:
        return shlex.split(os.fsdecode((directory / FILE_NAME).read_bytes()))
    except (OSError, ValueError):
        return None


def write_last_flags(settings: Settings) -> None:
    """Record this start, if a manager could find the directory. The caller has locked that."""
    if settings.in_memory or settings.data_dir.absolute().name != settings.node_id:
        return
    flags, path = _flags_to_repeat(settings), settings.data_dir / FILE_NAME
    if flags == read_last_flags(settings.data_dir):
        return
    try:
        write_atomically(path, os.fsencode(f"{shlex.join(flags)}\n"))
    except OSError as error:  # a node starts on a full disk too
        log.warning("can't write %s, so kv-cluster does not know these settings: %s", path, error)
        with suppress(OSError):
            path.unlink()


def _flags_to_repeat(settings: Settings) -> list[str]:
    if settings.redis.is_given:
        return [DIRECTIVES]
    shared = os.environ.get(SHARED_VARIABLE, "").split()
    left_out = {*_NOT_REPEATED, *shared, "--port", "--peer-port"}
    flags = [each for each in settings.flags if flag_name(each) not in left_out]
    # The ports count wherever they came from, because the manager's flags would override a file.
    if SHARED_VARIABLE not in os.environ:
        flags.append(f"--port={settings.port}")
    if settings.peer_port != settings.port + PEER_PORT_OFFSET:
        flags.append(f"--peer-port={settings.peer_port}")
    return [SHARED, *flags] if shared else flags
