"""The advertised master: the node that Redis clients are told is the master.

It need not be the Raft leader, because any node can serve any request. Some client libraries
reconnect whenever the master changes, and resend the requests that were in flight. To spare them
that, the advertised master stays the same when Raft elects another leader. It changes only when
that node dies, is partitioned, becomes unhealthy or leaves the cluster.

Its member id is stored in the replicated state, so all nodes name the same master in INFO and
SENTINEL. The leader updates it: see ``MasterAdvertiser``. With ``--secondaries refuse``, clients are
simply told of the leader.
"""

import time
from dataclasses import replace
from typing import Final

from kvstore.node.service.service import Service
from raft.core.membership import MemberId
from raft.core.ready import Role
from raft.status import MemberStatus, NodeStatus

# The node that Redis clients know as the master need not be the Raft leader. If the leader can't
# reach that node, the leader becomes the master after one of these delays:
#
# - DEAD_S if the links to and from that node are both down.
# - PARTITIONED_S if only one link is down, because it may well come back.
DEAD_S: Final = 0.1
PARTITIONED_S: Final = 1.0
# The expected maximum time until a dead master is replaced, if a majority is up.
CHANGE_S: Final = 1.0


def _find_member(status: NodeStatus, member_id: MemberId) -> MemberStatus | None:
    return next((m for m in status.members if m.member.member_id == member_id), None)


# ---- The clients' view ----


def with_advertised_leader(status: NodeStatus, advertised: MemberId) -> NodeStatus:
    """Return a copy of ``status`` in which the member ``advertised`` appears as the leader.

    ``advertised`` is the node that Redis clients know as the master. If this node can't serve
    clients or knows no leader, ``status`` is returned unchanged.
    """
    master = _find_member(status, advertised)
    if master is None or status.leader is None or not status.is_serving:
        return status
    role = Role.LEADER if advertised == status.identity.member_id else Role.FOLLOWER
    if master.is_leader and (status.role, status.leader) == (role, master.member):
        return status  # ``advertised`` already appears as the leader, so skip the costly copy.
    return replace(
        status,
        role=role,
        leader=master.member,
        members=tuple(replace(m, is_leader=m is master) for m in status.members),
    )


def without_other_learners(status: NodeStatus) -> NodeStatus:
    """Return the status without the other nodes that are permanent non-voters (learners).

    Such a node serves only the applications on its own machine, which may be behind a firewall or
    off at night. It is hidden because clients connect to every node that they are told of.
    """
    me = status.identity.member_id
    members = tuple(
        m for m in status.members if not m.member.stays_learner or m.member.member_id == me
    )
    return status if len(members) == len(status.members) else replace(status, members=members)


def as_standalone(status: NodeStatus) -> NodeStatus:
    """Return the status as if this node were a master without replicas.

    This is for clients that connect through kv-proxy. If they learned the nodes' addresses, they
    could bypass the proxy. And if they saw the role "replica", they might refuse to use the
    connection.
    """
    me = _find_member(status, status.identity.member_id)
    members = () if me is None else (replace(me, is_leader=True),)
    return replace(status, role=Role.LEADER, is_serving=True, members=members)


def advertised_status(service: Service, *, is_proxied: bool = False) -> NodeStatus:
    """Return the node's status as Redis clients should see it."""
    return as_advertised(service, service.node.status(), is_proxied=is_proxied)


def as_advertised(service: Service, status: NodeStatus, *, is_proxied: bool) -> NodeStatus:
    """Adapt a node status for Redis clients.

    Clients of kv-proxy see a standalone master. Other clients don't see permanent learners, and may
    be shown a master that is not the Raft leader.
    """
    if is_proxied:
        return as_standalone(status)
    status = without_other_learners(status)
    return (
        with_advertised_leader(status, service.routing.master)
        if service.full_nodes_serve_as_secondaries
        else status
    )


def await_advertised_status(service: Service) -> NodeStatus:
    """Return the node's status as Redis clients should see it.

    If the advertised master has just died, wait up to CHANGE_S for its successor.
    """
    status = advertised_status(service)
    until_s = service.clock.now_s() + CHANGE_S
    if status.leader is not None:
        while not _has_live_master(service, status) and service.clock.now_s() < until_s:
            time.sleep(0.01)
            status = advertised_status(service)
    return status


def _has_live_master(service: Service, status: NodeStatus) -> bool:
    if not service.routing.is_known:
        return False
    return status.leader is not None and service.node.peers.is_alive(status.leader.member_id)


# ---- The leader's part ----


class MasterAdvertiser:
    """Decides when the Raft leader should announce itself to Redis clients as the master.

    Some clients reconnect whenever the master changes. So after an election, the old master stays
    the master unless it has failed.
    """

    def __init__(self, service: Service) -> None:
        self._service = service
        # When the advertised master became unreachable, or None while it is reachable.
        self._missing_since_s: float | None = None

    def due_master(self) -> MemberId | None:
        """Return this node's member id if Redis clients should now be told that it is the master.

        They should if this node is the Raft leader, and the node that they know as the master is
        gone or unhealthy. Otherwise return None. Called periodically.
        """
        service = self._service
        if (advertised := service.routing.master) == service.node.identity.member_id:
            self._missing_since_s = None
            return None
        status = service.node.status()
        if not (service.serves_as_secondary and status.role is Role.LEADER and status.is_serving):
            self._missing_since_s = None
            return None
        master = _find_member(status, advertised)
        is_fit = not (status.is_disk_slow or status.is_disk_stuck)
        is_sick = master is not None and (
            master.is_slow or master.has_bad_disk or master.snapshot is not None
        )
        is_due = self._is_gone(master) or (is_sick and is_fit)
        return status.identity.member_id if is_due else None

    def _is_gone(self, advertised: MemberStatus | None) -> bool:
        if advertised is None or not advertised.member.voter:
            return True
        if advertised.link == "up":
            self._missing_since_s = None
            return False
        now_s = self._service.clock.now_s()
        if self._missing_since_s is None:
            self._missing_since_s = now_s
        is_alive = self._service.node.peers.is_alive(advertised.member.member_id)
        return now_s - self._missing_since_s >= (PARTITIONED_S if is_alive else DEAD_S)
