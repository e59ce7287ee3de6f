"""Asks the primary to report each commit at once while this node's clients wait for writes.

To save messages, the primary normally tells a secondary of commits late
(``raft/core/replication_policy.py``). That would delay blocked clients, subscribers,
invalidations, FOLLOW and Redis replicas.

These cases do not need this module:

- If a secondary's own read or write waits for a commit, the primary knows that and reports the
  commit at once.
- MONITOR does not go through the log.
- For forwarded scripts, ``ScriptForwarder.forward`` makes its own request for prompt reports.
"""

from collections.abc import Sized

from kvstore.node.feeds.feeds import Feeds
from kvstore.node.feeds.psync.replica_server import ReplicaServer
from raft.node import RaftNode


class CommitWaiters:
    """Makes sure that this node learns of commits at once while its clients wait for changes.

    Examples are clients in BLPOP, and subscribers. Without this, the
    primary may delay telling a secondary of a commit.
    """

    def __init__(
        self, node: RaftNode, blocked: Sized, feeds: Feeds, replicas: ReplicaServer
    ) -> None:
        self._node = node
        self._blocked = blocked
        self._feeds = feeds
        self._replicas = replicas

    def renew(self) -> None:
        """Ask the primary to report commits at once, if any client here waits for changes.

        The request expires, so call this periodically. Also call it, from any thread, when a client
        begins to wait.
        """
        feeds = self._feeds
        if (
            self._blocked
            or feeds.subscribers.waits_for_entries
            or feeds.tracking
            or feeds.changes.has_watchers
            or self._replicas.attached
        ):
            self._node.peers.expect_commits()
