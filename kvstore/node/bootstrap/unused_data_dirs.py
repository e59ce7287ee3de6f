"""Finds existing data directories, so that a renamed node does not start empty by mistake.

A node's default data directory is named after the node, and with ``--bootstrap-expect`` the node is
named after its address. So if its name or address changes, the node sees an empty directory, as at
its first start. Its data then lies in a sibling directory that no process uses. Adding or dropping
``--data-dir data`` has the same effect, with the data one level below or above.

With an explicit ``--data-dir``, only data inside that directory blocks the start. So an explicit
directory is the way to create a second cluster on purpose.

Used by ``kvstore/node/bootstrap/joining.py`` on thread ``main``, and by the manager.
"""

import fcntl
import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from kvstore.settings.config import Settings
from kvstore.settings.parsing import node_name_from_address
from kvstore.settings.validation import is_local_address
from kvstore.system.host_checks import RECORD_NAME
from kvstore.text import manual_links
from raft.storage.wal_format import (
    IDENTITY_NAME,
    DataDirError,
    decode_identity,
    is_witness_identity,
)


class UnusedDataDir(NamedTuple):
    """The data directory of a cluster member that does not run."""

    directory: Path
    node_id: str


def unused_data_in(parent: Path) -> list[UnusedDataDir]:
    """Return the data directories whose node belongs to a cluster, but is not running.

    Only ``parent`` itself and its direct subdirectories are searched.
    """
    found = (
        UnusedDataDir(directory, node_id)
        for directory in (
            parent,
            *sorted(path.parent for path in parent.glob(f"*/{IDENTITY_NAME}")),
        )
        if (node_id := _member_name(directory))
    )
    return [each for each in found if not is_locked(each.directory)]


def unused_data_beside(settings: Settings) -> list[UnusedDataDir]:
    """Return the data directories of stopped members, inside or beside this node's directory.

    The list is empty if this node already belongs to a cluster, restores a backup, or runs in
    memory.
    """
    if settings.restore_from is not None or settings.in_memory or _member_name(settings.data_dir):
        return []
    return unused_data_in(
        settings.data_dir if _is_data_dir_explicit(settings) else settings.data_dir.parent
    )


def data_dir_naming_warning(settings: Settings) -> str:
    """Return a warning if a new cluster may be the result of renaming a node, or else "".

    For example, node2 is started with ``--data-dir data/node2``, and ``data/node1`` holds the data
    of a stopped node.
    """
    parent = settings.data_dir.parent
    is_named_after_node = (
        _is_data_dir_explicit(settings) and settings.data_dir.name == settings.node_id
    )
    if not is_named_after_node or settings.in_memory or (parent / RECORD_NAME).exists():
        return ""
    found = unused_data_in(parent)
    if not found:
        return ""
    return (
        f"this node has created an empty cluster in {settings.data_dir}, but the data of a stopped "
        f"node is beside it: {', '.join(str(each.directory) for each in found)}. If this node was only "
        f"renamed, stop it and start it with {' or '.join(_flags(settings, each) for each in found)}. "
        f"See {manual_links.NEW_ADDRESSES}"
    )


def data_of_former_address(settings: Settings) -> list[UnusedDataDir]:
    """Return the unused data directories that may be this node's own, under an old name.

    This applies only to a node with --bootstrap-expect and without --node-id. Such a node is named
    after its address, so a new address gives it a new name. Directories of the other nodes in
    --join that run on this machine are left out.
    """
    if not settings.bootstrap_expect or settings.learner or "node-id" in settings.origins:
        return []
    found = unused_data_beside(settings)
    if not found:
        return []
    peers = {
        node_name_from_address(address)
        for address in settings.join
        if is_local_address(address.host)
    }
    # Also leave out a directory whose node has our current name. We assume that an operator moved
    # it aside on purpose, so that this node starts empty and copies the cluster's data.
    return [each for each in found if each.node_id not in {settings.node_id, *peers}]


def explain_empty_start_refusal(settings: Settings, found: Sequence[UnusedDataDir]) -> str:
    """Return the error for a node that refuses to start empty, because it has found other data.

    For each directory in ``found``, the text names the flags that would start the node with it.
    """
    directories = ", ".join(str(each.directory) for each in found)
    flags = " or ".join(_flags(settings, each) for each in found)
    if _is_data_dir_explicit(settings):
        where, start_empty = "inside", "give a --data-dir that has no node's data inside"
    else:
        where, start_empty = "beside", f"add --data-dir {shlex.quote(str(settings.data_dir))}"
    return (
        f"{settings.data_dir} has no data, but the data of a stopped node is {where} it: {directories}. "
        f"If this node has changed its name, address or --data-dir, start it with {flags}. If that is "
        f"another node of its cluster, start that node first. {_rebuild_advice(settings, found)}"
        f"To start empty on purpose, {start_empty}. See {manual_links.NEW_ADDRESSES}"
    )


def _rebuild_advice(settings: Settings, found: Sequence[UnusedDataDir]) -> str:
    """Return advice for an operator who has moved a node's data aside to rebuild that node.

    A renamed directory, such as ``node1.broken``, suggests that intent. Returns "" if no directory
    was renamed.
    """
    names = dict.fromkeys(
        shlex.quote(each.node_id)
        for each in found
        if each.directory.name != each.node_id and each.directory != settings.data_dir.parent
    )
    if not names:
        return ""
    flags = " or ".join(f"--node-id {name}" for name in names)
    return (
        f"If the data was moved aside to rebuild the node from its cluster, start it with {flags} "
        "alone while that cluster runs. Never put an old copy back once the node was rebuilt. "
    )


def _flags(settings: Settings, data: UnusedDataDir) -> str:
    flags = ["--node-id", data.node_id]
    if _is_data_dir_explicit(settings) or data.directory != settings.data_dir.parent / data.node_id:
        flags += ["--data-dir", str(data.directory)]
    return shlex.join(flags)


def _is_data_dir_explicit(settings: Settings) -> bool:
    return "data-dir" in settings.origins


def _member_name(directory: Path) -> str:
    """Return the name of the member whose data is in this directory.

    Returns "" if the directory belongs to no cluster, or to a witness.
    """
    path = directory / IDENTITY_NAME
    try:
        content = path.read_bytes()
        identity = decode_identity(path, content)
    except OSError:
        return ""
    except DataDirError:
        # The identity file is damaged or from a newer version. The directory may still hold data,
        # so guess that it is named after its node.
        return directory.name
    return identity.node_id if identity.cluster_id and not is_witness_identity(content) else ""


def is_locked(directory: Path) -> bool:
    with suppress(OSError), (directory / "lock").open("rb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False
