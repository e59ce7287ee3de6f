"""The kinds of clients that wait for other clients' writes, so that their node must hear of each commit.

A secondary where nobody waits hears of commits late (``raft/core/replication_policy.py``). A read or
a write needs nothing here: the primary knows what it waits for. Nor do ``PUBLISH`` and ``MONITOR``,
which do not go through the log. ``ScriptForwarder.forward`` subscribes for its scripts.
"""

from __future__ import annotations

from collections.abc import Sized

from kvstore.feeds.feeds import Feeds
from kvstore.feeds.psync.replica_server import ReplicaServer
from raft.node import RaftNode


class CommitWaiters:
    """Keeps this node subscribed to commits while any of its clients waits for them."""

    def __init__(
        self, node: RaftNode, blocked: Sized, feeds: Feeds, replicas: ReplicaServer
    ) -> None:
        self._node = node
        self._blocked = blocked
        self._feeds = feeds
        self._replicas = replicas

    def renew(self) -> None:
        """Subscribe if anybody waits. Any thread calls it when a wait begins, and the cron does."""
        feeds = self._feeds
        if (
            self._blocked
            or feeds.has_event_subscribers
            or feeds.tracking
            or feeds.changes.has_watchers
            or self._replicas.attached
        ):
            self._node.peers.expect_commits()
