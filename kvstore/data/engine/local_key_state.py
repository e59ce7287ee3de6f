"""``LocalKeyState``: what one node knows about keys beside the replicated state.

No command's effect depends on it, and it is not saved. It belongs to the node, so it outlives a
snapshot install: ``kvstore/state/local/local_state.py`` has the rest.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import chain
from typing import Any

from kvstore.data.engine.lru_lfu_tracking import KeyAccessTracker
from kvstore.data.table.lazy_free import LazyFree


class WatchedKeys:
    """The keys that a client WATCHes, with the versions that it saw."""

    def __init__(self) -> None:
        # By database and key; 0: there was no such key.
        self.versions: dict[tuple[int, bytes], int] = {}
        self.size_bytes = 0  # an upper bound on what they add to an EXEC
        # Whether something has happened that the versions may not show later: a key came, and may
        # have gone again, or the databases were swapped.
        self.is_touched = False


class LocalKeyState:
    """A node's keyspace statistics, LRU/LFU data, and the keys that its clients watch or await."""

    def __init__(self) -> None:
        self.removed_counts = {"expired": 0, "evicted": 0}  # keys that no client has deleted
        # The keys and hash fields that got an expiry and had none: the purge has to keep up with it.
        self.new_expiries_count = 0
        self.hits = 0  # keyspace_hits
        self.misses = 0
        self.key_access = KeyAccessTracker()
        self.lazy_free = LazyFree()
        # By database and key: the WATCHes, and the queues of blocked clients.
        self.watches: defaultdict[int, dict[bytes, set[WatchedKeys]]] = defaultdict(dict)
        self.awaited: defaultdict[int, dict[bytes, Any]] = defaultdict(dict)
        # The awaited keys that have changed, with their database.
        self.ready_keys: dict[tuple[int, bytes], None] = {}

    @property
    def has_blocked_clients(self) -> bool:
        """Whether a client of this node is blocked on a key. Any thread may ask."""
        return any([*self.awaited.values()])  # a copy: another thread may add a database

    def touch_all_watches(self) -> None:
        """Invalidate every WATCH, because another state has replaced the watched one."""
        for watches in self.watches.values():
            for watched in chain.from_iterable(watches.values()):
                watched.is_touched = True
