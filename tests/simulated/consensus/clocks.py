"""The clocks of simulated machines, and the checks of ``raft/apply/cluster_clock.py``.

Each wall clock is slightly wrong. A fault makes one wrong by up to an hour, but only one at a time,
because the servers use the median. Cluster time must never run ahead of the true time. A change of
leader may set it back by no more than the delay of a clock report.
"""

from math import inf
from typing import TYPE_CHECKING, Final

from raft.apply.cluster_clock import STEP_MS
from raft.core.consensus import RaftCore
from raft.core.messages import ClockReport
from tests.simulated.consensus.world import TICK_MS, World

if TYPE_CHECKING:
    from tests.simulated.consensus.cluster import SimCluster, SimServer

STARTED_MS: Final = 1_700_000_000_000  # The Unix time at which a run begins.
HOUR_MS: Final = 3_600_000
# The largest drift of a monotonic clock, and the largest skew of a wall clock without a fault.
RATE_ERROR: Final = 0.001
SKEW_MS: Final = 50
# After a wall clock is corrected, servers may still use its wrong time for this long.
STALE_TICKS: Final = 200
# The allowance for all rounding to whole milliseconds.
ROUNDING_MS: Final = 20


class SimClock:
    def __init__(self, world: World) -> None:
        self._world = world
        self._rate = 1 + world.rng.choice((0, -1, 1)) * RATE_ERROR
        self._booted_ms = world.rng.randrange(HOUR_MS)
        self._skew_ms = world.rng.randint(-SKEW_MS, SKEW_MS)
        self.wrong_ms = 0  # The error that a fault has added to the wall clock.

    def steady_ms(self) -> int:
        return self._booted_ms + int(self._world.now * TICK_MS * self._rate)

    def wall_ms(self) -> int:
        true_ms = STARTED_MS + int(self._world.now * TICK_MS)
        return true_ms + self._skew_ms + self.wrong_ms


