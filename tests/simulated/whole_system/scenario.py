"""Plans and plays one simulated run of the whole system.

First, faults are injected while the workloads run, and after each fault a simulated operator
follows the printed advice. Then the workloads check what they have seen. Last, the cluster is
compared with a new one. Most seeds are *brief*: they have short faults, and skip that comparison.

Each seed leaves out most kinds of workload and fault, so that the others go deep ("swarm testing").
Each workload and each fault is a numbered *part* with its own random generator. So a failure can be
shrunk by leaving out some parts, without changing the others.
"""

import threading
import time
from collections.abc import Collection
from random import Random
from typing import NamedTuple, Self

from tests.simulated.whole_system.checks import client_deadlines, recovery, wakeups, watch_lists
from tests.simulated.whole_system.checks.status import StatusMonitor
from tests.simulated.whole_system.cures import FADING_PROBLEMS, Operator, list_standing_problems
from tests.simulated.whole_system.faults import (  # noqa: F401
    harmless,
    links,
    operations,
    processes,
    steps,
    storage,
    workers,
)
from tests.simulated.whole_system.faults.base import FAULTS, Fault
from tests.simulated.whole_system.faults.identities import UPGRADE
from tests.simulated.whole_system.faults.strike import Strike
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel import install, releases
from tests.simulated.whole_system.kernel.scheduler import kernel
from tests.simulated.whole_system.setups import Setup
from tests.simulated.whole_system.site import Site
from tests.simulated.whole_system.workloads.background import Crowd, Reports, Sessions
from tests.simulated.whole_system.workloads.base import SILENCE_S_MAX, Workload
from tests.simulated.whole_system.workloads.commands import KeyCommands, Questions
from tests.simulated.whole_system.workloads.copies import Copies
from tests.simulated.whole_system.workloads.counters import Counters, Transfers
from tests.simulated.whole_system.workloads.handoffs import Handoffs
from tests.simulated.whole_system.workloads.jobs import Jobs, Workers
from tests.simulated.whole_system.workloads.locks import Locks
from tests.simulated.whole_system.workloads.mirrors import Caches, Replicas, StreamReaders, Watchers
from tests.simulated.whole_system.workloads.mixes import Mixes
from tests.simulated.whole_system.workloads.orders import Orders
from tests.simulated.whole_system.workloads.pools import Threads, Visitors
from tests.simulated.whole_system.workloads.races import Races
from tests.simulated.whole_system.workloads.registers import Registers
from tests.simulated.whole_system.workloads.subscribers import Replies, Subscribers
from tests.simulated.whole_system.workloads.tenants import Tenants

_FIRST_WORKLOADS = (
    *(Sessions, Registers, Orders, Jobs, Subscribers, Replies, Watchers, StreamReaders, Caches),
    *(KeyCommands, Questions, Reports, Crowd, Replicas, Counters, Transfers, Copies, Handoffs),
    Locks,
)
# Add new workloads at the end, so that existing seeds keep their other workloads and faults.
_LAST_WORKLOADS = Threads, Workers, Visitors, Races, Mixes
WORKLOADS = *_FIRST_WORKLOADS, *_LAST_WORKLOADS
# Seeds divisible by this number get a full run, and the others a brief one.
FULL_EVERY = 4
IDLE_CHANCE = 0.1  # The chance that the cluster is made idle before a fault.
OVERLAP_CHANCE = 0.2  # The chance that the next fault begins before this one ends.
SETTLE_S = 1.5  # The time that clients get to notice that the cluster has recovered.


def name_of(part: type[Workload] | Fault) -> str:
    return part.name if isinstance(part, Fault) else part.__name__.lower()


class Plan(NamedTuple):
    seed: int
    setup: Setup
    # The keys are the numbers for ``--parts``.
    parts: dict[int, type[Workload] | Fault]

    @classmethod
    def pick(cls, seed: int, only: Collection[str] = (), length: str = "") -> Self:
        """Pick a seed's plan. ``length`` is "brief", "full", or "" to let the seed decide.

        If ``only`` names workloads, the plan has just those. The same holds for faults, of which
        some are repeated. Those that do not fit the seed's setup are left out. A setup whose
        proxies have a pool always gets the workload ``Tenants`` too.
        """
        is_brief = length == "brief" if length else seed % FULL_EVERY > 0
        rng = Random(f"plan {seed}")
        setup = Setup.pick(rng, is_brief=is_brief, has_pool=Random(f"pool {seed}").random() < 0.5)
        drawn = [w for w in _FIRST_WORKLOADS if rng.random() < w.chance]
        drawn += [w for w in _LAST_WORKLOADS if Random(f"{name_of(w)} {seed}").random() < w.chance]
        fitting = [w for w in WORKLOADS if w.fits(setup)]
        workloads = [w for w in fitting if name_of(w) in only] or [w for w in fitting if w in drawn]
        if Visitors in workloads and Races in workloads:
            workloads.remove(Races)  # It would flush the visitors' databases.
        possible = sorted((each for each in FAULTS if each.needs(setup)), key=name_of)
        named = [each for name in only for each in possible if each.name == name]
        kinds = rng.choices(possible, [each.weight for each in possible], k=rng.randint(1, 5))
        faults = named + rng.choices(named or kinds, k=max(0, rng.randint(3, 8) - len(named)))
        upgrades = [each for each in faults if each.name == UPGRADE]
        faults = upgrades[:1] + [each for each in faults if each.name != UPGRADE]
        first = [each for each in workloads if each in _FIRST_WORKLOADS]
        last = [Tenants] * setup.has_pool + workloads[len(first) :]
        return cls(seed, setup, dict(enumerate([*first, *faults, *last], 1)))

    def with_parts(self, numbers: Collection[int]) -> Self:
        return self._replace(parts={n: part for n, part in self.parts.items() if n in numbers})

    def random_of(self, part_number: int) -> Random:
        return Random(f"part {part_number} of {self.seed}")

    def __str__(self) -> str:
        names = (f"{number} {name_of(part)}" for number, part in self.parts.items())
        return f"{self.setup}\nparts: {', '.join(names)}"


