"""Faults of processes and machines: crashes, hangs, stalls and clocks."""

import math
import signal
import time
from contextlib import ExitStack

from tests.simulated.whole_system.clients import Route
from tests.simulated.whole_system.cluster import frozen, poll_until
from tests.simulated.whole_system.faults.base import BRIEF_S, fault, has_peers
from tests.simulated.whole_system.faults.strike import Strike
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.limits import (
    EXIT_FAILOVER_S,
    Harm,
    Limit,
)


@fault(4)
def kill(strike: Strike):
    node = strike.pick_victim()
    strike.tell(f"kill -9 {node}")
    strike.excuse_exit(node)
    node.kill()
    yield


@fault(1.5, lasts_s=BRIEF_S)
def end_of_all_nodes(strike: Strike):
    number = strike.rng.choice((signal.SIGKILL, signal.SIGTERM))
    strike.tell(f"all nodes get {number.name}")
    strike.excuse_lost_majority()
    for node in strike.pick_all():
        node.kill() if number == signal.SIGKILL else node.stop(may_fail=strike.overlaps)
    yield


@fault(2)
def power_cut(strike: Strike):
    """Cut the power of one node or all. No FIN is sent, and unsynced log writes may be lost."""
    is_everywhere = strike.rng.random() < 0.4
    nodes = strike.pick_all() if is_everywhere else [strike.pick_victim()]
    strike.tell(f"the power fails at {nodes}")
    for node in nodes:
        strike.excuse_silence(node, Harm.LOST_RESET | Harm.STALE_CACHE)
    with network.cut(*((node.machine, None) for node in nodes)):
        for node in nodes:
            node.lose_power()
        yield


@fault(5)
def hang(strike: Strike):
    node = strike.pick_victim()
    strike.tell(f"{node} hangs")
    strike.excuse_silence(node, Harm.STALE_CACHE)
    with node.frozen():
        yield


@fault(1.5, lasts_s=(1.0,), needs=has_peers, comes_alone=True)
def failure_of_an_idle_primary(strike: Strike):
    """Fail the primary of an idle cluster. A new one must be elected without any request."""
    site, node = strike.site, strike.site.cluster.primary()
    site.become_idle()
    how, began_s = strike.rng.choice(("is killed", "hangs", "is cut off")), history.now_s
    strike.tell(f"{node} {how}")
    with ExitStack() as stack, ExitStack() as frozen_apps:
        # Sometimes freeze the proxies too, since their probes would wake the nodes.
        if strike.rng.random() < 0.5:
            frozen_apps.enter_context(
                strike.excuse(Limit.OWN_MACHINE, harms=Harm.HOLD | Harm.STALE_CACHE)
            )
            for app in site.apps:
                frozen_apps.enter_context(frozen(app))
        if how == "is killed":
            strike.excuse_exit(node)
            node.kill()
            due_s = EXIT_FAILOVER_S
        else:
            strike.excuse_silence(node, Harm.STALE_CACHE)
            stack.enter_context(node.frozen() if how == "hangs" else node.cut_off())
            due_s = site.setup.election_timeouts_s[1] + site.setup.request_s_max
        if not poll_until(lambda: max(site.elected_s.values()) > began_s, due_s):
            history.fail("wait", f"{due_s:g} s after an idle primary {how}, there is no new one")
        frozen_apps.close()
        site.active.set()
        yield


@fault(2, lasts_s=(2.0, 4.0, 7.0))
def stall_of_all_nodes(strike: Strike):
    strike.tell("all nodes stall")
    strike.excuse_lost_majority()
    with ExitStack() as stack:
        for node in strike.pick_all():
            stack.enter_context(node.frozen())
        yield


