"""``Announcer``: keeps the peers informed of one fact about this node, with few messages.

A peer is sent the fact when it changes, and again whenever that peer may have missed a message. So
the nodes of a stable cluster send nothing. Only the thread ``server-cron`` uses an announcer.
"""

import json
from collections.abc import Mapping

from kvstore.store.state.entry_payload import encode_payload
from raft.core.membership import MemberId
from raft.node import RaftNode


class Announcer:
    """Sends a fact as an app message: its type, this node's member id, a prefix, and JSON."""

    def __init__(self, node: RaftNode, message_type: bytes, *, level: int = 0) -> None:
        """Peers below ``level`` are sent nothing."""
        self._node, self._message_type, self._level = node, message_type, level
        # What each peer was last sent, and the link's count of gaps at that time.
        self._sent: dict[MemberId, tuple[Mapping[str, object], int]] = {}

    def announce(self, fact: Mapping[str, object], *prefix: str) -> None:
        """Send ``fact`` to the peers that may not know it. The caller must never modify ``fact``."""
        node = self._node
        for member_id, gaps_count in node.peers.message_gaps.items():
            if self._sent.get(member_id) != (fact, gaps_count):
                texts = node.identity.member_id, *prefix, json.dumps(fact)
                message = encode_payload(0, (self._message_type, *map(str.encode, texts)))
                if node.peers.send(member_id, message, level=self._level):
                    self._sent[member_id] = fact, gaps_count
