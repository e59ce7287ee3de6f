"""The announced master: the node that Redis' clients are told of when they ask for the master.

Every node serves every client (``Service.serves_all``), so clients need not know who leads. Some
libraries close their connections at each new master, and send again what was under way. So the
announced master stays when the leadership moves. It changes when that node dies, is cut off or leaves.

Its member id is one of the cluster's own texts. So all nodes name the same one, and INFO agrees with
SENTINEL. The leader keeps the text: see ``Announcer``. Where secondaries refuse clients, and as long
as a member runs an older version, the master is whoever leads.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from kvstore.service.service import Service
from raft.core.membership import MemberId
from raft.core.ready import Role
from raft.status import MemberStatus, NodeStatus

# A connection that merely broke is back within this time. If a process has died, its connections end
# both ways. If one way is left, the other may take a handshake.
DEAD_S: Final = 0.1
CUT_OFF_S: Final = 1.0
CHANGE_S: Final = 1.0  # until another master is announced, if there is a majority


def _member(status: NodeStatus, member_id: MemberId) -> MemberStatus | None:
    return next((m for m in status.members if m.member.member_id == member_id), None)


# ---- What clients are told -----------------------------------------------------------------------


def as_told(status: NodeStatus, announced: MemberId) -> NodeStatus:
    """This status, as if the announced master led.

    It stays as it is while nobody leads, because then nobody serves.
    """
    master = _member(status, announced)
    leads_unsure = status.role is Role.LEADER and not status.is_serving
    if master is None or status.leader is None or leads_unsure:
        return status
    return replace(
        status,
        role=Role.LEADER if announced == status.identity.member_id else Role.FOLLOWER,
        leader=master.member,
        members=tuple(replace(m, is_leader=m is master) for m in status.members),
    )


def without_other_learners(status: NodeStatus) -> NodeStatus:
    """This status without the learners that serve the programs of other machines.

    Clients connect to whatever they are told of. A firewall may hide such a machine, or it may be
    switched off at night. Clients of a learner itself are told of it.
    """
    me = status.identity.member_id
    return replace(
        status,
        members=tuple(
            m for m in status.members if not m.member.stays_learner or m.member.member_id == me
        ),
    )


def told_status(service: Service) -> NodeStatus:
    """How this node and its cluster are, for Redis' clients."""
    status = without_other_learners(service.node.status())
    return as_told(status, service.signposts.master) if service.full_nodes_serve_all else status


def settled_status(service: Service) -> NodeStatus:
    """The same. If the master has just died, waits for the next one, for CHANGE_S at most."""
    told = told_status(service)
    until_s = time.monotonic() + CHANGE_S
    if told.leader is not None:
        while not _has_live_master(service, told) and time.monotonic() < until_s:
            time.sleep(0.01)
            told = told_status(service)
    return told


def _has_live_master(service: Service, told: NodeStatus) -> bool:
    if not service.signposts.are_known:
        return False
    return told.leader is not None and service.node.peers.is_alive(told.leader.member_id)


# ---- What the leader does ------------------------------------------------------------------------


class Announcer:
    """Tells the leader when to announce itself."""

    def __init__(self, service: Service, clock: Callable[[], float] = time.monotonic) -> None:
        self._service = service
        self._clock = clock
        self._missing_since_s: float | None = None  # the announced master

    def due(self) -> MemberId | None:
        """This node's id if it leads and has to be announced now. Called again and again."""
        service = self._service
        status = service.node.status()
        if not (service.serves_all and status.role is Role.LEADER and status.is_serving):
            self._missing_since_s = None
            return None
        me, announced = status.identity.member_id, service.signposts.master
        return me if announced != me and self._is_gone(_member(status, announced)) else None

    def _is_gone(self, announced: MemberStatus | None) -> bool:
        if announced is None or not announced.member.voter:
            return True
        if announced.link == "up":
            self._missing_since_s = None
            return False
        now_s = self._clock()
        if self._missing_since_s is None:
            self._missing_since_s = now_s
        is_alive = self._service.node.peers.is_alive(announced.member.member_id)
        return now_s - self._missing_since_s >= (CUT_OFF_S if is_alive else DEAD_S)
