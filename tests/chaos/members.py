"""Rounds of chaos in which members come and go, and the leadership is handed over.

``tests/chaos/stage.py`` says what a round is, and what it may do.
"""

from __future__ import annotations

import contextlib
import socket
from functools import partial
from typing import Final

from cluster_manager import ManagerError
from tests.chaos.links import CLIENT, HEALTHY, INSIDE, LinkConditions
from tests.chaos.stage import CUT, NotDoneError, Stage
from tests.support.cluster import LineConnection, eventually

# How late answers reach a leader. It still keeps its leadership, as this is less than an election
# timeout.
REPLY_DELAY_S: Final = 0.6
# How long clients are cut off, so that all nodes get everything that was written.
QUIET_S: Final = (0.1, 0.3)
UNHEARD_TRIES: Final = 5


def members(stage: Stage) -> None:
    """A member is removed, which may be the primary, and a new one is added, over bad links.

    The new member has another port, and the next one may get the port that is free now. So of the
    addresses that clients know from the beginning, at most one is wrong at any time.
    """
    cluster = stage.cluster
    leaving = stage.pick([cluster.primary(), *cluster.node_ids])
    if stage.rng.random() < 0.5:
        conditions = LinkConditions(delay_s=0.03, jitter_s=0.03, lose=0.05)
        stage.set_conditions("poor", stage.all_links(), conditions)
    peer_port = cluster.node(leaving).peer_port  # nobody calls it when the member is gone
    try:
        cluster.manager.remove(leaving, report=stage.record_event)
    except ManagerError as error:  # the manager refuses to risk a majority
        stage.heal()
        if leaving in cluster.node_ids:
            raise NotDoneError(f"remove {leaving} refused: {error}") from error
    stage.hold(0.0, 0.5)
    stage.network.heal()

    def is_added() -> bool:
        try:
            cluster.manager.add(leaving, report=stage.record_event)
        except ManagerError as error:
            stage.record_event(f"add {leaving} refused: {error}")
            return False
        return True

    with socket.create_server((INSIDE, peer_port)):
        cluster.eventually(is_added, f"{leaving} is added")


def transfer_unheard(stage: Stage) -> None:
    """Leadership is transferred, and the old leader does not learn of it for a while."""
    cluster = stage.cluster
    clients = stage.between([CLIENT], cluster.node_ids)

    def leads(node_id: str) -> bool:
        return (cluster.status(node_id) or {}).get("role") == "PRIMARY"

    for _ in range(UNHEARD_TRIES):
        primary = cluster.primary()
        others = cluster.others(primary)
        target = stage.pick(others)
        # No entry may be in flight: the target would need it first, and the leader would learn too
        # late that it has arrived.
        stage.set_conditions("quiet", clients, CUT)
        stage.hold(*QUIET_S)
        stage.set_conditions(
            "late", stage.between(others, [primary]), LinkConditions(delay_s=REPLY_DELAY_S)
        )
        stage.record_event(f"hand over from {primary} to {target}")
        with LineConnection(cluster.address(primary)) as connection:
            connection.send(f"FAILOVER TO {target}")
            with contextlib.suppress(AssertionError):
                eventually(partial(leads, target), f"{target} leads", within_s=REPLY_DELAY_S / 2)
            unheard = leads(target) and leads(primary)
            stage.set_conditions("clients are back", clients, HEALTHY)
            if unheard:
                stage.record_event(f"{target} leads, and {primary} has not heard of it")
                stage.hold(REPLY_DELAY_S, REPLY_DELAY_S + 0.5)
                return
            stage.network.heal()
            with contextlib.suppress(OSError):
                # Until then it is busy.
                stage.record_event(f"{primary} answers {connection.answer()}")
    raise NotDoneError("each time the old leader heard of it, or the new one led too late")
