"""The clocks of simulated machines, and how the servers on them come to share one time.

Rule 1: a wall clock is always a little wrong. Now and then somebody sets one wrong by up to an
hour, and later right again. One at a time is wrong, because the servers take the median.
Rule 2: servers tell each other the time as ``raft/node.py`` does: first on a new connection, then
once a heartbeat interval, and when a wall clock was set.

Compared with the true time, cluster time never gets ahead, and a new leader loses no more of it
than the last report took to arrive. So a key with ten seconds to live is there for ten seconds, and
gone soon after.

The clock under test is the node's own, ``raft/apply/cluster_clock.py``. Used by ``tests/simulated/consensus/cluster.py``.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final

from raft.apply.cluster_clock import STEP_MS, ClusterClock
from raft.core.consensus import RaftCore
from raft.core.messages import ClockReport
from tests.simulated.consensus.world import TICK_MS, World

if TYPE_CHECKING:
    from tests.simulated.consensus.cluster import SimCluster, SimServer

STARTED_MS: Final = 1_700_000_000_000  # Unix time when a history begins
HOUR_MS: Final = 3_600_000
# How much a steady clock runs fast or slow, and how much a wall clock is wrong that nobody has set.
RATE_ERROR: Final = 0.001
SKEW_MS: Final = 50
# For this long after a clock was set right, servers may still go by what it said before.
STALE_TICKS: Final = 200
# The time lost by rounding to milliseconds, in all steps together.
ROUNDING_MS: Final = 20


class SimClock:
    """The clocks of one machine: a steady one, and a wall clock."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rate = 1 + world.rng.choice((0, -1, 1)) * RATE_ERROR
        self._booted_ms = world.rng.randrange(HOUR_MS)
        self._skew_ms = world.rng.randint(-SKEW_MS, SKEW_MS)
        self.wrong_ms = 0  # by how much somebody has set it wrong

    def steady_ms(self) -> int:
        """A clock that never jumps, as ``raft.util.clock.steady_ms``."""
        return self._booted_ms + int(self._world.now * TICK_MS * self._rate)

    def wall_ms(self) -> int:
        """Unix time, as this machine has it."""
        true_ms = STARTED_MS + int(self._world.now * TICK_MS)
        return true_ms + self._skew_ms + self.wrong_ms


class WallClock(ClusterClock):
    """The clock of the first version, which takes its timestamps from the wall clock."""

    def now_ms(self) -> int:
        """Unix time, right or wrong."""
        return self._wall()


class Clocks:
    """The clocks of all servers, compared with the true time."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._wrong: SimClock | None = None
        self._right_since = -inf  # when the last wrong clock was set right; inf: one is wrong now
        self.start_new_cluster()

    def start_new_cluster(self) -> None:
        """A cluster is bootstrapped. Its first server's clock sets the time, so it must be right.

        Revisions go on from Unix time: with a clock that is behind, they could repeat.
        """
        if self._wrong is not None:
            self.set_one()
        # How far the time of the last leader was ahead of the true time, and the most that any
        # leader's was. None: no leader has known the time yet.
        self._ahead_ms: float | None = None
        self._ahead_ms_max = 0.0
        self.lost_ms = 0.0  # cluster time that was lost with leaders, in all
        self._report_ms_max = 0.0  # the longest time that a report was in flight
        self._term = 0  # of the last leader
        self._missed_ms = 0.0  # see ``on_start``

    # ---- What goes wrong ----

    def set_one(self) -> None:
        """Set a wall clock wrong; if one is wrong, set it right."""
        cluster = self._cluster
        if self._wrong is None and any(
            s.core.membership.voters == (s.name,) for s in cluster.servers.values()
        ):
            return  # see ``fix_if_single_voter``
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
        """Step all wall clocks alike, as a time server does that was wrong."""
        if self._wrong is not None:
            self.set_one()
        self._cluster.add_trace(f"all clocks are stepped by {step_ms} ms")
        for machine in self._cluster.machines.values():
            machine.clock.wrong_ms += step_ms

    def fix_if_single_voter(self, core: RaftCore) -> None:
        """Set the wrong clock right if there is only one voter, which can ask nobody else."""
        if self._wrong is not None and len(core.membership.voters) == 1:
            self.set_one()

    def on_start(self, server: SimServer) -> None:
        """A server starts with the offset to Unix time that its saved state has.

        If all servers were down, what they had found out since then is lost, which counts as an
        error.
        """
        if self._ahead_ms is not None and not server.core.is_witness:
            missed_ms = abs(self._ahead_ms + server.store.cluster_level.clock_offset_ms)
            self._missed_ms = max(self._missed_ms, missed_ms)

    # ---- What servers tell each other ----

    def send_clock_report(self, server: SimServer) -> None:
        """Send the others the time, if it is due or if the wall clock was set."""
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
        cluster.steps -= 1  # a report does not count as a step, or it would shorten the history
        # A connection ends with the process on either side.
        if not (sender.up and to.up) or cluster.sleeps(
            to, self._deliver_report, sender, to, report, sent_at
        ):
            return
        self.on_report(to, report, sent_at)

    def on_report(self, server: SimServer, report: ClockReport, sent_at: float) -> None:
        """A report has arrived. The first version neither sends nor understands any."""
        sender = server.met[report.sender]
        if min(server.program.level, sender.program.level) > 1:
            under_way_ms = (self._cluster.now - sent_at) * TICK_MS
            self._report_ms_max = max(self._report_ms_max, under_way_ms)
            server.cluster_clock.on_report(report)

    # ---- Compared with the true time ----

    def check_leader_time(self, server: SimServer) -> None:
        """Check the time of a leader, which is the time that counts."""
        cluster, core = self._cluster, server.core
        if not core.is_serving_leader or core.term < self._term or cluster.has_level_1:
            return
        if not server.cluster_clock.is_synchronized:
            return  # it must first apply what earlier leaders have said of the time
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
        """How much cluster time may be wrong, beside what was lost with leaders.

        Wall clocks count too: after all servers were down, the time goes on by them.
        """
        drift_ms = 2 * RATE_ERROR * self._cluster.now * TICK_MS
        skew_ms = ROUNDING_MS + STEP_MS + 2 * SKEW_MS
        return self._missed_ms + self._report_ms_max + drift_ms + skew_ms
