"""Faults of processes and machines: crashes, hangs, stalls and clocks."""

from __future__ import annotations

import signal
from contextlib import ExitStack

from tests.whole_system.cluster import frozen
from tests.whole_system.faults.base import BRIEF_S, Strike, fault
from tests.whole_system.kernel.network import network
from tests.whole_system.trouble import Severity


@fault(Severity.FAILURE, 4)
def kill(strike: Strike):
    node = strike.pick_victim()
    strike.tell(f"kill -9 {node}")
    node.kill()
    yield


@fault(Severity.OUTAGE, 1.5, lasts_s=BRIEF_S)
def end_of_all_nodes(strike: Strike):
    number = strike.rng.choice((signal.SIGKILL, signal.SIGTERM))
    strike.tell(f"all nodes get {number.name}")
    for node in strike.pick_all():
        node.kill() if number == signal.SIGKILL else node.stop(may_fail=strike.overlaps)
    yield


@fault(Severity.FAILURE, 2)
def power_cut(strike: Strike):
    """No connection is closed, and the log loses what was not synced."""
    is_everywhere = strike.rng.random() < 0.4
    nodes = strike.pick_all() if is_everywhere else [strike.pick_victim()]
    strike.tell(f"the power fails at {nodes}")
    strike.incident.drops_resets = True
    if is_everywhere:
        strike.incident.severity = Severity.OUTAGE
    with network.cut(*((node.machine, None) for node in nodes)):
        for node in nodes:
            node.lose_power()
        yield


@fault(Severity.FAILURE, 5)
def hang(strike: Strike):
    node = strike.pick_victim()
    strike.tell(f"{node} hangs")
    with node.frozen():
        yield


@fault(Severity.OUTAGE, 2, lasts_s=(2.0, 4.0, 7.0))
def stall_of_all_nodes(strike: Strike):
    strike.tell("all nodes stall")
    with ExitStack() as stack:
        for node in strike.pick_all():
            stack.enter_context(node.frozen())
        yield


@fault(Severity.OUTAGE, 2, lasts_s=(0.1,))
def jitter(strike: Strike):
    """Their threads often lose the core for a tenth of a second, which widens every race."""
    programs = [node.program for node in strike.pick_all()], [*strike.site.proxies.values()]
    which = strike.rng.randrange(2)
    strike.tell(f"the threads of all {('nodes', 'proxies')[which]} stall again and again")
    for program in programs[which]:
        program.stall_chance = strike.rng.choice((0.003, 0.03) if which else (0.0003, 0.003))
    strike.keep_clients_busy()
    yield
    for program in programs[which]:
        program.stall_chance = 0


@fault(Severity.OUTAGE, 0.7, lasts_s=BRIEF_S)
def end_of_a_child_process(strike: Strike):
    """The kernel kills a script worker or a backup's process for lack of memory. A script then fails."""
    node = strike.pick_victim()
    strike.tell(f"the child processes of {node} are killed")
    for process in [each for each in node.machine.processes if each.parent]:
        process.kill()
    yield


@fault(Severity.NONE, 1)
def wrong_clock(strike: Strike):
    node, offset_s = strike.pick_victim(), strike.rng.choice((-3600, -60, 60, 3600))
    strike.tell(f"the clock of {node} jumps by {offset_s} s")
    node.machine.wall_offset_s += offset_s
    yield
    node.machine.wall_offset_s -= offset_s


@fault(Severity.OUTAGE, 4, lasts_s=(10.0, 70.0, 70.0), comes_alone=True)
def pause_of_an_application(strike: Strike):
    """Its virtual machine stands still, or its network is down."""
    app, stands_still = strike.rng.choice(strike.site.apps), strike.rng.random() < 0.5
    strike.tell(f"the machine {app.name} {'stands still' if stands_still else 'has no network'}")
    strike.incident.drops_resets = True
    with network.cut((app, None)), ExitStack() as stack:
        if stands_still:
            stack.enter_context(frozen(app))
        yield


@fault(Severity.OUTAGE, 1, lasts_s=BRIEF_S)
def restart_of_a_proxy(strike: Strike):
    app = strike.rng.choice(strike.site.apps)
    strike.tell(f"the proxy of {app.name} is stopped")
    strike.site.stop_proxy(app)
    yield
    if strike.site.proxies[app].returncode is not None:
        strike.site.start_proxy(app)
