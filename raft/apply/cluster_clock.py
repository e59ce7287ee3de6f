"""Cluster time: a monotonic millisecond clock that all members share. It never jumps or stops.

A deadline in Unix time would be as wrong as the clock of the server that set it. If that clock was
once a year ahead, a lock would last for a year. So timestamps and deadlines use the cluster's own
time. It starts as Unix time when the cluster is bootstrapped. From then on:

Rule 1: cluster time advances with a *steady* clock, which cannot be set and also runs during
suspend.
Rule 2: members exchange their times, and the latest wins. So a new leader continues where the old
one was.
Rule 3: a server that has just started only estimates cluster time from its wall clock. It becomes
*synchronized* by adopting the time of any synchronized server. If all have just started, the median
of their wall clocks decides, as soon as the leader has applied its log.
Rule 4: a log entry records the offset from cluster time to Unix time
(``StateMachine.clock_offset_ms``). The offset follows the median of the voters' wall clocks, so one
wrong clock changes nothing.

The safety of the log does not depend on any of this. The node's lock guards this module's state.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from statistics import median_high, median_low
from typing import Final, NamedTuple

from raft.core.membership import MemberId
from raft.core.messages import ClockReport
from raft.util.clock import steady_ms, wall_ms

# A wall clock that jumps by less than this is ignored. After a larger jump, its node tells the
# peers, and the leader may log a new offset between the cluster's shared clock and Unix time.
STEP_MS: Final = 250
# A clock skew this large triggers a warning. Raft is not affected, but other software may be.
SKEW_WARNING_S: Final = 5


class _PeerClock(NamedTuple):
    """What a member's latest ``ClockReport`` has told us about its wall clock."""

    # The peer's wall clock in its last ``ClockReport``, minus our monotonic clock when that
    # arrived. Add our monotonic clock to estimate the peer's wall clock at any later time.
    wall_ms: float
    # How far the peer's wall clock is ahead of the shared cluster clock. None if the peer did not
    # know the cluster clock's time yet.
    offset_ms: int | None


