"""CLIENT TRACKING REDIRECT to a client on another node, the *target*.

Invalidations travel as messages between the nodes, outside the log. These can be lost, and a lost
one would leave a cache stale forever. So both nodes send heartbeats that list their redirections
and message counts.

Rule 1: a redirection ends if a message is missing, or if the other node is gone, is silent, or does
not know the redirection.
Rule 2: the target's node then disconnects the target. The applications that rely on the target flush
their caches, as they do whenever that connection is lost.
Rule 3: the tracking clients' node tells them that the redirect is broken.
"""

import secrets
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import chain
from typing import Final, Protocol

from kvstore.node.feeds.tracking.invalidation_messages import (
    InvalidationReceiver,
    Invalidations,
    encode_invalidations,
)
from kvstore.store.state.entry_payload import decode_argvs, encode_argvs, encode_payload
from raft.core.limits import APPEND_BYTES_MAX
from raft.core.membership import MemberId
from raft.node import RaftNode

HEARTBEAT_S: Final = 0.2  # the minimum time between heartbeats
# If two runs of ``cron`` are further apart than this, this node itself was probably suspended. Only
# this much of the gap counts toward the other nodes' heartbeat timeouts.
HEARTBEAT_GAP_S_MAX: Final = 1.0

# The types of the messages that nodes exchange for CLIENT TRACKING REDIRECT, outside the Raft log.
_INVALIDATE: Final = b"DROP"
_HEARTBEAT: Final = b"REDIRECTIONS"
_ENDED: Final = b"REDIRECTIONS-ENDED"


class Disconnectable(Protocol):
    """A client socket that can be closed."""

    def disconnect(self, reason: str) -> None: ...


class RedirectTarget(InvalidationReceiver, Protocol):
    """A local client that other clients have named in CLIENT TRACKING REDIRECT."""

    id: int
    receives_pushes: bool

    @property
    def socket(self) -> Disconnectable: ...

    @property
    def wake_for_pushes(self) -> Callable[[], None]: ...

    def push(self, message: bytes) -> None: ...


@dataclass
class _Redirection:
    """A CLIENT TRACKING REDIRECT between two nodes.

    The tracking client is on one node, and the client that receives its invalidations (the
    *target*) is on the other. Each of the two nodes has one of these records.
    """

    name: bytes  # a unique id: the receiving client's id, plus a random token
    member_id: MemberId  # the node at the other end
    last_heartbeat_s: float  # when the other node's last heartbeat arrived
    # How many invalidation messages this node has sent, or received, for this redirect.
    count: int = 0
    # Set if an invalidation arrived before the receiving client could take pushes. That client must
    # then be told to flush its whole cache.
    needs_flush: bool = False


