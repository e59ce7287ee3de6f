"""``LocalKeyState``: a node's unreplicated data about keys, such as hit counts and WATCHes.

It is not saved, and it never affects what a logged command does. It belongs to the node rather than
to the store, so it survives when a snapshot replaces the store.
``kvstore/store/state/local/local_state.py`` has the node's other local state.
"""

from collections import defaultdict
from itertools import chain
from typing import Any

from kvstore.store.data.engine.lru_lfu_tracking import KeyAccessTracker
from kvstore.store.data.table.lazy_free import LazyFree


class WatchedKeys:
    """The keys that a client WATCHes, with the versions that it saw."""

    def __init__(self) -> None:
        # The version of each (database, key) at the time of WATCH; 0 if the key did not exist.
        self.versions: dict[tuple[int, bytes], int] = {}
        # An upper bound on the bytes that the watched keys and versions will add to EXEC's log
        # entry.
        self.size_bytes = 0
        # The time at which the last WATCH read its keys. A stale read hides expired keys by this
        # node's clock, which can be ahead of the log.
        self.read_ms = 0
        # Set when this node writes a watched key, or swaps it into or out of its database. While
        # this is False, EXEC need ask the creation log only about entries that are not applied yet.
        self.is_touched = False


class LocalKeyState:
    """A node's keyspace statistics, LRU/LFU data, and the keys that its clients watch or await."""

    def __init__(self) -> None:
        self.removed_counts = {"expired": 0, "evicted": 0}  # keys removed by expiry or eviction
        self.expired_fields_count = 0  # hash fields removed by expiry
        # Counts each time that a key or hash field goes from having no expiry to having one. If the
        # count rises quickly, the primary deletes expired keys faster, so that writers can't outrun
        # the deletion.
        self.new_expiries_count = 0
        self.hits = 0  # keyspace_hits in INFO
        self.misses = 0
        self.key_access = KeyAccessTracker()
        self.lazy_free = LazyFree()
        # ``watches[database][key]`` has the clients that WATCH a key, and
        # ``awaited[database][key]`` has the queue of clients that are blocked on it.
        self.watches: defaultdict[int, dict[bytes, set[WatchedKeys]]] = defaultdict(dict)
        self.awaited: defaultdict[int, dict[bytes, Any]] = defaultdict(dict)
        # The (database, key) pairs that have changed while clients were blocked on them, so that
        # those clients' commands should be tried again.
        self.ready_keys: dict[tuple[int, bytes], None] = {}

    @property
    def has_blocked_clients(self) -> bool:
        """Whether a client of this node is blocked on a key. Any thread may read this."""
        # Copy the dict's values first, because another thread may add a database to the dict.
        return any([*self.awaited.values()])

    def all_watches(self) -> set[WatchedKeys]:
        """Return the watched keys of each client that has any."""
        by_key = chain.from_iterable(each.values() for each in self.watches.values())
        return {*chain.from_iterable(by_key)}