class Clocks:
    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._wrong: SimClock | None = None
        # When the last wrong clock was corrected; inf while a clock is wrong.
        self._right_since = -inf
        self.start_new_cluster()

    def start_new_cluster(self) -> None:
        """Correct any wrong clock and reset the measurements, before a cluster is bootstrapped.

        A new cluster derives its first revision from Unix time. With a clock that is behind,
        revisions could repeat.
        """
        if self._wrong is not None:
            self.set_one()
        # How far the latest leader's cluster time was ahead of the true time, and the maximum over
        # all leaders. None until a leader's clock is synchronized.
        self._ahead_ms: float | None = None
        self._ahead_ms_max = 0.0
        # The total by which cluster time has fallen behind at changes of the leader.
        self.lost_ms = 0.0
        self._report_ms_max = 0.0  # The longest time that a clock report was in flight.
        self._term = 0
        self._missed_ms = 0.0

    # ---- Clock faults ----

    def set_one(self) -> None:
        """Correct the wall clock that is wrong. If none is, give a random machine a wrong one."""
        cluster = self._cluster
        if self._wrong is None and any(
            s.core.membership.voters == (s.name,) for s in cluster.servers.values()
        ):
            return
        if self._wrong is not None:
            self._wrong.wrong_ms, self._wrong, self._right_since = 0, None, cluster.now
            cluster.add_trace("the clock that was wrong is set right")
            return
        name = cluster.rng.choice(sorted(cluster.disks))
        self._wrong, self._right_since = cluster.machines[name].clock, inf
        self._wrong.wrong_ms = cluster.rng.choice((-1, 1)) * cluster.rng.randint(1000, HOUR_MS)
        cluster.add_trace(f"the clock of {name} is set wrong by {self._wrong.wrong_ms} ms")
        cluster.counts["clocks set wrong"] += 1

    def step_all(self, step_ms: int) -> None:
        """Step all wall clocks by the same amount, as after the correction of their time server."""
        if self._wrong is not None:
            self.set_one()
        self._cluster.add_trace(f"all clocks are stepped by {step_ms} ms")
        for machine in self._cluster.machines.values():
            machine.clock.wrong_ms += step_ms

    def fix_if_single_voter(self, core: RaftCore) -> None:
        """Correct the wrong clock if there is only one voter, which can't detect the error."""
        if self._wrong is not None and len(core.membership.voters) == 1:
            self.set_one()

    def on_start(self, server: SimServer) -> None:
        """Widen the allowed error if a starting server has saved an outdated offset to Unix time.

        If all servers were down, none of them remembers a newer offset.
        """
        if self._ahead_ms is not None and not server.core.is_witness:
            missed_ms = abs(self._ahead_ms + server.store.cluster_level.clock_offset_ms)
            self._missed_ms = max(self._missed_ms, missed_ms)

    # ---- Clock reports ----

    def send_clock_report(self, server: SimServer) -> None:
        """Send this server's time to its peers at each heartbeat, or after a clock jump."""
        cluster, clock = self._cluster, server.cluster_clock
        self.fix_if_single_voter(server.core)
        self.check_leader_time(server)
        server.clock_ticks += 1
        if server.clock_ticks < cluster.config.heartbeat_ticks and not clock.poll_wall_clock_jump():
            return
        server.clock_ticks = 0
        for other in [*cluster.servers.values()]:
            if other is not server and other.met.get(server.name) is server:
                report = clock.report(other.name, server.core.term)
                if not cluster.is_lost(server.name, other.name):
                    cluster.at(
                        cluster.delay(), self._deliver_report, server, other, report, cluster.now
                    )

    def _deliver_report(
        self, sender: SimServer, to: SimServer, report: ClockReport, sent_at: float
    ) -> None:
        cluster = self._cluster
        cluster.steps -= 1  # Clock reports must not use up the run's budget of steps.
        # The report is lost if its sender or its receiver has stopped.
        if not (sender.up and to.up) or cluster.sleeps(
            to, self._deliver_report, sender, to, report, sent_at
        ):
            return
        self.on_report(to, report, sent_at)

    def on_report(self, server: SimServer, report: ClockReport, sent_at: float) -> None:
        under_way_ms = (self._cluster.now - sent_at) * TICK_MS
        self._report_ms_max = max(self._report_ms_max, under_way_ms)
        server.cluster_clock.on_report(report)

    # ---- Compared with the true time ----

    def check_leader_time(self, server: SimServer) -> None:
        cluster, core = self._cluster, server.core
        if not core.is_serving_leader or core.term < self._term:
            return
        if not server.cluster_clock.is_synchronized:
            return  # A new leader must first apply the timestamps of earlier leaders.
        true_ms = STARTED_MS + cluster.now * TICK_MS
        ahead_ms = server.cluster_clock.now_ms() - true_ms
        if self._ahead_ms is None:
            self._ahead_ms = self._ahead_ms_max = ahead_ms
        error_ms = self.error_ms()
        cluster.invariants.require(
            ahead_ms <= self._ahead_ms_max + error_ms,
            f"the time of {server.name} is {ahead_ms:.0f} ms ahead; that of the leaders before it "
            f"was {self._ahead_ms_max:.0f} at most",
        )
        if core.term > self._term:
            self._term = core.term
            lost_ms = self._ahead_ms - ahead_ms
            cluster.invariants.require(
                lost_ms <= error_ms or cluster.now < self._right_since + STALE_TICKS,
                f"with {server.name} {lost_ms:.0f} ms are lost; no report took more than "
                f"{self._report_ms_max:.0f}",
            )
            self.lost_ms += max(0, lost_ms)
        self._ahead_ms = ahead_ms

    def error_ms(self) -> float:
        """Return the allowed error of cluster time, apart from the time lost at changes of the
        leader.

        It includes the skew of wall clocks, because cluster time resumes from them after all
        servers were down.
        """
        drift_ms = 2 * RATE_ERROR * self._cluster.now * TICK_MS
        skew_ms = ROUNDING_MS + STEP_MS + 2 * SKEW_MS
        return self._missed_ms + self._report_ms_max + drift_ms + skew_ms
