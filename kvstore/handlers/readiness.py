"""Readiness: whether a node should get clients, and whether the next node may be stopped.

``/readyz``, ``kv_up`` and ``ready`` in STATUS all come from here. Kubernetes' rolling updates and
disruption budgets take a ready node for one that the majority can rely on, so serving is not enough.
"""

from __future__ import annotations

from typing import Final

from raft.status import MemberStatus, NodeStatus

ROUND_TRIP_MS_MAX: Final = 1000  # to the primary. Above it, requests take many seconds


def unready_reason(status: NodeStatus) -> str:
    """Return why this node is not ready; "" if it is."""
    if not status.is_serving:
        return status.trouble or "no primary is known"
    if status.is_disk_stuck:
        return status.trouble or "the disk takes no writes"
    if not status.has_caught_up:
        return "this node is catching up with the primary"
    if any(map(_is_primary_behind_bad_link, status.members)):
        return "answers of the primary take over a second: check this node's network and load"
    me = status.identity.member_id
    stays_learner = any(m.member.member_id == me and m.member.stays_learner for m in status.members)
    return "" if status.is_voter or stays_learner else "this node is not a voter yet"


def _is_primary_behind_bad_link(member: MemberStatus) -> bool:
    """Whether this is the primary, and answers late through no fault of its own."""
    is_late = (member.round_trip_ms or 0) > ROUND_TRIP_MS_MAX
    return member.is_leader and is_late and not (member.is_slow or member.is_busy)
