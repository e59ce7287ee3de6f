"""``StoppingNodes``: tracks which nodes are about to stop, so that no clients are sent to them.

A stopping node moves its clients to other nodes, unless too few would be left for a majority. So
each node announces its stop in a message to its peers. Losing that message does little harm:
another stopping node may try in vain to move its clients, and so stop later.
"""

from collections.abc import Callable
from typing import Final

from kvstore.store.state.entry_payload import encode_payload
from raft.core.membership import MemberId
from raft.node import RaftNode

STOPPING_MESSAGE: Final = b"STOPPING"  # the app message's type


class StoppingNodes:
    """The node processes that have announced that they are stopping. Thread-safe."""

    def __init__(self, node: RaftNode, on_stopping: Callable[[MemberId], None]) -> None:
        """``on_stopping`` is called for each other member that announces its stop."""
        self._node = node
        self._on_stopping = on_stopping
        self._boot_ids: dict[MemberId, str] = {}

    def announce(self) -> None:
        """Tell the other nodes that this one stops."""
        node = self._node
        args = STOPPING_MESSAGE, node.identity.member_id.encode(), node.boot_id.encode()
        node.peers.broadcast(encode_payload(0, args))

    def on_message(self, member_id: bytes, boot_id: bytes) -> None:
        self._boot_ids[member_id.decode()] = boot_id.decode()
        self._on_stopping(member_id.decode())

    def can_others_serve(self) -> bool:
        """Return whether a majority of the voters will keep running once this node has stopped."""
        node = self._node
        membership = node.membership
        return membership.has_quorum(
            each
            for each in membership.voters
            if each != node.identity.member_id
            and node.peers.is_alive(each, except_boot_id=self._boot_ids.get(each, ""))
        )
