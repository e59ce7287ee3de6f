"""Tells ``--check-config`` whether a node's saved data fits into the default memory limit."""

from pathlib import Path
from typing import Final

from kvstore.node.persistence.snapshots import read_header, read_system_value
from kvstore.node.persistence.state_schema import StateDbError
from kvstore.settings.config import Settings
from kvstore.store.state.entry_payload import decode_argvs
from kvstore.store.state.memory_budget import data_bytes_max, default_limit_bytes
from kvstore.store.state.system_keys import SETTINGS
from kvstore.system.memory_pools import compute_share_bytes, read_pools
from kvstore.text.units import format_bytes
from kvstore.version import MEMBER_MEMORY_LEVEL
from raft.core.membership import Membership

_KEY_BYTES: Final = 100  # a key takes about this much more in memory than in the state file


def explain_exceeded_default(settings: Settings, member_id: str) -> str:
    """Return why writes would be refused once the default limit begins to hold, or else "".

    The size of the data is estimated from the state file, which a running node may have open.
    """
    path = settings.data_dir / "state.db"
    if settings.memory_bytes_max is not None or settings.witness:
        return ""
    try:
        header, file_bytes = read_header(path), path.stat().st_size
    except OSError, StateDbError:  # there is no saved state, or a save is just changing it
        return ""
    # From this level on, the limit holds already, and the status reports a full memory.
    if header.cluster_level.level >= MEMBER_MEMORY_LEVEL or not header.keys:
        return ""
    members = Membership.decode(header.membership).full.members
    hosts = [each.host for each in members if each.member_id == member_id]
    neighbors_count = sum(each.host in hosts and each.member_id != member_id for each in members)
    pools = read_pools()
    limit_bytes = default_limit_bytes(compute_share_bytes(pools, [pools] * neighbors_count))
    data_bytes = file_bytes + _KEY_BYTES * header.keys
    if not limit_bytes or data_bytes <= data_bytes_max(limit_bytes) or _has_saved_limit(path):
        return ""
    return (
        f"the data takes about {format_bytes(data_bytes)}, but --max-memory is "
        f"{format_bytes(limit_bytes)} here by default, of which "
        f"{format_bytes(data_bytes_max(limit_bytes))} are for data. This node would refuse writes. "
        "Delete keys, give it more memory, or set --max-memory; 0 means no limit"
    )


def _has_saved_limit(path: Path) -> bool:
    """Whether CONFIG SET has set ``maxmemory``, which then replaces the default."""
    try:
        text = read_system_value(path, SETTINGS)
    except StateDbError:  # a save is just changing the file
        return False
    return text is not None and any(name == b"maxmemory" for name, _ in decode_argvs(text)[1])
