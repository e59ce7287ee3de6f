"""Holds log entries back between a node's check of a request and their application.

A hold delays packets or syncs for less time than any failure detector waits, so it is no fault and
excuses nothing.
"""

from enum import StrEnum
from random import Random
from typing import NamedTuple

from tests.simulated.whole_system.cluster import Node
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.kernel.scheduler import kernel


class Stage(StrEnum):
    FORWARD = "on their way to the primary"
    REPLICATE = "on their way from the primary"
    COMMIT = "before their commit"  # No sync ends, but reads go on.
    APPLY = "before a secondary applies them"


class Hold(NamedTuple):
    stage: Stage
    duration_s: float
    # How many packets pass first. A node often asks for a read barrier before it proposes.
    passing_count: int = 0

    def begin(self, nodes: list[Node], primary: Node, own: Node | None, rng: Random) -> None:
        """Begin the hold, which ends by itself. ``own`` is the client's node, if that is known."""
        secondaries = [node for node in nodes if node is not primary]
        if self.stage is Stage.COMMIT or not secondaries:
            for node in nodes:
                node.disk.held_until_s = max(node.disk.held_until_s, kernel.now_s + self.duration_s)
            return
        secondary = own if own in secondaries else rng.choice(secondaries)
        links = {
            Stage.FORWARD: [(secondary, primary)],
            Stage.REPLICATE: [(primary, each) for each in secondaries],
            Stage.APPLY: [(primary, secondary)],
        }
        for source, target in links[self.stage]:
            network.hold(source.machine, target.machine, self.duration_s, self.passing_count)
