"""CLIENT TRACKING REDIRECT to a client on another node, the *target*.

Invalidations travel as app messages, which can be lost, and a lost one would leave a cache stale
forever. So both nodes send heartbeats that list their redirections and message counts.

Rule 1: a redirection ends if a message is missing, or if the other node is gone, silent, or does
not know it.
Rule 2: the target's node then disconnects the target. Clients that rely on it flush their caches,
as after any loss of that connection.
Rule 3: the tracking clients' node tells them that the redirect is broken.
"""

from __future__ import annotations

import logging
import secrets
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import chain
from typing import Final, Protocol

from kvstore.feeds.tracking.invalidation_messages import Drops, Listener, encode_drops
from kvstore.state.entry_payload import decode_words, encode_payload, encode_words
from kvstore.version import ALL_NODES_LEVEL
from raft.core.membership import MemberId
from raft.node import RaftNode

log = logging.getLogger(__name__)

LOOK_S: Final = 0.2  # the minimum interval
STEP_S_MAX: Final = 1.0  # a longer gap between heartbeats means that this node was suspended
# The same limit as for Raft's messages. A larger invalidation becomes a full flush.
NOTICE_BYTES_MAX: Final = 1 << 20

# The app message types.
_DROP: Final = b"DROP"
_KNOWN: Final = b"REDIRECTIONS"
_ENDED: Final = b"REDIRECTIONS-ENDED"


class End(Protocol):
    """A client socket that can be closed."""

    def cut_off(self) -> None: ...


class Target(Listener, Protocol):
    """A local client that receives invalidations on behalf of others."""

    id: int
    takes_pushes: bool

    @property
    def link(self) -> End: ...

    @property
    def await_pushes(self) -> Callable[[], None]: ...

    def push(self, message: bytes) -> None: ...


@dataclass
class _Redirection:
    """One end of a redirection between this node and another."""

    name: bytes  # the target's id and a random token
    member_id: MemberId  # of the other node
    heard_s: float  # from the other node
    count: int = 0  # invalidation messages so far
    owes_all: bool = False  # the target missed a message, so it must drop everything


