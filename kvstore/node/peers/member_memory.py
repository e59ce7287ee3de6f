"""``MemberMemory``: how much memory each member has, so that the data fits into all of them.

Rule 1: members that draw on the same pool, such as one machine, divide it evenly.
Rule 2: the smallest share of any voter counts for all nodes, because each holds all the data. A
learner's share counts only for itself, so that a small one can't stop the cluster's writes. A
witness holds no data, and does not count at all.
Rule 3: a node tells a peer its pools when they change, and again whenever the peer may have missed
a message. What a member has said holds while it is down.

The thread ``server-cron`` calls ``cron``, and any thread may call the other methods.
"""

from collections.abc import Mapping
from typing import Final

from kvstore.node.peers.announcer import Announcer
from kvstore.system.memory_pools import Pools, compute_share_bytes, read_pools
from kvstore.version import MEMBER_MEMORY_LEVEL
from raft.core.membership import MemberId, Membership
from raft.node import RaftNode
from raft.util.json_input import parse_json

MEMORY_MESSAGE: Final = b"MEMORY POOLS"  # the app message's type
_READ_INTERVAL_S: Final = 10.0  # a container can be resized while it runs


class MemberMemory:
    """Exchanges the sizes of the members' machines and containers."""

    def __init__(self, node: RaftNode) -> None:
        self._node = node
        self._own, self._read_s = read_pools(), node.clock.now_s()
        self._reports: dict[MemberId, Pools] = {}
        self._announcer = Announcer(node, MEMORY_MESSAGE, level=MEMBER_MEMORY_LEVEL)
        # The inputs of the last ``_compute_share_bytes``, and its result.
        self._last_share: tuple[object, int] = None, 0

    @property
    def share_bytes(self) -> int:
        """The memory that a node of this cluster may take, or 0 if that is unknown."""
        inputs = self._node.membership, self._own, self._reports.copy()
        last_inputs, share_bytes = self._last_share
        if inputs != last_inputs:
            share_bytes = self._compute_share_bytes(*inputs)
            self._last_share = inputs, share_bytes
        return share_bytes

    def _compute_share_bytes(
        self, membership: Membership, own: Pools, reports: Mapping[MemberId, Pools]
    ) -> int:
        members = membership.full.members
        me = self._node.identity.member_id
        known = {each.member_id: reports.get(each.member_id, {}) for each in members}
        known[me] = own
        shares = (
            compute_share_bytes(known[one], (known[other] for other in known if other != one))
            for one in {me, *(each.member_id for each in members if each.voter)}
        )
        return min(filter(None, shares), default=0)

    def cron(self) -> None:
        """Tell the peers what they may not know."""
        if (now_s := self._node.clock.now_s()) >= self._read_s + _READ_INTERVAL_S:
            self._own, self._read_s = read_pools(), now_s
        self._announcer.announce(self._own)

    def on_message(self, member_id: bytes, pools: bytes) -> None:
        found = parse_json(pools)
        if not (isinstance(found, dict) and all(type(each) is int for each in found.values())):
            raise ValueError("expected the sizes of memory pools")
        self._reports[member_id.decode()] = found
        self._node.internal.note_activity()
