"""Finds data that a new node would replace by an empty store.

A node's default data directory is named after the node, and with ``--bootstrap-expect`` the node is
named after its address. After either has changed, the node sees an empty directory, as at its first
start. Its data then lies beside that directory, and no process uses it.

An explicit ``--data-dir`` turns the check off: that is how to create a second cluster on purpose.

Used by ``kvstore/node/joining.py`` on thread ``main``, and by the manager.
"""

from __future__ import annotations

import fcntl
import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from kvstore import manual
from kvstore.settings.config import Settings
from kvstore.settings.parsing import name_of_address
from kvstore.settings.validation import is_here
from raft.disk_format import DataDirError, decode_identity, is_of_witness


class UnusedData(NamedTuple):
    """The data directory of a cluster member that does not run."""

    directory: Path
    node_id: str


def unused_data_in(parent: Path) -> list[UnusedData]:
    """The subdirectories of ``parent`` that hold a cluster's data and are not locked, by name."""
    found = (
        UnusedData(directory, node_id)
        for directory in sorted(path.parent for path in parent.glob("*/identity.json"))
        if (node_id := _member_name(directory))
    )
    return [each for each in found if not _is_locked(each.directory)]


def unused_data_beside(settings: Settings) -> list[UnusedData]:
    """Unused data beside a default data directory that belongs to no cluster yet."""
    is_chosen = "data-dir" in settings.origins or settings.restore_from is not None
    if is_chosen or settings.in_memory or _member_name(settings.data_dir):
        return []
    return unused_data_in(settings.data_dir.parent)


def data_of_former_address(settings: Settings) -> list[UnusedData]:
    """The same for a node that is named after its address, without its peers on this machine."""
    if not settings.bootstrap_expect or settings.learner or "node-id" in settings.origins:
        return []
    found = unused_data_beside(settings)
    if not found:
        return []
    peers = {name_of_address(address) for address in settings.join if is_here(address.host)}
    # Data under its own name was moved aside, so that the node is rebuilt from its cluster.
    return [each for each in found if each.node_id not in {settings.node_id, *peers}]


def explain(settings: Settings, found: Sequence[UnusedData]) -> str:
    """Why the node does not start empty, and the flags that use each directory."""
    places = ", ".join(str(each.directory) for each in found)
    flags = " or ".join(map(_flags, found))
    return (
        f"{settings.data_dir} has no data, but the data of a stopped node is beside it: {places}. "
        f"If this node has changed its name or address, start it with {flags}. If that is another "
        "node of its cluster, start that node first. To start empty on purpose, add "
        f"--data-dir {shlex.quote(str(settings.data_dir))}. See {manual.NEW_ADDRESSES}"
    )


def _flags(data: UnusedData) -> str:
    flags = ["--node-id", data.node_id]
    if data.directory.name != data.node_id:
        flags += ["--data-dir", str(data.directory)]
    return shlex.join(flags)


def _member_name(directory: Path) -> str:
    """The node whose data is in this directory; "" for a witness, or if it is in no cluster."""
    path = directory / "identity.json"
    try:
        content = path.read_bytes()
        identity = decode_identity(path, content)
    except OSError:
        return ""
    except DataDirError:  # damaged, or of a newer version: it may be data all the same
        return directory.name
    return identity.node_id if identity.cluster_id and not is_of_witness(content) else ""


def _is_locked(directory: Path) -> bool:
    with suppress(OSError), (directory / "lock").open("rb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False
