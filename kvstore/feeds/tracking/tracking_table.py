"""Which clients have to hear that a key has changed: those that may have it in their caches.

A client is *noted* for the keys that it reads. It hears of the next change of such a key, and then has
to read it again. In broadcast mode it hears of every change of a key that begins with its prefix.
Databases do not matter, as in Redis: keys of the same name count as one.

Pure. ``kvstore/feeds/tracking/tracker.py`` tells the clients.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Final, NamedTuple

KEYS_MAX: Final = 1_000_000  # as by default in Redis
KEYS_BYTES_MAX: Final = 64 << 20  # of their names: clients may ask for long ones that do not exist
# Of what a client has to drop and can't be told yet. If it is more, it drops everything.
ENDED_MAX: Final = 10_000
# Stands for the log entry if something has changed that no client has written.
NO_CLIENT: Final = 0


class Mode(NamedTuple):
    """What a client has said with CLIENT TRACKING ON."""

    redirect: int = 0  # the id of the client that is told instead; 0: there is none
    broadcasts: bool = False
    prefixes: tuple[bytes, ...] = ()  # in order
    opts_in: bool = False
    opts_out: bool = False
    no_loop: bool = False


class Cache:
    """What this node knows of the cache of one client."""

    def __init__(self) -> None:
        self.mode = Mode()
        self.keys: set[bytes] = set()  # for which it is noted
        # What it has to drop, each with the first and the last log entry that has changed it,
        self.ended: dict[bytes, tuple[int, int]] = {}
        self.has_all_ended = False  # or everything.
        self.awaits_reply = False  # until it is sent, the client is told nothing
        self.has_lost_target = False  # nobody is told what it has to drop
        self.is_choosing = False  # it has said CLIENT CACHING about its next request

    @property
    def has_ended(self) -> bool:
        """Whether it has to drop anything."""
        return self.has_all_ended or bool(self.ended)

    def end(self, key: bytes, index: int) -> None:
        """Entry ``index`` has changed this key."""
        first, last = self.ended.get(key, (index, index))
        self.ended[key] = min(first, index), max(last, index)
        if len(self.ended) > ENDED_MAX:
            self.end_all()

    def end_all(self) -> None:
        """It has to drop everything."""
        self.has_all_ended = True
        self.ended.clear()

    def spare(self, entries: range) -> None:
        """The client has written all of these entries itself, and wants to hear of others' alone."""
        own = [key for key, ends in self.ended.items() if all(end in entries for end in ends)]
        for key in own:
            del self.ended[key]


Caches = tuple[Cache, ...]


class TrackingTable:
    """The caches of all clients of this node, by what is in them."""

    def __init__(self) -> None:
        self.keys_max = KEYS_MAX  # 0: there is no limit
        self.noted: dict[bytes, Caches] = {}  # by key, the one that was noted first first
        self.items_count = 0  # pairs of a key and a client that is noted for it
        self.prefixes: dict[bytes, Caches] = {}  # of those in broadcast mode
        self._bytes = 0  # of the keys

    def set_mode(self, cache: Cache, mode: Mode) -> None:
        """From now on it hears of changes as this mode says. What it is noted for stays."""
        for prefix in cache.mode.prefixes:
            caches = _without(cache, self.prefixes.pop(prefix))
            if caches:
                self.prefixes[prefix] = caches
        cache.mode = mode
        for prefix in mode.prefixes:
            self.prefixes[prefix] = (*self.prefixes.get(prefix, ()), cache)

    def note(self, cache: Cache, keys: Iterable[bytes]) -> Sequence[Cache]:
        """It is about to get these keys. Returns who has to hear that others had to make room."""
        for key in keys:
            if key not in cache.keys:
                caches = self.noted.get(key, ())
                self.noted[key] = (*caches, cache)
                self._bytes += 0 if caches else len(key)
                self.items_count += 1
                cache.keys.add(key)
        return self.make_room()

    def make_room(self) -> Sequence[Cache]:
        """Forget the oldest keys if there are too many. Returns who has to hear of that."""
        ended: list[Cache] = []
        while len(self.noted) > self.keys_max > 0 or self._bytes > KEYS_BYTES_MAX:
            # Several at a time: to find the first key of a dict takes long if many before it are gone.
            excess = len(self.noted) - (self.keys_max or len(self.noted))
            for old in [*islice(self.noted, max(excess, 1 + self.keys_max // 1000))]:
                ended += self._end(old, NO_CLIENT)
        return ended

    def forget(self, cache: Cache, keys: Iterable[bytes]) -> None:
        """It is noted for these no longer."""
        for key in keys:
            if key in cache.keys:
                cache.keys.discard(key)
                self._keep(key, _without(cache, self.noted[key]))

    def change(self, keys: Iterable[bytes], index: int) -> Sequence[Cache]:
        """Entry ``index`` has changed these keys. Returns who has to hear of it, some maybe twice."""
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
        """Nobody is noted for anything."""
        for cache in {cache for caches in self.noted.values() for cache in caches}:
            cache.keys.clear()
        self.noted.clear()
        self.items_count = self._bytes = 0

    def take_ended(self, cache: Cache) -> Mapping[bytes, object] | None:
        """What a client has to drop now; None: everything."""
        ended, cache.ended = cache.ended, {}
        if cache.has_all_ended:
            cache.has_all_ended = False
            return None
        if cache.mode.no_loop:
            self.forget(cache, ended)
        return ended

    def _end(self, key: bytes, index: int) -> Caches:
        """Who was noted for a key. All have to drop it."""
        caches = self.noted[key]
        # Who may have written this itself stays noted, for it may keep what it has written.
        self._keep(key, tuple(c for c in caches if c.mode.no_loop) if index != NO_CLIENT else ())
        for cache in caches:
            cache.end(key, index)
            if index == NO_CLIENT or not cache.mode.no_loop:
                cache.keys.discard(key)
        return caches

    def _keep(self, key: bytes, caches: Caches) -> None:
        """Of those who are noted for a key, only these are left."""
        self.items_count -= len(self.noted[key]) - len(caches)
        if caches:
            self.noted[key] = caches
        else:
            del self.noted[key]
            self._bytes -= len(key)


def _without(cache: Cache, caches: Caches) -> Caches:
    return tuple(each for each in caches if each is not cache)
