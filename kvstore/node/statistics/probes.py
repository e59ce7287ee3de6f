"""Periodic readings of a node's disk, links and processor. Written by the thread ``server-cron``."""

import statistics
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from raft.node import RaftNode
from raft.status import NodeStatus

# How many readings of the processor time are kept. There is one each second.
CPU_READINGS: Final = 6
SYNC_READINGS: Final = 9
# The median time of the log's fsyncs is reported only if there are at least this many, so that one
# stall is not taken for a slow disk.
SYNC_READINGS_MIN: Final = 3


class Probes:
    """Recent measurements of fsync time, CPU use and round-trip times to the other nodes.

    They are kept so that a slowdown can still be explained after it is over.
    """

    def __init__(self, node: RaftNode, cpu_clock: Callable[[], float] = time.process_time) -> None:
        self._node = node
        self._cpu_clock = cpu_clock
        # Each reading is a pair of the time when it was taken and the value.
        self._syncs_s: deque[tuple[float, float]] = deque(maxlen=SYNC_READINGS)
        self._cpu_s = deque([(node.clock.now_s(), cpu_clock())], CPU_READINGS)
        # By node name: when the round-trip time was last measured, and its value.
        self._round_trips_ms: dict[str, tuple[float, int]] = {}
        self.primary_round_trip_s = 0.0  # It is 0 on the primary, and while it is unknown.

    def read_sync(self) -> None:
        """Record how long the log's last sync took, unless that sync has been recorded already."""
        now_s, sync_s = self._node.clock.now_s(), self._node.internal.sync_s
        if sync_s and (not self._syncs_s or sync_s != self._syncs_s[-1][1]):
            self._syncs_s.append((now_s, sync_s))

    def read_links_and_cpu(self, status: NodeStatus) -> None:
        """Record the round-trip time to each member, and this process's CPU time. Called each
        second.
        """
        now_s = self._node.clock.now_s()
        self._cpu_s.append((now_s, self._cpu_clock()))
        readings, primary_ms = {}, 0
        for each in status.members:
            name = each.member.node_id
            if each.round_trip_ms is not None and each.link == "up":
                readings[name] = now_s, each.round_trip_ms
                primary_ms = each.round_trip_ms if each.is_leader else primary_ms
            # There is no new reading, for example because an idle cluster sends no pings. Keep the
            # old one.
            elif name in self._round_trips_ms:
                readings[name] = self._round_trips_ms[name]
        self._round_trips_ms, self.primary_round_trip_s = readings, primary_ms / 1000

    # ---- Any thread ----

    def sync_s(self, since_s: float) -> float | None:
        """Return the median time of the log's syncs since ``since_s``, or None if there were too
        few.
        """
        recent = [took_s for at_s, took_s in list(self._syncs_s) if at_s >= since_s]
        return statistics.median_low(recent) if len(recent) >= SYNC_READINGS_MIN else None

    @property
    def least_sync_s(self) -> float:
        """The time of the fastest recent sync.

        It is the best estimate of the disk's own latency, because a busy process adds waits to the
        others.
        """
        return min((took_s for _, took_s in list(self._syncs_s)), default=0.0)

    def round_trips_ms(self, since_s: float) -> dict[str, int]:
        """Return each voter's median ping time, leaving out readings older than ``since_s``."""
        return {name: ms for name, (at_s, ms) in self._round_trips_ms.items() if at_s >= since_s}

    @property
    def cpu_share(self) -> float | None:
        """The share of one core that this process has used in the last seconds; None just after its
        start.
        """
        readings = list(self._cpu_s)
        # Return None in the first seconds, because the CPU use of the startup would look like
        # overload.
        if len(readings) < CPU_READINGS:
            return None
        (began_s, began_cpu_s), (ended_s, ended_cpu_s) = readings[0], readings[-1]
        return (ended_cpu_s - began_cpu_s) / (ended_s - began_s)
