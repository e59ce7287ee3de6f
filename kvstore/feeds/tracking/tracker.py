"""Client-side caching (CLIENT TRACKING): clients hear when what they have read changes.

A client keeps what it reads, and this node notes the keys. It follows the state, as
``kvstore/state/apply_observers.py`` says, and tells the client of each change that it applies.

Rule 1: a client is noted for a key before it reads it.
Rule 2: from then on it is told nothing until the reply is sent. So it never keeps a value that was
replaced after the read. If that happened before the read, it drops a new value, and reads it again.

So it does not matter where a read takes place: in the store, in the log, or in a script.
``kvstore/feeds/tracking/tracking_table.py`` knows who is noted for what.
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

KEYS_TOGETHER_MAX: Final = 1000  # that are noted or forgotten under one hold of the lock
# By these the log deletes keys for itself, though a client may have brought the entry.
_OF_THE_LOG: Final = frozenset((b"EVICT", b"PURGE"))


class Reader(Listener, Protocol):
    """A client that can keep what it reads."""

    cache: Cache | None  # None: it keeps nothing

    def push(self, message: bytes) -> None: ...


class State(Protocol):
    """The part of a ``StoreMachine`` that is needed here."""

    def follow(self, follower: Follower) -> None: ...

    def unfollow(self, follower: Follower) -> None: ...


class Tracking:
    """All clients of this node that keep what they read."""

    def __init__(self, state: State, node: RaftNode, find: Callable[[int], Target | None]) -> None:
        """``find`` gives the client with this id, if it is at this node."""
        self._state = state
        self._find = find
        # Held while the first client comes or the last one leaves. Taken before the store lock.
        self._switch = threading.Lock()
        # Guards all below with the clients' ``Cache``, and is held while they are told something. Taken
        # after the store lock.
        self.lock = threading.Lock()
        self.table = TrackingTable()
        self._readers: dict[Cache, Reader] = {}
        self._targets: Counter[int] = Counter()  # who is told for others: how many, by id
        self._changed: dict[Cache, None] = {}  # who has to hear of what is being applied
        self._has_ended_all = False  # nobody can have got anything since ``end_all``
        # Clients of other nodes that are told for those of this one, and the other way round.
        self.redirects = Redirects(node, find, self._lose, lock=self.lock)

    def __len__(self) -> int:
        return len(self._readers)

    # ---- The client's own thread ----

    def start(self, reader: Reader, mode: Mode) -> None:
        """From now on it keeps what it reads."""
        with self._switch:
            if not self._readers:
                self._state.follow(self)
            with self.lock:
                cache = reader.cache = reader.cache or Cache()
                cache.awaits_reply = True
                self._readers[cache] = reader
                self._set_mode(cache, mode)

    def stop(self, reader: Reader) -> None:
        """It keeps nothing any more."""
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
        """It is noted for nothing any more."""
        keys = [*cache.keys]
        for start in range(0, len(keys), KEYS_TOGETHER_MAX):
            with self.lock:
                self.table.forget(cache, keys[start : start + KEYS_TOGETHER_MAX])

    def _set_mode(self, cache: Cache, mode: Mode) -> None:
        self._targets[cache.mode.redirect] -= 1
        self._targets[mode.redirect] += 1
        self._targets = +self._targets  # without those that are told nothing any more
        self.table.set_mode(cache, mode)
        cache.has_lost_target = False

    def begin_reply(self, cache: Cache, keys: Iterable[bytes] = ()) -> None:
        """The client is about to read these keys, or to write: it is told nothing until ``end_reply``."""
        with self.lock:
            cache.awaits_reply, self._has_ended_all = True, False
        left = iter(() if cache.mode.broadcasts else keys)
        while part := [*islice(left, KEYS_TOGETHER_MAX)]:
            with self.lock:
                self._tell(self.table.note(cache, part))

    def end_cache(self, cache: Cache) -> None:
        """Let the client drop everything after its reply."""
        with self.lock:
            cache.end_all()

    def own_entries(self, cache: Cache, entries: range) -> None:
        """These entries of the log have nothing but what the client has written."""
        if cache.mode.no_loop:
            with self.lock:
                cache.spare(entries)

    def take_messages(self, cache: Cache) -> bytes:
        """What the client is told together with its reply: so it knows before it asks again."""
        if cache.mode.redirect or not cache.has_ended:
            return b""
        with self.lock:
            return self._messages(cache, self._readers[cache])

    def end_reply(self, cache: Cache) -> None:
        """All replies are sent."""
        cache.awaits_reply = False
        if cache.has_ended:  # else whoever ends something from now on tells it
            with self.lock:
                self._tell([cache])

    # ---- Any thread ----

    def limit_keys(self, keys_max: int) -> None:
        """Keep no more keys than this; 0: any number. It takes no long time: the log waits for it.

        If many have to go, all do, and clients drop everything. One by one that takes seconds.
        """
        with self.lock:
            self.table.keys_max = keys_max
            if keys_max and len(self.table.noted) > keys_max + KEYS_TOGETHER_MAX:
                self._end_all()
                self._tell(self._readers)
            else:
                self._tell(self.table.make_room())

    def is_target(self, client: Target) -> bool:
        """Whether this client is told what another one has to drop."""
        return client.id in self._targets or self.redirects.has_target(client.id)

    def tell_target(self, target: Target) -> None:
        """This client can be told something now, and there may be something already."""
        if self.is_target(target):
            with self.lock:
                self._tell(c for c in self._readers if c.mode.redirect == target.id)
                self.redirects.tell_what_waits(target)

    def target_left(self, target: Target) -> None:
        """Its connection has ended. What it was told last for others may not have arrived."""
        self.redirects.target_left(target.id)
        self._lose(target.id)

    def _lose(self, target_id: int) -> None:
        """Nobody hears any more what was told this client."""
        if target_id in self._targets:
            with self.lock:
                caches = [c for c in self._readers if c.mode.redirect == target_id]
            for cache in caches:
                self._forget_all(cache)  # it is told once, and not again with the next change
            with self.lock:
                for cache in caches:
                    cache.end_all()
                self._tell(caches)

    def end_all(self) -> None:
        """This node may have missed changes: let all clients drop what they have."""
        with self.lock:
            if not self._has_ended_all:
                self._has_ended_all = True
                self._end_all()
                self._tell(self._readers)

    # ---- The thread that applies: see ``Follower`` ----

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
        """A client is told of each key by itself."""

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
        """Tell these clients what they have to drop, but for those that wait for a reply."""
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
        """Whoever was told instead of this client is gone."""
        self.table.take_ended(cache)
        cache.has_lost_target = True
        if reader.protocol == 3:
            reader.push(encode_push([b"tracking-redir-broken", cache.mode.redirect], 3))

    def _messages(self, cache: Cache, listener: Listener) -> bytes:
        """What a client has to drop, as this one is told it."""
        if not cache.has_ended:
            return b""
        drops = drops_of(cache, self.table.take_ended(cache))
        return encode_drops(drops, listener, for_others=bool(cache.mode.redirect))
