"""Decides whether this server is cut off, so that its clients should move to another server.

The decision uses the pings of ``raft/core/failure_detector.py``. It comes sooner than the
detector's own findings, because a wrong verdict here causes no election. It is made even with
``early_failover`` off.

Rule 1: a server is cut off if it hears neither a majority nor a leader that hears a majority. It is
also cut off if another voter hears a leader and this server does not.
Rule 2: a leader that is silent towards everyone cuts nobody off, because clients would be no better
off at another follower.
Rule 3: time in which this server did not read its sockets does not count as a peer's silence, and
a busy peer is given more time.

No I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from raft.core.membership import MemberId, Membership
from raft.core.peer_health import SILENT_TICKS, PeerHealth
from raft.core.ready import RaftConfig

# A peer is unheard when a ping is unanswered for this long plus the network's round trip.
UNHEARD_TICKS: Final = 65
# Under load, the limit is this many times the peer's longest round trip, if that is longer.
LONGEST_ROUND_TRIPS: Final = 2
# A server reports that it hears the leader for HEARD_MS after the leader's last answer, even if the
# leader has failed since. So such reports are ignored until this server has missed the leader for
# DOUBT_TICKS, which is longer than HEARD_MS plus a ping interval. If the reports then continue for
# BYPASSED_TICKS, this server is cut off.
HEARD_MS: Final = 250
DOUBT_TICKS: Final = 40
BYPASSED_TICKS: Final = 35


class Contact:
    """One server's contact with its leader and with the majority. Any thread may read the findings."""

    def __init__(self, member_id: MemberId, config: RaftConfig) -> None:
        self._member_id, self._tick_ms = member_id, config.tick_ms
        self._ticks_max = config.election_ticks_min  # the longest silence allowed to a busy peer
        # For how long no leader has been known, or a ping to the leader has been unanswered.
        self.leaderless_ticks = 0
        # For how long another voter has heard a leader while this server has not.
        self._bypassed_ticks = 0
        # The findings, as of the last tick.
        self.is_cut_off = False
        self.is_leader_silent = False
        # Whether the leader has answered just now. On the leader itself: whether it hears a
        # majority.
        self.hears_leader = False

    def tick(
        self,
        ticks: int,
        now_ms: int,
        peers: Mapping[MemberId, PeerHealth],
        membership: Membership,
        leader_id: MemberId | None,
        *,
        down_links: Collection[MemberId],
        is_busy: bool,
    ) -> None:
        """Update the findings. ``ticks`` counts only time in which this server read its sockets."""
        for peer in peers.values():
            peer.unheard_ticks += ticks * peer.is_awaited
        unheard = {each for each, peer in peers.items() if self._is_unheard(peer, is_busy=is_busy)}
        unheard.update(down_links)
        has_majority = membership.has_quorum({*membership.voters} - unheard)
        self.is_leader_silent = leader_id in unheard
        if leader_id == self._member_id:
            self.leaderless_ticks = self._bypassed_ticks = 0
            self.hears_leader, self.is_cut_off = has_majority, not has_majority
            return
        leader = peers.get(leader_id or "")
        if leader_id is None:
            self.leaderless_ticks += ticks
        else:
            self.leaderless_ticks = 0 if leader is None else leader.unheard_ticks
        is_led = leader is not None and not self.is_leader_silent and _hears_leader(leader)
        self.hears_leader = leader is not None and is_led and leader.has_answered(HEARD_MS, now_ms)
        is_bypassed = self.leaderless_ticks >= DOUBT_TICKS and any(
            peer is not leader and _hears_leader(peer) and peer.has_answered(HEARD_MS, now_ms)
            for peer in peers.values()
        )
        self._bypassed_ticks = self._bypassed_ticks + ticks if is_bypassed else 0
        is_alone = self._bypassed_ticks >= BYPASSED_TICKS and (
            leader_id is None or self.is_leader_silent
        )
        self.is_cut_off = is_alone or not (has_majority or is_led)

    def _is_unheard(self, peer: PeerHealth, *, is_busy: bool) -> bool:
        if peer.unheard_ticks < UNHEARD_TICKS:
            return False
        report = peer.report
        limit_ticks = UNHEARD_TICKS + peer.baseline_ms // self._tick_ms
        if report is not None and report.is_in_long_work:
            limit_ticks = self._ticks_max
        elif is_busy or (report is not None and report.is_busy):
            # The limit is capped, because the longest round trip may include a hang or a partition.
            busy_ticks = min(LONGEST_ROUND_TRIPS * peer.longest_ms // self._tick_ms, SILENT_TICKS)
            limit_ticks = max(limit_ticks, busy_ticks)
        return peer.unheard_ticks >= min(limit_ticks, self._ticks_max)


def _hears_leader(peer: PeerHealth) -> bool:
    return peer.report is not None and peer.report.hears_leader