class ClusterClock:
    """This server's view of cluster time."""

    def __init__(
        self,
        member_id: MemberId,
        last_stamp_ms: int,
        offset_ms: int,
        *,
        steady: Callable[[], float] = steady_ms,
        wall: Callable[[], int] = wall_ms,
    ) -> None:
        """Estimate the cluster time (the members' shared clock) from this machine's wall clock.

        Two arguments come from the saved state. ``offset_ms`` is Unix time minus cluster time.
        ``last_stamp_ms`` is the newest timestamp, and a lower bound for the estimate.
        """
        self._member_id = member_id
        self._steady = steady
        self._wall = wall
        self._last_stamp_ms = last_stamp_ms
        self.agreed_offset_ms = offset_ms  # Unix time minus cluster time, from the applied log
        # What must be added to this machine's monotonic clock to get the cluster time. Once
        # ``is_synchronized`` is set it never decreases, so cluster time never goes back.
        self._ahead_ms = self._estimate_cluster_offset_ms()
        self.is_synchronized = False
        self._peer_clocks: dict[MemberId, _PeerClock] = {}
        # The wall clock minus the monotonic clock, as of the last jump that was reported to the
        # peers. This difference changes only when somebody sets the wall clock.
        self._reported_wall_ms = 0.0

    def _estimate_cluster_offset_ms(self) -> float:
        return max(self._last_stamp_ms, self._wall() - self.agreed_offset_ms) - self._steady()

    def now_ms(self) -> int:
        """Return the current cluster time. Any thread may call this without the lock."""
        return int(self._steady() + self._ahead_ms)

    def advance_to(self, timestamp_ms: int) -> None:
        """Move the cluster time forward to the timestamp of an applied entry, if that is later."""
        self._last_stamp_ms = max(self._last_stamp_ms, timestamp_ms)
        self._ahead_ms = max(self._ahead_ms, timestamp_ms - self._steady())

    def on_report(self, report: ClockReport) -> None:
        """Handle a peer's clock report."""
        steady = self._steady()
        # Compute how far the sender's wall clock is from the cluster time. The sender read both
        # values at the same moment, so the message's delay does not affect the difference.
        offset_ms = report.wall_ms - report.cluster_ms if report.is_synchronized else None
        self._peer_clocks[report.sender] = _PeerClock(report.wall_ms - steady, offset_ms)
        if report.is_synchronized:
            # Adopt the peer's cluster time if it is later than the time that we know. If we are not
            # synchronized yet, our own time is only a guess, and may be too far ahead. All that we
            # know then is the timestamp of the last applied entry.
            known = self._ahead_ms if self.is_synchronized else self._last_stamp_ms - steady
            self._ahead_ms = max(known, report.cluster_ms - steady)
            self.is_synchronized = True

    def become_authoritative(self, voters: Iterable[MemberId]) -> None:
        """Set the cluster's shared clock, if this new leader has not learned it from a peer.

        The time is the median of the voters' wall clocks, minus ``agreed_offset_ms``. It is never
        earlier than the last timestamp in the log. The other servers then adopt it.

        Call this only after the leader has applied its log, which supplies the offset and the
        timestamp.
        """
        if not self.is_synchronized:
            # Read the wall clock first. If the process pauses between the two reads, ``wall -
            # steady`` comes out too small, and the cluster time starts a little behind. In the
            # other order it would start ahead. That could never be corrected, because cluster time
            # never goes back.
            wall, steady = self._wall(), self._steady()
            walls_ms = [self._peer_clocks[v].wall_ms for v in voters if v in self._peer_clocks]
            guess_ms = median_low([wall - steady, *walls_ms]) - self.agreed_offset_ms
            self._ahead_ms = max(self._last_stamp_ms - steady, guess_ms)
            self.is_synchronized = True

    def report(self, to: MemberId, term: int) -> ClockReport:
        """Build the message that tells the member ``to`` our wall clock and cluster time."""
        if not self.is_synchronized:
            # We have not learned the cluster's shared time yet, and can only guess it from our wall
            # clock. Guess again, in case somebody has set the wall clock since.
            self._ahead_ms = self._estimate_cluster_offset_ms()
        now_ms, wall = self.now_ms(), self._wall()
        return ClockReport(self._member_id, to, term, now_ms, wall, self.is_synchronized)

    def poll_wall_clock_jump(self) -> bool:
        """Whether the wall clock has jumped by STEP_MS since this last returned True."""
        ahead_ms = self._wall() - self._steady()
        if abs(ahead_ms - self._reported_wall_ms) < STEP_MS:
            return False
        self._reported_wall_ms = ahead_ms
        return True

    # ---- Unix time ----

    def unix_us(self) -> int:
        """Return the Unix time that the members agree on, in microseconds.

        Any thread may call this without the lock.
        """
        return int(1000 * (self._steady() + self._ahead_ms + self.agreed_offset_ms))

    def offsets_ms(self, members: Iterable[MemberId]) -> Mapping[MemberId, int]:
        """Return each member's wall clock minus the cluster time (``now_ms``).

        Members that have not reported their clock are left out.
        """
        found = {
            m: self._offset_of(self._peer_clocks[m]) for m in members if m in self._peer_clocks
        }
        found[self._member_id] = self._wall() - self.now_ms()
        return found

    def _offset_of(self, peer_clock: _PeerClock) -> int:
        if peer_clock.offset_ms is not None:
            return peer_clock.offset_ms
        # The peer did not know the cluster time when it sent its report. So subtract our cluster
        # time from the peer's wall clock. This is done here and not in ``on_report``, because we
        # may not have known the cluster time then either.
        return round(peer_clock.wall_ms - self._ahead_ms)

    def skews_ms(self, members: Iterable[MemberId]) -> dict[MemberId, int]:
        """Return how far each member's wall clock is ahead of the cluster's idea of Unix time.

        That reference follows the median of the voters' wall clocks. Members that have not reported
        their clocks are left out. This server is always included.
        """
        offsets_ms = self.offsets_ms(members)
        return {member_id: ms - self.agreed_offset_ms for member_id, ms in offsets_ms.items()}

    @property
    def alarm(self) -> str:
        """A warning if this machine's wall clock is skewed; otherwise ""."""
        ahead_s = self.skews_ms([])[self._member_id] / 1000
        if not self.is_synchronized or abs(ahead_s) < SKEW_WARNING_S:
            return ""
        where = "ahead of" if ahead_s > 0 else "behind"
        return f"this machine's clock is {abs(ahead_s):.0f} s {where} the other members': set it"

    def due_offset_ms(self, voters: Collection[MemberId], agreed_ms: int) -> int | None:
        """Return a new offset (Unix time minus cluster time) to log, or None if none is due.

        The offset is taken from the median of the voters' wall clocks. A new one is due if it
        differs by at least STEP_MS from ``agreed_ms``, the offset that is in force.
        """
        offsets = self.offsets_ms(voters).values()
        if 2 * len(offsets) <= len(voters):
            # Wait until a majority of the voters have reported their wall clocks. With fewer, a
            # single wrong clock could decide the median.
            return None
        # An even number of offsets has two medians. Choose the one that is the smaller change from
        # ``agreed_ms``.
        medians = (median_low(offsets), median_high(offsets))
        offset_ms = min(medians, key=lambda ms: abs(ms - agreed_ms))
        return None if abs(offset_ms - agreed_ms) < STEP_MS else offset_ms
