"""Client-side caching (CLIENT TRACKING): invalidates the keys that clients have read.

This node records the keys that a tracking client reads. It observes the applied log
(``kvstore/store/state/local/apply_observers.py``) and sends an invalidation for each change.

Rule 1: a key is tracked before the client reads it.
Rule 2: the client's invalidations are then held until the reply is sent. So a client never keeps a
value that was replaced after the read. If the change came before the read, the client needlessly
drops a fresh value and reads it again.

With these rules, it does not matter whether a read runs directly on the store, through the log, or
in a script. ``kvstore/node/feeds/tracking/tracking_table.py`` maps keys to clients.
"""

import threading
from collections.abc import Callable, Iterable
from itertools import batched
from typing import Final, Protocol

from kvstore.node.feeds.tracking.invalidation_messages import (
    InvalidationReceiver,
    encode_invalidations,
    group_invalidations,
)
from kvstore.node.feeds.tracking.redirects import Redirects, RedirectTarget
from kvstore.node.feeds.tracking.tracking_table import (
    NO_CLIENT,
    CacheSet,
    ClientCache,
    TrackingMode,
    TrackingTable,
)
from kvstore.protocol.fast_path import FastPathSets
from kvstore.protocol.replies import Argv, Reply
from kvstore.protocol.resp import encode_push
from kvstore.store.commands import registry
from kvstore.store.data.engine.dirty_rows import ModifiedKeys
from kvstore.store.state.local.apply_observers import AppliedChanges, ApplyObserver
from raft.node import RaftNode

# Track or untrack at most this many keys at a time, and release the lock in between.
KEYS_PER_LOCK_MAX: Final = 1000
# The internal commands for eviction and expiry, and the reads, which delete the expired keys that
# they meet. They can share a log entry with a client's own writes. Even a NOLOOP client must be told
# of the keys that they delete.
_SYSTEM_DELETIONS: Final = frozenset(
    (b"EVICT", b"PURGE", *(each.name.encode() for each in registry.TABLE if "read" in each.flags))
)


class TrackingClient(InvalidationReceiver, Protocol):
    """A client that can use CLIENT TRACKING."""

    cache: ClientCache | None  # None: tracking is off

    def push(self, message: bytes) -> None: ...


class ObservableStore(Protocol):
    """The part of ``StoreMachine`` that this module needs."""

    def add_observer(self, observer: ApplyObserver) -> None: ...

    def remove_observer(self, observer: ApplyObserver) -> None: ...


