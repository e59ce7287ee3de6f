"""Faults that hit a node at a random system call or lock in its work: see ``kernel/failpoints.py``."""

import signal
import threading
import time
from contextlib import ExitStack, suppress

from tests.simulated.whole_system.cluster import Node
from tests.simulated.whole_system.faults.base import BRIEF_S, fault, has_peers
from tests.simulated.whole_system.faults.links import cut_off_until_the_log_has_moved_on
from tests.simulated.whole_system.faults.strike import Strike
from tests.simulated.whole_system.kernel.failpoints import Failpoint
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.limits import (
    Harm,
)

STEP_S_MAX = 2.0


def _serve_requests(strike: Strike, node: Node) -> None:
    for _ in range(3):
        strike.site.hurry_clients()
        time.sleep(0.1)


def _fail_over(strike: Strike, node: Node) -> None:
    nodes = [each for each in strike.site.cluster.data_nodes if each is not strike.primary]
    with suppress(OSError):
        strike.excuse_transfer()
        strike.site.hurry_clients()
        strike.primary.call("FAILOVER", "TO", strike.rng.choice(nodes).name)


def _fill_the_log(strike: Strike, node: Node) -> None:
    """Write enough to make the nodes save their state, and keep changing keys during that save."""
    with suppress(OSError), (strike.primary or node).connect() as connection:
        for number in range(25):
            connection.call("SET", "filler", strike.rng.randbytes(100_000))
            connection.pipeline([("SET", f"filler:{each}", number) for each in range(5)])
            time.sleep(0.01)


def _stop(strike: Strike, node: Node) -> None:
    strike.site.hurry_clients()
    node.program.send_signal(signal.SIGTERM)


def _await_step(strike: Strike, node: Node, work, stack: ExitStack) -> str:
    """Start ``work``, and freeze the node at a random point until ``stack`` closes. Say where."""
    failpoint = Failpoint(node.machine, 1 / strike.rng.choice((20, 50, 120)))
    threading.Thread(target=work, args=(strike, node), daemon=True).start()
    place = stack.enter_context(failpoint.reached(STEP_S_MAX))
    return f" in {place}" if place else " at no particular step"


def _crash(strike: Strike, node: Node, work):
    with ExitStack() as stack:
        strike.excuse_silence(node)  # The node is frozen at its failpoint before it crashes.
        place = _await_step(strike, node, work, stack)
        if strike.rng.random() < 0.7:
            strike.tell(f"kill -9 {node}{place}")
            node.kill()
        else:
            strike.tell(f"the power fails at {node}{place}")
            strike.excuse_own_clients(node, Harm.ANY)
            stack.enter_context(network.cut((node.machine, None)))
            node.lose_power()
        yield


@fault(3, lasts_s=BRIEF_S)
def crash_at_a_step(strike: Strike):
    works = [_serve_requests, _fill_the_log, _stop]
    works += [_fail_over] * bool(strike.primary and has_peers(strike.site.setup))
    yield from _crash(strike, strike.pick_victim(), strike.rng.choice(works))


@fault(
    1.5,
    lasts_s=BRIEF_S,
    needs=lambda s: has_peers(s) and s.has("--max-log=1M"),
    comes_alone=True,
)
def crash_in_a_snapshot(strike: Strike):
    node = strike.pick_secondary()
    with ExitStack() as stack:
        stack.enter_context(cut_off_until_the_log_has_moved_on(strike, node))
        yield from _crash(strike, node, lambda *_: stack.close())


@fault(3, lasts_s=(0.3, 2.0, 12.0, 15.0))
def hang_at_a_step(strike: Strike):
    node = strike.pick_victim()
    strike.excuse_silence(node, Harm.STALE_CACHE)
    with ExitStack() as stack:
        strike.tell(f"{node} hangs{_await_step(strike, node, _serve_requests, stack)}")
        stack.enter_context(node.frozen())
        yield