class Redirects:
    """The redirections from this node to others, and from others to this node."""

    def __init__(
        self,
        node: RaftNode,
        find: Callable[[int], Target | None],
        lose: Callable[[int], None],
        *,
        lock: threading.Lock,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """``find`` looks up a local client. ``on_target_lost`` gets the id of a lost remote target."""
        self._node = node
        self._find_target = find
        self._lose = lose
        self._clock = clock
        self._looked_s = clock()
        self._now_s = 0.0  # time that excludes suspensions of this node
        self._beginning = threading.Lock()  # held while the peers are queried
        self._begun = b""  # the redirection being set up
        self._lock = lock  # guards the two below
        self._away: dict[int, _Redirection] = {}  # by target id
        self._here: dict[int, dict[bytes, _Redirection]] = {}  # by target id and name
        # Lost remote targets. Clearing their clients' keys is slow, so ``cron`` does it.
        self._lost: deque[int] = deque()
        # The handlers of app messages, by type.
        self.heard: Mapping[bytes, Callable[..., None]] = {
            _DROP: self._hear_drop,
            _KNOWN: self._hear_known,
            _ENDED: lambda *names: self._end(names),
        }

    # ---- A client's thread ----

    def begin(self, target_id: int, ask: Callable[[bytes], MemberId | None]) -> bool:
        """Set up a redirection to a client on another node. Returns False if no node has it.

        ``ask`` takes the redirection's name and returns the member that has the client.
        """
        with self._beginning:
            if target_id in self._away:
                return True
            name = self._begun = b"%d-%s" % (target_id, secrets.token_hex(8).encode())
            try:
                member_id = ask(name)
                if member_id is None:
                    return False
                with self._lock:
                    self._away[target_id] = _Redirection(name, member_id, self._now_s)
            finally:
                self._begun = b""
            return True

    # ---- Thread for-other-nodes ----

    def accept(self, name: bytes, member_id: MemberId) -> bool:
        """Accept a redirection from a member to a local client. Returns False if the client is not here."""
        target_id = _target_id(name)
        with self._lock:
            redirection = _Redirection(name, member_id, self._now_s)
            self._here.setdefault(target_id, {})[name] = redirection
        if (target := self._find_target(target_id)) is None:
            self.target_left(target_id)
            return False
        target.await_pushes()
        return True

    # ---- Any thread ----

    def has_target(self, target_id: int) -> bool:
        """Whether a local client is the target of another node's redirection."""
        return target_id in self._here

    def target_left(self, target_id: int) -> None:
        """End the redirections to a client that has disconnected."""
        with self._lock:
            redirections = self._here.pop(target_id, {})
        for each in redirections.values():
            self._tell(each.member_id, _ENDED, each.name)

    def look(self) -> None:
        """Send heartbeats, and end the redirections whose peer has gone silent."""
        passed_s = self._clock() - self._looked_s
        if passed_s < LOOK_S:
            return
        self._looked_s += passed_s
        self._now_s += min(passed_s, STEP_S_MAX)
        # As long as a node may take to notice that it has no primary (docs/adr/0025).
        since_s = self._now_s - 2 * self._node.config.election_timeout_max_s
        me, ended = self._node.identity.member_id.encode(), list[bytes]()
        known: defaultdict[MemberId, list[bytes]] = defaultdict(list)
        with self._lock:  # so that no invalidation comes between the count and the heartbeat
            for each in (
                *self._away.values(),
                *chain.from_iterable(map(dict.values, self._here.values())),
            ):
                if each.heard_s < since_s:
                    ended.append(each.name)
                else:
                    known[each.member_id] += (each.name, b"%d" % each.count)
            for member_id, words in known.items():
                if not self._tell(member_id, _KNOWN, me, *words):
                    ended += words[::2]
        self._end(ended)
        while self._lost:
            self._lose(self._lost.popleft())

    def _tell(self, member_id: MemberId, *words: bytes) -> bool:
        return self._node.peers.tell(member_id, encode_payload(0, words), level=ALL_NODES_LEVEL)

    def _end(self, names: Iterable[bytes]) -> None:
        for name in names:
            target_id = _target_id(name)
            with self._lock:
                its = self._find(name)
                is_away = its is not None and self._away.get(target_id) is its
                if is_away:
                    del self._away[target_id]
                elif its is not None:
                    del self._here[target_id][name]
            if is_away:
                self._lost.append(target_id)
            elif its is not None and (target := self._find_target(target_id)) is not None:
                log.warning("a client is cut off: it may have missed redirected invalidations")
                target.link.cut_off()

    # ---- Thread raft-loop ----

    def _hear_drop(self, name: bytes, count: bytes, text: bytes) -> None:
        drops = (
            decode_words(text)[1] if text else [None]
        )  # if decoding fails, the message counts as missing
        with self._lock:
            its = self._find(name)
            if its is None:
                return  # the other node finds out at its next heartbeat
            its.count += 1
            is_next = its.count == int(count)
            if is_next and (target := self._find_target(_target_id(name))) is not None:
                self._push(its, target, drops)
        if not is_next:
            self._end([name])

    def _hear_known(self, sender: bytes, *words: bytes) -> None:
        """Check a peer's (name, message count) pairs, and end the redirections that don't match."""
        ended = []
        with self._lock:
            for name, count in zip(words[::2], words[1::2], strict=True):
                its = self._find(name)
                if its is not None and its.count >= int(count):
                    its.heard_s = self._now_s
                elif name != self._begun:
                    ended.append(name)
        if ended:
            self._tell(sender.decode(), _ENDED, *ended)
            self._end(ended)

    # ---- Caller holds the lock ----

    def has_away(self, target_id: int) -> bool:
        """Whether this node redirects to that client on another node."""
        return target_id in self._away

    def tell(self, target_id: int, drops: Drops) -> None:
        """Send invalidations to the target's node."""
        away = self._away[target_id]
        keys = [each for each in drops if each is not None]
        text = encode_words(0, keys) if len(keys) == len(drops) else b""
        away.count += 1
        # If the message is lost, the other node soon notices the gap.
        text = text if len(text) <= NOTICE_BYTES_MAX else b""
        self._tell(away.member_id, _DROP, away.name, b"%d" % away.count, text)

    def tell_what_waits(self, target: Target) -> None:
        """Send a full flush to a target that missed messages before it could receive pushes."""
        for each in self._here.get(target.id, {}).values():
            if each.owes_all:
                self._push(each, target, [None])

    def _push(self, its: _Redirection, target: Target, drops: Drops) -> None:
        if target.takes_pushes:
            drops = [None] if its.owes_all else drops
            if messages := encode_drops(drops, target, for_others=True):
                target.push(messages)
        its.owes_all = not target.takes_pushes

    def _find(self, name: bytes) -> _Redirection | None:
        target_id = _target_id(name)
        away = self._away.get(target_id)
        if away is not None and away.name == name:
            return away
        return self._here.get(target_id, {}).get(name)


def _target_id(name: bytes) -> int:
    return int(name.partition(b"-")[0])