def play(plan: Plan) -> None:
    """Play a plan from start to end. This runs as the first process of the simulation."""
    release = ""
    if releases.trees and UPGRADE in map(name_of, plan.parts.values()):
        install.import_release(release := plan.random_of(-1).choice(releases.VERSIONS))
    wakeups.check_each_sleep()
    watch_lists.check_each_tick()
    client_deadlines.check_each_round()
    site = Site(plan.setup, plan.random_of(0), release)
    for app in site.apps:
        site.start_proxy(app)
    workloads = [
        kind(site, plan.random_of(number), name_of(kind))
        for number, kind in plan.parts.items()
        if not isinstance(kind, Fault)
    ]
    for workload in workloads:
        workload.start()
    monitor = StatusMonitor(site)
    history.last_checks = [workload.check_history for workload in workloads]
    kernel.stall_chance = plan.setup.stall_chance
    _Nemesis(plan, site, workloads).strike_all()
    kernel.stall_chance = 0

    for workload in workloads:
        workload.stop()
    site.hurry_clients()  # Wake the clients from their last pause, so that they stop.
    for workload in workloads:
        if not workload.await_end():
            history.abort("silence", f"a request of {workload.name} has waited {SILENCE_S_MAX:g} s")
    monitor.is_running = False
    _check(site, workloads, monitor)


def play_races(plan: Plan, round_count: int) -> None:
    """Play rounds of the workload ``Races`` on a plan's setup, without its workloads and faults."""
    site = Site(plan.setup, plan.random_of(0))
    for app in site.apps:
        site.start_proxy(app)
    races = Races(site, plan.random_of(1), name_of(Races))
    races.start_players()
    for _ in range(round_count):
        races.play_round()
    recovery.check_equal_hashes(site.cluster)


def _check(site: Site, workloads: list[Workload], monitor: StatusMonitor) -> None:
    for workload in workloads:
        workload.check()
    history.run_last_checks()
    recovery.check_equal_hashes(site.cluster)
    recovery.check_log_rates()
    if site.setup.is_brief:
        return
    monitor.check_backups()
    for workload in workloads:
        for client, program in workload.used_clients.items():
            recovery.check_used_connection(client, program)
    for app in site.apps:
        for process in [*app.processes]:
            process.kill()
    recovery.compare_with_new_cluster(site)


class _Nemesis:
    """Injects the plan's faults, one after another or sometimes overlapping."""

    def __init__(self, plan: Plan, site: Site, workloads: list[Workload]) -> None:
        self._site, self._workloads, self._operator = site, workloads, Operator(site)
        self._waiting = [
            (part, plan.random_of(n)) for n, part in plan.parts.items() if isinstance(part, Fault)
        ]

    def strike_all(self) -> None:
        setup = self._site.setup
        standing = list_standing_problems(setup)
        time.sleep(setup.shorten(3, 1.5))
        while self._waiting:
            self._strike_next()
            self._recover(standing + FADING_PROBLEMS)
        if not setup.is_brief:
            self._recover(standing)
            time.sleep(5)

    def _strike_next(self) -> None:
        fault, rng = self._waiting.pop(0)
        site, is_nested = self._site, self._site.trouble.is_ongoing
        duration_s = site.setup.shorten(rng.choice(fault.durations_s), 3.5)
        is_joined = rng.random() < OVERLAP_CHANCE and self._may_overlap_next(fault)
        gap_s = rng.uniform(0, 2) if is_nested else rng.choice((0.5, 2, 3, 12))
        time.sleep(site.setup.shorten(gap_s, 0.5))
        primary = site.cluster.find_primary()
        if rng.random() < IDLE_CHANCE and not (is_nested or fault.comes_alone):
            site.become_idle()
            idle_s = rng.uniform(0, duration_s)
            threading.Thread(target=lambda: time.sleep(idle_s) or site.active.set()).start()
        site.hurry_clients()
        with fault.strike(Strike(site, rng, site.trouble.begin(fault.name), primary, is_nested)):
            if is_joined:
                self._strike_next()
            time.sleep(duration_s)
            site.hurry_clients()
        history.note(f"the fault has ended: {fault.name}", 1)

    def _may_overlap_next(self, fault: Fault) -> bool:
        return bool(self._waiting) and not (fault.comes_alone or self._waiting[0][0].comes_alone)

    def _recover(self, ignored: tuple[str, ...]) -> None:
        def name_unserved() -> str:
            names = [each.name for each in self._workloads if not each.is_served()]
            return f"most requests of the {names[0]} still fail" if names else ""

        self._operator.recover(name_unserved, ignored)
        time.sleep(SETTLE_S)
        self._site.trouble.end_all()
        recovery.check_hashes_at_equal_indexes(self._site.cluster)
