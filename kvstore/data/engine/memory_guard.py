"""Refuses a command that would create more than fits into ``--max-memory``.

When a node admits a request, it knows only the request's size. But SETBIT, COPY or SUNIONSTORE can
create far more data than that. How much depends on the state, which an earlier command of the same
transaction may change. So the command itself checks the limit before it changes anything: see
``Keyspace.require_memory``. ``kvstore/state/dry_run.py`` turns those checks into a single decision
for a whole transaction or script.

Rule: all nodes must decide alike. So the limit comes from the log entry, not from the settings of
the node that applies it. All sizes follow from the state and from
``kvstore/data/engine/memory_constants.py``.
"""

from __future__ import annotations

from typing import Final

from kvstore.data.engine.memory_constants import (
    BUILD_COPIES,
    BUILD_ELEMENT_BYTES,
    READ_ELEMENT_BYTES,
)
from kvstore.errors import OutOfMemoryError

# If a refused command needs more than 1/_TEMPORARY_SHARE of the limit for temporary copies, no keys
# are evicted to make room for it.
_TEMPORARY_SHARE: Final = 3


class MemoryGuard:
    """The memory limit of the running command. All databases of a store share one."""

    def __init__(self) -> None:
        # The limit for the data plus the command's temporary copies; 0 means no limit.
        self.bytes_max = 0
        # ---- Not replicated: they tell this node how much to evict ----
        # The memory that commands were allowed to create since eviction last reset this counter.
        self.granted_bytes = 0
        # How much memory eviction should free for the retry of a refused command, and when that
        # command was refused.
        self.wanted_bytes = self.wanted_ms = 0

    def copy_wanted_from(self, other: MemoryGuard) -> None:
        self.wanted_bytes, self.wanted_ms = other.wanted_bytes, other.wanted_ms

    def require(self, used_bytes: int, kept_bytes: int, temporary_bytes: int, now_ms: int) -> None:
        """Raise OutOfMemoryError unless the kept and temporary bytes fit on top of ``used_bytes``."""
        needed_bytes = kept_bytes + temporary_bytes
        if not self.bytes_max or used_bytes + needed_bytes <= self.bytes_max:
            self.granted_bytes += kept_bytes
            if needed_bytes >= self.wanted_bytes:
                self.wanted_bytes = 0
            return
        if needed_bytes <= self.bytes_max and temporary_bytes <= self.bytes_max // _TEMPORARY_SHARE:
            self.wanted_bytes, self.wanted_ms = needed_bytes, now_ms
        raise OutOfMemoryError(
            f"command not allowed when used memory > 'maxmemory': it needs about {needed_bytes} "
            f"bytes, and {max(0, self.bytes_max - used_bytes)} are left. Delete keys, raise "
            "--max-memory, or try again once the eviction policy has made room."
        )


def build_bytes(count: int, size_bytes: int) -> int:
    """The temporary memory for building a collection of ``count`` elements and ``size_bytes``."""
    return count * BUILD_ELEMENT_BYTES + BUILD_COPIES * size_bytes


def read_bytes(count: int, size_bytes: int) -> int:
    """The temporary memory for holding ``count`` elements of ``size_bytes`` in one list or dict."""
    return count * READ_ELEMENT_BYTES + size_bytes
