"""Chaos rounds with gray failures: a node is unhealthy, but its connections stay open.

Each round hits a secondary briefly, and then the primary until another node leads. The primary may
keep its role, for example if it is busy or if the last leadership transfer was too recent.
``FaultClass.logged`` lists the early failovers that a run must show. See also ``stage.py``.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from tests.cluster.chaos.links import ENCRYPTED, HEALTHY, Link, LinkConditions
from tests.cluster.chaos.stage import CUT, Stage
from tests.support.processes.cluster import eventually

# Longer than the default election timeout, and than the time needed to detect a slow primary.
PRIMARY_SICK_S_MAX: Final = 10.0
PACKET_BYTES_MAX: Final = 1400


def sickness(fault: Callable[[Stage, str], Iterator[None]]) -> Callable[[Stage], None]:
    """Build a chaos round from a generator that starts a fault, yields, and ends the fault."""
    during = contextlib.contextmanager(fault)

    def play(stage: Stage) -> None:
        cluster = stage.cluster
        secondary = stage.pick(cluster.secondaries())
        stage.record_event(f"{fault.__name__}: secondary {secondary}")
        with cluster.recording_sickness(secondary), during(stage, secondary):
            # A longer fault could bar this node as a successor for ten minutes.
            stage.hold(1.0, 2.0)
        stage.heal()
        primary = cluster.primary()

        def is_replaced() -> bool:
            statuses = filter(None, map(cluster.status, cluster.others(primary)))
            return any(status["role"] == "PRIMARY" for status in statuses)

        stage.record_event(f"{fault.__name__}: primary {primary}")
        with cluster.recording_sickness(primary), during(stage, primary):
            with contextlib.suppress(AssertionError):
                eventually(is_replaced, "another node leads", within_s=PRIMARY_SICK_S_MAX)
                stage.record_event(f"{primary} is replaced")
            stage.hold(0.5, 1.0)  # Keep the fault on: the old primary may still think it leads.

    play.__name__, play.__doc__ = fault.__name__, fault.__doc__
    return play


def _alternate(
    begin: Callable[[], None], bad_s: float, end: Callable[[], None], good_s: float
) -> Iterator[None]:
    """Turn a fault on and off repeatedly on another thread, until the generator is resumed."""
    is_over = threading.Event()

    def repeat() -> None:
        while not is_over.is_set():
            begin()
            is_over.wait(bad_s)
            end()
            is_over.wait(good_s)

    thread = threading.Thread(target=repeat, name="sickness")
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


# ---- Processes ---------------------------------------------------------------------------------


@sickness
def power_off(stage: Stage, victim: str) -> Iterator[None]:
    """A node loses power: it is silent, and its connections end only when it boots again."""
    stage.cluster.suspend(victim)
    yield
    stage.cluster.kill(victim)


@sickness
def frozen(stage: Stage, victim: str) -> Iterator[None]:
    """A node freezes for a few seconds, and goes on as if nothing had happened."""
    stage.cluster.suspend(victim)
    yield
    stage.cluster.resume(victim)


def _throttle(stage: Stage, victim: str, stopped_s: float, running_s: float) -> Iterator[None]:
    process = stage.cluster.process(victim)
    assert process is not None
    return _alternate(process.suspend, stopped_s, process.resume, running_s)


@sickness
def starved(stage: Stage, victim: str) -> Iterator[None]:
    """A node runs for only 5 ms of every 100 ms."""
    return _throttle(stage, victim, 0.095, 0.005)


@sickness
def stutters(stage: Stage, victim: str) -> Iterator[None]:
    """A node runs for only 0.1 s of every 2 s."""
    return _throttle(stage, victim, 1.9, 0.1)


# ---- Disks -------------------------------------------------------------------------------------


@sickness
def hung_disk(stage: Stage, victim: str) -> Iterator[None]:
    """A node's disk hangs."""
    with stage.cluster.disk_is("hung", victim):
        yield


@sickness
def crawling_disk(stage: Stage, victim: str) -> Iterator[None]:
    """Each write to a node's disk takes half a second."""
    with stage.cluster.disk_is("crawling", victim):
        yield


@sickness
def full_disk(stage: Stage, victim: str) -> Iterator[None]:
    """A node's disk is full."""
    with stage.cluster.disk_is("full", victim):
        yield


# ---- Links -------------------------------------------------------------------------------------


def _links_of(stage: Stage, victim: str) -> list[Link]:
    return stage.both_ways([victim], stage.cluster.node_ids)


def _degrade(stage: Stage, links: list[Link], conditions: LinkConditions) -> Iterator[None]:
    stage.network.change(links, conditions)
    yield
    stage.network.change(links, HEALTHY)


@sickness
def lossy(stage: Stage, victim: str) -> Iterator[None]:
    """A node loses 5 or 30 % of its packets, which TCP sends again."""
    conditions = LinkConditions(packet_loss=stage.rng.choice([0.05, 0.3]))
    return _degrade(stage, _links_of(stage, victim), conditions)


@sickness
def distant(stage: Stage, victim: str) -> Iterator[None]:
    """A node's round trips take 400 ms."""
    return _degrade(stage, _links_of(stage, victim), LinkConditions(delay_s=0.2))


@sickness
def cut_link(stage: Stage, victim: str) -> Iterator[None]:
    """The link between a node and one secondary is cut. The other nodes reach both."""
    other = stage.pick(stage.cluster.others(victim, stage.cluster.primary()))
    with stage.cluster.recording_sickness(other):
        yield from _degrade(stage, stage.both_ways([victim], [other]), CUT)


@sickness
def mute(stage: Stage, victim: str) -> Iterator[None]:
    """A node hears the others, but they do not hear it."""
    return _degrade(stage, stage.between([victim], stage.cluster.node_ids), CUT)


@sickness
def port_blocked(stage: Stage, victim: str) -> Iterator[None]:
    """A firewall drops what is sent to a node's peer port. The others still hear the node."""
    return _degrade(stage, stage.between([*stage.cluster.node_ids, ENCRYPTED], [victim]), CUT)


@sickness
def flaps(stage: Stage, victim: str) -> Iterator[None]:
    """A node's links are down for 1.5 s and up for 0.5 s, again and again."""
    change = partial(stage.network.change, _links_of(stage, victim))
    return _alternate(partial(change, CUT), 1.5, partial(change, HEALTHY), 0.5)


@sickness
def large_packets_vanish(stage: Stage, victim: str) -> Iterator[None]:
    """A node's links lose all packets over 1,400 bytes, as with a wrong MTU."""
    conditions = LinkConditions(packet_bytes_max=PACKET_BYTES_MAX)
    return _degrade(stage, _links_of(stage, victim), conditions)