@fault(2, lasts_s=(0.1,))
def jitter(strike: Strike):
    """Stall the threads of all nodes or all proxies at random, which widens every race."""
    programs = [node.program for node in strike.pick_all()], [*strike.site.proxies.values()]
    which = strike.rng.randrange(2)
    strike.tell(f"the threads of all {('nodes', 'proxies')[which]} stall again and again")
    if which:
        excuse = strike.excuse(Limit.OWN_MACHINE, lambda c: c.route is Route.PROXY, Harm.HOLD)
    else:
        excuse = strike.excuse_slow_nodes()
    for program in programs[which]:
        program.stall_chance = strike.rng.choice((0.003, 0.03) if which else (0.0003, 0.003))
    strike.keep_clients_busy()
    yield
    for program in programs[which]:
        program.stall_chance = 0
    excuse.end(after_s=1)


@fault(0.7, lasts_s=BRIEF_S)
def end_of_a_child_process(strike: Strike):
    """Kill a node's script workers and backup processes, as the OOM killer might."""
    node = strike.pick_victim()
    strike.tell(f"the child processes of {node} are killed")
    strike.excuse(Limit.SCRIPT_WORKER, harms=Harm.ERROR, errors="script").end(after_s=1)
    for process in [each for each in node.machine.processes if each.parent]:
        process.kill()
    yield


@fault(
    1,
    lasts_s=BRIEF_S,
    needs=lambda s: s.topology not in ("one node", "two nodes and a witness"),
    comes_alone=True,
)
def machine_without_lua(strike: Strike):
    """Restart a node without Lua. STATUS must say so, and no script may fail in a failover."""
    cluster = strike.site.cluster
    node = strike.pick_victim(cluster.data_nodes)
    strike.tell(f"{node} restarts after an upgrade of its system, which has cost it Lua")
    node.machine.has_lua = False
    strike.restart(node)
    for each in cluster.nodes:
        if not poll_until(lambda each=each: "LUA_MISSING" in str(each.status()["problems"]), 20):
            history.fail("status", f"{each} does not say that {node} lacks Lua")
    strike.tell(f"kill -9 {(primary := cluster.primary())}")
    strike.excuse_exit(primary)
    strike.excuse_transfer()
    strike.keep_clients_busy()
    primary.kill()
    strike.keep_clients_busy()
    yield
    primary.start()
    cluster.await_ready()
    strike.site.trouble.failed.clear()
    strike.tell(f"the operator installs lupa for {node}, and restarts it")
    node.machine.has_lua = True
    strike.restart(node)


@fault(1)
def wrong_clock(strike: Strike):
    """Make a node's wall clock jump ahead and then behind, or the other way round."""
    node, offset_s = strike.pick_victim(), strike.rng.choice((-3600, -60, 60, 3600))
    for jump_s in offset_s, -2 * offset_s:
        strike.tell(f"the clock of {node} jumps by {jump_s} s")
        node.machine.wall_offset_s += jump_s
        time.sleep(0.5)
    yield
    node.machine.wall_offset_s += offset_s


@fault(4, lasts_s=(10.0, 70.0, 70.0), comes_alone=True)
def pause_of_an_application(strike: Strike):
    """Cut an application's machine off the network, and sometimes freeze it too."""
    app, stands_still = strike.rng.choice(strike.site.apps), strike.rng.random() < 0.5
    strike.tell(f"the machine {app.name} {'stands still' if stands_still else 'has no network'}")
    # Allow any wait, because TCP's backoff can delay a request long after the fault's end.
    strike.excuse(Limit.OWN_MACHINE, lambda client: client.machine is app, Harm.ANY, math.inf)
    with network.cut((app, None)), ExitStack() as stack:
        if stands_still:
            stack.enter_context(frozen(app))
        yield


@fault(1, lasts_s=BRIEF_S)
def restart_of_a_proxy(strike: Strike):
    app = strike.rng.choice(strike.site.apps)
    strike.tell(f"the proxy of {app.name} is stopped")
    excuse = strike.excuse(
        Limit.PROXY_RESTART, lambda c: c.route is Route.PROXY and c.machine is app, Harm.DISCONNECT
    )
    strike.site.stop_proxy(app)
    yield
    if strike.site.proxies[app].returncode is not None:
        strike.site.start_proxy(app)
    excuse.end()
