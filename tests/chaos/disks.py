"""Rounds of chaos in which disks hang, are slow, full or lost, or lack what the others have.

``tests/crash_points/`` has disks that are really full, memory that runs out, and lost power.
``tests/chaos/stage.py`` says what a round is, and what it may do.
"""

from __future__ import annotations

import contextlib
import shutil
import time
from functools import partial
from typing import Final

from kvstore.errors import OutcomeUnknownError
from tests.chaos.links import CLIENT, LinkConditions
from tests.chaos.stage import CUT, NotDoneError, Stage

FULL: Final = "the disk is full"
FILLER_BYTES: Final = 50_000
FILLERS: Final = tuple(f"filler:{number}" for number in range(1000))


def fall_behind(stage: Stage, follower: str, log_of: str = "PRIMARY") -> None:
    """Cut a follower off, and write until the node in that role has dropped what it lacks."""
    cluster = stage.cluster
    stage.set_conditions("cut", stage.both_ways([follower], cluster.node_ids), CUT)

    def cut_behind() -> bool:
        seen = cluster.eventually(lambda: cluster.status(follower), f"{follower} answers")
        others = filter(None, map(cluster.status, cluster.others(follower)))
        return any(
            s["role"] == log_of and s["first_index"] > seen["last_index"] + 1 for s in others
        )

    with cluster.client() as client:
        for key in FILLERS:
            if cut_behind():
                # Entries that wait in the link would otherwise let it catch up without a snapshot.
                stage.network.reset(lambda link: link[0] != CLIENT and link[1] == follower)
                stage.record_event(f"{follower} is behind the log")
                return
            with contextlib.suppress(OutcomeUnknownError):
                client.set(key, "x" * FILLER_BYTES)
    raise AssertionError(f"{len(FILLERS)} large values changed nothing")


def snapshot(stage: Stage) -> None:
    """A follower lacks more than the log still has, and is killed while it receives the state."""
    cluster = stage.cluster
    follower = stage.pick(cluster.secondaries())
    incoming = cluster.node(follower).directory / "incoming.db"
    fall_behind(stage, follower)
    slow = LinkConditions(bytes_per_s=500_000)
    stage.set_conditions("slow", stage.both_ways([follower], cluster.node_ids), slow)
    cut_short = written_ns = 0  # the next process removes what a killed one has received

    def is_receiving() -> bool:
        with contextlib.suppress(FileNotFoundError):
            return incoming.stat().st_mtime_ns > written_ns
        return False

    for _ in range(stage.rng.randint(1, 3)):
        cluster.eventually(is_receiving, f"{follower} is sent a state")
        stage.hold(0.0, 1.0)
        cluster.kill(follower)
        is_under_way = incoming.exists()
        written_ns = time.time_ns()
        stage.record_event(
            f"killed {follower}, which had {'a part of' if is_under_way else 'all of'} it"
        )
        cluster.start(follower)
        if not is_under_way:
            break
        cut_short += 1
    stage.network.heal()
    cluster.heal()
    with cluster.client() as client:
        client.delete(*FILLERS)
    if not cut_short:
        raise NotDoneError("it had the state before it was killed")


def behind(stage: Stage, follower: str = "") -> None:
    """A follower lacks more than the log still has, and gets the state while its clients wait."""
    cluster = stage.cluster
    fall_behind(stage, follower or stage.pick(cluster.secondaries()))
    stage.heal()
    with cluster.client() as client:
        client.delete(*FILLERS)


def disk_stall(stage: Stage) -> None:
    """The primary's disk hangs for 0.1 to 10 s, or that of one secondary, or of all secondaries."""
    cluster = stage.cluster
    primary = cluster.primary()
    others = cluster.others(primary)
    victims = stage.rng.choice([[primary], [primary], [stage.pick(others)], others])
    seconds = 10 ** stage.rng.uniform(-1.0, 1.0)
    stage.record_event(
        f"disk of {' '.join(victims)} stalls for {seconds:.1f} s (primary {primary})"
    )
    with contextlib.ExitStack() as stack:
        for victim in victims:
            stack.enter_context(cluster.disk_is("hung", victim))
        stage.hold(seconds, seconds)
    stage.hold(0.2, 1.0)


def disk_slow(stage: Stage) -> None:
    """The disks of some nodes are as slow as SD cards."""
    cluster = stage.cluster
    victims = stage.rng.sample(cluster.node_ids, stage.rng.randint(1, len(cluster.node_ids)))
    stage.record_event(f"disk of {' '.join(victims)} is slow")
    with contextlib.ExitStack() as stack:
        for victim in victims:
            stack.enter_context(cluster.disk_is("slow", victim))
        stage.hold(1.0, 3.0)


def disk_full(stage: Stage) -> None:
    """Each node's disk is full in turn: the node reports it, and writes continue."""
    cluster = stage.cluster

    def reports_full_disk(node_id: str) -> bool:
        return FULL in ((cluster.status(node_id) or {}).get("trouble") or "")

    for victim in stage.rng.sample(cluster.node_ids, len(cluster.node_ids)):
        stage.record_event(f"disk of {victim} is full (primary {cluster.primary()})")
        with cluster.disk_is("full", victim), cluster.client() as client:
            cluster.eventually(partial(reports_full_disk, victim), f"{victim} says that {FULL}")
            client.set("without", victim)
            stage.hold(0.1, 1.0)
        stage.heal()


def wipe(stage: Stage, victim: str = "") -> None:
    """A node loses its directory, and comes back as a new member by the same command."""
    cluster = stage.cluster
    victim = victim or stage.pick([cluster.primary(), *cluster.node_ids])
    kill_and_await_replication(stage, victim)
    stage.record_event(f"wipe {victim}")
    shutil.rmtree(cluster.node(victim).directory)
    cluster.start(victim)
    stage.hold(0.0, 1.0)


def kill_and_await_replication(stage: Stage, victim: str) -> None:
    """Kill a node, and wait until the others have on their disks what it helped to commit."""
    cluster = stage.cluster
    cluster.kill(victim)
    others = cluster.others(victim)
    cluster.primary(among=others)
    highest = max(s["last_index"] for s in filter(None, map(cluster.status, others)))

    def caught_up() -> bool:
        seen = list(map(cluster.status, others))
        return all(s is not None and s["commit_index"] >= highest for s in seen)

    cluster.eventually(caught_up, f"the others have everything without {victim}")