class Tracker(ApplyObserver):
    """Sends invalidations to this node's tracking clients."""

    def __init__(
        self, state: ObservableStore, node: RaftNode, find: Callable[[int], RedirectTarget | None]
    ) -> None:
        """``find`` looks up a local client by id."""
        self._state = state
        self._find = find
        # Held while the first client turns tracking on, or the last one turns it off. Taken before
        # the store lock.
        self._start_stop_lock = threading.Lock()
        # Guards the fields below and each ``ClientCache``, and is held while sending. Taken after
        # the store lock.
        self.lock = threading.Lock()
        self.table = TrackingTable()
        self._clients: dict[ClientCache, TrackingClient] = {}
        self._targets: dict[int, CacheSet] = {}  # by target id: the clients that redirect to it
        # While log entries are applied, this collects the clients that have new invalidations.
        # ``on_applied`` sends the invalidations afterwards.
        self._changed: CacheSet = {}
        # True while all clients' caches are known to be empty: they were flushed, and nothing was
        # read or applied since. A node without a primary calls ``invalidate_all`` periodically, and
        # this flag keeps it from repeating the flush.
        self._is_all_invalidated = False
        # Handles CLIENT TRACKING REDIRECT when the two clients are on different nodes.
        self.redirects = Redirects(node, find, self._on_target_lost, lock=self.lock)

    def __len__(self) -> int:
        return len(self._clients)

    # ---- The client's own thread ----

    def start(self, client: TrackingClient, mode: TrackingMode) -> None:
        """Turn tracking on for a client, or change its mode."""
        with self._start_stop_lock:
            if not self._clients:
                self._state.add_observer(self)
            with self.lock:
                cache = client.cache = client.cache or ClientCache()
                cache.awaits_reply = True
                self._clients[cache] = client
                self._set_mode(cache, mode)

    def stop(self, client: TrackingClient) -> None:
        """Turn tracking off for a client."""
        cache = client.cache
        if cache is None:
            return
        with self._start_stop_lock:
            with self.lock:
                client.cache = None
                del self._clients[cache]
                self._set_mode(cache, TrackingMode())
            if not self._clients:
                self._state.remove_observer(self)
        self._untrack_all(cache)

    def _untrack_all(self, cache: ClientCache) -> None:
        keys = [*cache.keys]
        for start in range(0, len(keys), KEYS_PER_LOCK_MAX):
            with self.lock:
                self.table.untrack(cache, keys[start : start + KEYS_PER_LOCK_MAX])

    def _set_mode(self, cache: ClientCache, mode: TrackingMode) -> None:
        # ``is_target`` reads ``_targets`` without the lock. So if the REDIRECT target stays the
        # same, it must not be missing from the dict even briefly. Add the new target first, and
        # remove the old one only if it differs.
        if mode.redirect:
            self._targets.setdefault(mode.redirect, {})[cache] = None
        if (old := cache.mode.redirect) and old != mode.redirect:
            del self._targets[old][cache]
            if not self._targets[old]:
                del self._targets[old]
        self.table.set_mode(cache, mode)
        cache.has_lost_target = False

    def begin_reply(self, cache: ClientCache, keys: Iterable[bytes] = ()) -> None:
        """Track the keys that a client is about to read, and start holding its invalidations.

        They are held until ``stop_holding_invalidations``, so that none overtakes the reply.
        """
        with self.lock:
            cache.awaits_reply, self._is_all_invalidated = True, False
        for chunk in batched(() if cache.mode.broadcasts else keys, KEYS_PER_LOCK_MAX):
            with self.lock:
                self._send_invalidations(self.table.track(cache, chunk))

    def invalidate_cache(self, cache: ClientCache) -> None:
        """Make the client flush its whole cache after its reply."""
        with self.lock:
            cache.invalidate_all()

    def skip_own_writes(self, cache: ClientCache, entries: range) -> None:
        """For NOLOOP, drop the unsent invalidations that the client's own writes have caused.

        ``entries`` is a range of log indexes, which must contain only this client's writes.
        """
        if cache.mode.no_loop:
            with self.lock:
                cache.skip_own_writes(entries)

    def take_messages(self, cache: ClientCache) -> bytes:
        """Return the client's pending invalidations, encoded, to be sent along with its reply.

        The client then has them before it sends its next request.
        """
        if cache.mode.redirect or not cache.has_invalidations:
            return b""
        with self.lock:
            return self._encode_pending(cache, self._clients[cache])

    def stop_holding_invalidations(self, cache: ClientCache) -> None:
        """Resume sending invalidations to a client. Call this once its replies are sent.

        If an invalidation overtook the reply to a read, the client would cache a stale value.
        """
        cache.awaits_reply = False
        # Send the invalidations that piled up while the replies were being sent. From now on, a
        # write's invalidations are sent as soon as the write is applied.
        if cache.has_invalidations:
            with self.lock:
                self._send_invalidations([cache])

    # ---- Any thread ----

    def limit_keys(self, keys_max: int) -> None:
        """Limit the number of tracked keys; 0 means no limit.

        This runs while the log is applied, so it must be quick. Invalidating many excess keys one
        by one would take seconds. So in that case, every client is told to flush its whole cache
        instead.
        """
        with self.lock:
            self.table.keys_max = keys_max
            if keys_max and len(self.table.tracked) > keys_max + KEYS_PER_LOCK_MAX:
                self._invalidate_all_locked()
                self._send_invalidations(self._clients)
            else:
                self._send_invalidations(self.table.evict_excess())

    def is_target(self, client: RedirectTarget) -> bool:
        """Whether any client has named this one in CLIENT TRACKING REDIRECT."""
        return client.id in self._targets or self.redirects.has_target(client.id)

    def send_pending_to_target(self, target: RedirectTarget) -> None:
        """Send a REDIRECT target its queued invalidations, now that it can receive pushes."""
        if self.is_target(target):
            with self.lock:
                self._send_invalidations(self._targets.get(target.id, ()))
                self.redirects.send_missed_flush(target)

    def on_target_closed(self, target: RedirectTarget) -> None:
        """Handle the disconnect of a client that may be the REDIRECT target of others.

        Its last invalidations may not have arrived, so the caches of those clients are invalidated.
        """
        self.redirects.on_target_closed(target.id)
        self._on_target_lost(target.id)

    def _on_target_lost(self, target_id: int) -> None:
        """Flush the cache of each client whose REDIRECT target ``target_id`` is unreachable."""
        if target_id in self._targets:
            with self.lock:
                caches = [*self._targets.get(target_id, ())]
            for cache in caches:
                # The client's whole cache is flushed below, so it needs no further invalidations
                # for single keys.
                self._untrack_all(cache)
            with self.lock:
                for cache in caches:
                    cache.invalidate_all()
                self._send_invalidations(caches)

    def invalidate_all(self) -> None:
        """Flush all clients' caches, because this node may have missed changes."""
        with self.lock:
            if not self._is_all_invalidated:
                self._is_all_invalidated = True
                self._invalidate_all_locked()
                self._send_invalidations(self._clients)

    # ---- The apply thread: see ``ApplyObserver`` ----

    def observes_writes(self) -> bool:
        # Always True, because the tracker is registered as an observer only while some client has
        # tracking on.
        return True

    def on_sets(self, index: int, sets: FastPathSets, revision: int) -> None:
        with self.lock:
            self._changed.update(self.table.invalidate_keys(sets.keys, index))

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: ModifiedKeys
    ) -> None:
        with self.lock:
            if touched.emptied:
                self._invalidate_all_locked()
                self._changed.update(dict.fromkeys(self._clients))
                return
            entry = NO_CLIENT if argv[0].upper() in _SYSTEM_DELETIONS else index
            changed = self.table.invalidate_keys((key for _, key in touched.keys), entry)
            self._changed.update(changed)

    def on_state_replaced(self) -> None:
        with self.lock:
            self._invalidate_all_locked()
            self._send_invalidations(self._clients)

    def on_applied(self, changes: AppliedChanges) -> None:
        self._is_all_invalidated = False
        if self._changed:
            with self.lock:
                self._send_invalidations(self._changed)
                self._changed.clear()

    # ---- Caller holds lock ----

    def _invalidate_all_locked(self) -> None:
        self.table.clear()
        for cache in self._clients:
            cache.invalidate_all()

    def _send_invalidations(self, caches: Iterable[ClientCache]) -> None:
        """Send these clients their pending invalidations.

        A client that awaits a reply is skipped. If an invalidation overtook the reply to a read,
        the client would cache a stale value.
        """
        for cache in caches:
            client = self._clients.get(cache)
            if client is None or cache.awaits_reply or not cache.has_invalidations:
                continue
            target_id = cache.mode.redirect
            if not target_id:
                self._push(cache, client)
            elif (target := self._find(target_id)) is not None:
                if target.receives_pushes:
                    self._push(cache, target)
            elif self.redirects.has_remote_target(target_id):
                self.redirects.send_invalidations(
                    target_id, group_invalidations(cache, self.table.take_invalidations(cache))
                )
            else:
                self._report_broken_redirect(cache, client)

    def _push(self, cache: ClientCache, listener: TrackingClient | RedirectTarget) -> None:
        if messages := self._encode_pending(cache, listener):
            listener.push(messages)

    def _report_broken_redirect(self, cache: ClientCache, client: TrackingClient) -> None:
        """Discard a client's invalidations, and tell it that its redirect target is gone."""
        self.table.take_invalidations(cache)
        cache.has_lost_target = True
        if client.protocol == 3:
            client.push(encode_push([b"tracking-redir-broken", cache.mode.redirect], 3))

    def _encode_pending(self, cache: ClientCache, listener: InvalidationReceiver) -> bytes:
        """Take the pending invalidations out of ``cache``, and encode them for ``listener``.

        ``listener`` is the cache's own client, or its REDIRECT target.
        """
        if not cache.has_invalidations:
            return b""
        invalidations = group_invalidations(cache, self.table.take_invalidations(cache))
        return encode_invalidations(
            invalidations, listener, is_redirected=bool(cache.mode.redirect)
        )
