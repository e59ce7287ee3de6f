"""Refuses a command that would create more than fits into ``--max-memory``.

Admission sees only the size of a request, and SETBIT, COPY or SUNIONSTORE create far more. How much
depends on the state that the command meets, which an earlier command of the same transaction may
change. So the command itself asks, before it changes anything: see ``Keyspace.require_memory``.
``kvstore/state/dry_run.py`` makes that one decision for a whole transaction or script.

Rule: all nodes decide alike. The limit is the one in the log entry, not that of the node that
applies it, and all sizes follow from the state and from ``kvstore/data/engine/memory_constants.py``.
"""

from __future__ import annotations

from typing import Final

from kvstore.data.engine.memory_constants import (
    BUILD_COPIES,
    BUILD_ELEMENT_BYTES,
    READ_ELEMENT_BYTES,
)
from kvstore.errors import OutOfMemoryError

# A cache is not emptied for temporary copies that take more than this share of it.
_TEMPORARY_SHARE: Final = 3


class MemoryGuard:
    """The memory limit of the running command. All databases of a store share one."""

    def __init__(self) -> None:
        self.bytes_max = 0  # for the data and the command's temporary copies; 0: no limit
        # ---- Not replicated: they tell this node how much to evict ----
        self.granted_bytes = 0  # what commands were allowed to create, until eviction resets it
        # What a refused command needs, if eviction should make room for its retry; and since when.
        self.wanted_bytes = self.wanted_ms = 0

    def copy_wanted_from(self, other: MemoryGuard) -> None:
        self.wanted_bytes, self.wanted_ms = other.wanted_bytes, other.wanted_ms

    def require(self, used_bytes: int, kept_bytes: int, temporary_bytes: int, now_ms: int) -> None:
        """Raises OutOfMemoryError unless this much fits beside the data."""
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
    """The temporary memory for holding the elements of such a collection in one list or dict."""
    return count * READ_ELEMENT_BYTES + size_bytes
