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
from kvstore.node.feeds.pubsub import Message, PubSub, SubscriptionKind
from kvstore.node.feeds.tracking.redirects import RedirectTarget
from kvstore.node.feeds.tracking.tracker import Tracker
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.keyless_command_checks import CHANNEL_BYTES_MAX
from kvstore.protocol.keyspace_events import channel_prefixes, event_messages
from kvstore.protocol.replies import Argv
from kvstore.store.state.local.apply_observers import AppliedChanges, ApplyObserver
from raft.node import RaftNode
from raft.transport.event_loop import Step

FLUSH_DELAY_S_MIN: Final = 0.0005  # the event loop can't sleep for much less
FLUSH_DELAY_S_MAX: Final = 0.003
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
        self._deferred_count = 0  # the published messages that wait for the next flush
        # Under load, the next flush is delayed by this long, so that more messages go out with one
        # system call.
        self._delay_s = 0.0
        self._next_flush_s = 0.0  # The buffered Pub/Sub messages are not sent before this time.
        self._after_flush: list[Callable[[], None]] = []
        self.step = Step(node.loop, self._flush_if_due)
        self.monitors = Monitors()
        self.tracking = Tracker(machine, node, find)
        self.changes = ChangeFeed(machine, recent_bytes_max)
        machine.add_observer(self)
        # Subscribers of keyspace events miss some when a snapshot is installed, so they are
        # disconnected. Which subscribers are affected depends on notify-keyspace-events, and the
        # snapshot may change that setting. So disconnect twice: in this hook under the old setting,
        # and in ``on_applied`` under the new one.
        machine.local.system_key_hooks.add(self.disconnect_event_subscribers)

    def publish(self, argv: Argv, *, defer: bool = False) -> int:
        """Run PUBLISH or SPUBLISH cluster-wide. Returns the number of local receivers.

        With ``defer`` the message is buffered, and the event loop sends it together with others.
        """
        kind = (
            SubscriptionKind.SHARD if argv[0].upper() == b"SPUBLISH" else SubscriptionKind.CHANNEL
        )
        forward = partial(self.handover.broadcast_locked, (kind, argv[1], argv[2]), defer)
        count = self.pubsub.publish(argv[1], argv[2], kind, forward=forward, defer=defer)
        if defer:
            self._deferred_count += 1
            self.step.schedule()
        return count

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
        if self.pubsub.publish(channel, message, kind, forward=record, defer=True):
            self._deferred_count += 1
            self.step.schedule()

    def _recorder(self, source: bytes, number: int, message: Message) -> Callable[[], None]:
        return partial(self.handover.record_locked, source, number, message)

    @property
    def has_deferred_messages(self) -> bool:
        """Whether any published Pub/Sub messages are buffered and not yet sent."""
        return self._deferred_count > 0

    def call_after_flush(self, call: Callable[[], None]) -> None:
        """Run ``call`` once the buffered Pub/Sub messages have been sent.

        Use this only on the event loop's thread, ``raft-loop``.
        """
        self._after_flush.append(call)

    def _flush_if_due(self) -> None:
        """Send the buffered Pub/Sub messages, or set a timer to do so. Runs on the event loop.

        A flush costs one system call per subscriber, however many messages it carries. So under
        load, each flush waits as long as the previous one took, to collect more messages.
        """
        if not self._deferred_count:
            return
        began_s = self._clock.now_s()
        if self._delay_s:
            self._next_flush_s, self._delay_s = began_s + self._delay_s, 0.0
        if began_s < self._next_flush_s:
            self.step.timer.reschedule(self._next_flush_s)
            return
        count, self._deferred_count = self._deferred_count, 0
        self._node.peers.flush()
        self.pubsub.flush()
        now_s = self._clock.now_s()
        if count > 1 and now_s - began_s >= FLUSH_DELAY_S_MIN:
            self._delay_s = min(now_s - began_s, FLUSH_DELAY_S_MAX)
        calls, self._after_flush = self._after_flush, []
        for call in calls:
            call()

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

    @property
    def has_event_subscribers(self) -> bool:
        """Whether keyspace notifications are on, and a local subscription could match one."""
        return bool(self.pubsub.event_names and channel_prefixes(self._machine.local.event_classes))

    def disconnect_event_subscribers(self) -> None:
        """Disconnect the subscribers of keyspace events, if such events are enabled.

        A snapshot carries no events, so after installing one, these subscribers may have missed
        some.
        """
        for prefix in channel_prefixes(self._machine.local.event_classes):
            self.pubsub.disconnect_subscribers(prefix)

    def on_applied(self, changes: AppliedChanges) -> None:
        """Publish the keyspace notifications that the applied entries have caused."""
        if changes.is_snapshot:
            self.disconnect_event_subscribers()
        self.handover.begin_events(is_snapshot=changes.is_snapshot)
        if changes.events and (self.pubsub.has_subscribers or self.handover.is_recording):
            for index, events in changes.events_by_entry():
                for channel, message in event_messages(events, changes.event_classes):
                    if len(channel) <= CHANNEL_BYTES_MAX:
                        event = SubscriptionKind.CHANNEL, channel, message
                        record = self._recorder(LOG, index, event)
                        self.pubsub.publish(channel, message, forward=record, defer=True)
            # Flush after the loop, and not after each event. Each subscriber then costs one system
            # call, even if many keys have expired.
            self.pubsub.flush()
