"""The tracking table: maps each key to the clients that may have cached it.

A client is tracked for the keys that it reads. It gets one invalidation at a key's next change, and
must then read the key again. In broadcast mode it gets one for every change under its prefixes. As
in Redis, keys of the same name in different databases count as one.

No I/O. ``kvstore/feeds/tracking/tracker.py`` sends the invalidations.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Final, NamedTuple

KEYS_MAX: Final = 1_000_000  # Redis' default
KEYS_BYTES_MAX: Final = 64 << 20  # of key names: clients may read long ones that do not exist
# The most pending invalidations per client. Beyond that, its whole cache is flushed.
ENDED_MAX: Final = 10_000
# Stands in for the log index of a change that no client wrote.
NO_CLIENT: Final = 0


class Mode(NamedTuple):
    """The options of CLIENT TRACKING ON."""

    redirect: int = 0  # the redirect target's client id, or 0
    broadcasts: bool = False
    prefixes: tuple[bytes, ...] = ()  # sorted
    opts_in: bool = False
    opts_out: bool = False
    no_loop: bool = False


class Cache:
    """The server's view of one client's cache."""

    def __init__(self) -> None:
        self.mode = Mode()
        self.keys: set[bytes] = set()  # the tracked keys
        # Pending invalidations, each with the first and last log index that changed the key.
        self.ended: dict[bytes, tuple[int, int]] = {}
        self.has_all_ended = False  # everything is invalid
        self.awaits_reply = False  # invalidations are held until the reply is sent
        self.has_lost_target = False  # its redirect target is gone
        self.is_choosing = False  # CLIENT CACHING applies to its next command

    @property
    def has_ended(self) -> bool:
        return self.has_all_ended or bool(self.ended)

    def end(self, key: bytes, index: int) -> None:
        """Queue an invalidation for a key that entry ``index`` changed."""
        first, last = self.ended.get(key, (index, index))
        self.ended[key] = min(first, index), max(last, index)
        if len(self.ended) > ENDED_MAX:
            self.end_all()

    def end_all(self) -> None:
        self.has_all_ended = True
        self.ended.clear()

    def spare(self, entries: range) -> None:
        """For NOLOOP, drop the invalidations caused only by these entries, which the client wrote."""
        own = [key for key, ends in self.ended.items() if all(end in entries for end in ends)]
        for key in own:
            del self.ended[key]


Caches = tuple[Cache, ...]


class TrackingTable:
    """Maps keys and prefixes to the caches of this node's clients."""

    def __init__(self) -> None:
        self.keys_max = KEYS_MAX  # 0: there is no limit
        self.noted: dict[bytes, Caches] = {}  # by key, oldest first
        self.items_count = 0  # (key, client) pairs
        self.prefixes: dict[bytes, Caches] = {}  # for broadcast mode
        self._bytes = 0  # of the keys

    def set_mode(self, cache: Cache, mode: Mode) -> None:
        """Change a client's mode and prefixes. Its tracked keys stay."""
        for prefix in cache.mode.prefixes:
            caches = _without(cache, self.prefixes.pop(prefix))
            if caches:
                self.prefixes[prefix] = caches
        cache.mode = mode
        for prefix in mode.prefixes:
            self.prefixes[prefix] = (*self.prefixes.get(prefix, ()), cache)

    def note(self, cache: Cache, keys: Iterable[bytes]) -> Sequence[Cache]:
        """Track keys that a client is about to read. Returns the caches invalidated by eviction."""
        for key in keys:
            if key not in cache.keys:
                caches = self.noted.get(key, ())
                self.noted[key] = (*caches, cache)
                self._bytes += 0 if caches else len(key)
                self.items_count += 1
                cache.keys.add(key)
        return self.make_room()

    def make_room(self) -> Sequence[Cache]:
        """Evict the oldest keys while over the limit. Returns the caches invalidated by that."""
        ended: list[Cache] = []
        while len(self.noted) > self.keys_max > 0 or self._bytes > KEYS_BYTES_MAX:
            # Evict in batches: finding a dict's first key is slow after many deletions at the
            # front.
            excess = len(self.noted) - (self.keys_max or len(self.noted))
            for old in [*islice(self.noted, max(excess, 1 + self.keys_max // 1000))]:
                ended += self._end(old, NO_CLIENT)
        return ended

    def forget(self, cache: Cache, keys: Iterable[bytes]) -> None:
        for key in keys:
            if key in cache.keys:
                cache.keys.discard(key)
                self._keep(key, _without(cache, self.noted[key]))

    def change(self, keys: Iterable[bytes], index: int) -> Sequence[Cache]:
        """Invalidate the keys that entry ``index`` changed. Returns the affected caches, with duplicates."""
        ended: list[Cache] = []
        for key in keys:
            if key in self.noted:
                ended += self._end(key, index)
            for prefix, caches in self.prefixes.items():
                if key.startswith(prefix):
                    for cache in caches:
                        cache.end(key, index)
                    ended += caches
        return ended

    def clear(self) -> None:
        """Untrack all keys."""
        for cache in {cache for caches in self.noted.values() for cache in caches}:
            cache.keys.clear()
        self.noted.clear()
        self.items_count = self._bytes = 0

    def take_ended(self, cache: Cache) -> Mapping[bytes, object] | None:
        """Take a client's pending invalidations. None means a full flush."""
        ended, cache.ended = cache.ended, {}
        if cache.has_all_ended:
            cache.has_all_ended = False
            return None
        if cache.mode.no_loop:
            self.forget(cache, ended)
        return ended

    def _end(self, key: bytes, index: int) -> Caches:
        """Invalidate a key in all caches that track it, and return them."""
        caches = self.noted[key]
        # A NOLOOP client may have written the key itself and cached the value, so it stays tracked.
        self._keep(key, tuple(c for c in caches if c.mode.no_loop) if index != NO_CLIENT else ())
        for cache in caches:
            cache.end(key, index)
            if index == NO_CLIENT or not cache.mode.no_loop:
                cache.keys.discard(key)
        return caches

    def _keep(self, key: bytes, caches: Caches) -> None:
        """Reduce the caches that track a key to these."""
        self.items_count -= len(self.noted[key]) - len(caches)
        if caches:
            self.noted[key] = caches
        else:
            del self.noted[key]
            self._bytes -= len(key)


def _without(cache: Cache, caches: Caches) -> Caches:
    return tuple(each for each in caches if each is not cache)
