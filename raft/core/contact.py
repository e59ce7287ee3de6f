"""Decides whether this server is cut off, so that its clients should move to another server.

The decision uses the pings of ``raft/core/failure_detector.py``, even with ``early_failover`` off.
A server *hears* a peer while that peer answers its pings. A mistake here causes no election, so
this module can give up on a peer sooner than the failure detector does.

Rule 1: a server is cut off in two cases:

- It hears neither a majority, nor a leader that hears a majority.
- It does not hear the leader, although another voter does.

Rule 2: if no follower hears the leader, that alone makes none of them cut off. Their clients would
be no better off at another follower.

Rule 3: time in which this server did not read its sockets does not count as a peer's silence, and a
busy peer is given more time.

No I/O.
"""

from collections.abc import Collection, Mapping
from typing import Final

from raft.core.membership import MemberId, Membership
from raft.core.peer_health import SILENT_TICKS, PeerHealth
from raft.core.ready import RaftConfig

# A peer counts as out of contact once a ping to it has been unanswered for this long plus the
# network's round trip time.
UNHEARD_TICKS: Final = 65
# While this server or the peer is busy, the ping timeout may grow to this factor times the peer's
# longest recent round trip.
LONGEST_ROUND_TRIPS: Final = 2
# For this long after the leader has answered one of its pings, a server reports "I hear the leader"
# to its peers.
HEARD_MS: Final = 250
# A peer's report "I hear the leader" can be out of date by HEARD_MS plus a ping interval, and so
# may date from before the leader failed. A server therefore ignores such reports until it has
# itself had no answer from the leader for this long.
DOUBT_TICKS: Final = 40
# Suppose that the leader has not answered this server for DOUBT_TICKS. If a peer goes on hearing
# the leader for this much longer, the leader is alive, and this server counts as cut off.
BYPASSED_TICKS: Final = 35


class Contact:
    """Tracks whether this server can reach its leader and a majority.

    Any thread may read the public fields.
    """

    def __init__(self, member_id: MemberId, config: RaftConfig) -> None:
        self._member_id, self._tick_ms = member_id, config.tick_ms
        self._ticks_max = config.election_ticks_min  # the upper limit of the ping timeout
        # For how long this server has known no leader, or has waited for the leader to answer a
        # ping.
        self.leaderless_ticks = 0
        # For how long the leader has been answering another voter's pings, but not ours.
        self._bypassed_ticks = 0
        # ``is_cut_off``: clients should move to another server. ``is_leader_silent``: the leader
        # has stopped answering our pings. ``tick`` updates both.
        self.is_cut_off = False
        self.is_leader_silent = False
        # True if this server is in touch with a leader that reaches a majority. A follower learns
        # that from the leader's latest answer to its ping. The leader checks the answers to its own
        # pings.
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
        """Decide anew whether this server is cut off, and whether the leader is silent.

        ``ticks`` is the time since the last call, minus any time in which this server did not read
        its sockets. The peers' answers may have been waiting there unread.
        """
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
            # Under load, raise the ping timeout to a multiple of the peer's longest round trip.
            # That round trip may be huge after a hang or a partition, so cap the result at
            # SILENT_TICKS.
            busy_ticks = min(LONGEST_ROUND_TRIPS * peer.longest_ms // self._tick_ms, SILENT_TICKS)
            limit_ticks = max(limit_ticks, busy_ticks)
        return peer.unheard_ticks >= min(limit_ticks, self._ticks_max)


def _hears_leader(peer: PeerHealth) -> bool:
    return peer.report is not None and peer.report.hears_leader
