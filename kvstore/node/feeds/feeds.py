"""A node's push feeds: pub/sub, MONITOR, client tracking and the change feed.

PUBLISH on one node reaches the subscribers on all nodes.
"""

import threading
from collections.abc import Callable
from typing import Final

from kvstore.node.feeds.change_feed import ChangeFeed
from kvstore.node.feeds.monitor import Monitors
from kvstore.node.feeds.subscriber_proposals import SubscriberProposals
from kvstore.node.feeds.subscribers import Subscribers
from kvstore.node.feeds.tracking.redirects import RedirectTarget
from kvstore.node.feeds.tracking.tracker import Tracker
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.replies import Argv
from kvstore.protocol.subscription_kind import SubscriptionKind, get_channel_kind
from kvstore.store.state.entry_payload import encode_payload
from raft.node import RaftNode

DRAIN_S_MAX: Final = 1.0
_DRAIN_POLL_S: Final = 0.005


class Feeds:
    """All that a node pushes to clients: Pub/Sub, MONITOR, invalidations and key changes."""

    def __init__(
        self,
        node: RaftNode,
        machine: StoreMachine,
        find: Callable[[int], RedirectTarget | None],
        recent_bytes_max: int,
        proposals: SubscriberProposals,
    ) -> None:
        """``find`` looks up a local client by id."""
        self._node = node
        self._clock = node.clock
        self.monitors = Monitors()
        self.tracking = Tracker(machine, node, find)
        self.changes = ChangeFeed(machine, recent_bytes_max)
        self.subscribers = Subscribers(node, machine, proposals, recent_bytes_max)
        self.pubsub = self.subscribers.pubsub

    def broadcast(self, argv: Argv) -> int:
        """Run PUBLISH or SPUBLISH without the log, as below LOGGED_MESSAGES_LEVEL.

        Returns the number of local receivers.
        """
        kind = get_channel_kind(argv)
        self._node.peers.broadcast(encode_payload(0, [kind.value, argv[1], argv[2]]))
        return self.subscribers.publish_unlogged((kind, argv[1], argv[2]))

    def on_peer_message(
        self, kind: SubscriptionKind, channel: bytes, message: bytes, *_numbering: bytes
    ) -> None:
        """Deliver a message that another node has broadcast. A node of level 11 numbers them."""
        self.subscribers.publish_unlogged((kind, channel, message))

    def drain(self) -> None:
        """Before this node stops, wait briefly until the others have heard what it has to say.

        That is its broadcast messages, and that its subscribers have left.
        """
        node, proposals, never = self._node, self.subscribers.proposals, threading.Event()
        deadline_s = self._clock.now_s() + DRAIN_S_MAX
        while self._clock.now_s() < deadline_s and (
            node.internal.has_unsent_messages or (node.has_leader and not proposals.is_empty)
        ):
            self._clock.wait_until(self._clock.now_s() + _DRAIN_POLL_S, never.wait)
