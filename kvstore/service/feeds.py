"""A node's push feeds: pub/sub, MONITOR, client tracking and the change feed.

PUBLISH on one node reaches the subscribers on all nodes.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import partial

from kvstore.data.engine.execution_context import KeyspaceEvent
from kvstore.feeds.change_feed import ChangeFeed
from kvstore.feeds.monitor import Monitors
from kvstore.feeds.pubsub import PubSub, SubscriptionKind
from kvstore.feeds.tracking.redirects import RedirectTarget
from kvstore.feeds.tracking.tracker import Tracker
from kvstore.protocol.keyless_command_checks import CHANNEL_BYTES_MAX
from kvstore.protocol.keyspace_events import event_messages
from kvstore.protocol.replies import Argv
from kvstore.state.entry_payload import encode_payload
from kvstore.state.state_machine import StoreMachine
from raft.node import RaftNode


class Feeds:
    """Holds a node's push feeds."""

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
        self.pubsub = PubSub(threading.Lock())
        self.monitors = Monitors()
        self.tracking = Tracker(machine, node, find)
        self.changes = ChangeFeed(machine, recent_bytes_max)

    def publish(self, argv: Argv) -> int:
        """Run PUBLISH or SPUBLISH cluster-wide. Returns the number of local receivers."""
        kind = (
            SubscriptionKind.SHARD if argv[0].upper() == b"SPUBLISH" else SubscriptionKind.CHANNEL
        )
        message = encode_payload(0, [kind.value, *argv[1:]])
        hand_on = partial(self._node.peers.broadcast, message)
        return self.pubsub.publish(argv[1], argv[2], kind, forward=hand_on)

    def set_keyspace_events(self, classes: str) -> None:
        """Publish events of these classes from now on: ``--notify-keyspace-events``."""
        self._machine.on_events = partial(self._publish_events, classes) if classes else None

    def _publish_events(self, classes: str, events: Sequence[KeyspaceEvent]) -> None:
        if self.pubsub.has_subscribers:
            for channel, message in event_messages(events, classes):
                if len(channel) <= CHANNEL_BYTES_MAX:
                    self.pubsub.publish(channel, message)
