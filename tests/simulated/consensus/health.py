"""Drives the failure detector of each simulated server, and delivers its pings.

A simulated election timeout is 10 ticks instead of 500, so the detector's times are shortened too.
``tests/raft/core/test_early_failover.py`` tests the real times. Pings do not count as steps.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING
from unittest.mock import patch

from raft.core import failure_detector, leadership, replication_policy, transfer_policy
from raft.core.failure_detector import LocalHealth
from raft.core.messages import Ping
from tests.simulated.consensus.request_tracker import NODE_TICKS

if TYPE_CHECKING:
    from tests.simulated.consensus.cluster import SimCluster, SimServer

DETECTOR_TICK_MS = 200  # The length of one simulated tick on the failure detector's clock.
# Text in the core's log events, and the name under which each such event is counted.
EVENTS = {
    "a majority gets no answer": "leaders given up early",
    "finds this node slow": "automatic transfers: slow",
    "that this node can't": "automatic transfers: cut link",
    "it is preferred": "automatic transfers: preferred",
    "leadership transfer timed out": "steps down after a failed transfer",
}


@contextmanager
def short_times() -> Iterator[None]:
    """Shorten the core's timeouts that ``RaftConfig`` does not cover, to suit simulated ticks."""
    with (
        patch.multiple(
            failure_detector,
            PING_TICKS=2,
            ACTIVE_TICKS=20,
            JOINED_TICKS=6,
            SILENT_TICKS=8,
            ROUND_TRIPS_MIN=4,
            LINK_EVIDENCE_MS=1000,
            LATE_SECONDS_MIN=2,
            COMPLAINT_WINDOW_S=3,
        ),
        patch.multiple(
            transfer_policy,
            LINK_EVIDENCE_MS=1000,
            PAUSE_S_MIN=4,
            SICK_MS=10_000,
            HELPED_MS=10_000,
            BUSY_MS=1000,
            PREFERRED_MS=5000,
        ),
        patch.multiple(replication_policy, LATE_S=1.0, DELAY_S=2.0),
        patch.multiple(leadership, SUBSCRIPTION_TICKS=leadership.SUBSCRIPTION_TICKS // NODE_TICKS),
    ):
        yield


class Health:
    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster

    def monitor(self, server: SimServer, *, disk_hangs: bool) -> None:
        """Give the failure detector a tick, as ``raft/driver/health_probe.py`` does."""
        cluster, leader_id = self._cluster, server.core.leader_id
        local = LocalHealth(
            has_requests=server.callers.node.take_has_requests(),
            is_in_long_work=server.begun is not None,
            is_busy=server.is_busy,
            has_bad_disk=disk_hangs,
            down_links=cluster.disks.keys() - cluster.servers.keys(),
        )
        server.core.monitor(1, self._now_ms, local)
        server.has_evidence |= server.core.leader_id != leader_id
        cluster.counts["ticks with a stalled log"] += server.core.is_log_stalled

    def send_immediate(self, server: SimServer) -> None:
        """Send the messages that do not wait for the disk."""
        cluster = self._cluster
        if not server.core.immediate_messages:
            return
        for message in server.core.take_immediate_messages():
            if not isinstance(message, Ping):
                cluster.counts["TimeoutNow while writing"] += 1
                cluster.send(server, message)
            elif not cluster.is_lost(message.sender, message.to):
                cluster.at(cluster.flight_ticks(message), self._deliver, message)

    def _deliver(self, ping: Ping) -> None:
        cluster = self._cluster
        cluster.steps -= 1
        server = cluster.servers.get(ping.to)
        if server is None or cluster.sleeps(server, self._deliver, ping):
            return
        cluster.counts["pings"] += 1
        leader_id = server.core.leader_id
        server.core.on_ping(ping, self._now_ms)
        if server.core.leader_id == leader_id:
            self.send_immediate(server)
        else:
            cluster.add_trace(f"{server.name} follows {server.core.leader_id} after a ping")
            cluster.counts["leaders taken back after a ping"] += leader_id is None
            server.has_evidence = True
            cluster.after_step(server)

    def count(self, event: str) -> None:
        self._cluster.counts.update(name for text, name in EVENTS.items() if text in event)

    @property
    def _now_ms(self) -> int:
        return int(self._cluster.now * DETECTOR_TICK_MS)
