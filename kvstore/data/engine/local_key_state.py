"""``LocalKeyState``: what one node knows about keys beside the replicated state.

No command's effect depends on this state, and it is not saved. It belongs to the node rather than
to the store, so it outlives a snapshot install. ``kvstore/state/local/local_state.py`` has the
node's other local state.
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
        # The version of each (database, key) at the time of WATCH; 0 if the key did not exist.
        self.versions: dict[tuple[int, bytes], int] = {}
        self.size_bytes = 0  # an upper bound on what these keys add to the log entry of EXEC
        # Set when a watched key is written or its database is swapped. Comparing versions at EXEC
        # could miss that, for example if a key was created and deleted again.
        self.is_touched = False


class LocalKeyState:
    """A node's keyspace statistics, LRU/LFU data, and the keys that its clients watch or await."""

    def __init__(self) -> None:
        self.removed_counts = {"expired": 0, "evicted": 0}  # keys removed by expiry or eviction
        # How many keys and hash fields without an expiry have been given one. The purge of expired
        # keys has to keep up with this rate.
        self.new_expiries_count = 0
        self.hits = 0  # keyspace_hits
        self.misses = 0
        self.key_access = KeyAccessTracker()
        self.lazy_free = LazyFree()
        # By database and key: the WATCHes, and the queues of blocked clients.
        self.watches: defaultdict[int, dict[bytes, set[WatchedKeys]]] = defaultdict(dict)
        self.awaited: defaultdict[int, dict[bytes, Any]] = defaultdict(dict)
        # The (database, key) pairs that have changed while clients were blocked on them.
        self.ready_keys: dict[tuple[int, bytes], None] = {}

    @property
    def has_blocked_clients(self) -> bool:
        """Whether a client of this node is blocked on a key. Any thread may ask."""
        return any([*self.awaited.values()])  # copy, as another thread may add a database

    def touch_all_watches(self) -> None:
        """Invalidate every WATCH, because the whole state was replaced, as by a snapshot install."""
        for watches in self.watches.values():
            for watched in chain.from_iterable(watches.values()):
                watched.is_touched = True
