"""Asks the primary for prompt news of commits while this node's clients wait for others' writes.

To save messages, the primary normally tells a secondary of commits late
(``raft/core/replication_policy.py``). That would delay blocked clients, keyspace notifications,
invalidations, FOLLOW and Redis replicas.

A read or a write needs nothing here, because the primary knows which commit it waits for. PUBLISH
and MONITOR do not go through the log. ``ScriptForwarder.forward`` asks by itself for forwarded
scripts.
"""

from __future__ import annotations

from collections.abc import Sized

from kvstore.feeds.feeds import Feeds
from kvstore.feeds.psync.replica_server import ReplicaServer
from raft.node import RaftNode


class CommitWaiters:
    """Keeps this node subscribed to commits while any of its clients waits for other clients'
    writes.
    """

    def __init__(
        self, node: RaftNode, blocked: Sized, feeds: Feeds, replicas: ReplicaServer
    ) -> None:
        self._node = node
        self._blocked = blocked
        self._feeds = feeds
        self._replicas = replicas

    def renew(self) -> None:
        """Renew the subscription to commits if any client is waiting.

        Any thread calls this when a wait begins, and the cron calls it regularly.
        """
        feeds = self._feeds
        if (
            self._blocked
            or feeds.has_event_subscribers
            or feeds.tracking
            or feeds.changes.has_watchers
            or self._replicas.attached
        ):
            self._node.peers.expect_commits()
