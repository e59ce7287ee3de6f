"""Refuses a command that would create more data than fits into ``--max-memory``.

When a request arrives, the node checks only the request's own size against the limit. But SETBIT,
COPY or SUNIONSTORE can create far more data than that. How much depends on the state, which an
earlier command of the same transaction may change. So the command itself checks the limit before it
changes anything: see ``Keyspace.require_memory``. ``kvstore/store/state/dry_run.py`` turns those checks
into a single decision for a whole transaction or script.

Rule: all nodes must refuse the same commands. So the limit comes from the log entry, not from the
settings of the node that applies it. And sizes are not measured, but computed from the state and
from ``kvstore/store/data/engine/memory_constants.py``.
"""

from typing import Final

from kvstore.errors import OutOfMemoryError
from kvstore.store.data.engine.memory_constants import (
    BUILD_COPIES,
    BUILD_ELEMENT_BYTES,
    READ_ELEMENT_BYTES,
)

# A refused command evicts nothing, unless its client shows that it retries. A refusal counts as a
# retry if it comes within _RETRY_MS of another, and their sizes differ by at most 1/_SIMILAR_SHARE.
_RETRY_MS: Final = 600_000
_SIMILAR_SHARE: Final = 16
_REFUSALS_MAX: Final = 8  # so many refusals are remembered, because several clients may take turns
# Evicting much data for memory that is needed only briefly would be a bad trade. So nothing is
# evicted if the command's temporary memory exceeds 1/_TEMPORARY_SHARE of the limit.
_TEMPORARY_SHARE: Final = 3


class MemoryGuard:
    """Checks the running command against the memory limit. All databases share one guard."""

    def __init__(self) -> None:
        # The most memory that the stored data and the command's temporary copies may take together.
        # 0 means no limit.
        self.bytes_max = 0
        # ---- Not replicated: they tell this node how much to evict ----
        # The memory that commands were allowed to create since eviction last reset this counter.
        self.granted_bytes = 0
        # The (needed bytes, time) of the latest refused commands that have not succeeded since.
        self._refusals: tuple[tuple[int, int], ...] = ()
        # How much memory the last refused retry needed, and when it was refused. Eviction makes
        # that much room, so that the next attempt can succeed.
        self.wanted_bytes = self.wanted_ms = 0

    def copy_wanted_from(self, other: MemoryGuard) -> None:
        self.wanted_bytes, self.wanted_ms = other.wanted_bytes, other.wanted_ms
        self._refusals = other._refusals

    def require(self, used_bytes: int, kept_bytes: int, temporary_bytes: int, now_ms: int) -> None:
        """Raise OutOfMemoryError unless a command's new memory fits on top of ``used_bytes``.

        ``kept_bytes`` stay in the store, and ``temporary_bytes`` are freed when the command ends.
        """
        needed_bytes = kept_bytes + temporary_bytes
        if not self.bytes_max or used_bytes + needed_bytes <= self.bytes_max:
            self.granted_bytes += kept_bytes
            if self._refusals:
                self._forget_refusals(needed_bytes)
            return
        if needed_bytes <= self.bytes_max and temporary_bytes <= self.bytes_max // _TEMPORARY_SHARE:
            self._record_refusal(needed_bytes, now_ms)
        raise OutOfMemoryError(
            f"command not allowed when used memory > 'maxmemory': it needs about {needed_bytes} "
            f"bytes, and {max(0, self.bytes_max - used_bytes)} are left. Delete keys, raise "
            "--max-memory, or try again once the eviction policy has made room."
        )

    def _record_refusal(self, needed_bytes: int, now_ms: int) -> None:
        if any(
            _is_similar(size_bytes, needed_bytes) and 0 < now_ms - refused_ms <= _RETRY_MS
            for size_bytes, refused_ms in self._refusals
        ):
            self.wanted_bytes, self.wanted_ms = needed_bytes, now_ms
        self._refusals = (*self._refusals, (needed_bytes, now_ms))[-_REFUSALS_MAX:]

    def _forget_refusals(self, granted_bytes: int) -> None:
        """Forget the refusals of which a command of this size may be the successful retry."""
        self._refusals = (*(r for r in self._refusals if not _is_similar(r[0], granted_bytes)),)
        if granted_bytes >= self.wanted_bytes or _is_similar(self.wanted_bytes, granted_bytes):
            self.wanted_bytes = 0


def _is_similar(size_bytes: int, other_bytes: int) -> bool:
    return abs(size_bytes - other_bytes) <= size_bytes // _SIMILAR_SHARE


def build_bytes(count: int, size_bytes: int) -> int:
    """Return the temporary memory needed to build a collection of this count and total size."""
    return count * BUILD_ELEMENT_BYTES + BUILD_COPIES * size_bytes


def read_bytes(count: int, size_bytes: int) -> int:
    """Return the memory that this many elements, of this total size, take as Python objects."""
    return count * READ_ELEMENT_BYTES + size_bytes
