"""The failure detector: finds silent peers, slow peers and cut links before an election timeout.

While clients are active, every server pings the voters ten times a second, and their event loops
answer at once. Each ping and answer carries the sender's view of the cluster. An idle, healthy
cluster sends no pings, except for one round when the application asks whether this server is cut
off (``contact``). Pings depend on nothing that must be durable, so they do not wait for the disk.

Rule 1: nothing here matters for safety. The core only campaigns or transfers earlier than it would
have, by the usual rules.
Rule 2: no server acts alone. A server *suspects* the leader when its own pings go unanswered, and
an election starts only when a majority suspects the leader. So one cut link starts no election.
Rule 3: peers are compared with each other, and with their own past. A server that is slow itself
sees all peers as late, and therefore blames none of them.
Rule 4: a busy leader is not treated as slow, because its successor would be just as busy.
Rule 5: the wait for a silent peer adapts to the measured delays, as in an accrual detector
(Hayashibara et al., SRDS 2004). A silence of over a second counts as a hang and not as a delay, so
it does not lengthen the next wait.

No I/O. ``raft/core/transfer_policy.py`` decides what a leader does about the findings.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from itertools import combinations
from typing import Final, NamedTuple, Protocol

from raft.core.contact import Contact
from raft.core.log import RaftLog
from raft.core.membership import MemberId, Membership
from raft.core.messages import Ping
from raft.core.peer_health import SILENT_TICKS, STALL_MS, PeerHealth
from raft.core.ready import RaftConfig, Role

PING_TICKS: Final = 10
# ``tick`` advances by at most this many ticks in one call. A bigger jump means that this server
# itself was paused, and that time must not count as a peer's silence.
TICKS_AT_ONCE_MAX: Final = 12
# Servers ping each other at the full rate while the cluster is in use, to detect failures fast. A
# server keeps up that rate for this long after a client's last request.
ACTIVE_TICKS: Final = 500
# When a peer reports that it has client requests, this server pings for this long too, even if it
# has no requests itself. A fast failover needs a majority of the servers to be pinging.
JOINED_TICKS: Final = 100
# An idle server normally sends no pings. But if the application asks whether the server is cut off
# from the cluster, the server pings to find out. This is the shortest interval between those pings.
ASKED_TICKS: Final = 50
# Applies when the application asks an idle server whether it is available. If the server has heard
# no leader for this long, it starts pinging at the full rate to find out why.
ASKED_DOUBT_TICKS: Final = 20
# Every fifth ping fills a packet, because some broken links lose only large ones.
PADDED_EVERY: Final = 5
PADDING: Final = bytes(1500)
# A leader is not suspected until it has been silent for this many of its typical round trips.
ROUND_TRIPS_MIN: Final = 10
# A leader that reports high load gets a longer ping timeout: at least this many times its longest
# recent round trip.
LONGEST_ROUND_TRIPS_MIN: Final = 4
# A peer may be silent for one ping interval plus this many times its longest recent round trip
# before it counts as failed.
NOISE_FACTOR: Final = 2
# The cap on the ping timeout that NOISE_FACTOR gives, so that a failover can still finish within a
# second. The timeout exceeds this cap only if the peer's longest recent round trip plus one ping
# interval does.
MARGIN_TICKS_MAX: Final = 60
# A busy leader gets a longer ping timeout, derived from its longest round trip to us. If another
# voter already suspects the leader, that timeout is capped at this value.
#
# The reason is that a leader's load delays all followers alike. If the other voter has a shorter
# timeout, our long round trips must have had another cause.
SECONDED_MS_MAX: Final = 1500
# A link between two voters must work for this long to count as good, or fail for this long to count
# as cut.
LINK_EVIDENCE_MS: Final = 3000
# A peer counts as slow if it answered pings late in at least this many of the last ten seconds.
# Some other peer must have been on time, which shows that the fault is not ours.
LATE_SECONDS_MIN: Final = 4
# Only late ping answers within this many seconds count toward reporting the leader as slow.
COMPLAINT_WINDOW_S: Final = 5


class LocalHealth(NamedTuple):
    """The facts about this server that the driver passes to the failure detector."""

    has_requests: bool = False  # a request has arrived since the last tick
    # This server is doing work that may hold the GIL, so it may not answer pings for seconds.
    is_in_long_work: bool = False
    is_busy: bool = False  # the server's CPU or network load is high
    has_bad_disk: bool = False
    down_links: Collection[MemberId] = ()
    unfit_peers: Collection[MemberId] = ()  # peers that must not lead: too old, or corrupt
    # The event loop's current iteration is taking long, so the peers' answers may be waiting
    # unread.
    is_loop_late: bool = False


class CoreState(Protocol):
    """The part of ``RaftCore`` that the detector reads."""

    member_id: MemberId
    config: RaftConfig
    log: RaftLog
    term: int
    role: Role
    leader_id: MemberId | None
    leaders_commit_index: int
    membership: Membership


class FailureDetector:
    """Sends and answers pings, and judges the peers by them."""

    def __init__(self, core: CoreState) -> None:
        self._core = core
        self.peers: defaultdict[MemberId, PeerHealth] = defaultdict(PeerHealth)
        self.local = LocalHealth()
        self.contact = Contact(core.member_id, core.config)
        # Set when the application asks whether this server is cut off. It makes even an idle server
        # ping its peers to find out. Any thread may set it, and the next tick clears it.
        self.is_asked = False
        self.now_ms = 0  # the current time, as last given to ``tick`` or ``on_ping``
        # When this server last resumed after it had not run for a while, as after SIGSTOP.
        self._awake_since_ms = -math.inf
        # A server pings at the full rate while one of these countdowns is positive.
        # ``_active_ticks`` restarts when this server has client requests, and ``_joined_ticks``
        # when a peer does.
        self._active_ticks = self._joined_ticks = 0
        self._ticks_since_ping = 0
        self._pings_count = 0
        # The problems that this server's last ping reported, such as a silent leader or a bad disk.
        # When they change, a new ping is sent at once.
        self._sent_view: tuple[object, ...] = (False, False, False, 0)
        # Nonzero while this leader transfers the leadership on its own initiative. Its pings then
        # tell all servers not to start another such transfer for this many seconds.
        self.transfer_pause_s = 0
        # The current term's leader. The core clears its own ``leader_id`` when it gives up on a
        # silent leader. This field stays set, so that the detector goes on watching that server.
        self.leader_id: MemberId | None = None
        self._term = self._led_since_ms = 0
        # For how long the leader has neither answered a ping nor advanced its commit index.
        self._doubt_ticks = 0
        self._seen_commit_index = 0
        self.suspects_leader = False
        # The peers that answer pings late. A peer is listed only if some other peer answers on
        # time, which shows that the delay is not ours. ``_judge`` updates this.
        self.slow_peers: frozenset[MemberId] = frozenset()
        # The round trip to the leader. On the leader itself: the round trip to the nearest voter.
        self.network_delay_ms = 0
        self._finds_leader_slow = False
        self._cut_since_ms: Mapping[frozenset[MemberId], int] = {}

    # ---- Time and messages ----

    def tick(self, ticks: int, now_ms: int, local: LocalHealth) -> list[Ping]:
        """Advance by ``ticks``, and return the pings to send now."""
        self._set_time(now_ms)
        self.local = local
        ticks = min(ticks, TICKS_AT_ONCE_MAX)
        is_asked, self.is_asked = self.is_asked, False
        # The application has asked whether this server is cut off, and the leader is silent. Either
        # the leader is down, or only our link to it is. Ping the other voters at the full rate,
        # because their answers tell us which.
        is_in_doubt = is_asked and self.contact.leaderless_ticks >= ASKED_DOUBT_TICKS
        is_needed = local.has_requests or is_in_doubt
        self._active_ticks = ACTIVE_TICKS if is_needed else self._active_ticks - ticks
        self._joined_ticks -= ticks
        self._ticks_since_ping += ticks
        if local.is_in_long_work:
            # This server is busy with long work and may not be reading its sockets. The peers'
            # answers may be waiting there, so do not count this time as their silence.
            ticks = 0
        for peer in self.peers.values():
            peer.silent_ticks += ticks * peer.is_awaited
        self._update_suspicion(ticks)
        self.contact.tick(
            0 if local.is_loop_late else ticks,
            now_ms,
            self.peers,
            self._core.membership,
            self._core.leader_id,
            down_links=local.down_links,
            is_busy=local.is_busy,
        )
        view = (
            self.suspects_leader,
            local.is_in_long_work,
            local.has_bad_disk,
            self.unreachable_bits,
        )
        if self.is_active:
            interval_ticks: float = PING_TICKS
        elif is_asked:
            interval_ticks = ASKED_TICKS
        else:
            interval_ticks = self._core.config.heartbeat_ticks if any(view) else math.inf
        if view == self._sent_view and self._ticks_since_ping < interval_ticks:
            if not self.is_active:
                # No ping is due, but still update the lists of slow peers and cut links. Old
                # measurements must expire, and the peers' own pings may have reported new problems.
                self._judge()
            return []
        self._sent_view = view
        return self.pings()

    def _set_time(self, now_ms: int) -> None:
        if self.now_ms and now_ms - self.now_ms > STALL_MS:
            self._awake_since_ms = now_ms
        self.now_ms = now_ms

    def pings(self) -> list[Ping]:
        """Return a ping for each other voter.

        Also updates the lists of slow peers and broken links first.
        """
        self._ticks_since_ping = 0
        self._pings_count += 1
        self._judge()
        padding = b"" if self._pings_count % PADDED_EVERY else PADDING
        report = self._report("", self.now_ms, is_answer=False)
        for voter in self._pinged:
            self.peers[voter].is_awaited = True
        return [report._replace(to=voter, padding=padding) for voter in self._pinged]

    def on_ping(self, ping: Ping, now_ms: int) -> list[Ping]:
        """Record a peer's ping, or its answer to ours. Return the answer to send, if any."""
        self._set_time(now_ms)
        if self._core.membership.is_voter(ping.sender):
            self.peers[ping.sender].on_report(ping, now_ms, self._awake_since_ms)
        # Start pinging if the sender has client requests.
        #
        # A leader also starts if the sender reaches every voter. Such a sender may be pinging
        # because a third server has requests. If the link between that server and the leader is
        # cut, the leader can learn of the requests in no other way. Followers must not do the same,
        # or the servers would keep each other pinging forever.
        if ping.has_requests or (ping.reaches_all and self._core.role is Role.LEADER):
            self._joined_ticks = JOINED_TICKS
        if not ping.is_answer:
            return [self._report(ping.sender, ping.sent_ms, is_answer=True)]
        if ping.sender == self.leader_id and self.is_from_leader(ping):
            self._doubt_ticks, self.suspects_leader = 0, False
        return []

    def on_connected(self, member_id: MemberId) -> list[Ping]:
        """Return a new ping for a peer that has reconnected, if the last ping is unanswered.

        That ping may have been lost with the old connection.
        """
        peer = self.peers.get(member_id)
        is_lost = peer is not None and peer.is_awaited
        return [self._report(member_id, self.now_ms, is_answer=False)] if is_lost else []

    def on_partial_message(self, member_id: MemberId) -> None:
        """Count a partly received message as a sign of life from this peer.

        The peer's answer to our ping may be queued behind that long message.
        """
        if member_id in self.peers:
            self.peers[member_id].silent_ticks = self.peers[member_id].unheard_ticks = 0
        if member_id == self.leader_id:
            self._doubt_ticks = 0

    def on_append_reply(self, member_id: MemberId) -> None:
        """Count a follower's reply to an append as a sign that this server is in contact with it.

        Our ping to that follower may be stuck behind the entries that we are sending it.
        """
        if member_id in self.peers:
            self.peers[member_id].unheard_ticks = 0

    @property
    def is_active(self) -> bool:
        """Whether pings go out at the full rate, because some server has had requests lately."""
        return max(self._active_ticks, self._joined_ticks) > 0

    @property
    def is_quiet(self) -> bool:
        """Whether the detector is idle: no ping is due, unanswered, or waiting to be repeated."""
        is_needed = self.is_active or self.is_asked or any(self._sent_view)
        if is_needed or self._ticks_since_ping < ASKED_TICKS:
            return False
        return not any(peer.is_awaited for peer in self.peers.values())

    @property
    def _pinged(self) -> list[MemberId]:
        me = self._core.member_id
        return [each for each in self._core.membership.voters if each != me]

    def _report(self, to: MemberId, sent_ms: int, *, is_answer: bool) -> Ping:
        core, local = self._core, self.local
        return Ping(
            core.member_id,
            to,
            core.term,
            sent_ms,
            core.log.commit_index,
            unreachable_bits=self.unreachable_bits,
            transfer_pause_s=self.transfer_pause_s,
            is_answer=is_answer,
            is_leader=core.role is Role.LEADER,
            has_requests=self._active_ticks > 0,
            is_in_long_work=local.is_in_long_work,
            is_busy=local.is_busy,
            has_bad_disk=local.has_bad_disk,
            suspects_leader=self.suspects_leader and self._term == core.term,
            finds_leader_slow=self._finds_leader_slow and self._term == core.term,
            reaches_all=all(
                self.peers[each].is_prompt_for(LINK_EVIDENCE_MS, self.now_ms)
                for each in self._pinged
            ),
            hears_leader=self.contact.hears_leader,
        )

    def reports(self) -> Iterator[Ping]:
        """Yield the last ``Ping`` from each voter, unless it is old or from another term."""
        for peer in self.peers.values():
            report = peer.fresh_report(self.now_ms)
            if report is not None and report.term == self._core.term:
                yield report

    def standing_report(self, member_id: MemberId) -> Ping | None:
        """Return the last ``Ping`` from a peer, or None if it is older than an election timeout.

        Use this to learn of lasting problems, such as a bad disk. In an idle cluster, pings can be
        seconds apart, and ``reports()`` has only those of the last second.
        """
        config, peer = self._core.config, self.peers.get(member_id)
        age_ms_max = config.election_ticks_min * config.tick_ms
        return None if peer is None else peer.fresh_report(self.now_ms, age_ms_max)

    def is_from_leader(self, ping: Ping) -> bool:
        """Whether the sender led the present term when it sent this."""
        return ping.is_leader and ping.term == self._core.term

    # ---- A silent leader ----

    def _update_suspicion(self, ticks: int) -> None:
        core = self._core
        if self._term != core.term or (core.leader_id or self.leader_id) != self.leader_id:
            self._term, self.leader_id = core.term, core.leader_id
            self._doubt_ticks, self._finds_leader_slow, self._led_since_ms = 0, False, self.now_ms
        # A rising commit index shows that the leader is alive and has a majority. So do not suspect
        # it, even if its answers to our pings are stuck behind entries.
        has_committed = core.leaders_commit_index != self._seen_commit_index
        self._seen_commit_index = core.leaders_commit_index
        leader = self.peers.get(self.leader_id or "")
        if leader is None or has_committed or not core.config.early_failover:
            self._doubt_ticks = 0
        elif leader.is_awaited:
            self._doubt_ticks += ticks
        self.suspects_leader = (
            leader is not None
            and self._doubt_ticks >= self._silence_ticks(leader)
            and self._doubt_ticks >= self._suspicion_ticks(leader)
        )

    def _silence_ticks(self, peer: PeerHealth) -> float:
        """Return for how many ticks this peer may leave a ping unanswered.

        The limit grows with the longest round trip that the peer has had recently.
        """
        config = self._core.config
        noise_ms = math.inf if self.local.is_loop_late else peer.noise_ms
        noise_ticks = noise_ms / config.tick_ms
        ticks = min(PING_TICKS + NOISE_FACTOR * noise_ticks, MARGIN_TICKS_MAX)
        # The peer may always be silent for its longest recent round trip, even if that exceeds
        # MARGIN_TICKS_MAX. Otherwise a leader that stalls regularly would be deposed at each stall.
        ticks = max(ticks, PING_TICKS + noise_ticks)
        return max(min(ticks, config.suspicion_ticks), config.suspicion_ticks_min)

    def _suspicion_ticks(self, leader: PeerHealth) -> float:
        """Return a ping timeout for the leader, in ticks, that allows for latency and load.

        The caller uses this value or ``_silence_ticks``, whichever is longer.
        """
        config, report = self._core.config, leader.report
        if report is not None and report.is_in_long_work:
            return config.election_ticks_min
        wait_ms: float = ROUND_TRIPS_MIN * leader.distance_ms
        if report is not None and report.is_busy:
            # A busy leader may be silent for a multiple of its longest round trip. A long delay
            # during its term is taken as normal for its load. A long delay from before its term may
            # have been a hang, so that delay is left out.
            longest_ms = leader.longest_since_ms(max(self._led_since_ms, self._awake_since_ms))
            busy_ms = LONGEST_ROUND_TRIPS_MIN * longest_ms
            if busy_ms > SECONDED_MS_MAX and any(each.suspects_leader for each in self.reports()):
                busy_ms = SECONDED_MS_MAX
            wait_ms = max(wait_ms, busy_ms)
        return min(wait_ms / config.tick_ms, config.election_ticks_min)

    @property
    def majority_suspects_leader(self) -> bool:
        """Whether this voter and enough others suspect the present term's leader."""
        core = self._core
        if not (self.suspects_leader and self._term == core.term):
            return False
        others = (report.sender for report in self.reports() if report.suspects_leader)
        return core.membership.has_quorum((core.member_id, *others))

    @property
    def is_cut_off(self) -> bool:
        """Whether so many voters have stopped answering pings that this server lacks a majority.

        The silent voters may then be electing another leader.
        """
        core = self._core
        silent = {
            each
            for each, peer in self.peers.items()
            if peer.silent_ticks >= core.config.suspicion_ticks_min
            and peer.silent_ticks >= self._silence_ticks(peer)
        }
        return bool(silent) and not core.membership.has_quorum({*core.membership.voters} - silent)

    # ---- Slow peers and cut links ----

    def is_silent(self, member_id: MemberId) -> bool:
        """Whether this peer has not answered pings for SILENT_TICKS.

        A peer that has announced a long computation is allowed a whole election timeout.
        """
        peer = self.peers.get(member_id)
        if peer is None or peer.silent_ticks < SILENT_TICKS:
            return False
        is_excused = peer.report is not None and peer.report.is_in_long_work
        return not is_excused or peer.silent_ticks >= self._core.config.election_ticks_min

    def is_overdue(self, member_id: MemberId) -> bool:
        """Whether this peer has left our pings unanswered beyond the timeout used for a leader."""
        peer = self.peers.get(member_id)
        if peer is None or peer.silent_ticks < self._silence_ticks(peer):
            return False
        return peer.silent_ticks >= self._suspicion_ticks(peer)

    def is_unreachable(self, member_id: MemberId) -> bool:
        """Whether this peer is silent, or there is no connection to it."""
        return member_id in self.local.down_links or self.is_silent(member_id)

    @property
    def unreachable_bits(self) -> int:
        """A bit mask of the voters that this server can't reach.

        Bit n stands for ``membership.voters[n]``.
        """
        voters = self._core.membership.voters[:64]
        return sum(1 << at for at, each in enumerate(voters) if self.is_unreachable(each))

    def _judge(self) -> None:
        pinged = self._pinged
        for member_id in self.peers.keys() - pinged:
            del self.peers[member_id]
        medians: dict[MemberId, int] = {}
        for member_id, peer in self.peers.items():
            peer.expire(self.now_ms)
            if (median_ms := peer.median_ms) is not None:
                medians[member_id] = median_ms
        slow, self._finds_leader_slow = set(), False
        for member_id, peer in self.peers.items():
            others = [each for each in medians if each != member_id]
            if not others or (peer.report is not None and peer.report.is_busy):
                continue
            best = min(others, key=medians.__getitem__)
            late = peer.late_seconds(medians[best], self.now_ms)
            if len(late) < LATE_SECONDS_MIN:
                continue
            best_late = self.peers[best].late_seconds(medians[best], self.now_ms)
            if len(best_late) <= 2:
                slow.add(member_id)
                peer.sick_ms = self.now_ms
            if member_id == self.leader_id:
                recent = set(range(COMPLAINT_WINDOW_S))
                is_late = len(late & recent) >= LATE_SECONDS_MIN
                self._finds_leader_slow = is_late and len(best_late & recent) <= 1
        self.slow_peers = frozenset(slow)
        asked = [each for each in medians if self.leader_id in (each, self._core.member_id)]
        self.network_delay_ms = min((self._delay_ms(self.peers[each]) for each in asked), default=0)
        self._cut_since_ms = {
            link: self._cut_since_ms.get(link, self.now_ms) for link in self._reported_cuts()
        }

    def _delay_ms(self, peer: PeerHealth) -> int:
        """Estimate the pure network round trip to this peer, without time spent in queues.

        Normally use the shortest round trip of the last ten seconds. If either server is busy, all
        of those may include queueing, so use the shortest of the last 10 to 20 minutes.
        """
        is_loaded = self.local.is_busy or (peer.report is not None and peer.report.is_busy)
        return peer.baseline_ms if is_loaded else peer.shortest_ms

    def _reported_cuts(self) -> Iterator[frozenset[MemberId]]:
        """Yield each pair of peers that this server reaches, but that can't reach each other."""
        voters = self._core.membership.voters
        reached = [each for each in self._pinged if not self.is_unreachable(each)]
        for member_id in reached:
            if (report := self.standing_report(member_id)) is not None and report.unreachable_bits:
                for other in reached:
                    if other != member_id and report.unreachable_bits >> voters.index(other) & 1:
                        yield frozenset((member_id, other))

    @property
    def cut_links(self) -> list[frozenset[MemberId]]:
        """The pairs of voters that are both alive, but can't reach each other.

        A link is listed after it has been down for LINK_EVIDENCE_MS. This server's own links are
        not listed.
        """
        until_ms = self.now_ms - LINK_EVIDENCE_MS
        return [link for link, since_ms in self._cut_since_ms.items() if since_ms <= until_ms]


def failures_tolerated_despite(
    cut_links: Collection[frozenset[MemberId]],
    alive: Collection[MemberId],
    membership: Membership,
) -> int:
    """Return how many of the ``alive`` voters may fail, taking broken links into account.

    The cluster survives if some remaining voter has working links to a majority, and so can lead. A
    witness (a voter without data) does not qualify as that leader.
    """

    def can_serve(left: set[MemberId]) -> bool:
        return any(
            membership.has_quorum(
                each for each in left if frozenset((each, leader)) not in cut_links
            )
            for leader in left - {membership.witness_id}
        )

    for count in range(1, len(alive) + 1):
        if not all(can_serve({*alive} - {*failed}) for failed in combinations(alive, count)):
            return count - 1
    return 0
