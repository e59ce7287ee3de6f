"""Client-side caching (CLIENT TRACKING): invalidates the keys that clients have read.

This node records the keys that a tracking client reads. It observes the applied log
(``kvstore/state/apply_observers.py``) and sends an invalidation for each change.

Rule 1: a key is tracked before the client reads it.
Rule 2: invalidations are then held until the reply is sent. So a client never keeps a value that
was replaced after the read. If the change came before the read, it needlessly drops a fresh value
and reads it again.

So it does not matter whether a read runs in the store, the log or a script.
``kvstore/feeds/tracking/tracking_table.py`` maps keys to clients.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final, Protocol

from kvstore.data.engine.dirty_rows import Touched
from kvstore.feeds.tracking.invalidation_messages import Listener, drops_of, encode_drops
from kvstore.feeds.tracking.redirects import Redirects, Target
from kvstore.feeds.tracking.tracking_table import NO_CLIENT, Cache, Mode, TrackingTable
from kvstore.protocol.fast_path import PlainSets
from kvstore.protocol.replies import Argv, Reply
from kvstore.protocol.resp import encode_push
from kvstore.state.apply_observers import Follower
from raft.node import RaftNode

KEYS_TOGETHER_MAX: Final = 1000  # keys tracked or untracked per hold of the lock
# Deletions that no client made, although they may be in a client's entry.
_OF_THE_LOG: Final = frozenset((b"EVICT", b"PURGE"))


class Reader(Listener, Protocol):
    """A client that can use CLIENT TRACKING."""

    cache: Cache | None  # None: tracking is off

    def push(self, message: bytes) -> None: ...


class State(Protocol):
    """The part of ``StoreMachine`` that this module needs."""

    def follow(self, follower: Follower) -> None: ...

    def unfollow(self, follower: Follower) -> None: ...


class Tracking:
    """Sends invalidations to this node's tracking clients."""

    def __init__(self, state: State, node: RaftNode, find: Callable[[int], Target | None]) -> None:
        """``find`` looks up a local client by id."""
        self._state = state
        self._find = find
        # Held while the first client starts or the last one stops. Taken before the store lock.
        self._switch = threading.Lock()
        # Guards the fields below and each ``ClientCache``, and is held while sending. Taken after
        # the store lock.
        self.lock = threading.Lock()
        self.table = TrackingTable()
        self._readers: dict[Cache, Reader] = {}
        self._targets: Counter[int] = Counter()  # by target id: how many clients redirect to it
        self._changed: dict[Cache, None] = {}  # clients to notify of the entries being applied
        self._has_ended_all = False  # nothing can have been read since ``invalidate_all``
        # Redirections to and from other nodes.
        self.redirects = Redirects(node, find, self._lose, lock=self.lock)

    def __len__(self) -> int:
        return len(self._readers)

    # ---- The client's own thread ----

    def start(self, reader: Reader, mode: Mode) -> None:
        """Turn tracking on for a client, or change its mode."""
        with self._switch:
            if not self._readers:
                self._state.follow(self)
            with self.lock:
                cache = reader.cache = reader.cache or Cache()
                cache.awaits_reply = True
                self._readers[cache] = reader
                self._set_mode(cache, mode)

    def stop(self, reader: Reader) -> None:
        """Turn tracking off for a client."""
        cache = reader.cache
        if cache is None:
            return
        with self._switch:
            with self.lock:
                reader.cache = None
                del self._readers[cache]
                self._set_mode(cache, Mode())
            if not self._readers:
                self._state.unfollow(self)
        self._forget_all(cache)

    def _forget_all(self, cache: Cache) -> None:
        keys = [*cache.keys]
        for start in range(0, len(keys), KEYS_TOGETHER_MAX):
            with self.lock:
                self.table.forget(cache, keys[start : start + KEYS_TOGETHER_MAX])

    def _set_mode(self, cache: Cache, mode: Mode) -> None:
        self._targets[cache.mode.redirect] -= 1
        self._targets[mode.redirect] += 1
        self._targets = +self._targets  # drop zero counts
        self.table.set_mode(cache, mode)
        cache.has_lost_target = False

    def begin_reply(self, cache: Cache, keys: Iterable[bytes] = ()) -> None:
        """Track the keys about to be read, and hold the client's invalidations until ``end_reply``."""
        with self.lock:
            cache.awaits_reply, self._has_ended_all = True, False
        left = iter(() if cache.mode.broadcasts else keys)
        while part := [*islice(left, KEYS_TOGETHER_MAX)]:
            with self.lock:
                self._tell(self.table.note(cache, part))

    def end_cache(self, cache: Cache) -> None:
        """Make the client flush its whole cache after its reply."""
        with self.lock:
            cache.end_all()

    def own_entries(self, cache: Cache, entries: range) -> None:
        """For NOLOOP, drop the invalidations caused by these entries, which hold only the client's
        writes.
        """
        if cache.mode.no_loop:
            with self.lock:
                cache.spare(entries)

    def take_messages(self, cache: Cache) -> bytes:
        """Return the invalidations to send with the reply, so that they precede the client's next
        request.
        """
        if cache.mode.redirect or not cache.has_ended:
            return b""
        with self.lock:
            return self._messages(cache, self._readers[cache])

    def end_reply(self, cache: Cache) -> None:
        """Stop holding invalidations, now that all replies are sent."""
        cache.awaits_reply = False
        if cache.has_ended:  # otherwise the next invalidation is sent by whoever causes it
            with self.lock:
                self._tell([cache])

    # ---- Any thread ----

    def limit_keys(self, keys_max: int) -> None:
        """Limit the number of tracked keys; 0 means no limit. Must be quick, as the log waits for it.

        If many keys are over the limit, all caches are flushed: evicting them one by one takes
        seconds.
        """
        with self.lock:
            self.table.keys_max = keys_max
            if keys_max and len(self.table.noted) > keys_max + KEYS_TOGETHER_MAX:
                self._end_all()
                self._tell(self._readers)
            else:
                self._tell(self.table.make_room())

    def is_target(self, client: Target) -> bool:
        """Whether the client is a redirect target."""
        return client.id in self._targets or self.redirects.has_target(client.id)

    def tell_target(self, target: Target) -> None:
        """Send any waiting invalidations to a target that can now receive pushes."""
        if self.is_target(target):
            with self.lock:
                self._tell(c for c in self._readers if c.mode.redirect == target.id)
                self.redirects.tell_what_waits(target)

    def target_left(self, target: Target) -> None:
        """Handle a target's disconnect. Its last invalidations may not have arrived."""
        self.redirects.target_left(target.id)
        self._lose(target.id)

    def _lose(self, target_id: int) -> None:
        """Invalidate the caches of all clients that redirect to a lost target."""
        if target_id in self._targets:
            with self.lock:
                caches = [c for c in self._readers if c.mode.redirect == target_id]
            for cache in caches:
                self._forget_all(cache)  # notify once, not again at the next change
            with self.lock:
                for cache in caches:
                    cache.end_all()
                self._tell(caches)

    def end_all(self) -> None:
        """Flush all clients' caches, because this node may have missed changes."""
        with self.lock:
            if not self._has_ended_all:
                self._has_ended_all = True
                self._end_all()
                self._tell(self._readers)

    # ---- The apply thread: see ``ApplyObserver`` ----

    def on_sets(self, index: int, sets: PlainSets, revision: int) -> None:
        with self.lock:
            self._changed.update(dict.fromkeys(self.table.change(sets.keys, index)))

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: Touched
    ) -> None:
        with self.lock:
            if touched.emptied:
                self._end_all()
                self._changed.update(dict.fromkeys(self._readers))
                return
            entry = NO_CLIENT if argv[0] in _OF_THE_LOG else index
            changed = self.table.change((key for _, key in touched.keys), entry)
            self._changed.update(dict.fromkeys(changed))

    def on_transaction(self, *, begins: bool) -> None:
        """Nothing to do: keys are invalidated individually."""

    def on_other_state(self) -> None:
        with self.lock:
            self._end_all()
            self._tell(self._readers)

    def applied(self, index: int) -> None:
        self._has_ended_all = False
        if self._changed:
            with self.lock:
                self._tell(self._changed)
                self._changed.clear()

    # ---- Caller holds lock ----

    def _end_all(self) -> None:
        self.table.clear()
        for cache in self._readers:
            cache.end_all()

    def _tell(self, caches: Iterable[Cache]) -> None:
        """Send these clients' pending invalidations, except to those that await a reply."""
        for cache in caches:
            reader = self._readers.get(cache)
            if reader is None or cache.awaits_reply or not cache.has_ended:
                continue
            target_id = cache.mode.redirect
            if not target_id:
                self._push(cache, reader)
            elif (target := self._find(target_id)) is not None:
                if target.takes_pushes:
                    self._push(cache, target)
            elif self.redirects.has_away(target_id):
                self.redirects.tell(target_id, drops_of(cache, self.table.take_ended(cache)))
            else:
                self._lose_target(cache, reader)

    def _push(self, cache: Cache, listener: Reader | Target) -> None:
        if messages := self._messages(cache, listener):
            listener.push(messages)

    def _lose_target(self, cache: Cache, reader: Reader) -> None:
        """Discard a client's invalidations, and tell it that its redirect target is gone."""
        self.table.take_ended(cache)
        cache.has_lost_target = True
        if reader.protocol == 3:
            reader.push(encode_push([b"tracking-redir-broken", cache.mode.redirect], 3))

    def _messages(self, cache: Cache, listener: Listener) -> bytes:
        """Take a cache's pending invalidations, encoded for ``listener``."""
        if not cache.has_ended:
            return b""
        drops = drops_of(cache, self.table.take_ended(cache))
        return encode_drops(drops, listener, for_others=bool(cache.mode.redirect))
