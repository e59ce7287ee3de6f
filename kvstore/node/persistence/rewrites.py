"""Refuses a transaction, script or SWAPDB that would change more data than the disk can save.

A save writes each changed key with its whole value, even if only its expiry or its database has
changed. So a short command can make the next save very large.

Normally the node saves before the changes outgrow the disk, but it can't save in the middle of an
atomic write. If the changes became too large to save, the node would be stuck: deleting keys frees
disk space only after a successful save.

The size estimate leaves out the elements of large collections. A command that touches many of them
usually deletes them, which leaves little to write.

Any thread may call these functions. Without the store lock, the sizes are approximate.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from kvstore.errors import NoSpaceError
from kvstore.node.persistence.disk_budget import Disk
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.replies import Argv
from kvstore.store.commands import registry
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.state.store import KeyValueStore
from kvstore.text.units import format_bytes

# The commands that may swap databases. SESSION is listed because ``SESSION DO`` can wrap a SWAPDB.
SWAP_COMMANDS: Final = ("SWAPDB", "SESSION")
_DELETIONS: Final = frozenset(("DEL", "DELETE", "UNLINK", "GETDEL", "DELEX", "DELIFEQ"))


def rewrite_error(
    store: KeyValueStore, disk: Disk, commands: Iterable[tuple[int, Argv]]
) -> NoSpaceError | None:
    """Return an error if these commands change more data than the disk has room to save.

    Otherwise return None. ``commands`` are the (database number, arguments) pairs of one atomic
    write.
    """
    if can_rewrite_all(disk):
        return None
    size_bytes = _rewritten_bytes({keys.number: keys for keys in store.databases}, commands)
    if size_bytes <= max(disk.rewrite_bytes_max, 2 * disk.unsaved_bytes_max):
        return None
    return NoSpaceError(
        f"this would change {format_bytes(size_bytes)} of values at once, and the disk has too "
        "little free space to save them. Change fewer keys at a time, delete some, or enlarge it"
    )


def can_rewrite_all(disk: Disk) -> bool:
    """Whether the disk has room to save a change of the whole data set, as it usually does."""
    return disk.state_bytes + disk.unsaved_bytes <= disk.rewrite_bytes_max


def is_swap(spec: CommandSpec, argv: Argv) -> bool:
    """Whether the command is SWAPDB, or a ``SESSION DO`` that runs SWAPDB."""
    return spec.name in SWAP_COMMANDS and registry.unwrap_session(argv)[0].upper() == b"SWAPDB"


def _rewritten_bytes(databases: dict[int, Keyspace], commands: Iterable[tuple[int, Argv]]) -> int:
    swapped: set[int] = set()
    names: set[tuple[int, bytes]] = set()
    for database, wrapped in commands:
        argv = registry.unwrap_session(wrapped)
        spec = registry.lookup(argv)
        if spec.name == "SWAPDB" and int(argv[1]) != int(argv[2]):
            swapped.update(map(int, argv[1:]))
        elif "write" in spec.flags and spec.name not in _DELETIONS:
            names.update((database, key) for key in registry.keys_of(spec, argv))
    size_bytes = sum(keys.rows_bytes for number, keys in databases.items() if number in swapped)
    for number, key in names:
        with suppress(KeyError):  # there is no such database, or the key has just been deleted
            size_bytes += 0 if number in swapped else databases[number].stored_bytes(key)
    return size_bytes
