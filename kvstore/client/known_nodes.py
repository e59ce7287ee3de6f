"""The client library's list of a cluster's nodes, which it learns from the command CLUSTER.

Rule 1: a client belongs to the cluster of the first node that answered it. It skips nodes of other
clusters, because such a node may have taken over the address of a dead node.

Rule 2: there is one exception: the other cluster has a primary, and has members at more than half
of the addresses of our cluster's voters. Then our cluster can no longer have a majority at those
addresses, so it must have been restored or bootstrapped again. The client continues with it.

Rule 3: the client prefers the primary, which answers fastest, unless that has lately failed.
"""

import math
import random
from collections.abc import Sequence
from typing import Final, NamedTuple, cast

from kvstore.client.node_connection import parse_json_reply
from kvstore.errors import MovedAwayError, ProtocolError
from kvstore.failover.clock import now_s
from kvstore.failover.detector import SILENT_S_MAX
from kvstore.failover.errors import LinkError
from kvstore.failover.nodes import KnownCluster, KnownNode, shared_cluster, shared_node
from kvstore.protocol.replies import Reply
from kvstore.protocol.slot_map import SLOTS
from kvstore.settings.address import Address

VIEW_AGE_S_MAX: Final = 1.0


class ClusterView(NamedTuple):
    """The cluster as one node describes it."""

    cluster_id: str
    members: tuple[Address, ...]
    voters: frozenset[Address]
    primary: Address | None
    level: int  # the cluster level, or 0 if the node does not know it

    @classmethod
    def parse(cls, reply: Reply) -> ClusterView:
        """Parse a node's reply to the CLUSTER command.

        Raises MovedAwayError if the keys have migrated to another store, and LinkError for an
        unusable reply.
        """
        try:
            info = parse_json_reply(reply)
            if moved_to := info.get("moved_to"):
                raise MovedAwayError([(SLOTS - 1, str(moved_to))])
            cluster_id = str(info["cluster_id"] or "")
            level = int(cast("int | None", info.get("level")) or 0)
            leader = cast("dict[str, str] | None", info["primary"])
            primary = leader and Address(str(leader["host"]), int(leader["port"]))
            members = {
                Address(str(member["host"]), int(member["port"])): member["voter"]
                for member in cast("list[dict[str, str]]", info["members"])
                # Skip members that are not meant for this client. A permanent learner serves only
                # the applications on its own machine, and a witness serves no clients.
                if not (member.get("stays_learner") or member.get("witness"))
            }
        except (ProtocolError, ValueError, LookupError, TypeError) as error:
            raise LinkError(f"no node of a KV store: it answers {reply!r:.80}") from error
        if not cluster_id:
            raise LinkError("it has joined no cluster yet")
        voters = frozenset(address for address, is_voter in members.items() if is_voter)
        return cls(cluster_id, tuple(members), voters, primary or None, level)


class NodeDirectory(KnownCluster):
    """The nodes of one client's cluster. Threads share it without a lock.

    The configured addresses are never dropped, because those that the cluster reports may be
    unreachable from here.
    """

    def __init__(self, seeds: Sequence[Address]) -> None:
        super().__init__([shared_node(each) for each in dict.fromkeys(seeds)])
        # Short-lived clients reuse each other's sessions, which take memory on every node.
        self.idle_sessions = shared_cluster(*seeds[0], ()).idle_sessions
        self._view: ClusterView | None = None  # the latest view; None until a node has answered
        self._learned_s = -math.inf
        self._failed_s: dict[KnownNode, float] = {}  # when each node last failed this client

    @property
    def addresses(self) -> list[Address]:
        """The addresses that the user configured, followed by those that the cluster reported."""
        return [address_of(node) for node in self.nodes]

    @property
    def is_stale(self) -> bool:
        """Whether the list of members is old enough that a node should be asked for it again."""
        return now_s() - self._learned_s > VIEW_AGE_S_MAX

    def is_known(self, node: KnownNode) -> bool:
        return True

    def order_for_watch(self) -> list[Address]:
        """Return all addresses in the order in which ``watch`` should try them.

        The order is random, except that the primary comes after the secondaries, and nodes that
        have lately failed come last.
        """
        nodes, in_use = random.sample(self.nodes, len(self.nodes)), self.node_in_use
        nodes.sort(key=lambda node: (self._is_avoided(node), node is in_use))
        return [address_of(node) for node in nodes]

    def learn(self, reply: Reply) -> ClusterView:
        """Take the members from a node's reply to CLUSTER, and return what the reply says.

        Raises a LinkError if that node is not of this client's cluster, or MovedAwayError.
        """
        view = ClusterView.parse(reply)
        if self._is_superseded_by(view):
            self.id = None
        if self.id not in (None, view.cluster_id):
            raise LinkError(
                f"it belongs to another cluster ({view.cluster_id}, this client to {self.id})"
            )
        self.check_id(self.node_in_use, view.cluster_id)
        self._view, self._learned_s = view, now_s()
        self.nodes = [*dict.fromkeys([*self.given, *map(shared_node, view.members)])]
        return view

    def _is_superseded_by(self, view: ClusterView) -> bool:
        """Whether ``view`` describes a new cluster that has taken over our addresses (rule 2)."""
        # A leftover node of an old cluster may list the same addresses as ours. It can't win an
        # election alone, so requiring a primary keeps us from mistaking it for a new cluster.
        ours = self._view
        if ours is None or ours.cluster_id == view.cluster_id or view.primary is None:
            return False
        return 2 * len(ours.voters.intersection(view.members)) > len(ours.voters)

    def prefer(self, primary: Address | None) -> bool:
        """Send the next requests to ``primary``, unless it is avoided. Return whether they will."""
        node = primary and shared_node(primary)
        if not node or node not in self.nodes or self._is_avoided(node):
            return False
        self._chosen = node, node.failed_s
        return True

    def on_failure(self, node: KnownNode) -> None:
        self._failed_s[node] = now_s()

    def _is_avoided(self, node: KnownNode) -> bool:
        """Whether the node has lately failed, or has failed and never answered, as behind NAT."""
        if (failed_s := self._failed_s.get(node)) is None:
            return node.detector.is_silent
        is_recent = now_s() < failed_s + SILENT_S_MAX
        return is_recent or node.detector.is_silent or node.detector.heard_s == -math.inf


def address_of(node: KnownNode) -> Address:
    return Address(node.host, node.port)