class Redirects:
    """Carries out CLIENT TRACKING REDIRECT when the two clients are on different nodes.

    This class handles both sides: sending invalidations to other nodes, and receiving them.
    """

    def __init__(
        self,
        node: RaftNode,
        find: Callable[[int], RedirectTarget | None],
        on_target_lost: Callable[[int], None],
        *,
        lock: threading.Lock,
    ) -> None:
        """``find`` looks up a client of this node by its id.

        ``on_target_lost(id)`` is called when invalidations can no longer be sent to the client with
        that id on another node.
        """
        self._node = node
        self._find_target = find
        self._on_target_lost = on_target_lost
        self._clock = node.clock
        self._last_cron_s = node.clock.now_s()
        # The clock for heartbeat timeouts. It skips the time during which this node was suspended,
        # so that the other nodes don't seem silent afterwards.
        self._now_s = 0.0
        # Held while the other nodes are asked which of them has a REDIRECT's target client.
        self._setup_lock = threading.Lock()
        # The id of the redirection that ``connect`` is setting up. The other node's heartbeat may
        # list this id before it is in ``_outgoing``. ``_on_heartbeat`` ends redirections with
        # unknown ids, but spares this one.
        self._pending_name = b""
        self._lock = lock  # guards ``_outgoing`` and ``_incoming``
        self._outgoing: dict[int, _Redirection] = {}  # by target id
        # The CLIENT TRACKING REDIRECTs from other nodes to our clients: by the target client's id,
        # then by ``_Redirection.name``.
        self._incoming: dict[int, dict[bytes, _Redirection]] = {}
        # The ids of REDIRECT targets on other nodes that can no longer be reached. Each local
        # client that redirects to one must be told to drop its cache. That is slow, so it is left
        # to ``cron``.
        self._lost: deque[int] = deque()
        # The handlers for messages from other nodes, by message type.
        self.message_handlers: Mapping[bytes, Callable[..., None]] = {
            _INVALIDATE: self._on_invalidation,
            _HEARTBEAT: self._on_heartbeat,
            _ENDED: lambda *names: self._end_redirections(names),
        }

    # ---- A client's thread ----

    def connect(self, target_id: int, ask: Callable[[bytes], MemberId | None]) -> bool:
        """Set up CLIENT TRACKING REDIRECT to the client ``target_id`` on another node.

        Returns False if no node has that client. ``ask`` is called with a new id for the redirect.
        It asks the other nodes, and returns the member that has the client, or None.
        """
        with self._setup_lock:
            if target_id in self._outgoing:
                return True
            name = self._pending_name = b"%d-%s" % (target_id, secrets.token_hex(8).encode())
            try:
                member_id = ask(name)
                if member_id is None:
                    return False
                with self._lock:
                    self._outgoing[target_id] = self._begin_locked(name, member_id)
            finally:
                self._pending_name = b""
            return True

    # ---- Thread cluster-query ----

    def accept(self, name: bytes, member_id: MemberId) -> bool:
        """Agree to pass invalidations from the node ``member_id`` on to a client of this node.

        ``name`` identifies this REDIRECT, and starts with the target client's id. Returns False if
        this node has no such client.
        """
        target_id = _target_id(name)
        with self._lock:
            redirection = self._begin_locked(name, member_id)
            self._incoming.setdefault(target_id, {})[name] = redirection
        if (target := self._find_target(target_id)) is None:
            self.on_target_closed(target_id)
            return False
        target.wake_for_pushes()
        return True

    # ---- Any thread ----

    def _begin_locked(self, name: bytes, member_id: MemberId) -> _Redirection:
        # ``cron`` runs only while a cross-node REDIRECT exists, so ``_last_cron_s`` may be old.
        # Reset it, or the new redirect would seem to have missed heartbeats before it even began.
        if not self.needs_cron:
            self._last_cron_s = self._clock.now_s()
        self._node.internal.note_activity()
        return _Redirection(name, member_id, self._now_s)

    def has_target(self, target_id: int) -> bool:
        """Whether this node's client ``target_id`` receives invalidations from another node."""
        return target_id in self._incoming

    def on_target_closed(self, target_id: int) -> None:
        """End the redirections to a client that has disconnected."""
        with self._lock:
            redirections = self._incoming.pop(target_id, {})
        for each in redirections.values():
            self._send(each.member_id, _ENDED, each.name)

    @property
    def needs_cron(self) -> bool:
        """Whether any cross-node REDIRECT exists, or a broken one has yet to be cleaned up."""
        return bool(self._outgoing or self._lost) or any([*self._incoming.values()])

    def cron(self) -> None:
        """Send heartbeats to other nodes, and end the REDIRECTs to or from any silent node."""
        passed_s = self._clock.now_s() - self._last_cron_s
        if passed_s < HEARTBEAT_S:
            return
        self._last_cron_s += passed_s
        self._now_s += min(passed_s, HEARTBEAT_GAP_S_MAX)
        # End a REDIRECT if the node at its other end has sent no heartbeat for two election
        # timeouts. A client's cache may be stale for that long. That is no worse than without
        # REDIRECT, where a node may need as long to notice that it has lost its primary.
        since_s = self._now_s - 2 * self._node.config.election_timeout_max_s
        me, ended = self._node.identity.member_id.encode(), list[bytes]()
        known: defaultdict[MemberId, list[bytes]] = defaultdict(list)
        # A heartbeat says how many invalidations were sent so far. Hold the lock, so that no more
        # are sent between reading that count and sending the heartbeat.
        with self._lock:
            for each in (
                *self._outgoing.values(),
                *chain.from_iterable(map(dict.values, self._incoming.values())),
            ):
                if each.last_heartbeat_s < since_s:
                    ended.append(each.name)
                else:
                    known[each.member_id] += (each.name, b"%d" % each.count)
            for member_id, args in known.items():
                if not self._send(member_id, _HEARTBEAT, me, *args):
                    ended += args[::2]
        self._end_redirections(ended)
        while self._lost:
            self._on_target_lost(self._lost.popleft())

    def _send(self, member_id: MemberId, *args: bytes) -> bool:
        return self._node.peers.send(member_id, encode_payload(0, args))

    def _end_redirections(self, names: Iterable[bytes]) -> None:
        for name in names:
            target_id = _target_id(name)
            with self._lock:
                redirection = self._find(name)
                is_outgoing = (
                    redirection is not None and self._outgoing.get(target_id) is redirection
                )
                if is_outgoing:
                    del self._outgoing[target_id]
                elif redirection is not None:
                    del self._incoming[target_id][name]
            if is_outgoing:
                self._lost.append(target_id)
            elif redirection is not None and (target := self._find_target(target_id)) is not None:
                target.socket.disconnect("it may have missed redirected invalidations")

    # ---- Thread raft-loop ----

    def _on_invalidation(self, name: bytes, count: bytes, text: bytes) -> None:
        # Decode first, so that a message that can't be decoded is not counted. Our count then falls
        # behind the sender's, as for a lost message, and that mismatch ends the redirection.
        invalidations = decode_argvs(text)[1] if text else [None]
        with self._lock:
            redirection = self._find(name)
            if redirection is None:
                # This node has no record of the redirection, so ignore the message. We tell the
                # sender when we answer the sender's next heartbeat.
                return
            redirection.count += 1
            is_next = redirection.count == int(count)
            if is_next and (target := self._find_target(_target_id(name))) is not None:
                self._push(redirection, target, invalidations)
        if not is_next:
            self._end_redirections([name])

    def _on_heartbeat(self, sender: bytes, *args: bytes) -> None:
        """Handle another node's heartbeat, whose ``args`` are pairs of REDIRECT id and count.

        Both nodes count the invalidation messages of each REDIRECT. If our count is lower, a
        message was lost. In that case, or if the id is unknown, both nodes end the REDIRECT.
        """
        ended = []
        with self._lock:
            for name, count in zip(args[::2], args[1::2], strict=True):
                redirection = self._find(name)
                if redirection is not None and redirection.count >= int(count):
                    redirection.last_heartbeat_s = self._now_s
                elif name != self._pending_name:
                    ended.append(name)
        if ended:
            self._send(sender.decode(), _ENDED, *ended)
            self._end_redirections(ended)

    # ---- Caller holds the lock ----

    def has_remote_target(self, target_id: int) -> bool:
        """Whether ``target_id`` is a client on another node to which we send invalidations."""
        return target_id in self._outgoing

    def send_invalidations(self, target_id: int, invalidations: Invalidations) -> None:
        """Send invalidations to the node on which the client ``target_id`` is connected."""
        outgoing = self._outgoing[target_id]
        keys = [each for each in invalidations if each is not None]
        text = encode_argvs(0, keys) if len(keys) == len(invalidations) else b""
        outgoing.count += 1
        # If the keys don't fit into one message, send b"" instead. That tells the receiving client
        # to flush its whole cache.
        text = text if len(text) <= APPEND_BYTES_MAX else b""
        # A failed send needs no handling here. The receiving node detects the gap from the count in
        # our next message or heartbeat.
        self._send(outgoing.member_id, _INVALIDATE, outgoing.name, b"%d" % outgoing.count, text)

    def send_missed_flush(self, target: RedirectTarget) -> None:
        """Tell the client ``target`` to flush its whole cache, if it has missed any invalidation.

        Another node may redirect invalidations to this client before its connection is ready for
        push messages. Those invalidations are dropped, and ``needs_flush`` records that.
        """
        for each in self._incoming.get(target.id, {}).values():
            if each.needs_flush:
                self._push(each, target, [None])

    def _push(
        self, redirection: _Redirection, target: RedirectTarget, invalidations: Invalidations
    ) -> None:
        if target.receives_pushes:
            invalidations = [None] if redirection.needs_flush else invalidations
            if messages := encode_invalidations(invalidations, target, is_redirected=True):
                target.push(messages)
        redirection.needs_flush = not target.receives_pushes

    def _find(self, name: bytes) -> _Redirection | None:
        target_id = _target_id(name)
        outgoing = self._outgoing.get(target_id)
        if outgoing is not None and outgoing.name == name:
            return outgoing
        return self._incoming.get(target_id, {}).get(name)


def _target_id(name: bytes) -> int:
    return int(name.partition(b"-")[0])
