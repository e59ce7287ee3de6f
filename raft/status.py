"""Status reports for a node and its members, and explanations of outages."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from raft.core.config import TICK_S
from raft.core.consensus import RaftCore
from raft.core.membership import Identity, Member, MemberId
from raft.core.messages import PeerVersion
from raft.core.ready import Role
from raft.driver.driver import Driver
from raft.requests.tracker import APPLY_LAG_MAX


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """A member as this node sees it. Only a leader knows ``match_index`` and ``lag``."""

    member: Member
    is_leader: bool
    match_index: int | None  # its log agrees with the leader's up to here
    lag: int | None  # entries that it does not have yet
    # From this node to it: "up", or why not; "" for this node itself. Only a leader knows of a
    # silent member whose connection still looks open.
    link: str
    snapshot: float | None  # the fraction received of a snapshot in transfer, else None
    program: PeerVersion | None  # None: not known yet
    clock_ahead_ms: int | None  # of what the members' clocks say; None: not known
    # Since it was last heard. A leader knows it of all, the others only of their leader: None.
    silent_s: float | None = None


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """A point-in-time view of a node and its cluster.

    The defaults are those of a node that belongs to no cluster yet.
    """

    identity: Identity
    # Why this node can't fully serve, human-readable; "" if it is healthy.
    trouble: str = ""
    is_serving: bool = False  # by itself if it leads, through the leader if not
    role: Role = Role.FOLLOWER
    is_voter: bool = False
    term: int = 0
    leader: Member | None = None
    commit_index: int = 0
    applied_index: int = 0
    first_index: int = 1  # of the log; the saved state covers what came before
    last_index: int = 0
    last_term: int = 0  # of the entry last_index: the two tell whose log is the most up to date
    voters: int = 0
    failures_tolerated: int = 0  # how many more voters may fail
    members: tuple[MemberStatus, ...] = ()
    # The names of members that fall behind the log again and again: it is too short for them.
    left_behind: tuple[str, ...] = ()
    is_witness: bool = False
    # The witness leads, and can't give the other voters what they lack: ``trouble`` says what to start.
    is_stranded: bool = False


def collect_status(driver: Driver) -> NodeStatus:
    """Build the node's status. Call from any thread, without the node's lock."""
    with driver.lock:
        core = driver.core
        members = tuple(_member_status_locked(driver, m) for m in core.membership.members)
        unreachable = {m.member.member_id: m.link for m in members if m.link not in ("", "up")}
        why_not = _outage_reason_locked(driver, unreachable)
        return NodeStatus(
            identity=driver.identity,
            trouble="; ".join(filter(None, (why_not, *_alarms_locked(driver)))),
            is_serving=not (why_not or driver.applier.halt_reason or driver.hash_check.halt_reason),
            role=core.role,
            is_voter=core.membership.is_voter(core.member_id),
            term=core.term,
            leader=core.leader,
            commit_index=core.log.commit_index,
            applied_index=driver.applied_index,
            first_index=core.log.first_index,
            last_index=core.log.last_index,
            last_term=core.log.last_term,
            voters=len(core.membership.voters),
            failures_tolerated=failures_tolerated(core, unreachable),
            members=members,
            left_behind=driver.snapshotter.left_behind(core.membership),
            is_witness=core.is_witness,
            is_stranded=bool(stranded_voters(core)),
        )


def _member_status_locked(driver: Driver, member: Member) -> MemberStatus:
    core, member_id = driver.core, member.member_id
    match_index = None
    if core.role is Role.LEADER:
        progress = core.leadership.progress.get(member_id)
        match_index = progress.match_index if progress else core.log.stable_index
    link = driver.links.get(member_id)
    state = "" if link is None else "up" if link.is_up else link.last_error or "not tried yet"
    if (
        state == "up"
        and core.role is Role.LEADER
        and member_id not in core.leadership.active_members
    ):
        state = "connected, but silent"
    is_me = member_id == core.member_id
    # A witness has not applied what the clocks are compared with.
    ahead_ms = {} if core.is_witness else driver.cluster_clock.skews_ms([member_id])
    silent_ticks = core.silent_ticks(member_id)
    return MemberStatus(
        member=member,
        is_leader=member_id == core.serving_id,
        match_index=match_index,
        lag=None if match_index is None else core.log.last_index - match_index,
        link=state,
        snapshot=driver.snapshotter.progress().get(member_id),
        program=driver.config.program if is_me else driver.links.versions.get(member_id),
        clock_ahead_ms=ahead_ms.get(member_id),
        silent_s=None if silent_ticks is None else silent_ticks * TICK_S,
    )


def _outage_reason_locked(driver: Driver, unreachable: Mapping[MemberId, str]) -> str:
    if driver.stopping:
        return "the node is stopping"
    if driver.core.is_serving_leader and driver.lease.must_wait():
        return "the last leader's lease has not run out: nothing is served until then"
    return outage_reason(driver.core, unreachable, driver.applied_index)


def _alarms_locked(driver: Driver) -> tuple[str, ...]:
    leads = driver.core.role is Role.LEADER
    disk, refused = driver.disk_health.alarm, driver.tracker.disk_space_alarm
    return (
        driver.hash_check.halt_reason or (driver.hash_check.mismatch if leads else ""),
        driver.applier.halt_reason,
        "" if refused.startswith(disk) else disk,  # the longer text says it too
        refused,
        driver.clock_skew_warning,
        *driver.core.leadership.alarms,
        driver.snapshotter.alarm,
    )


def outage_reason(core: RaftCore, unreachable: Mapping[MemberId, str], applied_index: int) -> str:
    """Why no requests are served now; "" if this node or its leader serves them.

    ``unreachable``: the members that this node has no link to, and the reason of each.
    """
    members = core.membership
    gone = [m for m in members.members if m.voter and m.member_id in unreachable]
    names = ", ".join(f"{m.node_id} ({unreachable[m.member_id]})" for m in gone)
    silence = ""
    if not members.has_quorum(set(members.voters) - set(unreachable)):
        silence = (
            f"no majority of the {len(members.voters)} voters can be reached. Missing: {names}"
        )
    if core.leader_id != core.serving_id:
        return silence or _witness_outage_reason(core, unreachable)
    if core.role is Role.LEADER:
        if silence:
            return silence
        # One round begins at each heartbeat, whether the last was answered or not.
        if core.leadership.round - core.leadership.confirmed_round > 1:
            return "no majority of the voters answers"
        if not core.committed_in_own_term:
            return "this node was elected just now: no majority has confirmed it yet"
        if core.leadership.transferee is not None:
            return "the leadership is being handed over"
        if core.log.commit_index - applied_index > APPLY_LAG_MAX:
            return (
                f"{core.log.commit_index - applied_index} committed entries are still to be applied"
            )
        return ""
    if core.leader_id is not None:
        return ""
    if not members.members:
        return "no leader has contacted this node yet"
    return f"no leader is known: {silence or 'one is yet to be elected'}"


def stranded_voters(core: RaftCore) -> list[MemberId]:
    """The full voters that lack more than the log of the witness holds, while that leads.

    A follower knows it only of itself.
    """
    if core.leader_id == core.serving_id:
        return []
    if core.role is not Role.LEADER:
        return [core.member_id] if core.rejected_last_append else []
    progress = core.leadership.progress
    return [each for each in core.membership.full.voters if progress[each].is_stranded]


def _witness_outage_reason(core: RaftCore, unreachable: Mapping[MemberId, str]) -> str:
    behind = stranded_voters(core)
    if not behind:
        return (
            "the witness gives the others the newest writes: then one of them takes over. If this lasts, "
            "the status of the witness says why"
        )
    voters = [member for member in core.membership.full.members if member.voter]
    others = [member for member in voters if member.member_id not in behind]
    # One that hangs may still look connected.
    wanted = [member for member in others if member.member_id in unreachable] or others
    lacking = ", ".join(member.node_id for member in voters if member.member_id in behind)
    start = " or ".join(member.node_id for member in wanted) or "a node with the newest data"
    return f"{lacking or 'this node'} lacks writes that the witness no longer has in its log: start {start}"


def failures_tolerated(core: RaftCore, unreachable: Mapping[MemberId, str]) -> int:
    """How many more voters may fail. One that can't be reached counts as failed already."""
    if core.serving_id is None:
        return 0
    members = core.membership
    reached = len(set(members.voters) - set(unreachable))
    return max(0, min(core.failures_tolerated, reached - members.quorum))
