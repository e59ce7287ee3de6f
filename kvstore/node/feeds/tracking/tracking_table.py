"""The tracking table: maps each key to the clients that may have cached it.

A client is tracked for the keys that it reads. It gets one invalidation at a key's next change, and
must then read the key again. In broadcast mode it gets one for every change under its prefixes. As
in Redis, keys of the same name in different databases count as one.

No I/O. ``kvstore/node/feeds/tracking/tracker.py`` sends the invalidations.
"""

import sys
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from itertools import islice
from typing import Final, NamedTuple

KEYS_MAX: Final = 1_000_000  # Redis' default
# The limit for the total size of the tracked key names. It is needed because clients may read long
# keys that do not exist.
KEYS_BYTES_MAX: Final = 64 << 20
# The memory of a tracked key beyond its name: once in the table, and once for each of its clients.
_KEY_OVERHEAD_BYTES: Final = 150
_ITEM_BYTES: Final = 90
_PREFIX_OVERHEAD_BYTES: Final = 150
_PENDING_BYTES: Final = 100  # the memory of an unsent invalidation, whose key clients share
# The most pending invalidations per client. Beyond that, its whole cache is flushed.
PENDING_MAX: Final = 10_000
# A dummy log index for a change that no client made, such as an eviction. NOLOOP recognizes a
# client's own writes by their log indexes, so it never suppresses such a change.
NO_CLIENT: Final = 0


class TrackingMode(NamedTuple):
    """The options of CLIENT TRACKING ON."""

    redirect: int = 0  # the redirect target's client id, or 0
    broadcasts: bool = False
    prefixes: tuple[bytes, ...] = ()  # sorted
    opts_in: bool = False
    opts_out: bool = False
    no_loop: bool = False


class ClientCache:
    """The server's view of one client's cache."""

    def __init__(self) -> None:
        self.mode = TrackingMode()
        self.prefixes_bytes = 0  # the memory that the prefixes of ``mode`` take
        self.keys: set[bytes] = set()  # the tracked keys
        # Pending invalidations, each with the first and last log index that changed the key.
        self.invalidated: dict[bytes, tuple[int, int]] = {}
        self.needs_flush = False  # the client must be told to drop its whole cache
        # True while the client waits for a command's reply. Its invalidations are held back until
        # then.
        self.awaits_reply = False
        self.has_lost_target = False  # whether the client's redirect target is gone
        # whether CLIENT CACHING applies to the client's next command
        self.has_caching_override = False

    @property
    def held_bytes(self) -> int:
        """The memory of the prefixes and the unsent invalidations. The table limits the keys."""
        return self.prefixes_bytes + len(self.invalidated) * _PENDING_BYTES

    @property
    def has_invalidations(self) -> bool:
        return self.needs_flush or bool(self.invalidated)

    def invalidate_all(self) -> None:
        self.needs_flush = True
        self.invalidated.clear()

    def skip_own_writes(self, entries: range) -> None:
        """For NOLOOP, drop the unsent invalidations that the client's own writes have caused.

        ``entries`` holds the log indexes of those writes. An invalidation stays if a write outside
        that range has also changed its key.
        """
        own = [key for key, ends in self.invalidated.items() if all(end in entries for end in ends)]
        for key in own:
            del self.invalidated[key]


Caches = tuple[ClientCache, ...]
CacheSet = dict[ClientCache, None]  # ordered


