"""Periodic readings of a node's disk, links and processor. Written by the thread ``server-cron``."""

from __future__ import annotations

import statistics
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from raft.node import RaftNode
from raft.status import NodeStatus

CPU_READINGS: Final = 6  # one each second
SYNC_READINGS: Final = 9
SYNC_READINGS_MIN: Final = 3  # so that one stall is no slow disk


class Probes:
    """Keeps the newest readings, so that they outlast the requests that produced them."""

    def __init__(self, node: RaftNode, cpu_clock: Callable[[], float] = time.process_time) -> None:
        self._node = node
        self._cpu_clock = cpu_clock
        # Each reading begins with its time.
        self._syncs_s: deque[tuple[float, float]] = deque(maxlen=SYNC_READINGS)
        self._cpu_s = deque([(node.clock.now_s(), cpu_clock())], CPU_READINGS)
        self._round_trips_ms: dict[str, tuple[float, int]] = {}  # by node name
        self.primary_round_trip_s = 0.0  # 0 on the primary, and while it is not known

    def read_sync(self) -> None:
        """Note how long the log's last sync took, if that is a new one."""
        now_s, sync_s = self._node.clock.now_s(), self._node.internal.sync_s
        if sync_s and (not self._syncs_s or sync_s != self._syncs_s[-1][1]):
            self._syncs_s.append((now_s, sync_s))

    def read_links_and_cpu(self, status: NodeStatus) -> None:
        """Note the round trips and the processor time. Called each second."""
        now_s = self._node.clock.now_s()
        self._cpu_s.append((now_s, self._cpu_clock()))
        readings, primary_ms = {}, 0
        for each in status.members:
            name = each.member.node_id
            if each.round_trip_ms is not None and each.link == "up":
                readings[name] = now_s, each.round_trip_ms
                primary_ms = each.round_trip_ms if each.is_leader else primary_ms
            elif name in self._round_trips_ms:  # an idle cluster sends no pings
                readings[name] = self._round_trips_ms[name]
        self._round_trips_ms, self.primary_round_trip_s = readings, primary_ms / 1000

    # ---- Any thread ----

    def sync_s(self, since_s: float) -> float | None:
        """The median of the newest syncs of the log; None if there were too few since then."""
        recent = [took_s for at_s, took_s in list(self._syncs_s) if at_s >= since_s]
        return statistics.median_low(recent) if len(recent) >= SYNC_READINGS_MIN else None

    @property
    def least_sync_s(self) -> float:
        """The fastest of the newest syncs: the disk's own latency, without the waits of a busy process."""
        return min((took_s for _, took_s in list(self._syncs_s)), default=0.0)

    def round_trips_ms(self, since_s: float) -> dict[str, int]:
        """The median round trip to each voter, if it was measured since then."""
        return {name: ms for name, (at_s, ms) in self._round_trips_ms.items() if at_s >= since_s}

    @property
    def cpu_share(self) -> float | None:
        """The share of one core that this process has used in the last seconds."""
        readings = list(self._cpu_s)
        if len(readings) < CPU_READINGS:  # a process is busy while it starts
            return None
        (began_s, began_cpu_s), (ended_s, ended_cpu_s) = readings[0], readings[-1]
        return (ended_cpu_s - began_cpu_s) / (ended_s - began_s)
