"""The faults of a simulated cluster, and how often they come.

Rule: each seed leaves out some kinds of faults, and has others more often. A fault that is always
there hides what another one would show (Groce and others, "Swarm testing", 2012).

Used by ``tests/simulated/consensus/cluster.py``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from raft.core.errors import RaftError
from raft.core.membership import MemberId
from tests.simulated.consensus.world import CALM

if TYPE_CHECKING:
    from tests.simulated.consensus.cluster import SimCluster, SimServer


class Faults:
    """The faults of one seed."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        rng = cluster.rng
        # Links are always healed again, or the cluster could hardly do anything.
        drawn = {name: rng.choice((0, 1, 1, 3)) if name != "heal" else 1 for name in FAULTS}
        if cluster.config.learner_ticks_max > 1000:
            # The cluster would drop the learner only long after the history's end.
            drawn["mistype"] = 0
        self._weights = {
            name: weight * drawn[name] for name, (weight, _) in FAULTS.items() if drawn[name]
        }

    def start(self) -> None:
        """Let faults come from now on, in each storm."""
        if self._weights and not self._cluster.is_over:
            self._cluster.at(self._cluster.pause(self._cluster.storm.fault_ticks), self._next)

    def _next(self) -> None:
        cluster = self._cluster
        # The trials after the last storm have conditions of their own, and no faults.
        if cluster.fault_rates is not CALM and not cluster.is_over:
            self._inject()
        self.start()

    def _inject(self) -> None:
        cluster = self._cluster
        (name,) = cluster.rng.choices([*self._weights], [*self._weights.values()])
        cluster.counts[f"fault {name}"] += 1
        FAULTS[name][1](self)

    def _some_server(self) -> SimServer | None:
        """Draw a server, a leader more often than not: leaders can do more harm."""
        cluster = self._cluster
        leaders = cluster.leaders()
        strikes_leader = bool(leaders) and cluster.chance(cluster.habits.picks_leader)
        few = leaders if strikes_leader else list(cluster.servers.values())
        return cluster.rng.choice(few) if few else None

    # ---- Servers ----

    def _crash_one(self) -> None:
        server = self._some_server()
        if server is not None:
            self._cluster.crash_for_a_while(server)

    def _crash_all(self) -> None:
        cluster = self._cluster
        for server in list(cluster.servers.values()):
            cluster.crash(server)
            cluster.at(cluster.rng.uniform(0.1, 20), cluster.restart, server.name)

    def _mistake_for_dead(self) -> None:
        for server in list(self._cluster.servers.values()):
            if server.core.leader_id is not None:
                self._cluster.notify_of_death(server, server.core.leader_id)

    def _differ(self) -> None:
        """Let the states of one or two servers differ from what the log makes of them."""
        for _ in range(self._cluster.rng.choice((1, 1, 2))):
            server = self._some_server()
            if server is not None:
                self._cluster.audits.lie(server)

    def _pause_one(self) -> None:
        """Suspend a server. When it wakes up, it may still believe that it leads."""
        cluster, server = self._cluster, self._some_server()
        if server is not None:
            ticks = cluster.rng.uniform(1, 3 * cluster.config.election_ticks_max)
            cluster.add_trace(f"{server.name} sleeps for {ticks:.1f}")
            cluster.counts["pauses"] += 1
            server.asleep_until = cluster.now + ticks
            cluster.service.ask_at_once(server.name, ticks)

    def _stall_disk(self) -> None:
        """Make a sync last until the others could elect a leader meanwhile."""
        server = self._some_server()
        if server is not None:
            ticks = self._cluster.rng.uniform(5, 3 * self._cluster.config.election_ticks_max)
            self._cluster.add_trace(f"the disk of {server.name} hangs for {ticks:.1f}")
            server.disk_hangs_until = self._cluster.now + ticks

    def _fill_disk(self) -> None:
        """Let a server refuse plain writes for a while, if it leads."""
        server = self._some_server()
        if server is not None:
            server.callers.full_until = self._cluster.now + self._cluster.rng.uniform(1, 30)

    def _set_clock(self) -> None:
        """Set a wall clock wrong, or right again. Now and then all servers restart with it."""
        self._cluster.clocks.set_one()
        if self._cluster.chance(0.3):
            self._crash_all()

    def _upgrade_one(self) -> None:
        """Install another program on a machine, and restart its server.

        The servers get the newer program one after another. Now and then one goes back to the
        older.
        """
        cluster, (first, last) = self._cluster, self._cluster.levels
        if first == last or not cluster.servers:
            return
        behind = [name for name in cluster.servers if cluster.machines[name].level < last]
        goes_back = not behind or cluster.chance(0.2)
        name = cluster.rng.choice([*cluster.servers] if goes_back else behind)
        machine = cluster.machines[name]
        machine.level = first if goes_back else last
        machine.level_max = max(machine.level_max, machine.level)
        cluster.counts["downgrades" if machine.level < machine.level_max else "upgrades"] += 1
        cluster.add_trace(f"{name} gets a program of level {machine.level}")
        cluster.crash_for_a_while(cluster.servers[name])

    # ---- Links ----

    def _isolate_leader(self) -> None:
        server = self._some_server()
        if server is not None:
            self._cluster.network.isolate(server.name, self._cluster.disks, self._cut_ticks())

    def _cut(self) -> None:
        self._cluster.network.break_somehow(list(self._cluster.servers), self._cut_ticks())

    def _cut_one_link(self) -> None:
        cluster, server = self._cluster, self._some_server()
        if server is not None and (others := sorted(cluster.servers.keys() - {server.name})):
            cluster.network.cut_one_link(server.name, cluster.rng.choice(others), self._cut_ticks())

    def _flap(self) -> None:
        cluster, server = self._cluster, self._some_server()
        if server is not None:
            cluster.network.flap(server.name, cluster.disks, cluster.rng.uniform(2, 10))

    def _slow_down(self) -> None:
        server = self._some_server()
        if server is not None:
            self._cluster.network.slow_down(server.name, self._cluster.rng.uniform(10, 60))

    def _cut_ticks(self) -> float:
        return self._cluster.rng.uniform(1, self._cluster.fault_rates.cut_ticks)

    def _send_needless_state(self) -> None:
        """Let a leader send a state to a server that does not need it."""
        for leader in self._cluster.leaders():
            self._cluster.send_needless_state(leader, self._cluster.rng.choice(self._names()))

    def _names(self) -> list[str]:
        return list(self._cluster.disks)

    # ---- Leadership ----

    def _transfer(self) -> None:
        """Hand the leadership over, also to a server that lags, is dead, or has no vote.

        Sometimes each new leader hands it over at once again.
        """
        self._transfer_times(self._cluster.rng.choice((1, 1, 5)))

    def learner_added(self) -> None:
        """A learner was added: sometimes hand over the leadership just when it gets its vote."""
        if "transfer" in self._weights and self._cluster.chance(
            self._cluster.habits.hands_over_at_once
        ):
            self._cluster.at(self._cluster.rng.uniform(0, 15), self._transfer_times, 1)

    def hand_over_to_one_of(self, leaving: set[MemberId]) -> None:
        """Hand the leadership over to a server that is about to vanish, which must not succeed."""
        if "transfer" in self._weights and leaving:
            for leader in self._cluster.leaders():
                self._hand_over(leader, self._cluster.rng.choice(sorted(leaving)))

    def _hand_over(self, leader: SimServer, target: MemberId | None) -> None:
        cluster = self._cluster
        try:
            leader.core.transfer_leadership_to(*filter(None, [target]))
        except RaftError:
            cluster.counts["transfers refused"] += 1
            return
        cluster.add_trace(f"{leader.name} hands over to {leader.core.leadership.transferee}")
        cluster.counts["transfers"] += 1
        cluster.counts["transfers to the dead"] += (
            leader.core.leadership.transferee not in cluster.servers
        )
        cluster.after_step(leader)

    def change_leader(self) -> None:
        """Let another server lead soon, in one of several ways."""
        cluster, leaders = self._cluster, self._cluster.leaders()
        if not leaders:
            return
        leader = cluster.rng.choice(leaders)
        others = sorted(cluster.servers.keys() - {leader.name})
        match cluster.rng.choice(("hand over", "cut", "cut", "cut", "crash", "state")):
            case "hand over":
                self._hand_over(leader, None)
            case "cut":
                cluster.network.isolate(leader.name, others, cluster.rng.uniform(1, 20))
                self._mistake_for_dead()
                for ticks in range(cluster.config.election_ticks_min):
                    cluster.service.ask_at_once(leader.name, ticks)
            case "crash":
                cluster.crash_for_a_while(leader)
                self._mistake_for_dead()
            case _:
                self._send_needless_state()

    def _transfer_times(self, times: int) -> None:
        cluster = self._cluster
        if cluster.fault_rates is CALM or times == 0:
            return
        anyone = cluster.rng.choices([*cluster.servers.values()]) if cluster.servers else []
        for leader in anyone if cluster.chance(cluster.habits.picks_anyone) else cluster.leaders():
            self._hand_over(leader, cluster.rng.choice((None, *self._names())))
        cluster.at(cluster.rng.uniform(1, 12), self._transfer_times, times - 1)


# Each kind, with how often it comes, compared with the others.
FAULTS: dict[str, tuple[int, Callable[[Faults], None]]] = {
    "crash": (4, Faults._crash_one),
    "crash-all": (1, Faults._crash_all),
    "isolate": (4, Faults._isolate_leader),
    "cut": (4, Faults._cut),
    "cut-one": (2, Faults._cut_one_link),
    "flap": (1, Faults._flap),
    "slow": (2, Faults._slow_down),
    "heal": (8, lambda faults: faults._cluster.heal()),
    "mistake": (2, Faults._mistake_for_dead),
    "differ": (1, Faults._differ),
    "pause": (4, Faults._pause_one),
    "stall": (2, Faults._stall_disk),
    "fill": (2, Faults._fill_disk),
    "clock": (2, Faults._set_clock),
    "upgrade": (4, Faults._upgrade_one),
    "transfer": (4, Faults._transfer),
    "remove": (3, lambda faults: faults._cluster.members.remove_one()),
    "move": (2, lambda faults: faults._cluster.members.move_one()),
    "mistype": (1, lambda faults: faults._cluster.members.mistype_address()),
    "wipe": (1, lambda faults: faults._cluster.members.wipe_one()),
    "needless": (2, Faults._send_needless_state),
}
