"""A node's push feeds: pub/sub, MONITOR, client tracking and the change feed.

PUBLISH on one node reaches the subscribers on all nodes.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Final

from kvstore.node.feeds.change_feed import ChangeFeed
from kvstore.node.feeds.handover import SubscriberHandover
from kvstore.node.feeds.message_backlog import LOG
from kvstore.node.feeds.monitor import Monitors
from kvstore.node.feeds.pubsub import Message, PubSub
from kvstore.node.feeds.tracking.redirects import RedirectTarget
from kvstore.node.feeds.tracking.tracker import Tracker
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.keyless_command_checks import CHANNEL_BYTES_MAX
from kvstore.protocol.keyspace_events import channel_prefixes, event_messages
from kvstore.protocol.replies import Argv
from kvstore.protocol.subscription_kind import SubscriptionKind, get_channel_kind
from kvstore.store.data.engine.execution_context import KeyspaceEvent, PublishedMessage
from kvstore.store.state.local.apply_observers import AppliedChanges, ApplyObserver
from raft.node import RaftNode

DRAIN_S_MAX: Final = 1.0
_DRAIN_POLL_S: Final = 0.005


class Feeds(ApplyObserver):
    """All that a node pushes to clients: Pub/Sub, MONITOR, invalidations and key changes."""

    def __init__(
        self,
        node: RaftNode,
        machine: StoreMachine,
        find: Callable[[int], RedirectTarget | None],
        recent_bytes_max: int,
    ) -> None:
        """``find`` looks up a local client by id."""
        self._node = node
        self._machine = machine
        lock = threading.Lock()
        self.pubsub = PubSub(lock)
        self.handover = SubscriberHandover(node, machine, self.pubsub, lock, recent_bytes_max)
        self._clock = node.clock
        self.monitors = Monitors()
        self.tracking = Tracker(machine, node, find)
        self.changes = ChangeFeed(machine, recent_bytes_max)
        machine.add_observer(self)
        # Subscribers of keyspace events miss some when a snapshot is installed, so they are
        # disconnected. Which subscribers are affected depends on notify-keyspace-events, and the
        # snapshot may change that setting. So disconnect twice: in this hook under the old setting,
        # and in ``on_applied`` under the new one.
        machine.local.system_key_hooks.add(self.disconnect_event_subscribers)

    def broadcast(self, argv: Argv) -> int:
        """Run PUBLISH or SPUBLISH without the log, as below LOGGED_MESSAGES_LEVEL.

        Returns the number of local receivers.
        """
        kind = get_channel_kind(argv)
        forward = partial(self.handover.broadcast_locked, (kind, argv[1], argv[2]), False)
        return self.pubsub.publish(argv[1], argv[2], kind, forward=forward)

    def on_peer_message(
        self,
        kind: SubscriptionKind,
        channel: bytes,
        message: bytes,
        source: bytes = b"",
        number: bytes = b"",
    ) -> None:
        """Deliver a message that was published on another node.

        ``source`` and ``number`` identify the message by its publishing process and sequence
        number. ``SubscriberHandover`` needs them to replay messages. A node of level 11 leaves
        both out until it has applied the entry that raises the cluster level to 11.
        """
        record = None
        if source and self.handover.is_recording:
            record = self._recorder(source, int(number), (kind, channel, message))
        self.pubsub.publish(channel, message, kind, forward=record)

    def _recorder(self, source: bytes, number: int, message: Message) -> Callable[[], None]:
        return partial(self.handover.record_locked, source, number, message)

    def drain(self) -> None:
        """Before this node stops, wait briefly until published messages are sent to all peers."""
        never = threading.Event()
        deadline_s = self._clock.now_s() + DRAIN_S_MAX
        while self._node.internal.has_unsent_messages and self._clock.now_s() < deadline_s:
            self._clock.wait_until(self._clock.now_s() + _DRAIN_POLL_S, never.wait)

    def set_keyspace_events(self, classes: str) -> None:
        """Apply ``notify-keyspace-events``: from now on, publish the events of these classes."""
        self._machine.local.set_subscribed(self, bool(classes))
        self._machine.local.event_classes = classes

    def disconnect_event_subscribers(self) -> None:
        """Disconnect the subscribers of keyspace events, if such events are enabled.

        A snapshot carries no events, so after installing one, these subscribers may have missed
        some.
        """
        for prefix in channel_prefixes(self._machine.local.event_classes):
            self.pubsub.disconnect_subscribers(prefix)

    def on_applied(self, changes: AppliedChanges) -> None:
        """Deliver the messages and keyspace notifications of the applied entries."""
        if changes.is_snapshot:
            self.disconnect_event_subscribers()
        self.handover.begin_events(is_snapshot=changes.is_snapshot)
        if changes.events and (self.pubsub.has_subscribers or self.handover.is_recording):
            for index, events in changes.events_by_entry():
                for event in events:
                    for message in _list_messages(event, changes.event_classes):
                        kind, channel, text = message
                        record = self._recorder(LOG, index, message)
                        self.pubsub.publish(channel, text, kind, forward=record, defer=True)
            # Flush after the loop, and not after each event. Each subscriber then costs one system
            # call, even if many keys have expired.
            self.pubsub.flush()


def _list_messages(event: KeyspaceEvent | PublishedMessage, classes: str) -> list[Message]:
    if isinstance(event, PublishedMessage):
        return [event]
    return [
        (SubscriptionKind.CHANNEL, channel, text)
        for channel, text in event_messages([event], classes)
        if len(channel) <= CHANNEL_BYTES_MAX
    ]
