"""Faults of the network."""

import math
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import permutations

from tests.simulated.whole_system.cluster import Node
from tests.simulated.whole_system.faults.base import BRIEF_S, fault, has_peers
from tests.simulated.whole_system.faults.strike import Strike
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.scheduler import Machine, kernel
from tests.simulated.whole_system.limits import (
    BUSY_DELAYS_KEPT_S,
    DELAYS_KEPT_S,
    SILENT_FAILOVER_S,
    Harm,
    Limit,
)
from tests.simulated.whole_system.trouble import can_move, is_plain

DROPPED = "dropped-connections"


@fault(3, needs=has_peers)
def partition(strike: Strike):
    node = strike.pick_victim()
    if strike.rng.random() < 0.6:
        strike.tell(f"{node} is cut off from the other nodes")
        strike.excuse_silence(node)
        cut = node.cut_off()
    else:
        strike.tell(f"{node} is cut off from all machines")
        strike.excuse_silence(node, Harm.LOST_RESET | Harm.STALE_CACHE)
        cut = network.cut((node.machine, None))
    reach, setup = strike.reach_users_of(node), strike.site.setup
    with cut:
        yield
    if setup.has("--early-failover=no"):
        # Late heartbeats of a leader that has stepped down restart the election timers.
        strike.excuse(Limit.LATE_FAILOVER, reach, wait_s=sum(setup.election_timeouts_s))


@fault(1.5, needs=has_peers)
def cut_link(strike: Strike):
    one = strike.pick_victim()
    other = strike.pick_victim([node for node in strike.site.cluster.nodes if node is not one])
    strike.tell(f"packets from {one} to {other} are lost")
    strike.excuse_cut_link(one, other)
    with network.cut((one.machine, other.machine)):
        yield


@fault(1, needs=has_peers)
def cut_links(strike: Strike):
    """Cut a random set of directed links, which can give a partition of any shape."""
    links = [pair for pair in permutations(strike.pick_all(), 2) if strike.rng.random() < 0.4]
    strike.tell(f"packets are lost on the links {links}")
    for one, other in links:
        strike.excuse_cut_link(one, other)
    with network.cut(*((one.machine, other.machine) for one, other in links)):
        yield


@fault(1.5)
def bad_network(strike: Strike):
    node = strike.pick_victim()
    delay_s, loss = strike.rng.choice(((0.075, 0), (1.0, 0), (0, 0.2), (0.02, 0.4)))
    strike.tell(f"the packets of {node} take {delay_s:g} s longer, and {loss:.0%} are lost")
    if loss:
        strike.excuse_slow_link(node, Harm.LOST_RESET)
    else:
        strike.excuse_delay(node, delay_s)
    if strike.site.idle_timeout_s and (loss or delay_s >= 1):
        # The node hears nothing for seconds, so even a busy client can seem idle to it.
        strike.excuse(Limit.IDLE, strike.reach_users_of(node))
    network.extra_delay_s[node.machine] += delay_s
    network.loss_chance[node.machine] += loss
    yield
    trouble, until_s = strike.site.trouble, -math.inf
    if delay_s > 0.1:
        until_s = history.now_s + DELAYS_KEPT_S
    elif loss and strike.site.setup.has_slow_processors:
        # The peers of a busy primary can't tell a retransmitted ping from one that its load delays.
        until_s = history.now_s + BUSY_DELAYS_KEPT_S
    trouble.delays_kept_until_s = max(trouble.delays_kept_until_s, until_s)
    del network.extra_delay_s[node.machine], network.loss_chance[node.machine]


@fault(
    2,
    lasts_s=BRIEF_S,
    needs=lambda s: has_peers(s) and s.has("--max-log=1M"),
)
def lag_beyond_the_log(strike: Strike):
    with cut_off_until_the_log_has_moved_on(strike, strike.pick_secondary()):
        yield


@contextmanager
def cut_off_until_the_log_has_moved_on(strike: Strike, node: Node) -> Iterator[None]:
    """Cut a node off until the primary has compacted its log, so that the node needs a snapshot."""
    strike.tell(f"{node} is cut off until the log has moved on")
    strike.excuse_silence(node)
    with node.cut_off():
        time.sleep(9)  # The primary keeps its log for a follower that it has heard from recently.
        # Without a majority, each write below blocks.
        until_s = history.now_s + 10
        for _ in range(30):
            if history.now_s > until_s:
                break
            with suppress(OSError):
                (strike.primary or node).call("SET", "filler", strike.rng.randbytes(100_000))
            time.sleep(0.1)
        yield


@fault(
    1,
    lasts_s=(5.0,),
    needs=lambda s: has_peers(s) and not s.has_small_disk,
    comes_alone=True,
)
def large_value_on_a_slow_link(strike: Strike):
    """Write a value that takes 5 s on a throttled link. Sometimes stop a secondary meanwhile."""
    node, size_bytes = strike.pick_victim(), 3 << 20
    strike.tell(f"the link of {node} takes 5 s for the next value")
    strike.excuse_slow_link(node)
    primary = strike.site.cluster.primary()
    if strike.rng.random() < 0.5:
        stopping = strike.pick_secondary() if node is primary else node
        strike.tell(f"{stopping} gets SIGTERM meanwhile")
        strike.excuse_exit(stopping)
        kernel.call_later(strike.rng.uniform(1, 4), stopping.program.send_signal, signal.SIGTERM)
    with network.throttle(node.machine, size_bytes / 5), primary.connect(60) as connection:
        reply = connection.call("SET", "filler", strike.rng.randbytes(size_bytes))
        if reply != "OK" and not reply.startswith("MOVED"):
            history.fail("availability", f"a large value on a slow link gets {reply}")
        yield


@fault(4, lasts_s=(0.1,))
def dropped_connections(strike: Strike):
    """Reset random busy connections, which tests many races of reconnecting in a short time."""
    site, rng = strike.site, strike.rng
    nodes = {node.machine for node in strike.pick_all()}
    kinds = rng.choice((["clients"], ["clients"], ["nodes"], ["clients", "nodes"]))
    chance = rng.choice((0.04, 0.12))

    def drops_connection(*ends: Machine) -> bool:
        if nodes.issuperset(ends):
            return "nodes" in kinds and ends[0] is not ends[1] and rng.random() < chance / 3
        apps = [app for app in site.apps if app in ends and not nodes.isdisjoint(ends)]
        if not (apps and "clients" in kinds and rng.random() < chance):
            return False
        # The gateway restarts, so clients can't reconnect at once.
        if rng.random() < 0.1:
            network.cut_briefly(apps[0], 0.1)
        return True

    strike.tell(f"a gateway drops busy connections of {' and '.join(kinds)}")
    if "nodes" in kinds:
        strike.excuse_lost_majority()
    excuses = []
    if "clients" in kinds:
        excuses.append(strike.excuse(Limit.OWN_MACHINE, is_plain, Harm.DISCONNECT))
        excuses.append(strike.excuse(Limit.MOVE, can_move, Harm.DISCONNECT & ~Harm.ERROR))
    network.drops_connection = drops_connection
    strike.keep_clients_busy()
    network.drops_connection = None
    for excuse in excuses:
        excuse.end(after_s=SILENT_FAILOVER_S)
    yield