class TrackingTable:
    """For CLIENT TRACKING: maps each key or prefix to the clients that may have cached it."""

    def __init__(self) -> None:
        self.keys_max = KEYS_MAX  # 0: there is no limit
        self.memory_bytes_max = sys.maxsize  # the limit for ``memory_bytes``
        self.tracked: dict[bytes, Caches] = {}  # by key, oldest first
        self.items_count = 0  # (key, client) pairs
        self.prefixes: dict[bytes, Caches] = {}  # for broadcast mode
        # How many tracked prefixes there are of each length. To find the prefixes that match a
        # changed key, ``key[:n]`` is looked up for each length n.
        self._prefix_lengths = Counter[int]()
        self._bytes = 0  # the total size of the tracked key names

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory that the tracked keys take."""
        overhead_bytes = len(self.tracked) * _KEY_OVERHEAD_BYTES + self.items_count * _ITEM_BYTES
        return self._bytes + overhead_bytes

    def set_mode(self, cache: ClientCache, mode: TrackingMode) -> None:
        """Change a client's CLIENT TRACKING options, including its BCAST prefixes.

        The keys that are already tracked for the client stay tracked.
        """
        for prefix in cache.mode.prefixes:
            caches = _without(cache, self.prefixes.pop(prefix))
            if caches:
                self.prefixes[prefix] = caches
        self._prefix_lengths -= Counter(map(len, cache.mode.prefixes))
        self._prefix_lengths += Counter(map(len, mode.prefixes))
        cache.mode = mode
        cache.prefixes_bytes = sum(len(each) + _PREFIX_OVERHEAD_BYTES for each in mode.prefixes)
        for prefix in mode.prefixes:
            self.prefixes[prefix] = (*self.prefixes.get(prefix, ()), cache)

    def track(self, cache: ClientCache, keys: Iterable[bytes]) -> Collection[ClientCache]:
        """Track keys that a client is about to read.

        If the table overflows, older keys are evicted from it and invalidated. Returns the clients
        that must be sent those invalidations.
        """
        for key in keys:
            if key not in cache.keys:
                caches = self.tracked.get(key, ())
                self.tracked[key] = (*caches, cache)
                self._bytes += 0 if caches else len(key)
                self.items_count += 1
                cache.keys.add(key)
        return self.evict_excess()

    def evict_excess(self) -> Collection[ClientCache]:
        """Stop tracking the oldest keys until the table is within its limits.

        Returns the clients that must be sent invalidations for those keys.
        """
        invalidated: CacheSet = {}
        while (
            len(self.tracked) > self.keys_max > 0
            or self._bytes > KEYS_BYTES_MAX
            or self.memory_bytes > self.memory_bytes_max
        ):
            # Evict in batches, because finding a dict's first key is slow after many deletions at
            # the front.
            count_max = self.keys_max or len(self.tracked)
            excess = len(self.tracked) - count_max
            for old in [*islice(self.tracked, max(excess, 1 + count_max // 1000))]:
                self._invalidate_key(old, NO_CLIENT, invalidated)
        return invalidated

    def untrack(self, cache: ClientCache, keys: Iterable[bytes]) -> None:
        for key in keys:
            if key in cache.keys:
                cache.keys.discard(key)
                self._set_trackers(key, _without(cache, self.tracked[key]))

    def invalidate_keys(self, keys: Iterable[bytes], index: int) -> CacheSet:
        """Queue invalidations for the keys that log entry ``index`` has changed.

        Returns the ``ClientCache`` of each client that has got one.
        """
        invalidated: CacheSet = {}
        for key in keys:
            if key in self.tracked:
                self._invalidate_key(key, index, invalidated)
            for length in self._prefix_lengths:
                if length <= len(key) and (caches := self.prefixes.get(key[:length])):
                    _queue_invalidation(caches, key, index, invalidated)
        return invalidated

    def clear(self) -> None:
        """Untrack all keys."""
        for cache in {cache for caches in self.tracked.values() for cache in caches}:
            cache.keys.clear()
        self.tracked.clear()
        self.items_count = self._bytes = 0

    def take_invalidations(self, cache: ClientCache) -> Mapping[bytes, object] | None:
        """Take a client's pending invalidations. None means a full flush."""
        invalidated, cache.invalidated = cache.invalidated, {}
        if cache.needs_flush:
            cache.needs_flush = False
            return None
        if cache.mode.no_loop:
            self.untrack(cache, invalidated)
        return invalidated

    def _invalidate_key(self, key: bytes, index: int, invalidated: CacheSet) -> None:
        """Queue an invalidation for each client that tracks ``key``.

        Those clients are added to ``invalidated``.
        """
        caches, remaining = self.tracked[key], []
        _queue_invalidation(caches, key, index, invalidated)
        for cache in caches:
            # Normally an invalidation ends the tracking of a key. But with NOLOOP, the invalidation
            # is dropped later if the client made the write itself. That client may cache the value
            # that it wrote, so keep tracking until an invalidation is really sent.
            if cache.mode.no_loop and index != NO_CLIENT:
                remaining.append(cache)
            else:
                cache.keys.discard(key)
        self._set_trackers(key, tuple(remaining))

    def _set_trackers(self, key: bytes, caches: Caches) -> None:
        """Keep ``key`` tracked only for ``caches``, which must all be tracking it already."""
        self.items_count -= len(self.tracked[key]) - len(caches)
        if caches:
            self.tracked[key] = caches
        else:
            del self.tracked[key]
            self._bytes -= len(key)


def _queue_invalidation(caches: Caches, key: bytes, index: int, invalidated: CacheSet) -> None:
    """Queue an invalidation of ``key`` in each of ``caches``, and add each to ``invalidated``.

    ``index`` is the log entry that changed the key.
    """
    span = index, index
    # This loop is inlined, because a method call per cache would take most of the time.
    for cache in caches:
        pending = cache.invalidated
        if (earlier := pending.setdefault(key, span)) is not span:
            pending[key] = min(earlier[0], index), max(earlier[1], index)
        elif len(pending) > PENDING_MAX:
            cache.invalidate_all()
        invalidated[cache] = None


def _without(cache: ClientCache, caches: Caches) -> Caches:
    at = caches.index(cache)
    return caches[:at] + caches[at + 1 :]
