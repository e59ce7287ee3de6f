"""Decides when a working leader transfers the leadership by itself, and to whom.

The leader does so if a majority finds it slow, if it can't reach a voter that another voter
reaches, if another voter has a higher priority, or if it is not the preferred leader.
``raft/core/failure_detector.py`` has the evidence.

Rule 1: the leadership must not flap. After a transfer, no server starts another for a minute, and
the pause doubles with each transfer that follows soon. The leadership never goes to a voter that
was recently *sick*, which means slow or with a bad disk.
Rule 2: a transfer away from a slow or badly connected leader comes before one to the preferred
leader.
Rule 3: the application gives a low *priority* to a member that can't do all of a leader's work. A
transfer to a higher priority comes first, and ignores rule 1, because some requests fail until it
is done. Priorities don't affect elections, so such a member still leads if no other can. A member
without a priority is compared with nobody.

No I/O.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from raft.core.failure_detector import LINK_EVIDENCE_MS, FailureDetector
from raft.core.leadership import Leadership
from raft.core.membership import MemberId
from raft.core.messages import Ping

PAUSE_S_MIN: Final = 60
PAUSE_S_MAX: Final = 3600
# A voter that was slow or had a bad disk is not chosen as a transfer target for this long.
SICK_MS: Final = 600_000
# After an automatic leadership transfer, no other may start during a pause. The pause doubles with
# each transfer. It returns to PAUSE_S_MIN if the last pause ended at least this long ago.
HELPED_MS: Final = 600_000
# For this long after the leader was under high load, it ignores its followers' reports that it is
# slow. Another leader would be just as slow under that load.
BUSY_MS: Final = 5000
# The leadership moves to the preferred leader only after that node has kept up with the log for
# this long.
PREFERRED_MS: Final = 60_000
# A leader with a full disk waits this long between two attempts to hand over, because each attempt
# holds up writes. A leader with a low priority waits this long before it tries the same voter again.
TRANSFER_RETRY_S: Final = 10.0


class Transfer(NamedTuple):
    """A decision to transfer the leadership."""

    target: MemberId
    reason: str
    # True if a majority finds the leader slow. Such a leader steps down even if ``target`` fails to
    # take over.
    is_leader_sick: bool
    is_for_priority: bool = False


class TransferPolicy:
    """Decides when this server, as leader, should hand over the leadership on its own initiative.

    After such a transfer, no other may start for a while. Followers track that pause too, so that
    the next leader observes it.
    """

    def __init__(self, member_id: MemberId, detector: FailureDetector) -> None:
        self._member_id = member_id
        self._detector = detector
        self._pause_s = 0
        self._paused_until_ms = -math.inf
        self._busy_ms = -math.inf  # when this server was last under high load
        # (term, time): since when the preferred leader has been able to take over, and in which
        # term.
        self._preferred_since: tuple[int, int] | None = None
        self.priorities: Mapping[MemberId, int] = {}  # It is replaced, never changed in place.
        # For each voter, the term and the time of the last transfer to it for its priority.
        self._priority_transfers: dict[MemberId, tuple[int, int]] = {}

    def on_ping(self, ping: Ping) -> None:
        """If a peer announces an automatic leadership transfer, start no other for a while."""
        if ping.transfer_pause_s:
            self._pause_for(min(ping.transfer_pause_s, PAUSE_S_MAX))

    def on_transfer(self, transfer: Transfer, term: int) -> int:
        """Record the start of an automatic leadership transfer. Return the cooldown in seconds.

        No other automatic transfer may start during the cooldown.
        """
        if transfer.is_for_priority:
            self._priority_transfers[transfer.target] = term, self._detector.now_ms
            return 0
        has_helped = self._detector.now_ms >= self._paused_until_ms + HELPED_MS
        self._pause_for(PAUSE_S_MIN if has_helped else min(2 * self._pause_s, PAUSE_S_MAX))
        return self._pause_s

    def _pause_for(self, pause_s: int) -> None:
        self._pause_s, self._paused_until_ms = pause_s, self._detector.now_ms + 1000 * pause_s

    def due_transfer(
        self, leadership: Leadership, may_take_over: Callable[[MemberId], bool]
    ) -> Transfer | None:
        """Return the leadership transfer that should start now, or None. Called at each tick."""
        detector = self._detector
        if detector.local.is_busy:
            self._busy_ms = detector.now_ms
        if not (detector.is_active or leadership.config.preferred_leader):
            return None
        able = filter(may_take_over, leadership.full_voters)
        # A voter with a lower priority would only hand the leadership back, or on.
        equals = (each for each in able if not self.is_outranked(each, self._member_id))
        candidates = [each for each in equals if not self._was_sick(each)]
        preferred = self._due_preferred(leadership, candidates)
        if detector.now_ms < self._paused_until_ms:
            return None
        if leadership.config.early_failover and (
            sick := self._for_sickness(leadership, candidates)
        ):
            return sick
        return None if preferred is None else Transfer(preferred, "it is preferred", False)

    def is_outranked(self, member_id: MemberId, *others: MemberId) -> bool:
        """Whether one of ``others`` has a higher priority than this member."""
        priorities = self.priorities
        own = priorities.get(member_id)
        return own is not None and any(priorities.get(each, own) > own for each in others)

    def due_priority_transfer(
        self, leadership: Leadership, outranking: Sequence[MemberId]
    ) -> Transfer | None:
        """Return the transfer to one of the ``outranking`` voters that has not just failed in one."""

        def has_just_failed(member_id: MemberId) -> bool:
            term, began_ms = self._priority_transfers.get(member_id, (0, 0))
            is_recent = self._detector.now_ms < began_ms + 1000 * TRANSFER_RETRY_S
            return term == leadership.term and is_recent

        if not (able := [each for each in outranking if not has_just_failed(each)]):
            return None
        target = max(able, key=lambda each: leadership.progress[each].match_index)
        return Transfer(target, "it has a higher priority", False, is_for_priority=True)

    def _was_sick(self, member_id: MemberId) -> bool:
        peer = self._detector.peers.get(member_id)
        return peer is not None and peer.sick_ms > self._detector.now_ms - SICK_MS

    def _for_sickness(self, leadership: Leadership, candidates: list[MemberId]) -> Transfer | None:
        reports = [*self._detector.reports()]

        def most_up_to_date(voters: list[MemberId]) -> MemberId | None:
            able = [each for each in voters if each in candidates]
            return max(able, key=lambda each: leadership.progress[each].match_index, default=None)

        complainers = [report.sender for report in reports if report.finds_leader_slow]
        was_busy = self._busy_ms > self._detector.now_ms - BUSY_MS
        is_slow = leadership.membership.has_quorum(complainers) and not was_busy
        if is_slow and (target := most_up_to_date(complainers)):
            return Transfer(target, "a majority finds this node slow", True)
        connected = [report.sender for report in reports if report.reaches_all]
        if self._misses_full_voter(leadership) and (target := most_up_to_date(connected)):
            return Transfer(target, "it reaches a voter that this node can't", False)
        return None

    def _misses_full_voter(self, leadership: Leadership) -> bool:
        """Whether some voter has answered neither pings nor appends for LINK_EVIDENCE_MS.

        A witness (a voter without data) does not count.
        """
        ticks_min = LINK_EVIDENCE_MS // leadership.config.tick_ms
        return any(
            peer.silent_ticks >= ticks_min
            and leadership.now_ticks - leadership.progress[each].heard_ticks >= ticks_min
            for each, peer in self._detector.peers.items()
            if each in leadership.progress and each != leadership.membership.witness_id
        )

    def _due_preferred(self, leadership: Leadership, candidates: list[MemberId]) -> MemberId | None:
        """Return the configured preferred leader if the leadership should go to it now, else None.

        The preferred node must have been one of the ``candidates``, and have kept up with the log,
        for the last PREFERRED_MS.
        """
        name, now_ms = leadership.config.preferred_leader, self._detector.now_ms
        members = leadership.membership.members
        preferred = next((each.member_id for each in members if each.node_id == name), None)
        report = self._detector.standing_report(preferred or "")
        # Don't transfer the leadership if the preferred node can't reach a voter that we can reach.
        # The preferred node would only hand the leadership on to a better connected node.
        misses_more = (
            report is not None and report.unreachable_bits & ~self._detector.unreachable_bits
        )
        is_fit = preferred is not None and preferred in candidates and not misses_more
        if preferred is None or not (is_fit and leadership.is_keeping_up(preferred)):
            self._preferred_since = None
            return None
        if self._preferred_since is None or self._preferred_since[0] != leadership.term:
            self._preferred_since = leadership.term, now_ms
        return preferred if now_ms - self._preferred_since[1] >= PREFERRED_MS else None
