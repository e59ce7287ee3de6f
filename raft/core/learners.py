"""Promotion of learners to voters (thesis 4.2.1).

A server that joins has an empty log. If it voted at once, the majority could need it before it has
caught up, and nothing could be committed for as long as that takes. So it starts as a *learner*: it
gets the log, and has no vote. Catching up goes in rounds. A round ends when the learner has all
entries that the log held when the round began; meanwhile the log grows, and the next round begins
with what was added. A round that takes less than an election timeout shows that the learner is
close enough, and it becomes a voter.

A learner that is unreachable for too long, or never catches up, is dropped from the membership. The
time for its first snapshot is not limited, because it depends on the size of the state. The time
for further snapshots counts towards the limit.

The leader asks ``next_learner_change`` at every tick at which the membership may change. No I/O.
"""

from raft.core.leadership import Leadership, Progress
from raft.core.membership import Member, Membership


def next_learner_change(leadership: Leadership) -> Membership | None:
    """The membership with one learner promoted or dropped; None if no change is due."""
    membership = leadership.membership
    for member in membership.members:
        progress = leadership.progress.get(member.member_id)
        if progress is None or member.voter or member.stays_learner:
            continue
        if _has_caught_up(leadership, progress):
            return membership.with_member(member._replace(voter=True))
        if why := _reason_to_drop(leadership, member, progress):
            leadership.log_events.append(f"learner {member.node_id} is dropped: {why}")
            return membership.without_member(member.member_id)
    return None


def _has_caught_up(leadership: Leadership, progress: Progress) -> bool:
    """Whether the learner is close enough to the leader to become a voter.

    A catch-up round ends when the learner has all entries that the log held when the round began.
    The learner has caught up if a round took less than an election timeout. If the round took
    longer, this function begins the next one.
    """
    if progress.match_index < progress.catch_up_index or not progress.match_index:
        return False
    # Promote the learner if its catch-up round took less than an election timeout. The learner must
    # also have replied within the last election timeout. Otherwise it may be dead, and a dead voter
    # would make a majority harder to reach.
    oldest = min(progress.catch_up_since_ticks, progress.heard_ticks)
    if oldest > leadership.now_ticks - leadership.config.election_ticks_min:
        return True
    progress.catch_up_index = leadership.log.last_index
    progress.catch_up_since_ticks = leadership.now_ticks
    return False


def _reason_to_drop(leadership: Leadership, member: Member, progress: Progress) -> str:
    """Return why this learner should be removed from the cluster, or "" if it may keep trying."""
    now_ticks, config = leadership.now_ticks, leadership.config
    if progress.heard_ticks <= now_ticks - config.learner_ticks_max:
        # Remove a learner that has been unreachable for long; usually its address was mistyped.
        # Keeping it would block adding another node under the same name.
        return (
            f"it could not be reached for too long. If {member.host} with peer port "
            f"{member.peer_port} is not its address, add it again"
        )
    is_late = progress.followed_since_ticks <= now_ticks - config.catch_up_ticks_max
    if is_late and not progress.is_receiving_snapshot:
        return (
            "it can't catch up. See its log, and add it again when there is less load, or as a "
            "permanent learner"
        )
    return ""
