"""Chaos rounds for two full nodes and a witness. They also check that writes continue.

``tests/chaos/stage.py`` says what a round is, and what it may do.
"""

from __future__ import annotations

from typing import Final

from tests.chaos.disks import FILLERS, behind, fall_behind, wipe
from tests.chaos.links import HEALTHY
from tests.chaos.stage import CUT, NotDoneError, Stage

WITNESS: Final = "node3"
MISSED_ENTRIES: Final = 20  # far fewer than the witness's log holds


def _full_nodes(stage: Stage) -> tuple[str, str]:
    """The primary and the secondary."""
    primary = stage.cluster.primary()
    (secondary,) = stage.cluster.others(primary, WITNESS)
    return primary, secondary


def _kill_and_write(stage: Stage, victim: str) -> None:
    stage.record_event(f"kill {victim}")
    stage.cluster.kill(victim)
    with stage.cluster.client() as client:
        client.set("without", victim)
    stage.hold(0.1, 1.0)


def each_dies(stage: Stage) -> None:
    """The secondary, the primary and the witness are dead in turn, and writes go on."""
    for victim in (*reversed(_full_nodes(stage)), WITNESS):
        _kill_and_write(stage, victim)
        stage.heal()


def bridged(stage: Stage) -> None:
    """The primary dies while only the witness has its newest writes, and writes go on."""
    cluster = stage.cluster
    primary, secondary = _full_nodes(stage)
    stage.set_conditions("cut", stage.both_ways([primary], [secondary]), CUT)

    def has_missed() -> bool:
        ahead, other = cluster.status(WITNESS), cluster.status(secondary)
        if ahead is None or other is None:
            return False
        if other["role"] == "PRIMARY":
            raise NotDoneError(f"{secondary} was elected")
        return bool(ahead["commit_index"] > other["last_index"] + MISSED_ENTRIES)

    cluster.eventually(has_missed, f"{secondary} has missed writes")
    _kill_and_write(stage, primary)


def stranded(stage: Stage) -> None:
    """The primary dies while the secondary lacks more than the witness has: STATUS names it."""
    cluster = stage.cluster
    primary, secondary = _full_nodes(stage)
    fall_behind(stage, secondary, log_of="WITNESS")
    stage.record_event(f"kill {primary}")
    cluster.kill(primary)
    # What the primary has sent stays in its link.
    stage.set_conditions("mended", stage.both_ways([secondary], [WITNESS]), HEALTHY)

    def both_name_it() -> bool:
        alarms = [(cluster.status(each) or {}).get("trouble") for each in (secondary, WITNESS)]
        return all(f"no longer has in its log: start {primary}" in (text or "") for text in alarms)

    cluster.eventually(both_name_it, f"both nodes say that {primary} has to be started")
    stage.heal()
    with cluster.client() as client:
        client.delete(*FILLERS)


def witness_behind(stage: Stage) -> None:
    """The witness lacks more than the primary's log has. When it is back, the primary dies."""
    behind(stage, WITNESS)
    _kill_and_write(stage, stage.cluster.primary())


def witness_wiped(stage: Stage) -> None:
    """The witness loses its directory. When it is a member again, the primary dies."""
    wipe(stage, WITNESS)
    stage.heal()
    _kill_and_write(stage, stage.cluster.primary())
