"""The helpers with which a fault picks its victims and declares what clients may suffer."""

import math
import time
from dataclasses import dataclass
from itertools import combinations
from random import Random

from tests.simulated.whole_system.clients import Client, Route
from tests.simulated.whole_system.cluster import Node
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.limits import (
    CUT_LINK_FOUND_S,
    EXIT_FAILOVER_S,
    FAILOVER_TIMEOUT_S,
    HANG_KEPT_S,
    SICK_NODE_FOUND_S,
    SILENT_FAILOVER_S,
    Harm,
    Limit,
)
from tests.simulated.whole_system.site import Site
from tests.simulated.whole_system.trouble import (
    Excuse,
    Incident,
    Reach,
    can_move,
    is_any_client,
    is_plain,
)

TRIPS_MAX = 20  # The most one-way trips that a new connection, its login and one request take.
_LOST_PRIMARY_ERRORS = "(?i)connection|pipe|unknown|clusterdown|loading|masternotfound"


@dataclass
class Strike:
    site: Site
    rng: Random
    incident: Incident
    primary: Node | None  # The primary just before the fault.
    overlaps: bool  # True if another fault is still active.

    def pick_victim(self, nodes: list[Node] | None = None) -> Node:
        """Pick a random node, with a bias toward the primary."""
        nodes = nodes or self.site.cluster.nodes
        is_primary = self.primary in nodes and self.rng.random() < 0.5
        return self.primary if is_primary else self.rng.choice(nodes)

    def pick_secondary(self) -> Node:
        return self.pick_victim([n for n in self.site.cluster.nodes if n is not self.primary])

    def pick_all(self) -> list[Node]:
        nodes = self.site.cluster.nodes
        return self.rng.sample(nodes, len(nodes))

    def keep_clients_busy(self) -> None:
        """Trigger repeated bursts of client requests for about two seconds."""
        for _ in range(12):
            self.site.hurry_clients()
            time.sleep(self.rng.uniform(0, 0.3))

    def tell(self, text: str) -> None:
        """Record a description of the fault in the history, with the primary marked."""
        if self.primary is not None:
            text = text.replace(f"{self.primary}", f"{self.primary} (the primary)")
        history.note(text)

    def restart(self, node: Node) -> None:
        """Restart a node. Unless another has failed, its excuses end soon afterwards."""
        failed, excuses = self.site.trouble.failed, self.incident.excuses
        failed_count, excuse_count = len(failed), len(excuses)
        self.excuse_stop(node)
        node.restart(may_fail=failed_count > 0)
        if not failed_count:
            failed.clear()
            for excuse in excuses[excuse_count:]:
                excuse.end(after_s=EXIT_FAILOVER_S)

    # ---- Excuses. Each lasts until the cluster has recovered, unless the fault ends it sooner ----

    def excuse(
        self,
        limit: Limit,
        reaches: Reach = is_any_client,
        harms: Harm = Harm.NONE,
        wait_s: float = 0.0,
        errors: str = "",
    ) -> Excuse:
        self.incident.excuses.append(Excuse(limit, reaches, harms, wait_s, errors, self.incident))
        return self.site.trouble.add(self.incident.excuses[-1])

    def excuse_own_clients(self, node: Node, harms: Harm = Harm.NONE) -> None:
        """Allow errors, delays and ``harms`` for the clients that connect directly to this node."""
        backoff_s = math.inf if Harm.LOST_RESET in harms else 0.0
        self.excuse(Limit.OWN_NODE, lambda c: c.is_at(node), Harm.DISCONNECT | harms, backoff_s)

    def excuse_transfer(self) -> None:
        """Allow the delays and the lost invalidations that a leadership transfer causes."""
        self._excuse_failover(is_any_client, EXIT_FAILOVER_S)
        self.excuse(Limit.INVALIDATIONS, is_plain, Harm.LOST_INVALIDATION)

    def excuse_stop(self, node: Node) -> None:
        """Allow the effects of a planned stop."""
        self.excuse_own_clients(node)
        self._excuse_failover(self.reach_users_of(node), EXIT_FAILOVER_S)
        self.excuse(Limit.INVALIDATIONS, is_plain, Harm.LOST_INVALIDATION)
        self.excuse(Limit.MOVE, can_move, Harm.CLOSED_FEED)
        self._count_failure(node)

    def excuse_exit(self, node: Node) -> None:
        """Allow the effects of a node's exit, which closes its connections."""
        self._excuse_failure(node)
        self._excuse_failover(self.reach_users_of(node), EXIT_FAILOVER_S)

    def excuse_silence(self, node: Node, harms: Harm = Harm.NONE) -> None:
        """Allow the effects of an unresponsive node, plus ``harms`` for its direct clients."""
        self._excuse_failure(node, harms)
        self._excuse_failover(self.reach_users_of(node), SILENT_FAILOVER_S)
        self._record_silence(node)
        was_link_slow = history.now_s < self.site.trouble.delays_kept_until_s
        if was_link_slow or self.site.setup.has("--early-failover=no"):
            timeout_s = self.site.setup.election_timeouts_s[1]
            self.excuse(Limit.LATE_FAILOVER, self.reach_users_of(node), wait_s=timeout_s)

    def _record_silence(self, node: Node) -> None:
        """Record that a node stops answering, and whether it is a primary that does so again."""
        elected_s = self.site.elected_s.get(node.machine.name, math.inf)
        for incident in self.site.trouble.between(history.now_s - HANG_KEPT_S):
            if elected_s < incident.silent_since_s.get(node, -math.inf) < history.now_s:
                self.incident.has_repeated_silence |= node is self.primary
        self.incident.silent_since_s[node] = history.now_s

    def excuse_blip(self, node: Node, lasts_s: float) -> None:
        """Allow only the effects of the failover that a node's brief silence may cause."""
        for excuse in self._excuse_failover(self.reach_users_of(node), SILENT_FAILOVER_S):
            excuse.end(after_s=lasts_s + SILENT_FAILOVER_S)

    def excuse_bad_disk(self, node: Node) -> None:
        self.excuse_silence(node)
        self._excuse_sickness(self.reach_users_of(node), SICK_NODE_FOUND_S)

    def excuse_delay(self, node: Node, delay_s: float) -> None:
        """Allow the effects of a link that delays each packet by ``delay_s``."""
        self.excuse_silence(node)
        self._excuse_sickness(self.reach_users_of(node), SICK_NODE_FOUND_S + TRIPS_MAX * delay_s)

    def excuse_slow_link(self, node: Node, harms: Harm = Harm.NONE) -> None:
        """Allow the effects of a saturated or lossy link, on which TCP may take any amount of time."""
        self.excuse_silence(node, harms | Harm.STALE_CACHE)
        self.excuse(Limit.SICK_NODE, self.reach_users_of(node), Harm.HOLD)

    def excuse_slow_nodes(self) -> Excuse:
        self.excuse_transfer()
        return self.excuse(Limit.SICK_NODE, harms=Harm.HOLD | Harm.LOST_INVALIDATION)

    def excuse_refused_crowd(self) -> None:
        """Allow overload at the node of the workload ``Crowd``, which retries each error."""
        if (crowded := self.site.crowded_node) is not None:
            reach, harms = self.reach_users_of(crowded), Harm.HOLD | Harm.ERROR
            self.excuse(Limit.SATURATED, reach, harms, errors="Timeout connecting")

    def excuse_cut_link(self, *ends: Node) -> None:
        """Allow the effects of a cut link: only lost invalidations, unless one end is the primary."""

        def cuts_primary(client: Client) -> bool:
            return any(map(self._has_led, ends))

        def is_at_an_end(client: Client) -> bool:
            return cuts_primary(client) and any(map(client.is_at, ends))

        self.excuse(Limit.INVALIDATIONS, harms=Harm.LOST_INVALIDATION)
        # The cut-off secondary has no primary for as long as no third node can take over.
        self.excuse(Limit.SICK_NODE, is_at_an_end, Harm.HOLD)
        without_primary = self.excuse(Limit.OWN_NODE, is_at_an_end, Harm.ERROR | Harm.CLOSE)
        without_primary.began_s += self.site.setup.election_timeouts_s[0]
        self.excuse(Limit.MOVE, lambda c: can_move(c) and cuts_primary(c), Harm.CLOSED_FEED)
        self._excuse_failover(cuts_primary, SILENT_FAILOVER_S)
        self._excuse_sickness(lambda c: can_move(c) and cuts_primary(c), CUT_LINK_FOUND_S)
        self._count_failure(*ends)

    def excuse_lost_majority(self) -> None:
        """Allow the effects of a lost majority, in which no node serves."""
        harms = Harm.HOLD | Harm.CLOSE | Harm.LOST_INVALIDATION | Harm.STALE_CACHE
        self.excuse(Limit.NO_MAJORITY, harms=harms, wait_s=SILENT_FAILOVER_S)
        self.excuse(Limit.NO_MAJORITY, is_plain, Harm.ERROR)
        # The failover timeout of a request may have started during an earlier fault.
        first = self.site.trouble.between(history.now_s)[0]
        after_search = self.excuse(Limit.NO_MAJORITY, can_move, Harm.ERROR)
        after_search.began_s = first.began_s + FAILOVER_TIMEOUT_S - 1
        self.site.trouble.failed += [{node} for node in self.site.cluster.nodes]

    def reach_users_of(self, node: Node) -> Reach:
        """Return a test for the clients that may depend on this node. All depend on a primary."""
        return lambda c: self._has_led(node) or c.route is not Route.NODE or c.node is node

    def _has_led(self, node: Node) -> bool:
        elected_s = self.site.elected_s.get(node.machine.name, 0)
        return self.primary in (node, None) or elected_s >= self.incident.began_s

    def _excuse_failure(self, node: Node, harms: Harm = Harm.NONE) -> None:
        self.excuse_own_clients(node, harms)
        if not node.is_witness:
            self.excuse(Limit.INVALIDATIONS, harms=Harm.LOST_INVALIDATION)
            self.excuse(Limit.MOVE, can_move, Harm.CLOSED_FEED)
        self._count_failure(node)

    def _excuse_failover(self, reaches: Reach, wait_s: float) -> list[Excuse]:
        excuses = [self.excuse(Limit.FAILOVER, reaches, wait_s=wait_s)]
        # With ``--secondaries refuse``, a primary that steps down closes its connections.
        if self.site.setup.has("--secondaries"):
            excuses += (
                self.excuse(Limit.REDIRECT, reaches, Harm.CLOSE),
                self.excuse(
                    Limit.REDIRECT,
                    lambda c: is_plain(c) and reaches(c),
                    Harm.ERROR,
                    errors=_LOST_PRIMARY_ERRORS,
                ),
            )
        return excuses

    def _excuse_sickness(self, reaches: Reach, found_s: float) -> None:
        is_never_found = self.site.setup.has("--early-failover=no")
        self.excuse(Limit.SICK_NODE, reaches, Harm.HOLD if is_never_found else Harm.NONE, found_s)

    def _count_failure(self, *nodes: Node) -> None:
        """Record a failed node or link. If no majority is left, allow the effects of that too."""
        failed = self.site.trouble.failed
        failed.append({*nodes})
        voters = [each for each in self.site.cluster.nodes if "--learner" not in each.flags]
        majorities = combinations(voters, len(voters) // 2 + 1)
        if all(any(part.issubset(majority) for part in failed) for majority in majorities):
            self.excuse_lost_majority()
