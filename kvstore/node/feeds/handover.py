"""``SubscriberHandover``: moves subscribers off a stopping node, with no message lost or repeated.

Each process numbers the messages that it publishes. A node's *position* holds, for each publishing
process, the number of the last message that the node has delivered
(``kvstore/node/feeds/message_backlog.py``).

1. The stopping node broadcasts a *marker* message. When another node first hears of the stop, it
   starts to keep a backlog of messages, and broadcasts a marker too. This is how a Chandy-Lamport
   snapshot works.
2. The stopping node waits for a marker from every running node. From then on, any message that it
   has not delivered is in those nodes' backlogs. It then sends each subscriber a *ticket* as its
   last message. The ticket holds the stopping node's position and the client's subscriptions.
3. The client shows the ticket to another node, which waits until it has reached the position. It
   then subscribes the client, and sends it the backlog's messages after the position.

Rule 1: a node that can't prove that it has every message refuses the ticket.

Rule 2: the lock of ``PubSub`` guards all state here, so a position is exact for every subscriber.

See docs/adr/0057. Any thread.
"""

from __future__ import annotations

import threading
from base64 import b64decode, b64encode
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError, ChangesGoneError
from kvstore.node.feeds.message_backlog import LOG, MessageBacklog, Position, has_reached
from kvstore.node.feeds.pubsub import Message, PubSub, Subscriber, Subscription
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.resp import OK_LINE
from kvstore.protocol.subscription_kind import SubscriptionKind
from kvstore.protocol.timeouts import FAILOVER_TIMEOUT_S
from kvstore.store.state.entry_payload import encode_payload
from raft.core.membership import MemberId
from raft.node import RaftNode

# The type of a message between nodes. It means: "I am now buffering Pub/Sub messages, so the
# subscribers of the stopping node can move to me."
MARKER_MESSAGE: Final = b"MARKER"
# When a node stops, the other nodes buffer Pub/Sub messages for this long, so that its subscribers
# can reconnect without missing any. By default, a client stops trying to reconnect after the same
# time.
BACKLOG_S: Final = FAILOVER_TIMEOUT_S
CATCH_UP_S_MAX: Final = 2.0
_CATCH_UP_POLL_S: Final = 0.005
# The last message to a subscriber of a stopping node. %b is the *ticket*, a token with which the
# client resumes its subscriptions at another node.
_TICKET_REPLY: Final = (
    b"-RESUME this node is stopping: continue with ONCE RESUME elsewhere, after ONCE FROM %b\r\n"
)
TICKET_PREFIX: Final = b"ticket/"


class Ticket(NamedTuple):
    """A token with which a subscriber of a stopping node resumes at another node, without a gap.

    It lists the subscriptions, and the last message that the subscriber got from each node. It is
    not a credential, and grants no permission.
    """

    stop_id: bytes  # the boot id of the node that is stopping
    position: Position
    subscriptions: Sequence[Subscription]

    def encode(self) -> bytes:
        """Encode this object as text without spaces, so that it can be part of an error reply."""
        position = b",".join(b"%b=%d" % each for each in self.position.items())
        names = b",".join(kind.value + b":" + b64encode(name) for kind, name in self.subscriptions)
        return TICKET_PREFIX + b";".join((self.stop_id, position, names))

    @classmethod
    def parse(cls, text: bytes) -> Ticket:
        """The inverse of ``encode``. Raises BadRequestError."""
        try:
            stop_id, position, names = text.removeprefix(TICKET_PREFIX).split(b";")
            numbers = (each.split(b"=") for each in position.split(b","))
            kinds = (each.split(b":") for each in names.split(b","))
            return cls(
                stop_id,
                {source: int(number) for source, number in numbers},
                [(SubscriptionKind(kind), b64decode(name, validate=True)) for kind, name in kinds],
            )
        except ValueError:
            raise BadRequestError("invalid ticket: use the one that a node has sent") from None


@dataclass(eq=False)
class _Stop:
    """What we keep while another node, or this one, stops: a backlog for that node's subscribers."""

    backlog: MessageBacklog
    # The members that have told us that they buffer messages for the stopping node's subscribers.
    # Each member maps to a log index. That member buffers the keyspace events of all entries after
    # the index.
    markers: dict[MemberId, int] = field(default_factory=dict)


