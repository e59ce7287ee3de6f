"""Whether this server is cut off, so that its clients would do better at another one.

It judges by the pings of ``raft/core/failure_detector.py``, but sooner than that, since a wrong
verdict costs no election. It does so with ``early_failover`` off too.

Rule 1: a server is cut off if it hears neither a majority nor a leader that hears one, or if it
does not hear a leader that another voter hears.
Rule 2: a silent leader cuts nobody off: the other followers do no better.
Rule 3: time in which this server did not read its sockets does not count, and a peer that is busy
gets more time.

No I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from raft.core.membership import MemberId, Membership
from raft.core.peer_health import SILENT_TICKS, PeerHealth
from raft.core.ready import RaftConfig

UNHEARD_TICKS: Final = 65  # besides the network's round trip
LONGEST_ROUND_TRIPS: Final = 2  # under load, if that is longer
# A leader that has failed still counts as heard for HEARD_MS. The doubt lasts longer than that and
# the next ping together, so such a report is not taken for proof that the leader lives.
HEARD_MS: Final = 250
DOUBT_TICKS: Final = 40
BYPASSED_TICKS: Final = 35


class Contact:
    """One server's contact with its leader and with the majority. Any thread may read the findings."""

    def __init__(self, member_id: MemberId, config: RaftConfig) -> None:
        self._member_id, self._tick_ms = member_id, config.tick_ms
        self._ticks_max = config.election_ticks_min  # of silence, however busy a peer is
        self.leaderless_ticks = 0  # with no leader known, or a ping to it unanswered
        self._bypassed_ticks = 0  # of those, while another voter heard a leader
        # The findings, as of the last tick.
        self.is_cut_off = False
        self.is_leader_silent = False
        self.hears_leader = False  # just now; on a leader: it hears a majority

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
        """Judge afresh, after ``ticks`` in which this server has read its sockets."""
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
            # It is capped, because the longest round trip may have spanned a hang or a partition.
            busy_ticks = min(LONGEST_ROUND_TRIPS * peer.longest_ms // self._tick_ms, SILENT_TICKS)
            limit_ticks = max(limit_ticks, busy_ticks)
        return peer.unheard_ticks >= min(limit_ticks, self._ticks_max)


def _hears_leader(peer: PeerHealth) -> bool:
    return peer.report is not None and peer.report.hears_leader
