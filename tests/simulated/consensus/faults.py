"""The faults of a simulated cluster, and how often they come.

Each seed leaves out some kinds of fault and has others more often, because a fault that is always
present can hide what another would show (Groce and others, "Swarm testing", 2012).
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from raft.core.errors import RaftError
from raft.core.membership import MemberId
from tests.simulated.consensus.world import CALM

if TYPE_CHECKING:
    from tests.simulated.consensus.cluster import SimCluster, SimServer


class Faults:
    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        rng = cluster.rng
        # The action "heal" is never left out, or the cluster would hardly make progress.
        drawn = {name: rng.choice((0, 1, 1, 3)) if name != "heal" else 1 for name in FAULTS}
        if cluster.config.learner_ticks_max > 1000:
            # The leader would drop an unreachable learner only long after the end of the run.
            drawn["mistype"] = 0
        self._weights = {
            name: weight * drawn[name] for name, (weight, _) in FAULTS.items() if drawn[name]
        }

    def start(self) -> None:
        if self._weights and not self._cluster.is_over:
            self._cluster.at(self._cluster.pause(self._cluster.storm.fault_ticks), self._next)

    def _next(self) -> None:
        cluster = self._cluster
        # The final scenarios set their own fault rates, and must get no random faults.
        if cluster.fault_rates is not CALM and not cluster.is_over:
            self._inject()
        self.start()

    def _inject(self) -> None:
        cluster = self._cluster
        (name,) = cluster.rng.choices([*self._weights], [*self._weights.values()])
        cluster.counts[f"fault {name}"] += 1
        FAULTS[name][1](self)

    def _some_server(self) -> SimServer | None:
        """Pick a random server, with a bias toward leaders, whose faults do more harm."""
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
        """Make one or two servers report a wrong state hash."""
        for _ in range(self._cluster.rng.choice((1, 1, 2))):
            server = self._some_server()
            if server is not None:
                self._cluster.audits.lie(server)

    def _pause_one(self) -> None:
        """Suspend a server. When it resumes, it may still believe that it is the leader."""
        cluster, server = self._cluster, self._some_server()
        if server is not None:
            ticks = cluster.rng.uniform(1, 3 * cluster.config.election_ticks_max)
            cluster.add_trace(f"{server.name} sleeps for {ticks:.1f}")
            cluster.counts["pauses"] += 1
            server.asleep_until = cluster.now + ticks
            cluster.service.ask_at_once(server.name, ticks)

    def _stall_disk(self) -> None:
        """Make a server's disk hang, possibly for long enough that the others elect a new leader."""
        server = self._some_server()
        if server is not None:
            ticks = self._cluster.rng.uniform(5, 3 * self._cluster.config.election_ticks_max)
            self._cluster.add_trace(f"the disk of {server.name} hangs for {ticks:.1f}")
            server.disk_hangs_until = self._cluster.now + ticks

    def _fill_disk(self) -> None:
        """Fill a server's disk for a while, as its ``RequestTracker`` sees it."""
        server = self._some_server()
        if server is not None:
            server.callers.full_until = self._cluster.now + self._cluster.rng.uniform(1, 30)

    def _set_clock(self) -> None:
        """Make a wall clock wrong, or correct it. Sometimes restart all servers right afterwards."""
        self._cluster.clocks.set_one()
        if self._cluster.chance(0.3):
            self._crash_all()

    def _upgrade_one(self) -> None:
        """Upgrade or sometimes downgrade the version on one machine, and restart its server."""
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
        """Make each leader send a snapshot to a random server, even if that server needs none."""
        for leader in self._cluster.leaders():
            self._cluster.send_needless_state(leader, self._cluster.rng.choice(self._names()))

    def _names(self) -> list[str]:
        return list(self._cluster.disks)

    # ---- Leadership ----

    def _transfer(self) -> None:
        """Transfer the leadership to a random server, even one that lags, is dead, or has no vote.

        Sometimes several transfers follow in quick succession.
        """
        self._transfer_times(self._cluster.rng.choice((1, 1, 5)))

    def learner_added(self) -> None:
        """Sometimes schedule a leadership transfer, to race with the promotion of a new learner."""
        if "transfer" in self._weights and self._cluster.chance(
            self._cluster.habits.hands_over_at_once
        ):
            self._cluster.at(self._cluster.rng.uniform(0, 15), self._transfer_times, 1)

    def hand_over_to_one_of(self, leaving: set[MemberId]) -> None:
        """Start a leadership transfer to a server that is about to crash or be cut off."""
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
        """Disturb a leader by a transfer, a partition, a crash, or a needless snapshot."""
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


# Each kind of fault, with its relative frequency and the function that injects it.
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