class SubscriberHandover:
    """Moves subscribers from a stopping node to another node, with no message lost or repeated."""

    def __init__(
        self,
        node: RaftNode,
        machine: StoreMachine,
        pubsub: PubSub,
        lock: AbstractContextManager[object],
        bytes_max: int,
    ) -> None:
        """``lock`` must be the lock that ``pubsub`` uses."""
        self._node, self._machine, self._pubsub, self._lock = node, machine, pubsub, lock
        # The size limit for the Pub/Sub messages that are buffered for one stopping node's
        # subscribers. If several nodes stop at once, their buffers share the message objects, so
        # the memory does not add up.
        self.bytes_max = bytes_max
        self._source = node.boot_id.encode()
        self._published_count = 0
        self._stops: dict[bytes, _Stop] = {}
        # The last log index whose keyspace events this node has begun to publish. If it is above
        # ``machine.notified_index``, publishing is still under way. It is not updated while
        # keyspace events are off.
        self._started_index = 0

    @property
    def is_recording(self) -> bool:
        return bool(self._stops)

    def _forget(self, stop_id: bytes) -> None:
        """Drop the messages buffered for a stopped node's subscribers, after BACKLOG_S seconds."""
        with self._lock:
            del self._stops[stop_id]

    # ---- Messages ----

    def broadcast_locked(self, message: Message, defer: bool) -> None:
        """Send a message that was published here to the other nodes."""
        kind, channel, payload = message
        self._published_count += 1
        self.record_locked(self._source, self._published_count, message)
        args = kind.value, channel, payload, self._source, b"%d" % self._published_count
        self._node.peers.broadcast(encode_payload(0, args), defer=defer)

    def record_locked(self, source: bytes, number: int, message: Message) -> None:
        """Buffer a Pub/Sub message for the subscribers of any node that is stopping.

        Those subscribers may move here and need the message replayed. Call this as the message is
        delivered on this node.
        """
        for stop in self._stops.values():
            stop.backlog.add(source, number, message)

    def begin_events(self, *, is_snapshot: bool) -> None:
        """Record that the keyspace events of newly applied entries are about to be published.

        A snapshot skips log entries, which leaves a gap in the events. So with ``is_snapshot``, the
        events kept for replay are dropped. A subscriber that needs them can't resume here.
        """
        with self._lock:
            self._started_index = self._machine.started_index
            for stop in self._stops.values() if is_snapshot else ():
                stop.backlog.mark(LOG, self._started_index)

    # ---- Markers ----

    def on_marker(
        self, stop_id: bytes, member_id: bytes, source: bytes, number: bytes, log_index: bytes
    ) -> None:
        """Handle a MARKER_MESSAGE: the member ``member_id`` now buffers Pub/Sub messages.

        - ``stop_id``: the boot id of the stopping node, whose subscribers may need the messages.
        - ``source``: the boot id of the member.
        - ``number``: the sequence number of the last message that the member had published itself.
        - ``log_index``: the member buffers the keyspace events of all entries after this index.
        """
        with self._lock:
            stop = self._stop_locked(stop_id)
            stop.backlog.mark(source, int(number))
            stop.markers[member_id.decode()] = int(log_index)

    def _stop_locked(self, stop_id: bytes) -> _Stop:
        """Return the ``_Stop`` for the stopping node with this boot id.

        The first call creates it, starts buffering Pub/Sub messages, and announces that to the
        other nodes with MARKER_MESSAGE.
        """
        if (stop := self._stops.get(stop_id)) is None:
            node, count = self._node, self._published_count
            index = max(self._started_index, self._machine.notified_index)
            backlog = MessageBacklog(self.bytes_max, index)
            backlog.mark(self._source, count)
            stop = self._stops[stop_id] = _Stop(backlog)
            node.loop.call_at(node.clock.now_s() + BACKLOG_S, partial(self._forget, stop_id))
            sender = node.identity.member_id.encode(), self._source
            args = MARKER_MESSAGE, stop_id, *sender, b"%d" % count, b"%d" % index
            node.peers.broadcast(encode_payload(0, args))
        return stop

    # ---- On the node that stops ----

    def prepare(self) -> bool:
        """Ask all nodes to buffer Pub/Sub messages, because this node is about to stop.

        Call this repeatedly until it returns True. Only then use ``release`` to send subscribers to
        other nodes, or they could miss messages.
        """
        peers = self._node.peers
        peers.expect_commits()
        running = [each for each in peers.other_nodes() if peers.is_alive(each)]
        with self._lock:
            markers = self._stop_locked(self._source).markers
            has_all = all(each in markers for each in running)
            return has_all and self._machine.notified_index >= max(markers.values(), default=0)

    def release(self, subscriber: Subscriber) -> bool:
        """End a client's subscriptions here, and send it a token to resume them at another node.

        Return False if that is not possible at the moment, and must be tried again.
        """

        def ticket_reply(subscriptions: Sequence[Subscription]) -> bytes:
            index = self._machine.notified_index
            # This node is still publishing keyspace events, so try again later. The client may have
            # only some of a log entry's events so far. The resume token (``Ticket``) can't express
            # that, because it records the client's progress as a log index.
            if index < self._started_index:
                return b""
            position = self._stop_locked(self._source).backlog.position(index)
            return _TICKET_REPLY % Ticket(self._source, position, subscriptions).encode()

        return self._pubsub.detach(subscriber, ticket_reply)

    # ---- On the next node ----

    def catch_up(self, ticket: Ticket) -> None:
        """Wait until this node has received all messages that a moving subscriber has seen.

        Otherwise they would arrive here later, and the subscriber would get them twice. ``ticket``
        says how far it got. Raises ChangesGoneError on a timeout, or if we have kept no backlog for
        its previous node.
        """
        clock, never = self._node.clock, threading.Event()
        deadline_s = clock.now_s() + CATCH_UP_S_MAX
        while True:
            with self._lock:
                position = self._backlog_locked(ticket).position(self._machine.notified_index)
            if has_reached(position, ticket.position):
                return
            if clock.now_s() >= deadline_s:
                raise _gone("lags behind the node that has stopped")
            self._node.peers.expect_commits()
            clock.wait_until(clock.now_s() + _CATCH_UP_POLL_S, never.wait)

    def redeem(self, subscriber: Subscriber, ticket: Ticket) -> None:
        """Restore the subscriptions of a client whose previous node has stopped.

        The client gets OK, and then the messages that it has missed. The caller must have passed
        the same ``Ticket`` to ``catch_up``. Raises a KVError.
        """

        def missed() -> list[Message]:
            messages = self._backlog_locked(ticket).since(ticket.position)
            if messages is None:
                raise _gone("lacks some of the messages since the ticket")
            return messages

        self._pubsub.attach(subscriber, ticket.subscriptions, OK_LINE, missed)

    def _backlog_locked(self, ticket: Ticket) -> MessageBacklog:
        if (stop := self._stops.get(ticket.stop_id)) is None:
            raise _gone("keeps no messages for this ticket")
        return stop.backlog


def _gone(reason: str) -> ChangesGoneError:
    return ChangesGoneError(f"this node {reason}: try another, or subscribe again")
